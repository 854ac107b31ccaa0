//! A leader whose heartbeats arrive, but whose entries do not, steps down.
//!
//! `CheckQuorum` (thesis §6.2) counts responses to heartbeats. Those are small and have their own
//! connection, so they still pass if large packets vanish, as with a wrong MTU.
//!
//! Time alone cannot tell such a link from a slow one, on which an entry may take minutes. But the
//! driver can: it closes a connection that moves no bytes. So replication to a peer has *stalled*
//! if that connection breaks repeatedly, and the peer acknowledges no new entry in between.
//!
//! # Where it enters the protocol
//!
//! - `raft-core/src/replication/leader.rs::on_leader_tick` calls
//!   `step_down_if_unable_to_replicate`.
//! - `raft-core/src/replication/progress.rs::record_match` forgets a peer's `ConnectionLosses` when
//!   the peer acknowledges a new entry.
//! - `raft-core/src/election/timeout.rs::election_penalty_timeouts` lets other voters campaign
//!   first if `has_just_failed_to_replicate`.
//! - While `may_fail_to_replicate`, `disk_stall.rs` adds a stall to the heartbeat responses, so
//!   that leadership transfers prefer other targets.

use crate::effect::{Effect, Event};
use crate::raft::Raft;
use crate::replication::progress::Progress;
use crate::role::Role;
use crate::types::NodeId;

/// For how many election timeouts after a step-down a node lets the others campaign first.
const ELECTION_DELAY_TIMEOUTS: u64 = 10;

/// For how many election timeouts after its first step-down a node is avoided as the target of a
/// leadership transfer.
const AVOID_TRANSFER_ELECTION_TIMEOUTS: u64 = 300;

/// How often the wait before a step-down, and the time as an avoided transfer target, can double.
const BACKOFF_DOUBLINGS_MAX: u32 = 5;

/// When the connection for a peer's entries broke, since the peer last acknowledged a new entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ConnectionLosses {
    first_at: u64,
    last_at: u64,
}

/// How often this node has recently stepped down because it could not replicate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct StepDowns {
    count: u32,
    last_at: u64,
}

/// Reports that the connection for [bulk](crate::Message::is_bulk) messages to a peer has
/// broken, timed out or failed to open. A driver with only one connection to each peer need
/// not call this.
///
/// If that keeps happening and no quorum receives the leader's entries, the leader steps down
/// with [`Event::ReplicationStalled`]. It stays if the other voters could not elect a
/// successor.
pub fn bulk_connection_lost(raft: &mut Raft, peer: NodeId) {
    let now = raft.now;
    let last = raft.log.last().index;
    raft.with_peer(peer, |peer| {
        if peer.match_index < last {
            let first_at = peer
                .health
                .connection_losses
                .map_or(now, |earlier| earlier.first_at);
            peer.health.connection_losses = Some(ConnectionLosses {
                first_at,
                last_at: now,
            });
        }
    });
}

/// Whether this node leads, but has been unable to commit for an election timeout since it
/// [lost connections](crate::health::bulk_connection_lost) for its entries.
#[must_use]
pub fn is_replication_stalled(raft: &Raft) -> bool {
    let timeout = u64::from(raft.config.election_timeout_ticks);
    raft.is_commit_blocked(|losses| raft.now - losses.first_at >= timeout)
}

impl Raft {
    /// Steps down if replication has stalled, and the others can do without this node. Returns
    /// whether it did.
    pub(crate) fn step_down_if_unable_to_replicate(&mut self) -> bool {
        // If this node leads again soon after a step-down, all voters may share the fault. Then
        // each step-down only interrupts the reads too. Otherwise, waiting longer would prolong the
        // outage.
        let count = self.recent_step_downs();
        let doublings = if self.has_stepped_down_within(AVOID_TRANSFER_ELECTION_TIMEOUTS) {
            count.min(BACKOFF_DOUBLINGS_MAX)
        } else {
            0
        };
        let timeout = u64::from(self.config.election_timeout_ticks);
        let limit = (timeout * 3 / 2) << doublings;

        let has_stalled =
            self.is_commit_blocked(|losses| losses.last_at - losses.first_at >= limit);
        if !has_stalled || !self.is_quorum(|node| self.responding_peer(node).is_some()) {
            return false;
        }

        self.step_downs = StepDowns {
            count: count.saturating_add(1),
            last_at: self.now,
        };
        self.outbox
            .push(Effect::Event(Event::ReplicationStalled { term: self.term }));
        self.become_follower(self.term, None);
        true
    }

    /// Whether this node should let the others campaign first. It has the longest log, so it would
    /// otherwise be elected again.
    pub(crate) fn has_just_failed_to_replicate(&self) -> bool {
        self.has_stepped_down_within(ELECTION_DELAY_TIMEOUTS)
    }

    /// Whether leadership should not return to this node yet. As a follower, it sends no large
    /// packets, and so seems healthy.
    pub(crate) fn may_fail_to_replicate(&self) -> bool {
        self.has_stepped_down_within(self.avoid_transfer_election_timeouts())
    }

    /// The number of recent step-downs. It is remembered for longer than the node is avoided as a
    /// transfer target, so that the next failure doubles that time.
    fn recent_step_downs(&self) -> u32 {
        if self.has_stepped_down_within(4 * self.avoid_transfer_election_timeouts()) {
            self.step_downs.count
        } else {
            0
        }
    }

    fn avoid_transfer_election_timeouts(&self) -> u64 {
        AVOID_TRANSFER_ELECTION_TIMEOUTS
            << self
                .step_downs
                .count
                .saturating_sub(1)
                .min(BACKOFF_DOUBLINGS_MAX)
    }

    fn has_stepped_down_within(&self, timeouts: u64) -> bool {
        let ticks = timeouts * u64::from(self.config.election_timeout_ticks);
        self.step_downs.count > 0 && self.now - self.step_downs.last_at < ticks
    }

    /// Whether entries are pending, and each quorum of responding voters needs a stalled peer.
    fn is_commit_blocked(&self, has_stalled: impl Fn(ConnectionLosses) -> bool) -> bool {
        let me = self.me().node;
        let receives = |peer: &Progress| !peer.health.connection_losses.is_some_and(&has_stalled);

        matches!(self.role, Role::Leader(_))
            && self.commit < self.log.last().index
            && !self
                .is_quorum(|node| node == me || self.responding_peer(node).is_some_and(receives))
    }

    /// A peer of this leader, unless it has been silent for an election timeout.
    pub(super) fn responding_peer(&self, node: NodeId) -> Option<&Progress> {
        let Role::Leader(leadership) = &self.role else {
            return None;
        };
        let timeout = u64::from(self.config.election_timeout_ticks);
        leadership
            .peers
            .get(&node)
            .filter(|peer| self.now - peer.last_response_at < timeout)
    }
}
