//! Keeps leadership away from a node that clients cannot connect to.
//!
//! Such an *unusable* node can still replicate and vote, so Raft sees no reason to replace it as
//! the leader. Only the driver can notice the problem, and reports it with
//! [`health::set_unusable`](crate::health::set_unusable).
//!
//! # Where it enters the protocol
//!
//! - `peer_health.rs` reports the flag to the leader.
//! - `raft-core/src/election/transfer.rs::best_transfer_target_where` and
//!   `raft-core/src/election/transfer.rs::preferred_leaders` avoid unusable voters.
//! - `raft-core/src/election/timeout.rs::election_penalty_timeouts` lets other voters campaign
//!   first, and `impaired_leader.rs` transfers leadership.

use crate::raft::Raft;

/// Whether clients can connect to this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ClientReachability {
    is_unusable: bool,
}

impl ClientReachability {
    /// Whether clients cannot connect to this node.
    #[inline]
    pub(crate) fn is_unusable(&self) -> bool {
        self.is_unusable
    }
}

/// Tells the node whether clients cannot connect to it, for example because its certificate has
/// expired.
///
/// An unusable leader transfers leadership to a voter that clients can reach. If there is no
/// such voter, or if the transfer fails, it remains the leader. An unusable follower waits
/// longer before it starts an election.
pub fn set_unusable(raft: &mut Raft, unusable: bool) {
    raft.usability.is_unusable = unusable;
}

impl Raft {}
