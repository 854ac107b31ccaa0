//! Finds members that are much slower than a majority.
//!
//! A slow follower delays nobody, because a majority commits without it. But all requests pass
//! through the leader, so a slow leader transfers its leadership. The paper has no such rule.
//!
//! Each node measures its own [`Delays`], and followers report them in their heartbeat responses.
//! Queue lengths would be no measure, because clients could trigger a transfer by their load.
//! Three rules keep leadership from moving without need:
//!
//! - Members are compared with each other. If all are equally slow, none counts as slow.
//! - A member must be slow without a break for some time. Short disturbances change nothing.
//! - Leadership stops moving if that does not help. See
//!   [`crate::extensions::health::slow_leader_succession`].
//!
//! # Where it enters the protocol
//!
//! - `peer_health.rs` reports this node's delays to the leader.
//! - `raft-core/src/raft.rs::tick` calls `count_slow_ticks`, and
//!   `raft-core/src/replication/leader.rs::on_leader_tick` calls `find_slow_members`.
//! - `raft-core/src/election/transfer.rs::best_transfer_target_where` and
//!   `raft-core/src/election/transfer.rs::preferred_leaders` avoid slow members.
//! - `impaired_leader.rs` transfers leadership if `is_slow_leader`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::config::StateMachineKind;
use crate::effect::{Effect, Event};
use crate::membership::quorum::{self, Tally};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Index, NodeId};

/// For how many election timeouts a member must be slow before the leader reports it and acts.
const SLOW_CONFIRMATION_TIMEOUTS: u64 = 3;

/// The number of committed entries after which an fsync latency or a commit rate counts. Without
/// writes, the latency is not measured again, and a rate says nothing.
pub(crate) const ENTRIES_PER_MEASUREMENT_MIN: u64 = 10;

/// The fsync latency and CPU wait time of a node. See
/// [`health::set_delays`](crate::health::set_delays).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Delays {
    /// The typical time to write and sync the log, in microseconds. None if it was not measured
    /// recently.
    pub sync_micros: Option<u32>,
    /// How much the process waits for a CPU.
    #[cfg_attr(feature = "serde", serde(rename = "processor"))]
    pub cpu: CpuWait,
}

/// How much a process has recently had to wait for a CPU, in long pauses or in many short ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename = "ProcessorWait"))]
pub struct CpuWait {
    /// The percentage of time in which the process could not run. It grows with the load, so it
    /// cannot be compared between a leader and a follower.
    pub time_percent: u8,
    /// How much longer the process's work took because it waited for a CPU: 100 means twice as
    /// long. The value is the same for busy and for idle processes on one machine.
    pub slowdown_percent: u16,
}

impl CpuWait {
    /// Whether this process loses a third of its time, and gets at most two thirds of the other's
    /// speed.
    fn is_much_slower_than(self, other: Self) -> bool {
        let work_time = |wait: Self| 100 + u32::from(wait.slowdown_percent);
        self.time_percent >= 33 && 2 * work_time(self) >= 3 * work_time(other)
    }
}

/// Why a member is much slower than a quorum of the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Slowness {
    /// The member gets too little CPU time.
    Cpu {
        /// The percentage of time in which the member could not run. See [`CpuWait::time_percent`].
        time_percent: u8,
    },
    /// The member's disk is slow.
    Disk {
        /// The member's fsync latency, in microseconds. See [`Delays::sync_micros`].
        sync_micros: u32,
    },
}

/// The delays that the driver has last reported for this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct OwnDelays {
    latest: Delays,
}

impl OwnDelays {
    /// The argument of the last [`health::set_delays`](crate::health::set_delays).
    #[inline]
    pub(crate) fn latest(&self) -> Delays {
        self.latest
    }
}

/// The members that a leader finds much slower than a majority at present, including itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct SlowMembers {
    by_node: BTreeMap<NodeId, SlowMember>,
}

impl SlowMembers {
    /// Whether `node` is slow at present, even if not yet for long enough to report it.
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.by_node.contains_key(&node)
    }
}

/// A member that has been much slower than a majority without a break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct SlowMember {
    cause: Slowness,
    /// For how many ticks the member has been slow.
    slow_ticks: u64,
    /// The commit index when the member became slow.
    commit_at_start: Index,
    /// Whether the member has been slow for long enough that the leader reports it and acts.
    is_confirmed: bool,
}

/// Reports this node's fsync latency and CPU wait time over about the last second. Without this
/// call, no member counts as slow.
///
/// A member is slow if one of these conditions holds for three election timeouts:
///
/// - It waits for a CPU for a third of the time, and runs at no more than two thirds of the
///   speed that a quorum reaches.
///
/// - Its fsyncs take three times as long as a quorum's, and 20 ms longer. With
///   [`StateMachineKind::OnDisk`], every write waits for the leader's disk, so a difference of
///   1 ms is enough.
///
/// The leader then reports [`Event::MemberSlow`]. If the leader itself is slow, it transfers
/// leadership to a faster voter. If two transfers in a row do not help, the load probably makes
/// every leader slow, so the current leader stays for 1,800 election timeouts.
pub fn set_delays(raft: &mut Raft, delays: Delays) {
    raft.own_delays.latest = delays;
}

/// The slow members. Only the leader knows them.
pub fn slow_members(raft: &Raft) -> impl Iterator<Item = (NodeId, Slowness)> {
    let all = match &raft.role {
        Role::Leader(leadership) => Some(&leadership.slow_members.by_node),
        _ => None,
    };
    let confirmed = all
        .into_iter()
        .flatten()
        .filter(|(_, slow)| slow.is_confirmed);
    confirmed.map(|(node, slow)| (*node, slow.cause))
}

