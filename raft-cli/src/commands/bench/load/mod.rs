//! A closed-loop load generator: each client sends its next request after the previous response.
//!
//! `raft-cli bench` uses it, and so does the comparison with etcd in `raft-kv/bench`.
//!
//! Every response is checked. The revisions of a client's puts rise. A get finds a complete value
//! that was written for its key, and is not older than the newest put that was acknowledged before
//! the get.

pub(crate) mod value;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use fastrand::Rng;
use hdrhistogram::Histogram;
use raft_kv_client::WriteError;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The highest latency that a histogram records. Longer latencies are clamped to it.
const LATENCY_MAX_US: u64 = 600_000_000;
/// How long a client pauses after an error. Without a pause, rejected requests would cause a busy
/// loop.
const ERROR_PAUSE: Duration = Duration::from_millis(10);

/// The kind of request that a load sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Op {
    Put,
    Get,
    /// One put for nine gets.
    Mix,
}

impl Op {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Op::Put => "put",
            Op::Get => "get",
            Op::Mix => "mix",
        }
    }
}

/// A connection to a cluster.
pub(crate) trait Connection: Clone + Send + 'static {
    type PutError: Into<RequestFailure> + Send + 'static;

    /// Writes a key. Returns the revision.
    fn put(
        &mut self,
        key: u64,
        value: Vec<u8>,
    ) -> impl Future<Output = Result<u64, Self::PutError>> + Send;

    /// Reads a key, linearizably.
    fn get(
        &mut self,
        key: u64,
    ) -> impl Future<Output = Result<Option<ObservedValue>, RequestFailure>> + Send;
}

/// The error of a failed put or get.
#[derive(Debug)]
pub(crate) struct RequestFailure {
    pub(crate) message: String,
    /// Whether the request is a write that may have been applied.
    pub(crate) maybe_applied: bool,
}

impl RequestFailure {
    pub(crate) fn not_applied(error: impl ToString) -> RequestFailure {
        RequestFailure {
            message: error.to_string(),
            maybe_applied: false,
        }
    }
}

impl From<WriteError> for RequestFailure {
    fn from(error: WriteError) -> RequestFailure {
        RequestFailure {
            message: error.to_string(),
            maybe_applied: error.maybe_applied(),
        }
    }
}

/// The revision and origin of a value that a get or a watch has returned.
pub(crate) struct ObservedValue {
    /// The revision at which the value was written.
    pub(crate) revision: u64,
    /// The sequence number of the write that produced the value. None if the value was not written
    /// for this key.
    pub(crate) write_number: Option<u64>,
}

/// The keys that a load uses, with the acknowledged revisions that reads are checked against.
pub(crate) struct KeySpace {
    value_size: usize,
    /// For each key, the newest revision of an acknowledged put.
    acknowledged_revision: Vec<AtomicU64>,
    /// The sequence number of the next write. Every write has its own number, so that no two values
    /// are equal.
    next_write: AtomicU64,
}

