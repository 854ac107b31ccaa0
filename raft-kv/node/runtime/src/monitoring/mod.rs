//! Values for health checks, metrics and the status page.

mod histogram;
mod log_tail;
pub(crate) mod status;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft_core::{ClusterId, Index, NodeId, Slowness};
use raft_log::Counters;
use raft_node_protocol::{FileKind, NodeStatus, Readability};
use raft_node_replica::{Freshness, NotApplied};
use tokio::sync::oneshot;
use tokio::time::Instant;

pub use crate::Kind;
pub use crate::clients::metrics::{KindMetrics, Traffic, TrafficMetrics};
pub use histogram::{AtomicHistogram, Histogram};
pub use log_tail::LogTail;
pub use raft_node_budget::BudgetMetrics;

/// Sends a question to the node loop. The question is dropped if the loop has ended.
pub type SendRequest = Arc<dyn Fn(MonitorRequest) + Send + Sync>;

/// A request to the node loop.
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
    /// Free the space of everything that is compacted at an entry. The answer is whether that has
    /// succeeded.
    Defragment(Index, oneshot::Sender<bool>),
}

/// The state of the node, read by the node loop.
#[derive(Clone, Debug)]
pub struct NodeState {
    /// The status that clients get, without the size of the data directory.
    pub node: NodeStatus,
    /// Time until the node starts an election, unless it hears from a leader. None on a leader and
    /// on a node that may not campaign.
    pub election_in: Option<Duration>,
    /// The first entry of each term among the newest entries, as index and term.
    pub recent: Vec<(u64, u64)>,
    /// The index of the membership that contains the node. None if it is not a member.
    pub member_by: Option<u64>,
    pub cluster: ClusterId,
    /// Which nodes it waits for, in words, while its cluster is not formed.
    pub waits_for: Option<String>,
    /// The last leaders that it has seen, newest first.
    pub leaders: Vec<SeenLeader>,
    /// How long the node has known the same leader, or has known none.
    pub same_leader_for: Duration,
    /// How long ago the node heard of the oldest committed entry that it has not applied. None
    /// until it has applied what was committed before its start.
    pub behind_for: Option<Duration>,
    /// Whether the node has applied an entry within the last second, or its database is applying one.
    pub is_applying: bool,
    /// Whether it cannot apply entries, such as with a database that is full or being replaced.
    pub is_blocked: bool,
    /// Whether a majority has other results than this node.
    pub is_outvoted: bool,
    pub readability: Readability,
    /// Shortly after the start: a running voter that has not connected to this node.
    pub voter_yet_to_connect: Option<raft_core::NodeId>,
    /// Whether the node was told to stop.
    pub stopping: bool,
}

/// A leader, as this node saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeenLeader {
    pub node: u64,
    pub term: u64,
    /// How long ago this node first knew it to lead.
    pub ago: Duration,
    /// How long this node had known no leader before. None for the first leader since its start.
    pub after: Option<Duration>,
}

/// Values from the node's loop.
#[derive(Debug)]
pub struct NodeMetrics {
    pub node: NodeStatus,
    pub cluster: ClusterId,
    pub leader_changes: u64,
    pub proposals_failed: u64,
    pub proposals_pending: usize,
    /// Replacements of dead voters that this node has begun.
    pub replacements: u64,
    /// None unless this node leads.
    pub ready_standbys: Option<usize>,
    pub log: Counters,
    pub peers: Vec<PeerMetrics>,
    /// On a leader: the members that are much slower than a majority.
    pub slow_members: Vec<(NodeId, Slowness)>,
    /// The share of the last second in which the node could not run.
    pub processor_wait_percent: u8,
    /// Open connections, by role.
    pub connections: [(&'static str, u64); 3],
    /// Open connections without TLS.
    pub plain_connections: u64,
    /// When the node's certificate expires, as Unix time in seconds. None without TLS.
    pub certificate_expiry: Option<u64>,
    /// By when it should have been renewed, as Unix time in seconds. None without TLS.
    pub renewal_deadline: Option<u64>,
    /// Whether there are new certificates that cannot be used.
    pub certificates_failed: bool,
    /// Whether clients cannot connect to the node.
    pub unusable: bool,
    /// Whether the node has found damage, at its start or since.
    pub repaired: bool,
    /// The number of repaired files of each kind.
    pub repairs: Vec<(FileKind, u64)>,
    /// The number of damaged files that are not repaired yet.
    pub damaged_files: usize,
    /// The age of the oldest disk operation, if it hangs. Otherwise 0.
    pub hanging_seconds: u64,
    pub tasks: Vec<TaskMetrics>,
    /// Whether the node still lacks entries that it has lost to damage.
    pub lacks_entries: bool,
    /// The number of members that differ from this node, or 1 if only its replay differs.
    pub diverged_members: usize,
    /// The newest entry after which its state was compared with that of another member.
    pub compared_index: u64,
    /// Whether the state can be compared with those of all members.
    pub is_comparable: bool,
    pub sessions: usize,
    pub traffic: TrafficMetrics,
    pub budgets: Vec<BudgetMetrics>,
    /// The metrics of the service.
    pub gauges: Vec<Gauge>,
}

/// A metric of a service.
#[derive(Clone, Copy, Debug)]
pub struct Gauge {
    /// The names under which it is reported.
    pub names: &'static [&'static str],
    pub help: &'static str,
    /// None if it has no value at present.
    pub value: Option<u64>,
}

/// How close the state is to its limits.
#[derive(Clone, Copy, Debug, Default)]
pub struct StateSize {
    pub bytes: u64,
    /// The limit while this node leads; 0 for none.
    pub bytes_max: u64,
    /// The highest percentage of its share that any user has used.
    pub share_percent: u64,
}

/// Values for a task in the background.
#[derive(Clone, Debug)]
pub struct TaskMetrics {
    pub name: &'static str,
    pub is_failing: bool,
    /// The number of its failures since the start.
    pub failures: u64,
}

/// Values for another node.
#[derive(Debug)]
pub struct PeerMetrics {
    pub node: u64,
    pub sent_bytes: u64,
    pub dropped_frames: u64,
    pub received_bytes: u64,
    pub round_trips: Option<Histogram>,
    /// On a leader: the number of entries that the node lacks.
    pub lag: Option<u64>,
}

/// A loop that completes no round for this time hangs. Even an idle loop completes one a second.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The time of the loop's last round. The loop writes it, and other threads read it.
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
    pub fn record_round(&self, at: Instant) {
        let since = at.saturating_duration_since(self.started);
        let since_ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        self.last_round_ms.store(since_ms, Ordering::Relaxed);
    }

    /// Time since the last round.
    pub fn since_last_round(&self) -> Duration {
        let turned = Duration::from_millis(self.last_round_ms.load(Ordering::Relaxed));
        self.started.elapsed().saturating_sub(turned)
    }

    /// Whether the loop works. If not, only a restart helps.
    pub fn is_live(&self) -> bool {
        self.since_last_round() < SILENCE_MAX
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_loop_that_hangs_is_detected() {
        let liveness = Liveness::new();
        advance(Duration::from_secs(9)).await;
        assert!(liveness.is_live());
        liveness.record_round(Instant::now());
        advance(Duration::from_secs(9)).await;
        assert!(liveness.is_live());
        advance(Duration::from_secs(1)).await;
        assert!(!liveness.is_live());
    }
}
