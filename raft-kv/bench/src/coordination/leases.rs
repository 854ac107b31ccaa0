//! Measures leases that are renewed after each third of their time to live.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use raft_kv_client::Client;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};

use super::{CpuMeter, LEASE_OR_WATCH_COUNT, Measured};
use crate::cluster::Cluster;
use crate::load::{RequestCounts, RequestFailure};
use crate::load_matrix::connections;
use crate::run::Run;

const TTL_SECONDS: u32 = 15;
/// The leases are granted evenly within a third of their time to live, so the renewals are spread
/// evenly too.
const GRANT_EVERY: Duration =
    Duration::from_micros(TTL_SECONDS as u64 * 1_000_000 / 3 / LEASE_OR_WATCH_COUNT as u64);

/// The state that the holders of leases share.
#[derive(Default)]
struct LeaseCounters {
    /// The number of leases that were granted or rejected.
    grants_completed: AtomicU64,
    renewed: AtomicU64,
}

pub(super) async fn measure(run: &Run, cluster: &mut Cluster<'_>) -> Result<Measured> {
    let clients = cluster.own_clients(connections(LEASE_OR_WATCH_COUNT))?;
    let counters = Arc::new(LeaseCounters::default());
    let (stop, stopped) = watch::channel(false);
    let mut holders = JoinSet::new();
    let mut ticks = interval(GRANT_EVERY);
    for number in 0..LEASE_OR_WATCH_COUNT as usize {
        ticks.tick().await;
        let client = clients[number % clients.len()].clone();
        holders.spawn(hold(client, counters.clone(), stopped.clone()));
    }
    while counters.grants_completed.load(Ordering::Relaxed) < LEASE_OR_WATCH_COUNT.into() {
        sleep(Duration::from_millis(20)).await;
    }
    sleep(run.warm_up).await;
    let meter = CpuMeter::begin(cluster)?;
    let before = counters.renewed.load(Ordering::Relaxed);
    sleep(run.time).await;
    let mut sample = meter.end(cluster, counters.renewed.load(Ordering::Relaxed) - before)?;
    let mut counts = RequestCounts::default();
    let listed_count = clients[0]
        .leases()
        .await
        .context("cannot list the leases")?
        .len();
    stop.send_replace(true);
    let mut alive = 0;
    let mut lost = 0;
    while let Some(ended) = holders.join_next().await {
        match ended.context("a holder ended")? {
            Ok(true) => alive += 1,
            Ok(false) => lost += 1,
            Err(failure) => counts.add_failure(failure),
        }
    }
    // The cluster may still have leases that are lost for their holders, but not the reverse.
    if listed_count < alive {
        counts.add_violation(format!(
            "{alive} leases are held, and the cluster has {listed_count}"
        ));
    }
    sample.push(("leases lost", f64::from(lost)));
    Ok((sample, counts))
}

/// Holds a lease until the measurement ends. Returns false if the lease is lost before.
async fn hold(
    client: Client,
    counters: Arc<LeaseCounters>,
    mut stopped: watch::Receiver<bool>,
) -> Result<bool, RequestFailure> {
    let granted = client.grant(Duration::from_secs(TTL_SECONDS.into())).await;
    counters.grants_completed.fetch_add(1, Ordering::Relaxed);
    let lease = granted?;
    loop {
        tokio::select! {
            _ = lease.renewed() => {}
            _ = stopped.wait_for(|stopped| *stopped) => {
                // The cluster is about to end, so the lease need not be revoked.
                lease.into_id();
                return Ok(true);
            }
        }

        if lease.is_lost() {
            return Ok(false);
        }
        counters.renewed.fetch_add(1, Ordering::Relaxed);
    }
}
