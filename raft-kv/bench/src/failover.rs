//! Measures for how long no write is acknowledged after the leader was killed under load.
//!
//! A few clients write in a closed loop, spread over all nodes. In addition, an open loop starts a
//! write every few milliseconds. So the end of the gap is seen even while the closed loop waits for
//! the dead leader. Both sides have the same load.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::backend::Backend;
use crate::cells::{Shape, close};
use crate::cluster::Cluster;
use crate::load::Keys;
use crate::run::Run;
use crate::table::Table;

const KEYS: u32 = 1000;
const CLIENTS: usize = 16;
/// The interval between two writes of the open loop.
const EVERY: Duration = Duration::from_millis(5);
/// The time limit for a write. It is shorter than an election, so clients soon give up writes to
/// the dead leader.
const REQUEST_WITHIN: Duration = Duration::from_secs(1);
/// The time of load before the leader is killed.
const BEFORE: Duration = Duration::from_secs(1);
/// The time of load after the first new write. It shows whether there is a second gap.
const AFTER: Duration = Duration::from_secs(2);
const GIVE_UP: Duration = Duration::from_secs(60);

/// Measures one turn.
pub(crate) async fn measure(run: &Run, turn: u32, table: &mut Table) -> Result<()> {
    for side in run.sides(turn) {
        let shape = Shape {
            keys: KEYS,
            ..Shape::of(run)
        };
        let (mut cluster, keys) = shape.filled(run, side).await?;
        for _ in 0..run.kills {
            let gap = kill_leader(&mut cluster, &keys).await?;
            table.add(
                "default timeouts",
                side,
                vec![("seconds", gap.as_secs_f64())],
            );
        }
    }
    Ok(())
}

/// The time of the last acknowledged write, and the longest time between two of them.
struct Gaps {
    last: Instant,
    longest: Duration,
}

/// The state that the writers share.
struct Writers {
    keys: Arc<Keys>,
    gaps: Mutex<Gaps>,
    stop: AtomicBool,
}

impl Writers {
    fn acknowledged(&self) {
        let mut gaps = self.gaps.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        gaps.longest = gaps.longest.max(now - gaps.last);
        gaps.last = now;
    }

    fn begin(&self) {
        let mut gaps = self.gaps.lock().unwrap_or_else(PoisonError::into_inner);
        gaps.longest = Duration::ZERO;
    }

    fn seen(&self) -> (Instant, Duration) {
        let gaps = self.gaps.lock().unwrap_or_else(PoisonError::into_inner);
        (gaps.last, gaps.longest)
    }
}

/// Kills the leader under load, waits until writes are acknowledged again, and restarts the node.
/// Returns the longest time without an acknowledged write.
async fn kill_leader(cluster: &mut Cluster<'_>, keys: &Arc<Keys>) -> Result<Duration> {
    let leader = cluster.leader_within(GIVE_UP).await?;
    let mut backends = Vec::new();
    for node in 0..cluster.len() {
        backends.push(cluster.connect_to(node, REQUEST_WITHIN).await?);
    }
    let writers = Arc::new(Writers {
        keys: keys.clone(),
        gaps: Mutex::new(Gaps {
            last: Instant::now(),
            longest: Duration::ZERO,
        }),
        stop: AtomicBool::new(false),
    });
    let mut tasks = JoinSet::new();
    for number in 0..CLIENTS {
        tasks.spawn(closed_loop(backends.clone(), writers.clone(), number));
    }
    // The open loop writes only through the other nodes. Writes through the dead one would never
    // show the end of the gap.
    let survivors = backends.iter().enumerate();
    let survivors = survivors.filter(|(node, _)| *node != leader);
    let survivors: Vec<Backend> = survivors.map(|(_, backend)| backend.clone()).collect();
    tasks.spawn(open_loop(survivors, writers.clone()));

    sleep(BEFORE).await;
    writers.begin();
    let killed = Instant::now();
    cluster.kill(leader)?;
    // Acknowledgements that were already on their way may still arrive, so the gap is only known
    // after some time.
    sleep(AFTER).await;
    loop {
        let (last, longest) = writers.seen();
        // A gap that has not ended yet is not included in `longest`.
        let in_gap = last.elapsed() > Duration::from_millis(200);
        if !in_gap && longest > Duration::ZERO && killed.elapsed() > longest + AFTER {
            break;
        }
        ensure!(
            killed.elapsed() < GIVE_UP,
            "no write within {} s of the leader's death",
            GIVE_UP.as_secs()
        );
        sleep(Duration::from_millis(20)).await;
    }
    writers.stop.store(true, Ordering::Relaxed);
    while let Some(finished) = tasks.join_next().await {
        finished.context("a writer ended")?;
    }
    let (_, longest) = writers.seen();
    close(&backends).await;
    cluster.start_node(leader)?;
    caught_up(cluster, leader).await?;
    Ok(longest)
}

/// Waits until a node has applied all entries that the leader has applied by now.
async fn caught_up(cluster: &mut Cluster<'_>, node: usize) -> Result<()> {
    let leader = cluster.leader_within(GIVE_UP).await?;
    let target = cluster.applied(leader).await?;
    let begun = Instant::now();
    while cluster.applied(node).await.unwrap_or(0) < target {
        ensure!(
            begun.elapsed() < GIVE_UP,
            "a restarted node does not catch up"
        );
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Writes one key after the other. After an error, it continues with the next node.
async fn closed_loop(mut backends: Vec<Backend>, writers: Arc<Writers>, number: usize) {
    let mut at = number % backends.len();
    let mut key = number as u64;
    while !writers.stop.load(Ordering::Relaxed) {
        key = (key + CLIENTS as u64) % writers.keys.count();
        match writers.keys.put(&mut backends[at], key).await {
            Ok(_) => writers.acknowledged(),
            Err(_) => {
                // The node may be dead. The pause prevents a busy loop if all of them refuse.
                at = (at + 1) % backends.len();
                sleep(Duration::from_millis(5)).await;
            }
        }
    }
}

/// Starts a write every few milliseconds, through each of these nodes in turn.
async fn open_loop(backends: Vec<Backend>, writers: Arc<Writers>) {
    let mut ticks = interval(EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut puts = JoinSet::new();
    for (backend, key) in backends
        .iter()
        .cycle()
        .zip((0..writers.keys.count()).cycle())
    {
        ticks.tick().await;
        if writers.stop.load(Ordering::Relaxed) {
            break;
        }
        let mut backend = backend.clone();
        let writers = writers.clone();
        puts.spawn(async move {
            if writers.keys.put(&mut backend, key).await.is_ok() {
                writers.acknowledged();
            }
        });
        while puts.try_join_next().is_some() {}
    }
    while puts.join_next().await.is_some() {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_gap_is_kept_until_the_next_measurement() {
        let writers = Writers {
            keys: Arc::new(Keys::new(1, 16)),
            gaps: Mutex::new(Gaps {
                last: Instant::now() - Duration::from_secs(5),
                longest: Duration::ZERO,
            }),
            stop: AtomicBool::new(false),
        };
        writers.acknowledged();
        writers.acknowledged();
        assert!(writers.seen().1 >= Duration::from_secs(5));
        writers.begin();
        assert_eq!(writers.seen().1, Duration::ZERO);
    }
}
