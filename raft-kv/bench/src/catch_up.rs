//! Measures how a follower catches up under load: how long it takes, and how many writes the
//! cluster handles meanwhile. It receives a snapshot if the leader has compacted what it lacks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::time::sleep;

use crate::cells::{Shape, close, connections, errors};
use crate::cluster::Cluster;
use crate::load::{Keys, Load, Op};
use crate::run::Run;
use crate::table::{Sample, Table};

const CLIENTS: u32 = 64;
const GIVE_UP: Duration = Duration::from_secs(120);
/// A follower has caught up when it lacks at most this many entries. Under load, some entries are
/// always on their way.
const NEAR: u64 = 2000;

/// Measures one turn.
pub(crate) async fn measure(run: &Run, turn: u32, table: &mut Table) -> Result<()> {
    for side in run.sides(turn) {
        let (mut cluster, keys) = Shape::of(run).filled(run, side).await?;
        table.add("put", side, rates(run, &mut cluster, &keys).await?);
    }
    Ok(())
}

async fn rates(run: &Run, cluster: &mut Cluster<'_>, keys: &Arc<Keys>) -> Result<Sample> {
    let leader = cluster.leader_within(GIVE_UP).await?;
    let follower = (leader + 1) % cluster.len();
    let backends = cluster.connect(connections(CLIENTS)).await?;
    let load = Load::start(&backends, keys, Op::Put, CLIENTS);
    sleep(run.warm_up).await;
    let all = rate(&load, run.time).await;
    let before = cluster.applied(follower).await?;
    cluster.kill(follower);
    sleep(run.warm_up).await;
    let without = rate(&load, run.time).await;
    let behind = cluster.applied(leader).await?.saturating_sub(before);
    cluster.start_node(follower)?;
    let begun = Instant::now();
    let answered = load.answered();
    loop {
        ensure!(begun.elapsed() < GIVE_UP, "the follower does not catch up");
        sleep(Duration::from_millis(20)).await;
        if let Ok(there) = cluster.applied(follower).await {
            let target = cluster
                .applied(leader)
                .await
                .context("the leader is gone")?;
            if there + NEAR >= target {
                break;
            }
        }
    }
    let took = begun.elapsed();
    let catching_up = (load.answered() - answered) as f64 / took.as_secs_f64();
    let counts = load.finish().await.counts;
    close(&backends).await;
    Ok(vec![
        ("seconds", took.as_secs_f64()),
        ("entries missed", behind as f64),
        ("puts/s before", all),
        ("puts/s without it", without),
        ("puts/s while it catches up", catching_up),
        errors(&counts)?,
    ])
}

/// The operations per second during this time.
pub(crate) async fn rate(load: &Load, time: Duration) -> f64 {
    let begun = Instant::now();
    let answered = load.answered();
    sleep(time).await;
    (load.answered() - answered) as f64 / begun.elapsed().as_secs_f64()
}
