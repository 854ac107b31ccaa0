//! Values for health checks, metrics and the status page.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft_core::ClusterId;
use raft_log::Counters;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::replica::ReadFailure;
use crate::api::NodeStatus;
use crate::node::server::metrics::TrafficMetrics;

/// A request to the node loop.
#[derive(Debug)]
pub(crate) enum MonitorRequest {
    /// Get the state of the node, for health checks and the status.
    State(oneshot::Sender<NodeState>),
    /// Get the values of the metrics.
    Metrics(oneshot::Sender<NodeMetrics>),
    /// Check whether a linearizable read succeeds.
    Read(oneshot::Sender<Result<(), ReadFailure>>),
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
    pub(crate) log: Counters,
    pub(crate) peers: Vec<PeerMetrics>,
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
    pub(crate) store: StoreMetrics,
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

/// Values from the state machine and its clients. Those about keys and leases are 0 for a state
/// machine other than the key-value store.
#[derive(Debug)]
pub(crate) struct StoreMetrics {
    pub(crate) keys: usize,
    /// The memory of all keys and values.
    pub(crate) state_bytes: u64,
    /// The limit on `state_bytes` while this node leads; 0 for none.
    pub(crate) state_max: u64,
    /// How much of its share of the data the user has who has used most of it, in percent.
    pub(crate) share_percent: u64,
    pub(crate) leases: usize,
    pub(crate) sessions: usize,
    pub(crate) watches: usize,
    pub(crate) traffic: TrafficMetrics,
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

/// Number of ranges. The first one ends at [`FIRST`]. Each further range ends at twice the time,
/// and the last one has no end.
const RANGES: usize = 17;
/// The end of the first range.
const FIRST: Duration = Duration::from_micros(100);

/// A histogram that threads can update at the same time. An update takes two relaxed additions.
#[derive(Debug, Default)]
pub(crate) struct AtomicHistogram {
    counts: [AtomicU64; RANGES],
    micros: AtomicU64,
}

/// The values of a histogram at one moment.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Histogram {
    /// The end of the first range. Each further range ends at twice the time, and the last one has
    /// no end.
    pub(crate) first: Duration,
    /// The number of durations in each range.
    pub(crate) counts: Vec<u64>,
    /// The sum of all durations.
    pub(crate) total: Duration,
}

impl AtomicHistogram {
    pub(crate) fn record(&self, duration: Duration) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        // The number of bits says how often to double the end of the first range.
        let units = micros.saturating_sub(1) / FIRST.as_micros() as u64;
        let range = (u64::BITS - units.leading_zeros()) as usize;
        if let Some(count) = self.counts.get(range.min(RANGES - 1)) {
            count.fetch_add(1, Ordering::Relaxed);
            self.micros.fetch_add(micros, Ordering::Relaxed);
        }
    }

    pub(crate) fn histogram(&self) -> Histogram {
        let counts = self.counts.iter();
        Histogram {
            first: FIRST,
            counts: counts.map(|count| count.load(Ordering::Relaxed)).collect(),
            total: Duration::from_micros(self.micros.load(Ordering::Relaxed)),
        }
    }
}

impl Histogram {
    /// 99 % took no longer than this. It is the end of a range: the true value may be half of it.
    pub(crate) fn p99(&self) -> Option<Duration> {
        let all: u64 = self.counts.iter().sum();
        let (mut count, mut end) = (0, self.first);
        for more in &self.counts {
            count += more;
            if count > 0 && count * 100 >= all * 99 {
                return Some(end);
            }
            end *= 2;
        }
        None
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

    #[test]
    fn the_end_of_a_histogram_range_belongs_to_the_range() {
        let times = AtomicHistogram::default();
        for micros in [0, 100, 101, 200, 801, 3_276_800, 3_276_801] {
            times.record(Duration::from_micros(micros));
        }
        let mut counts = vec![0; RANGES];
        (counts[0], counts[1], counts[4]) = (2, 2, 1);
        (counts[15], counts[16]) = (1, 1);
        let total = Duration::from_micros(6_554_803);
        assert_eq!(
            times.histogram(),
            Histogram {
                first: FIRST,
                counts,
                total
            }
        );
    }

    #[test]
    fn the_99th_percentile_ignores_the_slowest_of_100() {
        let times = AtomicHistogram::default();
        assert_eq!(times.histogram().p99(), None);
        for _ in 0..99 {
            times.record(Duration::from_micros(300));
        }
        times.record(Duration::from_secs(1));
        assert_eq!(times.histogram().p99(), Some(Duration::from_micros(400)));
        times.record(Duration::from_secs(1));
        assert!(times.histogram().p99() > Some(Duration::from_secs(1)));
    }
}
