//! Values for health checks, metrics and the status page.

mod histogram;
mod log_tail;
pub(crate) mod status;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft_core::health::Slowness;
use raft_core::{ClusterId, Index, NodeId};
use raft_log::Counters;
use raft_node_protocol::{Availability, FileKind, NodeStatus};
use raft_node_replica::{Freshness, NotApplied};
use tokio::sync::oneshot;
use tokio::time::Instant;

pub use crate::RequestKind;
pub use crate::clients::metrics::{ClientTraffic, RequestKindMetrics, TrafficMetrics};
pub use histogram::{AtomicHistogram, Histogram};
pub use log_tail::LogTail;
pub use raft_node_protocol::budget::BudgetMetrics;

/// A function that sends a [`MonitorRequest`] to the node loop. The request is dropped if the loop
/// has exited.
pub type SendMonitorRequest = Arc<dyn Fn(MonitorRequest) + Send + Sync>;

/// A monitoring or maintenance request to the node loop, with a channel for the reply.
#[derive(Debug)]
pub enum MonitorRequest {
    /// Get the state of the node, for health checks and the status.
    State(oneshot::Sender<NodeState>),
    /// Get the values of the metrics.
    Metrics(oneshot::Sender<NodeMetrics>),
    /// Get a reader for the end of the log.
    LogTail(oneshot::Sender<LogTail>),
    /// Check whether a read succeeds.
    Read(Freshness, oneshot::Sender<Result<(), NotApplied>>),
    /// Defragment: free the space of everything that is compacted as of this log index. The reply
    /// says whether the defragmentation has succeeded.
    Defragment(Index, oneshot::Sender<bool>),
}

/// A point-in-time view of the node, for health checks and the status page.
#[derive(Clone, Debug)]
pub struct NodeState {
    /// The status that clients get, without the size of the data directory.
    pub node: NodeStatus,
    /// Time until the node starts an election, unless it hears from a leader. None on a leader and
    /// on a node that may not campaign.
    pub election_in: Option<Duration>,
    /// Whether the node only asks for pre-votes (thesis §9.6). Its status calls it a candidate.
    pub is_pre_candidate: bool,
    /// The first entry of each term among the newest entries, as index and term.
    pub recent_terms: Vec<(u64, u64)>,
    /// The log index of the membership that contains this node. `None` if it is not a member.
    pub membership_index: Option<u64>,
    pub cluster: ClusterId,
    /// Describes the nodes that this node waits for, while its cluster is not formed.
    pub waits_for: Option<String>,
    /// The most recent leaders that this node has seen, newest first.
    pub recent_leaders: Vec<SeenLeader>,
    /// How long the node has known the same leader, or has known none.
    pub same_leader_for: Duration,
    /// How long ago the node last learned that the cluster has committed an entry.
    pub since_last_commit: Duration,
    /// How long ago the node learned of its oldest committed but unapplied entry. `None` until the
    /// node has applied all entries that were committed before its start.
    pub apply_lag: Option<Duration>,
    /// Whether the node has applied an entry within the last second, or its database is applying
    /// one.
    pub is_applying: bool,
    /// Whether the node cannot apply entries, for example because its database is full or is being
    /// replaced.
    pub is_apply_blocked: bool,
    /// Whether this node has diverged from a majority of the members.
    pub is_outvoted: bool,
    pub availability: Availability,
    /// A running voter that has not connected to this node yet. Only set shortly after the start.
    pub voter_yet_to_connect: Option<raft_core::NodeId>,
    /// Whether the node was told to stop.
    pub is_stopping: bool,
}

/// An entry in a node's history of recent leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeenLeader {
    pub node: u64,
    pub term: u64,
    /// How long ago this node learned of the leader.
    pub seen_ago: Duration,
    /// How long this node was leaderless before. `None` for the first leader since its start.
    pub leaderless_before: Option<Duration>,
}

