//! Measures the transfer of a large state: to a follower that has missed the change of 1 % of the
//! keys, and to a new node while clients write. Only raft-kv without TLS takes part.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use tokio::time::sleep;

use crate::cluster::{CATCH_UP_TIMEOUT, Cluster, Side};
use crate::load::{KeySpace, Load, Op};
use crate::load_matrix::{Shape, close, connections, errors};
use crate::run::Run;
use crate::table::{Sample, Table};

const CLIENTS: u32 = 4;
const MIB: f64 = (1 << 20) as f64;
const OLDEST_REVISION: &str = "raft_kv_history_oldest_revision";

/// Measures one turn.
pub(crate) async fn measure(run: &Run, table: &mut Table) -> Result<()> {
    let side = Side::RaftKv;
    let (mut cluster, keys) = Shape::of(run).start_filled(run, side).await?;

    table.add(
        "1 % changed",
        side,
        returning_node(run, &mut cluster).await?,
    );
    table.add("new node", side, new_node(run, &mut cluster, &keys).await?);
    Ok(())
}

async fn returning_node(run: &Run, cluster: &mut Cluster<'_>) -> Result<Sample> {
    // With this, the leader soon compacts the entries that the follower lacks.
    let changed_bytes = run.keys as usize / 100 * run.value_size;
    let snapshot_bytes = format!("--snapshot-bytes={}", (changed_bytes / 3).max(1 << 20));
    cluster.restart_with(vec![snapshot_bytes])?;

    let leader = cluster.wait_for_leader(CATCH_UP_TIMEOUT).await?;
    let follower = (leader + 1) % cluster.len();
    let backends = cluster.connect(1).await?;
    cluster
        .wait_until_applied(follower, cluster.applied(leader).await?)
        .await?;
    cluster.kill(follower)?;

    let changed = Arc::new(KeySpace::new(run.keys / 100, run.value_size));
    let filled = changed.fill(&backends, 1, &Arc::default()).await;
    filled.map_err(|failure| anyhow!("cannot write the keys: {}", failure.message))?;
    close(&backends).await;
    sleep(run.warm_up).await;

    cluster.start_node(follower)?;
    let begun = Instant::now();
    cluster
        .wait_until_applied(follower, cluster.applied(leader).await?)
        .await?;
    let oldest = cluster.metric(leader, OLDEST_REVISION).await?;
    while cluster.metric(follower, OLDEST_REVISION).await? > oldest {
        ensure!(
            begun.elapsed() < CATCH_UP_TIMEOUT,
            "the history does not arrive"
        );
        sleep(Duration::from_millis(20)).await;
    }
    let seconds = begun.elapsed().as_secs_f64();

    let received = "raft_kv_peer_received_bytes_total";
    let received = cluster.metric(follower, received).await?;
    cluster.restart_with(Vec::new())?;
    Ok(vec![("seconds", seconds), ("MiB received", received / MIB)])
}

async fn new_node(run: &Run, cluster: &mut Cluster<'_>, keys: &Arc<KeySpace>) -> Result<Sample> {
    let backends = cluster.connect(connections(CLIENTS)).await?;
    let load = Load::start(&backends, keys, Op::Put, CLIENTS);
    sleep(run.warm_up).await;
    let before = rate(&load, run.time).await;

    let node = cluster.add_node().await?;
    let begun = Instant::now();
    let completed = load.completed_requests();
    // The node has applied nothing until it has installed the snapshot.
    cluster.wait_until_applied(node, 1).await?;
    let seconds = begun.elapsed().as_secs_f64();
    let meanwhile = (load.completed_requests() - completed) as f64 / seconds;

    let counts = load.finish().await.counts;
    close(&backends).await;
    let state_mib = f64::from(run.keys) * run.value_size as f64 / MIB;
    Ok(vec![
        ("seconds", seconds),
        ("MiB/s", state_mib / seconds),
        ("puts/s before", before),
        ("puts/s meanwhile", meanwhile),
        ("puts lost", (before - meanwhile) * seconds),
        errors(&counts)?,
    ])
}

/// The operations per second during this time.
async fn rate(load: &Load, time: Duration) -> f64 {
    let begun = Instant::now();
    let completed = load.completed_requests();
    sleep(time).await;
    (load.completed_requests() - completed) as f64 / begun.elapsed().as_secs_f64()
}
