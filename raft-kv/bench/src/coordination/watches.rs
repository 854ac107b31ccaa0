//! Measures watches. Keys are written at a constant rate. The latency of a write is the time until
//! the last watcher of its key has received the event.
//!
//! It also checks that every watcher receives each acknowledged write of its key once, in the order
//! of the revisions, and with the revision that the writer received.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};

use super::{CpuMeter, LEASE_OR_WATCH_COUNT, Measured};
use crate::backend::{Backend, Watch};
use crate::cluster::Cluster;
use crate::load::{
    Connection, ObservedValue, RequestCounts, RequestFailure, latency_histogram, value,
};
use crate::load_matrix::connections;
use crate::run::Run;
use crate::table::quantiles;

const VALUE_SIZE: usize = 256;
/// An event that has not arrived this long after the last write was acknowledged is missing.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The watched keys, which also determine how often they are written.
#[derive(Clone, Copy)]
pub(crate) enum Watched {
    /// Each watch has a different key.
    KeyEach,
    /// All watches have the same key.
    OneKey,
}

impl Watched {
    fn keys(self) -> u64 {
        match self {
            Watched::KeyEach => LEASE_OR_WATCH_COUNT.into(),
            Watched::OneKey => 1,
        }
    }

    fn put_every(self) -> Duration {
        match self {
            Watched::KeyEach => Duration::from_millis(2),
            Watched::OneKey => Duration::from_millis(100),
        }
    }
}

/// The state of a write.
#[derive(Default)]
struct Put {
    /// When the write was sent, and when the latest watcher received its event, in microseconds
    /// since the start.
    sent_at: AtomicU64,
    seen_at: AtomicU64,
    /// The number of watchers that have received the event.
    seen: AtomicU64,
    /// The revision, from the acknowledgement or from the first event, whichever came first. 0 if
    /// it is not known yet.
    revision: AtomicU64,
}

/// The state that writers and watchers share.
struct Shared {
    begun: Instant,
    /// All writes. Each value contains the position of its write in this list.
    puts: Vec<Put>,
    wrong: OnceLock<String>,
}

pub(super) async fn measure(
    run: &Run,
    cluster: &mut Cluster<'_>,
    watched: Watched,
) -> Result<Measured> {
    let puts_in = |time: Duration| time.div_duration_f64(watched.put_every()).ceil() as usize;
    let warm_up = puts_in(run.warm_up);
    let shared = Arc::new(Shared {
        begun: Instant::now(),
        puts: std::iter::repeat_with(Put::default)
            .take(warm_up + puts_in(run.time))
            .collect(),
        wrong: OnceLock::new(),
    });
    let mut watchers = watch(cluster, watched, &shared).await?;
    let putter = cluster.connect(1).await?.remove(0);
    let mut puts = JoinSet::new();
    let mut ticks = interval(watched.put_every());
    let mut meter = CpuMeter::begin(cluster)?;
    for number in 0..shared.puts.len() {
        ticks.tick().await;
        // The measurement starts again after the warm-up.
        if number == warm_up {
            meter = CpuMeter::begin(cluster)?;
        }
        // Write each key twice in a row, so that the order of its events matters.
        let key = (number as u64 / 2 * 7919) % watched.keys();
        puts.spawn(put(putter.clone(), shared.clone(), number, key));
    }
    let mut counts = RequestCounts::default();
    let mut acknowledged = Vec::new();
    while let Some(ended) = puts.join_next().await {
        match ended.context("a put ended")? {
            Ok(number) => acknowledged.push(number),
            Err(failure) => counts.add_failure(failure),
        }
    }
    let watchers_each = u64::from(LEASE_OR_WATCH_COUNT) / watched.keys();
    let all_seen = shared
        .wait_until_all_seen(&acknowledged, watchers_each)
        .await;
    let mut sample = meter.end(cluster, puts_in(run.time) as u64)?;
    watchers.shutdown().await;
    let mut delays = latency_histogram();
    for &number in acknowledged.iter().filter(|&&number| number >= warm_up) {
        delays.saturating_record(shared.puts[number].delay_us());
    }
    if let Some(wrong) = shared.wrong.get().cloned().or(all_seen.err()) {
        counts.add_violation(wrong);
    }
    sample.extend(quantiles(&delays));
    Ok((sample, counts))
}

/// Starts all watches on a few connections, with a task for each watch.
async fn watch(
    cluster: &Cluster<'_>,
    watched: Watched,
    shared: &Arc<Shared>,
) -> Result<JoinSet<()>> {
    let clients = cluster.own_clients(connections(LEASE_OR_WATCH_COUNT))?;
    let mut watchers = JoinSet::new();
    for (number, client) in (0..u64::from(LEASE_OR_WATCH_COUNT)).zip(clients.iter().cycle()) {
        let watch = Watch::start(client, number % watched.keys()).await;
        watchers.spawn(listen(watch.context("cannot watch")?, shared.clone()));
    }
    Ok(watchers)
}