impl Raft {
    pub(crate) fn is_slow_leader(&self) -> bool {
        slow_members(self).any(|(node, _)| node == self.me().node)
    }

    /// How many entries this leader has committed per election timeout since it became slow. None
    /// unless it is slow.
    pub(crate) fn slow_commit_rate(&self) -> Option<u32> {
        let Role::Leader(leadership) = &self.role else {
            return None;
        };
        let slow = leadership.slow_members.by_node.get(&self.me().node)?;
        if !slow.is_confirmed {
            return None;
        }

        let entries = self.commit.0.saturating_sub(slow.commit_at_start.0);
        let timeouts = slow.slow_ticks / u64::from(self.config.election_timeout_ticks);
        Some(u32::try_from(entries / timeouts).unwrap_or(u32::MAX))
    }

    /// Adds to the time for which members have been slow. Unlike other timers, it includes pauses
    /// of this process, because a slow leader may be paused most of the time.
    pub(crate) fn count_slow_ticks(&mut self, elapsed_ticks: u32) {
        // Count at most one election timeout per call, so that a single long pause does not confirm
        // a member as slow.
        let ticks = elapsed_ticks.min(self.config.election_timeout_ticks);
        if let Some(leadership) = self.leadership_mut() {
            for slow in leadership.slow_members.by_node.values_mut() {
                slow.slow_ticks += u64::from(ticks);
            }
        }
    }

    /// Compares the delays of all members. The leader calls this on each tick.
    pub(crate) fn find_slow_members(&mut self) {
        let members = self.membership().members();
        let slow_now: Vec<(NodeId, Slowness)> = members
            .filter_map(|(member, _)| {
                Some((member.node, self.slowness_against_quorum(member.node)?))
            })
            .collect();

        let is_slow_now = |node| slow_now.iter().any(|(slow, _)| *slow == node);
        self.evaluate_takeover(is_slow_now(self.me().node));

        let confirm_ticks =
            SLOW_CONFIRMATION_TIMEOUTS * u64::from(self.config.election_timeout_ticks);
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };

        leadership.slow_members.by_node.retain(|&node, slow| {
            if slow.is_confirmed && !is_slow_now(node) {
                let event = Event::MemberNoLongerSlow { node };
                self.outbox.push(Effect::Event(event));
            }
            is_slow_now(node)
        });

        for &(node, cause) in &slow_now {
            let slow = leadership
                .slow_members
                .by_node
                .entry(node)
                .or_insert(SlowMember {
                    cause,
                    slow_ticks: 0,
                    commit_at_start: self.commit,
                    is_confirmed: false,
                });
            slow.cause = cause;

            let is_current = matches!(cause, Slowness::Cpu { .. })
                || self.commit >= slow.commit_at_start.plus(ENTRIES_PER_MEASUREMENT_MIN);
            if !slow.is_confirmed && slow.slow_ticks >= confirm_ticks && is_current {
                slow.is_confirmed = true;
                let event = Event::MemberSlow { node, why: cause };
                self.outbox.push(Effect::Event(event));
            }
        }
    }

    /// Why the node is much slower than a majority at the moment, if it is.
    fn slowness_against_quorum(&self, node: NodeId) -> Option<Slowness> {
        let delays = self.delays_of(node)?;

        // Fast path: usually the node is not even much slower than a node without any delay.
        let ideal = Delays {
            sync_micros: Some(0),
            cpu: CpuWait::default(),
        };
        self.compare_delays(delays, ideal)?;

        // A slow predecessor counts as faster here, so that it cannot block a transfer from this
        // slow leader to a third voter.
        let excused = self.slow_predecessor().filter(|_| node == self.me().node);
        let slowness_against = |other| self.compare_delays(delays, self.delays_of(other)?);
        let is_faster = |other| Some(slowness_against(other).is_some() || excused == Some(other));
        if quorum::tally(self.membership(), is_faster) != Tally::Won {
            return None;
        }

        let mut members = self.membership().members();
        members.find_map(|(other, _)| slowness_against(other.node))
    }

    /// Why a node with the delays `own` is much slower than one with `other`, if it is.
    pub(crate) fn compare_delays(&self, own: Delays, other: Delays) -> Option<Slowness> {
        // Compare the CPU first. A leader needs it for everything, and a process that lacks CPU
        // time also measures long fsyncs.
        if own.cpu.is_much_slower_than(other.cpu) {
            let time_percent = own.cpu.time_percent;
            return Some(Slowness::Cpu { time_percent });
        }
        if other.cpu.is_much_slower_than(own.cpu) {
            return None;
        }

        let difference_min = match self.config.state_machine {
            // Require a larger difference in fsync latency: with a state machine in memory, no
            // client waits for one disk, unless the leader's falls far behind.
            StateMachineKind::InMemory => 20_000,
            StateMachineKind::OnDisk => 1_000,
        };

        let sync_micros = own.sync_micros?;
        let other_micros = u64::from(other.sync_micros?);
        let slow_from = (3 * other_micros).max(other_micros + difference_min);
        (u64::from(sync_micros) >= slow_from).then_some(Slowness::Disk { sync_micros })
    }

    /// The fsync latency and CPU wait of a member. `None` if it does not respond.
    fn delays_of(&self, node: NodeId) -> Option<Delays> {
        let Role::Leader(leadership) = &self.role else {
            return None;
        };

        let timeout = u64::from(self.config.election_timeout_ticks);
        match leadership.peers.get(&node) {
            Some(peer) => {
                // Require a response to a heartbeat, because only those responses report the
                // delays.
                let is_responding =
                    peer.acknowledged_round > 0 && self.now - peer.last_response_at < timeout;
                is_responding.then_some(peer.health.delays)
            }
            // A node that is not a peer is this leader, so use its own measurements.
            None => Some(self.own_delays.latest),
        }
    }
}