impl KeySpace {
    pub(crate) fn new(count: u32, value_size: usize) -> KeySpace {
        KeySpace {
            value_size,
            acknowledged_revision: (0..count).map(|_| AtomicU64::new(0)).collect(),
            next_write: AtomicU64::new(0),
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.acknowledged_revision.len() as u64
    }

    fn acknowledged_revision(&self, key: u64) -> Option<&AtomicU64> {
        self.acknowledged_revision.get(usize::try_from(key).ok()?)
    }

    /// Writes a key. Returns the revision.
    pub(crate) async fn put<C: Connection>(
        &self,
        connection: &mut C,
        key: u64,
    ) -> Result<u64, C::PutError> {
        let write = self.next_write.fetch_add(1, Ordering::SeqCst);
        let value = value::encode(key, write, self.value_size);
        let revision = connection.put(key, value).await?;
        if let Some(acknowledged) = self.acknowledged_revision(key) {
            // Puts of the same key can be acknowledged in any order.
            acknowledged.fetch_max(revision, Ordering::SeqCst);
        }
        Ok(revision)
    }

    /// Reads a key, and checks the reply. Returns a description of the violated guarantee, if any.
    pub(crate) async fn read_and_verify(
        &self,
        connection: &mut impl Connection,
        key: u64,
    ) -> Result<Option<String>, RequestFailure> {
        // Load the acknowledged revision before the get, whose reply may miss concurrent puts.
        let acknowledged = self.acknowledged_revision(key);
        let oldest = acknowledged.map_or(0, |revision| revision.load(Ordering::SeqCst));
        let observed = connection.get(key).await?;

        Ok(match observed {
            None if oldest == 0 => None,
            None => Some(format!(
                "key {key} was written at revision {oldest} and is not found"
            )),
            Some(observed) if observed.revision < oldest => Some(format!(
                "key {key} was read at revision {}, but a put with revision {oldest} was acknowledged before",
                observed.revision
            )),
            Some(observed) => match observed.write_number {
                Some(write) if write < self.next_write.load(Ordering::SeqCst) => None,
                _ => Some(format!(
                    "key {key} has a value that was never written for it"
                )),
            },
        })
    }

    /// Writes every key once, with `concurrency` requests at a time. Ends early after an error, or
    /// when `stop` is set. When it returns, no write is in progress.
    pub(crate) async fn fill<C: Connection>(
        self: &Arc<KeySpace>,
        connections: &[C],
        concurrency: usize,
        stop: &Arc<AtomicBool>,
    ) -> Result<(), C::PutError> {
        let next_key = Arc::new(AtomicU64::new(0));
        let mut writers = JoinSet::new();
        for connection in connections.iter().cycle().take(concurrency) {
            let mut connection = connection.clone();
            let keys = self.clone();
            let next_key = next_key.clone();
            let stop = stop.clone();
            writers.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    let key = next_key.fetch_add(1, Ordering::Relaxed);
                    if key >= keys.count() {
                        break;
                    }
                    if let Err(error) = keys.put(&mut connection, key).await {
                        // End the other writers too.
                        next_key.store(keys.count(), Ordering::Relaxed);
                        return Err(error);
                    }
                }
                Ok(())
            });
        }

        let results = writers.join_all().await;
        results.into_iter().collect()
    }
}

/// The number of requests, by result.
#[derive(Default)]
pub(crate) struct RequestCounts {
    /// The number of requests that completed during the measurement.
    pub(crate) ops: u64,
    /// The number of puts among `ops`.
    pub(crate) puts: u64,
    /// The number of all completed requests, including those of the warm-up.
    pub(crate) total_ops: u64,
    /// The number of failed requests that were certainly not applied.
    pub(crate) errors: u64,
    /// The number of failed writes that may have been applied.
    pub(crate) unknown_outcomes: u64,
    /// The number of replies that violate a consistency guarantee.
    pub(crate) violations: u64,
    pub(crate) first_error: Option<String>,
    pub(crate) first_violation: Option<String>,
}

impl RequestCounts {
    pub(crate) fn add_failure(&mut self, failure: RequestFailure) {
        if failure.maybe_applied {
            self.unknown_outcomes += 1;
        } else {
            self.errors += 1;
        }
        self.first_error.get_or_insert(failure.message);
    }

    pub(crate) fn add_violation(&mut self, message: String) {
        self.violations += 1;
        self.first_violation.get_or_insert(message);
    }

    pub(crate) fn merge(&mut self, other: RequestCounts) {
        self.ops += other.ops;
        self.puts += other.puts;
        self.total_ops += other.total_ops;
        self.errors += other.errors;
        self.unknown_outcomes += other.unknown_outcomes;
        self.violations += other.violations;
        self.first_error = self.first_error.take().or(other.first_error);
        self.first_violation = self.first_violation.take().or(other.first_violation);
    }
}

/// A histogram of latencies in microseconds, with three significant digits.
pub(crate) fn latency_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_MAX_US, 3).expect("the bounds are valid")
}

/// The results of a measurement.
pub(crate) struct LoadResults {
    pub(crate) counts: RequestCounts,
    pub(crate) latencies: Histogram<u64>,
    pub(crate) elapsed: Duration,
}

/// A running load: client tasks that send requests until the load is finished.
pub(crate) struct Load {
    state: Arc<SharedState>,
    clients: JoinSet<RequestCounts>,
    started: Instant,
}

/// The state that all clients of a load share.
struct SharedState {
    keys: Arc<KeySpace>,
    op: Op,
    is_measuring: AtomicBool,
    stop: AtomicBool,
    completed_requests: AtomicU64,
    /// One histogram for each connection. A histogram for each client would need too much memory.
    latencies: Vec<Mutex<Histogram<u64>>>,
}

