//! Values for health checks, metrics and the status page.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft_core::{ClusterId, Index, NodeId, Slowness};
use raft_log::Counters;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::histogram::Histogram;
use super::replica::{Freshness, NotDone};
use super::server::metrics::StoreMetrics;
use crate::api::{FileKind, NodeStatus, Readability};

/// A request to the node loop.
#[derive(Debug)]
pub(crate) enum MonitorRequest {
    /// Get the state of the node, for health checks and the status.
    State(oneshot::Sender<NodeState>),
    /// Get the values of the metrics.
    Metrics(oneshot::Sender<NodeMetrics>),
    /// Check whether a read succeeds.
    Read(Freshness, oneshot::Sender<Result<(), NotDone>>),
    /// Free the space of everything that is compacted at an entry. The answer is whether that has
    /// succeeded.
    #[cfg_attr(
        not(feature = "etcd"),
        allow(dead_code, reason = "only etcd's clients ask for it")
    )]
    Defragment(Index, oneshot::Sender<bool>),
}

/// The state of the node, read by the node loop.
#[derive(Clone, Debug)]
pub(crate) struct NodeState {
    /// The status that clients get, without the size of the data directory.
    pub(crate) node: NodeStatus,
    /// Time until the node starts an election, unless it hears from a leader. None on a leader and
    /// on a node that may not campaign.
    pub(crate) election_in: Option<Duration>,
    /// The first entry of each term among the newest entries, as index and term.
    pub(crate) recent: Vec<(u64, u64)>,
    /// The index of the membership that contains the node. None if it is not a member.
    pub(crate) member_by: Option<u64>,
    pub(crate) cluster: ClusterId,
    /// Which nodes it waits for, in words, while its cluster is not formed.
    pub(crate) waits_for: Option<String>,
    /// The last leaders that it has seen, newest first.
    pub(crate) leaders: Vec<SeenLeader>,
    /// How long the node has known the same leader, or has known none.
    pub(crate) same_leader_for: Duration,
    /// How long ago the node heard of the oldest committed entry that it has not applied. None
    /// until it has applied what was committed before its start.
    pub(crate) behind_for: Option<Duration>,
    pub(crate) readability: Readability,
    /// Whether the node was told to stop.
    pub(crate) stopping: bool,
}

/// A leader, as this node saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SeenLeader {
    pub(crate) node: u64,
    pub(crate) term: u64,
    /// How long ago this node first knew it to lead.
    pub(crate) ago: Duration,
    /// How long this node had known no leader before. None for the first leader since its start.
    pub(crate) after: Option<Duration>,
}

/// Values from the node's loop.
#[derive(Debug)]
pub(crate) struct NodeMetrics {
    pub(crate) node: NodeStatus,
    pub(crate) cluster: ClusterId,
    pub(crate) leader_changes: u64,
    pub(crate) proposals_failed: u64,
    pub(crate) proposals_pending: usize,
    /// Replacements of dead voters that this node has begun.
    pub(crate) replacements: u64,
    /// None unless this node leads.
    pub(crate) ready_standbys: Option<usize>,
    pub(crate) log: Counters,
    pub(crate) peers: Vec<PeerMetrics>,
    /// On a leader: the members that are much slower than a majority.
    pub(crate) slow_members: Vec<(NodeId, Slowness)>,
    /// The share of the last second in which the node could not run.
    pub(crate) processor_wait_percent: u8,
    /// Open connections, by role.
    pub(crate) connections: [(&'static str, u64); 3],
    /// Open connections without TLS.
    pub(crate) plain_connections: u64,
    /// When the node's certificate ends, as Unix time in seconds. None without TLS.
    pub(crate) certificate_ends: Option<u64>,
    /// Whether there are new certificates that cannot be used.
    pub(crate) certificates_failed: bool,
    /// Whether clients cannot connect to the node.
    pub(crate) unusable: bool,
    /// Whether the node has found damage, at its start or since.
    pub(crate) repaired: bool,
    /// The number of repaired files of each kind.
    pub(crate) repairs: Vec<(FileKind, u64)>,
    /// The number of damaged files that are not repaired yet.
    pub(crate) damaged_files: usize,
    /// The age of the oldest disk operation, if it hangs. Otherwise 0.
    pub(crate) hanging_seconds: u64,
    pub(crate) tasks: Vec<TaskMetrics>,
    /// Whether the node still lacks entries that it has lost to damage.
    pub(crate) lacks_entries: bool,
    pub(crate) store: StoreMetrics,
    pub(crate) history: HistoryMetrics,
    /// The number and the size of the data files.
    pub(crate) data_files: (usize, u64),
}

/// Values for a task in the background.
#[derive(Clone, Debug)]
pub(crate) struct TaskMetrics {
    pub(crate) name: &'static str,
    pub(crate) is_failing: bool,
    /// The number of its failures since the start.
    pub(crate) failures: u64,
}

/// Values for another node.
#[derive(Debug)]
pub(crate) struct PeerMetrics {
    pub(crate) node: u64,
    pub(crate) sent_bytes: u64,
    pub(crate) dropped_frames: u64,
    pub(crate) received_bytes: u64,
    pub(crate) round_trips: Option<Histogram>,
    /// On a leader: the number of entries that the node lacks.
    pub(crate) lag: Option<u64>,
}

/// The history of the key-value store.
#[derive(Debug)]
pub(crate) struct HistoryMetrics {
    /// The size of its files, and the limit in force.
    pub(crate) bytes: u64,
    pub(crate) bytes_max: u64,
    pub(crate) oldest_revision: u64,
    pub(crate) compacted_revision: u64,
}

/// A loop that completes no round for this time hangs. Even an idle loop completes one a second.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The time of the loop's last round. The loop writes it, and other threads read it.
#[derive(Debug)]
pub(crate) struct Liveness {
    started: Instant,
    last_round_ms: AtomicU64,
}

impl Liveness {
    pub(crate) fn new() -> Self {
        Self {
            started: Instant::now(),
            last_round_ms: AtomicU64::new(0),
        }
    }

    /// Records that the loop has completed a round.
    pub(crate) fn record_round(&self, at: Instant) {
        let since = at.saturating_duration_since(self.started);
        let since_ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        self.last_round_ms.store(since_ms, Ordering::Relaxed);
    }

    /// Time since the last round.
    pub(crate) fn since_last_round(&self) -> Duration {
        let turned = Duration::from_millis(self.last_round_ms.load(Ordering::Relaxed));
        self.started.elapsed().saturating_sub(turned)
    }

    /// Whether the loop works. If not, only a restart helps.
    pub(crate) fn is_live(&self) -> bool {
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
