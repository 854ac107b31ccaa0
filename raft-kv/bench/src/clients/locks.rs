//! Compares locks: raft-kv through its own protocol and through etcd's lock service, etcd, and
//! ZooKeeper. All clients ask the leader, and have their lease or session already.
//!
//! An operation lasts from the start of a release until the next holder knows. With one contender,
//! that is a release and an acquisition.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use raft_kv_client::{Client, Options};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::generators::{self, P50, RATE, SERVER_CPU_TIME};
use super::{charts, write_chart};
use crate::cluster::{Cluster, Side};
use crate::run::{self, Run};
use crate::table::{Sample, Table};

pub(super) const ROUND_TRIPS: &str = "round trips";

/// The RTT between the nodes while round trips are counted, in milliseconds. The work of the nodes
/// takes a small part of it.
const ROUND_TRIP_MS: u32 = 100;
/// The duration of the load before the first measurement. ZooKeeper's JIT compiler needs it.
const FIRST_WARM_UP: Duration = Duration::from_secs(15);

/// Contenders for one lock.
#[derive(Clone, Copy)]
pub(super) struct Contention {
    pub(super) title: &'static str,
    contenders: u32,
    /// The most holders at the same time.
    limit: usize,
    hold: Duration,
}

/// The loads for round trips. The holder waits until its predecessor has queued again.
pub(super) const DISTANT: [Contention; 2] = [
    Contention::new("handoff, 8 contenders", 8, 3 * ROUND_TRIP_MS),
    Contention::new("take and release, a free lock", 1, 0),
];
/// The load for the round trips of a semaphore, which only raft-kv's own client has.
const SEMAPHORE: Contention = Contention {
    limit: 2,
    ..Contention::new(
        "handoff, a semaphore with 2 holders and 64 waiters",
        66,
        3 * ROUND_TRIP_MS,
    )
};
/// The loads for CPU time.
pub(super) const NEAR: [Contention; 2] = [
    Contention::new("acquisition, 64 contenders", 64, 0),
    Contention::new("acquisition, 1 contender", 1, 0),
];

impl Contention {
    const fn new(title: &'static str, contenders: u32, hold_ms: u32) -> Self {
        Self {
            title,
            contenders,
            limit: 1,
            hold: Duration::from_millis(hold_ms as u64),
        }
    }

    /// The name of its row for raft-kv's own protocol.
    pub(super) fn own_title(self) -> String {
        format!("own protocol: {}", self.title)
    }
}

/// Measures all loads, and draws their chart.
pub(crate) async fn measure(run: &Run, table: &mut Table) -> Result<()> {
    for (round_trip, loads) in [(ROUND_TRIP_MS, DISTANT), (0, NEAR)] {
        let mut run = run.clone();
        run.round_trip = round_trip;
        take_turns(&run, loads, table).await?;
    }
    write_chart(run, "locks.svg", charts::locks(table))
}

async fn take_turns(run: &Run, loads: [Contention; 2], table: &mut Table) -> Result<()> {
    let mut clusters = BTreeMap::new();
    for side in run.lock_sides() {
        let mut cluster = Cluster::start(run, side, 3, 0).await?;
        if !run.has_distance() {
            let mut warm_up = run.clone();
            warm_up.time = FIRST_WARM_UP;
            through_go_client(&warm_up, &mut cluster, side, NEAR[0]).await?;
        }
        clusters.insert(side, cluster);
    }

    for load in loads {
        for turn in 0..run.turns {
            for side in run::in_turn(run.lock_sides(), turn) {
                let cluster = clusters.get_mut(&side).expect("each side has a cluster");
                let sample = through_go_client(run, cluster, side, load)
                    .await
                    .with_context(|| format!("{}, {side}", load.title))?;
                table.add(load.title, side, with_round_trips(run, sample));

                if side == Side::RaftKv {
                    let sample = through_own_client(run, cluster, load).await?;
                    table.add(&load.own_title(), side, with_round_trips(run, sample));
                }
            }
        }
    }

    if run.has_distance()
        && let Some(cluster) = clusters.get_mut(&Side::RaftKv)
    {
        for _ in 0..run.turns {
            let sample = through_own_client(run, cluster, SEMAPHORE).await?;
            table.add(
                &SEMAPHORE.own_title(),
                Side::RaftKv,
                with_round_trips(run, sample),
            );
        }
    }
    Ok(())
}