impl Load {
    /// Starts the clients, and spreads them over the connections.
    pub(crate) fn start<C: Connection>(
        connections: &[C],
        keys: &Arc<KeySpace>,
        op: Op,
        clients: u32,
    ) -> Load {
        let latencies = connections.iter().map(|_| Mutex::new(latency_histogram()));
        let state = Arc::new(SharedState {
            keys: keys.clone(),
            op,
            is_measuring: AtomicBool::new(false),
            stop: AtomicBool::new(false),
            completed_requests: AtomicU64::new(0),
            latencies: latencies.collect(),
        });

        let mut tasks = JoinSet::new();
        let connections = connections.iter().enumerate().cycle();
        for (number, (index, connection)) in (0..u64::from(clients)).zip(connections) {
            tasks.spawn(run_client(connection.clone(), state.clone(), index, number));
        }

        Load {
            state,
            clients: tasks,
            started: Instant::now(),
        }
    }

    /// The number of requests that have completed since the start.
    pub(crate) fn completed_requests(&self) -> u64 {
        self.state.completed_requests.load(Ordering::Relaxed)
    }

    /// Starts the measurement. Earlier requests are for warming up.
    pub(crate) fn start_measuring(&mut self) {
        self.started = Instant::now();
        self.state.is_measuring.store(true, Ordering::Relaxed);
    }

    /// Ends the measurement, and waits for the requests in progress.
    pub(crate) async fn finish(mut self) -> LoadResults {
        self.state.is_measuring.store(false, Ordering::Relaxed);
        // Stop the clock before the clients end, because their last responses do not count.
        let elapsed = self.started.elapsed();
        self.state.stop.store(true, Ordering::Relaxed);

        let mut counts = RequestCounts::default();
        while let Some(client) = self.clients.join_next().await {
            match client {
                Ok(client_counts) => counts.merge(client_counts),
                Err(error) => counts.add_violation(format!("a client stopped: {error}")),
            }
        }

        let mut latencies = latency_histogram();
        for histogram in &self.state.latencies {
            let histogram = histogram.lock().unwrap_or_else(PoisonError::into_inner);
            latencies.add(&*histogram).expect("all bounds are the same");
        }

        LoadResults {
            counts,
            latencies,
            elapsed,
        }
    }
}

async fn run_client(
    mut connection: impl Connection,
    state: Arc<SharedState>,
    connection_index: usize,
    client_number: u64,
) -> RequestCounts {
    let mut counts = RequestCounts::default();
    // With fixed seeds, all measurements send the same requests.
    let mut random = Rng::with_seed(client_number);
    let mut last_revision = 0;

    while !state.stop.load(Ordering::Relaxed) {
        let key = random.u64(0..state.keys.count());
        let is_put = match state.op {
            Op::Put => true,
            Op::Get => false,
            Op::Mix => random.u8(0..10) == 0,
        };

        let sent_at = Instant::now();
        let checked = if is_put {
            let revision = state.keys.put(&mut connection, key).await;
            let checked =
                revision.map(|revision| check_revision_rises(&mut last_revision, revision));
            checked.map_err(Into::into)
        } else {
            state.keys.read_and_verify(&mut connection, key).await
        };

        match checked {
            Err(failure) => {
                counts.add_failure(failure);
                sleep(ERROR_PAUSE).await;
                continue;
            }
            Ok(Some(violation)) => counts.add_violation(violation),
            Ok(None) => {}
        }

        state.completed_requests.fetch_add(1, Ordering::Relaxed);
        counts.total_ops += 1;
        // Count a request even if it was sent before the measurement. Otherwise slow responses
        // would be missing, and a slow cluster would look better.
        if state.is_measuring.load(Ordering::Relaxed) {
            counts.ops += 1;
            if is_put {
                counts.puts += 1;
            }
            state.record_latency(connection_index, sent_at.elapsed());
        }
    }
    counts
}

/// Checks that the revisions of a client's puts rise. Returns the error, if any.
fn check_revision_rises(last: &mut u64, revision: u64) -> Option<String> {
    let previous = std::mem::replace(last, revision);
    if revision > previous {
        return None;
    }
    Some(format!(
        "a put has revision {revision}, but an earlier one has {previous}"
    ))
}

impl SharedState {
    fn record_latency(&self, connection_index: usize, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        if let Some(latencies) = self.latencies.get(connection_index) {
            let mut latencies = latencies.lock().unwrap_or_else(PoisonError::into_inner);
            latencies.saturating_record(micros.max(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn put_revision_that_does_not_rise_is_a_violation() {
        let mut last = 0;
        assert_eq!(check_revision_rises(&mut last, 5), None);
        assert_eq!(check_revision_rises(&mut last, 6), None);
        assert!(
            check_revision_rises(&mut last, 6)
                .unwrap()
                .contains("revision 6")
        );
    }
}