/// The metric values that the node loop collects.
#[derive(Debug)]
pub struct NodeMetrics {
    pub node: NodeStatus,
    pub cluster: ClusterId,
    pub leader_changes: u64,
    pub proposals_failed: u64,
    pub proposals_pending: usize,
    /// The number of dead voters whose replacement this node has begun.
    pub voter_replacements: u64,
    /// The number of standbys that are ready to replace a voter. `None` unless this node leads.
    pub ready_standbys: Option<usize>,
    pub log: Counters,
    pub peers: Vec<PeerMetrics>,
    /// On a leader: the members that are much slower than a majority.
    pub slow_members: Vec<(NodeId, Slowness)>,
    /// The percentage of the last second in which the process was paused or waited for a CPU.
    pub cpu_wait_percent: u8,
    /// Open connections, by role.
    pub connections: [(&'static str, u64); 3],
    /// The limit on the connections of clients.
    pub client_slots_max: usize,
    /// The number of client connections that have a slot, and of those that wait for one.
    pub client_slot_usage: (usize, usize),
    /// Open connections without TLS.
    pub plaintext_connections: u64,
    /// When the node's certificate expires, as Unix time in seconds. None without TLS.
    pub certificate_expiry: Option<u64>,
    /// When the certificate is due for renewal, as Unix time in seconds. None without TLS.
    pub renewal_deadline: Option<u64>,
    /// Whether there are new certificates that cannot be used.
    pub has_certificate_reload_failed: bool,
    /// Whether clients cannot connect to the node.
    pub is_unusable_for_clients: bool,
    /// Whether the node has found corruption, at its start or since.
    pub has_found_corruption: bool,
    /// The number of repaired files of each kind.
    pub repairs: Vec<(FileKind, u64)>,
    /// The number of corrupt files that are not repaired yet.
    pub corrupt_files: usize,
    /// The age of the oldest disk operation if it hangs, or else 0.
    pub disk_hang_seconds: u64,
    pub tasks: Vec<TaskMetrics>,
    /// Whether the node still lacks entries that it has lost to corruption.
    pub lacks_entries: bool,
    /// The number of members that have diverged from this node, or 1 if only its own replay has.
    pub diverged_members: usize,
    /// The newest log index at which this node's state was compared with another member's.
    pub compared_index: u64,
    /// Whether the divergence check can compare this node's state with every member's.
    pub is_state_comparable: bool,
    pub sessions: usize,
    pub traffic: TrafficMetrics,
    pub budgets: Vec<BudgetMetrics>,
    /// The metrics of the service.
    pub gauges: Vec<Gauge>,
}

/// A gauge metric that a service defines.
#[derive(Clone, Copy, Debug)]
pub struct Gauge {
    /// The metric names under which the gauge is exported.
    pub names: &'static [&'static str],
    pub help: &'static str,
    /// The gauge's current value, if it has one.
    pub value: Option<u64>,
}

/// The size of the replicated state, and its storage quotas.
#[derive(Clone, Copy, Debug, Default)]
pub struct StateSize {
    pub bytes: u64,
    /// The storage quota that applies while this node leads. 0 means no quota.
    pub bytes_max: u64,
    /// The highest usage of any user's storage quota, in percent.
    pub user_quota_percent: u64,
}

/// The metrics of one background task.
#[derive(Clone, Debug)]
pub struct TaskMetrics {
    pub name: &'static str,
    pub is_failing: bool,
    /// The number of the task's failures since the node's start.
    pub failures: u64,
}

/// The metrics of one peer.
#[derive(Debug)]
pub struct PeerMetrics {
    pub node: u64,
    pub sent_bytes: u64,
    pub dropped_frames: u64,
    pub received_bytes: u64,
    pub round_trips: Option<Histogram>,
    /// On a leader: the number of log entries by which the peer lags behind.
    pub lag: Option<u64>,
}

/// The node loop counts as hanging if it completes no round for this long. Even an idle loop
/// completes one round a second.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Tracks when the node loop last completed a round, for the liveness probe. The loop writes the
/// time, and other threads read it.
#[derive(Debug)]
pub struct Liveness {
    started: Instant,
    last_round_ms: AtomicU64,
}

impl Default for Liveness {
    fn default() -> Self {
        Self::new()
    }
}

impl Liveness {
    pub fn new() -> Self {
        Self {
            started: Instant::now(),
            last_round_ms: AtomicU64::new(0),
        }
    }

    /// Records that the loop has completed a round.
    pub fn record_loop_round(&self, at: Instant) {
        let since = at.saturating_duration_since(self.started);
        let since_ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        self.last_round_ms.store(since_ms, Ordering::Relaxed);
    }

    /// Returns the time since the node loop's last round.
    pub fn time_since_last_round(&self) -> Duration {
        let last_round = Duration::from_millis(self.last_round_ms.load(Ordering::Relaxed));
        self.started.elapsed().saturating_sub(last_round)
    }

    /// Whether the node loop has completed a round recently. If not, only a restart helps.
    pub fn is_live(&self) -> bool {
        self.time_since_last_round() < LIVENESS_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn liveness_fails_after_ten_seconds_without_a_round() {
        let liveness = Liveness::new();
        advance(Duration::from_secs(9)).await;
        assert!(liveness.is_live());
        liveness.record_loop_round(Instant::now());
        advance(Duration::from_secs(9)).await;
        assert!(liveness.is_live());
        advance(Duration::from_secs(1)).await;
        assert!(!liveness.is_live());
    }
}