async fn put(
    mut backend: Backend,
    shared: Arc<Shared>,
    number: usize,
    key: u64,
) -> Result<usize, RequestFailure> {
    let value = value::encode(key, number as u64, VALUE_SIZE);
    let put = &shared.puts[number];
    put.sent_at.store(shared.now_us(), Ordering::Relaxed);
    let revision = backend.put(key, value).await?;
    if !put.matches_revision(revision) {
        let wrong =
            format!("a put was acknowledged with revision {revision}, but its event has another");
        let _ = shared.wrong.set(wrong);
    }
    Ok(number)
}

/// Checks the events of a watch, until an event is wrong or the task is aborted.
async fn listen(mut watch: Watch, shared: Arc<Shared>) {
    let mut last_revision = 0;
    loop {
        let wrong = match watch.next().await {
            None => Some("a watch has ended, or reported something other than a put".to_owned()),
            Some(events) => events
                .iter()
                .find_map(|event| shared.check_event(&mut last_revision, event)),
        };
        if let Some(wrong) = wrong {
            // Only the first error is reported.
            let _ = shared.wrong.set(wrong);
            return;
        }
    }
}

impl Shared {
    fn now_us(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Records an event of a watcher. Returns an error message if the event is wrong.
    fn check_event(&self, last_revision: &mut u64, event: &ObservedValue) -> Option<String> {
        let revision = event.revision;
        let before = std::mem::replace(last_revision, revision);
        if revision <= before {
            return Some(format!(
                "revision {revision} was reported after revision {before}"
            ));
        }
        let number = event
            .write_number
            .and_then(|write| usize::try_from(write).ok());
        let put = number.and_then(|number| self.puts.get(number));
        let Some(put) = put.filter(|put| put.matches_revision(revision)) else {
            return Some(format!(
                "the event at revision {revision} has a value that was not written to this key"
            ));
        };
        put.seen_at.fetch_max(self.now_us(), Ordering::Relaxed);
        put.seen.fetch_add(1, Ordering::Release);
        None
    }

    /// Waits until all watchers have received these writes.
    ///
    /// # Errors
    /// If an event is wrong, or is missing after [`EVENT_TIMEOUT`].
    async fn wait_until_all_seen(
        &self,
        numbers: &[usize],
        watchers_each: u64,
    ) -> Result<(), String> {
        let begun = Instant::now();
        for &number in numbers {
            let put = &self.puts[number];
            while put.seen.load(Ordering::Acquire) < watchers_each {
                if self.wrong.get().is_some() || begun.elapsed() > EVENT_TIMEOUT {
                    let revision = put.revision.load(Ordering::Relaxed);
                    return Err(format!("not all watchers received revision {revision}"));
                }
                sleep(Duration::from_millis(5)).await;
            }
        }
        Ok(())
    }
}

impl Put {
    /// Whether the write has this revision. The first call sets it.
    fn matches_revision(&self, revision: u64) -> bool {
        let first =
            self.revision
                .compare_exchange(0, revision, Ordering::Relaxed, Ordering::Relaxed);
        first.map_or_else(|recorded| recorded == revision, |_| true)
    }

    fn delay_us(&self) -> u64 {
        let seen_at = self.seen_at.load(Ordering::Relaxed);
        seen_at
            .saturating_sub(self.sent_at.load(Ordering::Relaxed))
            .max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shared() -> Shared {
        Shared {
            begun: Instant::now(),
            puts: vec![Put::default(), Put::default()],
            wrong: OnceLock::new(),
        }
    }

    #[tokio::test]
    async fn missing_repeated_and_reordered_events_are_detected() {
        let event = |write, revision| ObservedValue {
            revision,
            write_number: write,
        };
        let shared = shared();
        let mut last = 0;
        assert_eq!(shared.check_event(&mut last, &event(Some(0), 5)), None);
        assert!(shared.wait_until_all_seen(&[0], 1).await.is_ok());
        assert!(
            shared.check_event(&mut last, &event(Some(0), 5)).is_some(),
            "again"
        );
        assert!(
            shared.check_event(&mut last, &event(Some(1), 4)).is_some(),
            "too late"
        );
        assert!(
            shared.check_event(&mut last, &event(Some(0), 6)).is_some(),
            "at another revision"
        );
        assert!(
            shared.check_event(&mut last, &event(None, 7)).is_some(),
            "another key's"
        );
        assert!(
            shared.check_event(&mut last, &event(Some(2), 8)).is_some(),
            "never written"
        );
        let _ = shared.wrong.set("so nobody waits".to_owned());
        assert!(shared.wait_until_all_seen(&[0, 1], 1).await.is_err());
    }
}
