//! Measures how long a cluster needs after a restart of all nodes, until the first linearizable
//! read.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cells::Shape;
use crate::cluster::Cluster;
use crate::load::Connection;
use crate::run::Run;
use crate::table::Table;

const GIVE_UP: Duration = Duration::from_secs(120);
/// The time limit for an attempt to read, including the connection, and the pause after a failed
/// one.
const ATTEMPT: Duration = Duration::from_secs(1);
const AGAIN: Duration = Duration::from_millis(20);

/// Measures one turn.
pub(crate) async fn measure(run: &Run, turn: u32, table: &mut Table) -> Result<()> {
    for side in run.sides(turn) {
        let (mut cluster, _) = Shape::of(run).filled(run, side).await?;
        (0..cluster.len()).try_for_each(|node| cluster.kill(node))?;
        let took = started(&mut cluster).await?;
        let sample = vec![
            ("seconds", took.as_secs_f64()),
            ("MiB a node", cluster.resident_mib()?),
        ];
        table.add(&format!("{} keys", run.keys), side, sample);
    }
    Ok(())
}

/// Starts all nodes, then reads through each of them until one answers. Returns the time since the
/// start. Each attempt uses a new connection, so no back-off of an earlier one counts.
async fn started(cluster: &mut Cluster<'_>) -> Result<Duration> {
    let begun = Instant::now();
    cluster.start_all()?;
    let cluster = &*cluster;
    loop {
        ensure!(
            begun.elapsed() < GIVE_UP,
            "no read within {} s of a start",
            GIVE_UP.as_secs()
        );
        let mut attempts = JoinSet::new();
        for node in 0..cluster.len() {
            if let Ok(mut backend) = cluster.connect_to(node, ATTEMPT).await {
                attempts.spawn(async move {
                    let read = timeout(ATTEMPT, backend.get(7)).await;
                    matches!(read, Ok(Ok(Some(found))) if found.write.is_some())
                });
            }
        }
        while let Some(read) = attempts.join_next().await {
            if read.unwrap_or(false) {
                return Ok(begun.elapsed());
            }
        }
        sleep(AGAIN).await;
    }
}
