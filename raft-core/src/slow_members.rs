//! Finds members that are much slower than a majority.
//!
//! A slow follower delays nobody, because a majority commits without it. But all requests pass
//! through the leader, so a slow leader transfers its leadership. The paper has no such rule.
//!
//! Each node measures its own [`Delays`], and followers report them in their heartbeat responses.
//! Three rules keep leadership from moving without need:
//!
//! - Members are compared with each other. If all are equally slow, none counts as slow.
//! - A member must be slow without a break for some time. Short disturbances change nothing.
//! - The successor of a slow leader stays for a long time, even if it becomes slow too. A leader
//!   has more work than its followers. If that work makes it slow, as with a quota on processor
//!   time, leadership would otherwise move in circles.

use alloc::vec::Vec;

use crate::effect::{Effect, Event};
use crate::quorum::{self, Tally};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Index, NodeId};

/// A node is much slower than another one if its delays are this many times as long, and longer by
/// [`DIFFERENCE_MICROS_MIN`].
const FACTOR: u64 = 3;

/// The delays of healthy machines differ by less than this.
const DIFFERENCE_MICROS_MIN: u64 = 20_000;

/// A disk counts as slow only if it stays so while this many entries are committed. Without writes,
/// the time of a sync is not measured again.
const ENTRIES_MIN: u64 = 10;

/// For how many election timeouts the successor of a slow leader stays: half an hour by default.
const STAY_TIMEOUTS: u64 = 1_800;

/// How long a node typically waits for its machine. See [`Raft::set_delays`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Delays {
    /// The time to write and sync the log, in microseconds. None if it was not measured recently.
    pub sync_micros: Option<u32>,
    /// How late the process wakes up from a sleep, in microseconds. This is long if it gets too
    /// little processor time.
    pub wake_up_micros: u32,
}

impl Delays {
    /// Whether the disk causes more of the delay than the processor.
    #[must_use]
    pub fn is_disk_slower(self) -> bool {
        self.sync_micros > Some(self.wake_up_micros)
    }

    pub(crate) fn total_micros(self) -> u64 {
        u64::from(self.sync_micros.unwrap_or(0)) + u64::from(self.wake_up_micros)
    }

    pub(crate) fn is_much_longer_than(self, other: Self) -> bool {
        let (own, other) = match self.sync_micros.and(other.sync_micros) {
            Some(_) => (self.total_micros(), other.total_micros()),
            // Disks can be compared only if both were measured.
            None => (self.wake_up_micros.into(), other.wake_up_micros.into()),
        };
        own >= FACTOR * other && own >= other + DIFFERENCE_MICROS_MIN
    }
}

/// A member that has been much slower than a majority without a break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct SlowMember {
    /// When the leader noticed it, and the commit index at that time.
    since: (u64, Index),
    delays: Delays,
    /// Whether it has lasted long enough to act on it.
    confirmed: bool,
}

impl Raft {
    /// Tells the node how long it typically waits for its disk and its processor. Pass a median of
    /// recent measurements, whenever it changes. Without this call, no member counts as slow.
    ///
    /// A member is slow if its delays are three times as long as those of a majority, and 20 ms
    /// longer, for one and a half election timeouts. The leader then reports
    /// [`Event::MemberSlow`]. If it is slow itself, it transfers leadership to a faster voter,
    /// unless it has taken over from a slow leader within the last 1,800 election timeouts.
    pub fn set_delays(&mut self, delays: Delays) {
        self.delays = delays;
    }

    /// The slow members and their delays. Only the leader knows them.
    pub fn slow_members(&self) -> impl Iterator<Item = (NodeId, Delays)> {
        let all = match &self.role {
            Role::Leader(leadership) => Some(&leadership.slow),
            _ => None,
        };
        let confirmed = all.into_iter().flatten().filter(|(_, slow)| slow.confirmed);
        confirmed.map(|(node, slow)| (*node, slow.delays))
    }

    pub(crate) fn is_slow_leader(&self) -> bool {
        self.slow_members().any(|(node, _)| node == self.me().node)
    }

    /// Compares the delays of all members. The leader calls this on each tick.
    pub(crate) fn find_slow_members(&mut self) {
        let members = self.membership().members();
        let slow_now: Vec<(NodeId, Delays)> = members
            .filter_map(|(member, _)| Some((member.node, self.delays_of(member.node)?)))
            .filter(|(_, delays)| self.is_majority_much_faster(*delays))
            .collect();
        let is_slow_now = |node| slow_now.iter().any(|(slow, _)| *slow == node);
        let patience = u64::from(self.config.election_timeout_ticks) * 3 / 2;
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };
        leadership.slow.retain(|&node, slow| {
            if slow.confirmed && !is_slow_now(node) {
                let event = Event::MemberNoLongerSlow { node };
                self.outbox.push(Effect::Event(event));
            }
            is_slow_now(node)
        });
        for &(node, delays) in &slow_now {
            let slow = leadership.slow.entry(node).or_insert(SlowMember {
                since: (self.now, self.commit),
                delays,
                confirmed: false,
            });
            slow.delays = delays;
            let (since, commit) = slow.since;
            let is_current = !delays.is_disk_slower() || self.commit >= commit.plus(ENTRIES_MIN);
            if !slow.confirmed && self.now - since >= patience && is_current {
                slow.confirmed = true;
                let event = Event::MemberSlow { node, delays };
                self.outbox.push(Effect::Event(event));
            }
        }
    }

    /// The delays of a member. None if it does not answer.
    fn delays_of(&self, node: NodeId) -> Option<Delays> {
        let Role::Leader(leadership) = &self.role else {
            return None;
        };
        let timeout = u64::from(self.config.election_timeout_ticks);
        match leadership.peers.get(&node) {
            Some(peer) => {
                // Only heartbeat responses contain the delays.
                let answers = peer.round > 0 && self.now - peer.heard_at < timeout;
                answers.then_some(peer.delays)
            }
            // The leader is not among its peers.
            None => Some(self.delays),
        }
    }

    fn is_majority_much_faster(&self, delays: Delays) -> bool {
        let is_faster = |node| Some(delays.is_much_longer_than(self.delays_of(node)?));
        // Fast path: usually the delays are far too short to matter.
        delays.total_micros() >= DIFFERENCE_MICROS_MIN
            && quorum::tally(self.membership(), is_faster) == Tally::Won
    }

    /// The leader has asked this node to take over. If that leader is `slow`, this node will stay
    /// for a long time.
    pub(crate) fn note_takeover(&mut self, slow: bool) {
        let stay = STAY_TIMEOUTS * u64::from(self.config.election_timeout_ticks);
        self.keeps_leading_until = if slow { self.now + stay } else { 0 };
    }
}
