//! What a follower reports about its health, and what the leader remembers of it.
//!
//! # Where it enters the protocol
//!
//! - `raft-core/src/replication/follower.rs::on_heartbeat` responds with `heartbeat_response`.
//! - `raft-core/src/replication/leader.rs::on_heartbeat_response` calls `PeerHealth::record`.

use super::disk_stall::Stalls;
use super::replication_stall::ConnectionLosses;
use super::slow_members::Delays;
use crate::message::{Message, RequestId};
use crate::raft::Raft;
use crate::types::Index;

/// The fields of a [`Message::HeartbeatResponse`] that describe the follower's health.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HealthReport {
    pub(crate) full: bool,
    pub(crate) unusable: bool,
    pub(crate) stalls: Stalls,
    pub(crate) delays: Delays,
}

/// What the leader knows about the health of a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct PeerHealth {
    /// Whether the peer last reported a full disk.
    pub(crate) is_disk_full: bool,
    /// Whether clients cannot connect to the peer. None before its first report.
    pub(crate) is_unusable: Option<bool>,
    /// The disk stalls in the peer's last report.
    pub(crate) stalls: Stalls,
    /// The fsync latency and the CPU wait in the peer's last report.
    pub(crate) delays: Delays,
    /// Whether too many voters are silent for the peer to win an election.
    pub(crate) lacks_quorum: bool,
    /// Whether the peer reaches no quorum that leaves out this leader.
    pub(crate) needs_leader_for_quorum: bool,
    /// Set if the connection for entries has broken since the peer last acknowledged a new entry.
    pub(crate) connection_losses: Option<ConnectionLosses>,
}

impl PeerHealth {
    /// Stores the peer's newest report.
    pub(crate) fn record(&mut self, report: HealthReport) {
        self.is_disk_full = report.full;
        self.is_unusable = Some(report.unusable);
        self.stalls = report.stalls;
        self.delays = report.delays;
    }
}

impl Raft {
    /// Builds the response to heartbeat `id`, with this node's health.
    pub(crate) fn heartbeat_response(&self, id: RequestId, match_index: Index) -> Message {
        Message::HeartbeatResponse {
            id,
            match_index,
            full: self.disk_full.is_full(),
            unusable: self.usability.is_unusable(),
            stalls: self.own_stalls(),
            delays: self.own_delays.latest(),
        }
    }
}