fn with_round_trips(run: &Run, mut sample: Sample) -> Sample {
    let median = sample.iter().find(|(column, _)| *column == P50);
    if let Some(&(_, micros)) = median
        && run.has_distance()
    {
        sample.insert(
            0,
            (ROUND_TRIPS, micros / 1000.0 / f64::from(run.round_trip)),
        );
    }
    sample
}

async fn through_go_client(
    run: &Run,
    cluster: &mut Cluster<'_>,
    side: Side,
    load: Contention,
) -> Result<Sample> {
    let operation = match side {
        Side::ZooKeeper => "zookeeper-lock",
        _ => "lock",
    };
    let options = format!(
        "-op={operation} -endpoints={} -clients={} -hold={}ms",
        cluster.leader_endpoint().await?,
        load.contenders,
        load.hold.as_millis()
    );
    generators::etcd_load(run, cluster, &options)
}

/// The lock handoffs that the contenders have observed.
#[derive(Default)]
struct Handoffs {
    holders: usize,
    /// When each free slot was released, the oldest first.
    released_at: VecDeque<Instant>,
    latencies: Vec<Duration>,
    is_over: bool,
}

async fn through_own_client(
    run: &Run,
    cluster: &mut Cluster<'_>,
    load: Contention,
) -> Result<Sample> {
    const OPERATIONS_MIN: usize = 10;

    let client = Client::connect([cluster.leader_endpoint().await?], Options::default())?;
    let handoffs = Arc::new(Mutex::new(Handoffs::default()));
    let seen = || handoffs.lock().expect("no contender panics");
    let mut contenders = JoinSet::new();
    for _ in 0..load.contenders {
        contenders.spawn(contend(client.clone(), load, handoffs.clone()));
    }

    sleep(run.warm_up).await;
    seen().latencies.clear();
    let begun = Instant::now();
    let cpu_before = cluster.cpu_seconds()?;
    sleep(run.time).await;
    while seen().latencies.len() < OPERATIONS_MIN {
        if let Some(failed) = contenders.try_join_next() {
            failed??;
        }
        sleep(Duration::from_millis(10)).await;
    }

    let cpu_seconds = cluster.cpu_seconds()? - cpu_before;
    let seconds = begun.elapsed().as_secs_f64();
    let mut latencies = std::mem::take(&mut seen().latencies);
    seen().is_over = true;
    contenders
        .join_all()
        .await
        .into_iter()
        .collect::<Result<()>>()?;

    latencies.sort();
    let operations = latencies.len() as f64;
    Ok(vec![
        (SERVER_CPU_TIME, cpu_seconds * 1e6 / operations),
        (RATE, operations / seconds),
        (P50, latencies[latencies.len() / 2].as_micros() as f64),
    ])
}

/// Takes the lock, holds it, releases it and queues again.
async fn contend(client: Client, load: Contention, handoffs: Arc<Mutex<Handoffs>>) -> Result<()> {
    let seen = || handoffs.lock().expect("no contender panics");
    let lease = client.grant(Duration::from_secs(240)).await?;

    while !seen().is_over {
        let lock = client.lock("lock").limit(load.limit).lease(&lease).await?;
        {
            let mut seen = seen();
            seen.holders += 1;
            ensure!(
                seen.holders <= load.limit,
                "too many contenders hold the lock"
            );
            if let Some(released_at) = seen.released_at.pop_front() {
                seen.latencies.push(released_at.elapsed());
            }
        }

        // Even a sleep of no time waits for the next tick of the timer.
        if !load.hold.is_zero() {
            sleep(load.hold).await;
        }
        seen().holders -= 1;
        seen().released_at.push_back(Instant::now());
        lock.release().await?;
    }

    lease.revoke().await?;
    Ok(())
}
