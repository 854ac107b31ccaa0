//! The load during a fault, and the pauses that it sees.
//!
//! Each client starts a write every few milliseconds, whether or not earlier ones have ended (an
//! open loop). So the end of a pause is seen even while writes wait for a dead leader.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::{ETCD_API, LONG_PAUSES, OWN_PROTOCOL};
use crate::backend::{Backend, Etcd};
use crate::cluster::{Cluster, Side};
use crate::load::KeySpace;
use crate::table::Sample;

/// The interval between two writes of a client.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);
/// The time limit for a write. It is shorter than an election, so clients soon give up writes to
/// the dead leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest time between two acknowledgements that does not delay the end of a measurement.
const SHORT_PAUSE: Duration = Duration::from_millis(200);
const LONG_PAUSE: Duration = Duration::from_millis(1200);

/// The clients of a cluster.
pub(super) struct Writers {
    /// The clients of the etcd API, one for each node.
    etcd_api: Arc<Group>,
    /// The client of raft-kv's own protocol, which finds the leader itself.
    own_protocol: Option<Arc<Group>>,
    tasks: JoinSet<()>,
}

/// Clients whose acknowledgements count together.
struct Group {
    keys: Arc<KeySpace>,
    pauses: Mutex<Pauses>,
    stop: AtomicBool,
}

/// The times between acknowledgements.
struct Pauses {
    acknowledged_at: Instant,
    /// The end of the last pause that was not short.
    steady_since: Instant,
    longest: Duration,
    long_count: u32,
}

impl Pauses {
    fn new(now: Instant) -> Self {
        Self {
            acknowledged_at: now,
            steady_since: now,
            longest: Duration::ZERO,
            long_count: 0,
        }
    }

    fn record_acknowledgement(&mut self, now: Instant) {
        let pause = now - self.acknowledged_at;
        self.acknowledged_at = now;

        self.longest = self.longest.max(pause);
        self.long_count += u32::from(pause > LONG_PAUSE);
        if pause > SHORT_PAUSE {
            self.steady_since = now;
        }
    }

    fn is_steady(&self, now: Instant, duration: Duration) -> bool {
        now - self.acknowledged_at <= SHORT_PAUSE && now - self.steady_since >= duration
    }
}

impl Group {
    fn new(keys: &Arc<KeySpace>) -> Arc<Self> {
        Arc::new(Self {
            keys: keys.clone(),
            pauses: Mutex::new(Pauses::new(Instant::now())),
            stop: AtomicBool::new(false),
        })
    }

    fn pauses(&self) -> MutexGuard<'_, Pauses> {
        self.pauses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn longest_ms(&self) -> f64 {
        self.pauses().longest.as_secs_f64() * 1000.0
    }
}

impl Writers {
    /// Starts the clients. Those of the etcd API write through `nodes`.
    pub(super) async fn start(
        cluster: &Cluster<'_>,
        nodes: &[usize],
        keys: &Arc<KeySpace>,
    ) -> Result<Self> {
        let mut tasks = JoinSet::new();
        let etcd_api = Group::new(keys);
        for &node in nodes {
            let client = Etcd::connect(cluster.endpoint(node), REQUEST_TIMEOUT).await?;
            tasks.spawn(write(Backend::Etcd(client), etcd_api.clone()));
        }

        let mut own_protocol = None;
        if cluster.side() != Side::Etcd {
            let group = Group::new(keys);
            let client = cluster.connect_to(nodes[0], REQUEST_TIMEOUT).await?;
            tasks.spawn(write(client, group.clone()));
            own_protocol = Some(group);
        }

        Ok(Self {
            etcd_api,
            own_protocol,
            tasks,
        })
    }

    fn groups(&self) -> impl Iterator<Item = &Arc<Group>> {
        self.own_protocol.iter().chain([&self.etcd_api])
    }

    /// Forgets the pauses so far.
    pub(super) fn begin(&self) {
        for group in self.groups() {
            *group.pauses() = Pauses::new(Instant::now());
        }
    }

    /// Whether both kinds of client have seen only short pauses for this long.
    pub(super) fn have_been_steady_for(&self, duration: Duration) -> bool {
        self.groups()
            .all(|group| group.pauses().is_steady(Instant::now(), duration))
    }

    /// Stops the clients, and returns the pauses that they have observed.
    pub(super) async fn finish(mut self) -> Result<Sample> {
        // A pause that has not ended counts until now.
        for group in self.groups() {
            group.pauses().record_acknowledgement(Instant::now());
        }

        let mut sample = Vec::new();
        if let Some(group) = &self.own_protocol {
            sample.push((OWN_PROTOCOL, group.longest_ms()));
        }
        sample.push((ETCD_API, self.etcd_api.longest_ms()));
        sample.push((LONG_PAUSES, self.etcd_api.pauses().long_count.into()));

        for group in self.groups() {
            group.stop.store(true, Ordering::Relaxed);
        }
        while let Some(finished) = self.tasks.join_next().await {
            finished.context("a writer has panicked")?;
        }
        Ok(sample)
    }
}

/// Starts a write every few milliseconds, until the group is stopped.
async fn write(mut backend: Backend, group: Arc<Group>) {
    let mut ticks = interval(WRITE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut puts = JoinSet::new();

    for key in (0..group.keys.count()).cycle() {
        ticks.tick().await;
        if group.stop.load(Ordering::Relaxed) {
            return;
        }
        if let Backend::Etcd(client) = &mut backend {
            client.reconnect_if_closed().await;
        }

        let mut backend = backend.clone();
        let group = group.clone();
        puts.spawn(async move {
            if group.keys.put(&mut backend, key).await.is_ok() {
                group.pauses().record_acknowledgement(Instant::now());
            }
        });
        while puts.try_join_next().is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_pause_is_recorded_at_the_next_acknowledgement() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let mut pauses = Pauses::new(start);
        assert!(!pauses.is_steady(start + 5 * second, second));

        for tenth in 50..=60 {
            pauses.record_acknowledgement(start + second * tenth / 10);
        }
        assert_eq!((pauses.longest, pauses.long_count), (5 * second, 1));
        assert!(pauses.is_steady(start + 6 * second, second));
        assert!(!pauses.is_steady(start + 6 * second, 2 * second));
    }
}
