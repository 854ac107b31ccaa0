//! Measures how long a cluster needs after a restart of all nodes, until the first linearizable
//! read.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::load::Connection;
use crate::load_matrix::Shape;
use crate::run::Run;
use crate::table::Table;

const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
/// The time limit for an attempt to read, including the connection, and the pause after a failed
/// one.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Measures one turn.
pub(crate) async fn measure(run: &Run, turn: u32, table: &mut Table) -> Result<()> {
    for side in run.sides(turn) {
        let (mut cluster, _) = Shape::of(run).start_filled(run, side).await?;
        (0..cluster.len()).try_for_each(|node| cluster.kill(node))?;
        let took = time_until_first_read(&mut cluster).await?;
        let sample = vec![
            ("seconds", took.as_secs_f64()),
            ("MiB a node", cluster.resident_mib()?),
        ];
        table.add(&format!("{} keys", run.keys), side, sample);
    }
    Ok(())
}

/// Starts all nodes, then reads through each of them until one replies. Returns the time since the
/// start. Each attempt uses a new connection, so no back-off of an earlier one counts.
async fn time_until_first_read(cluster: &mut Cluster<'_>) -> Result<Duration> {
    let begun = Instant::now();
    cluster.start_all()?;
    let cluster = &*cluster;
    loop {
        ensure!(
            begun.elapsed() < RESTART_TIMEOUT,
            "no read within {} s of a start",
            RESTART_TIMEOUT.as_secs()
        );
        let mut attempts = JoinSet::new();
        for node in 0..cluster.len() {
            if let Ok(mut backend) = cluster.connect_to(node, ATTEMPT_TIMEOUT).await {
                attempts.spawn(async move {
                    let read = timeout(ATTEMPT_TIMEOUT, backend.get(7)).await;
                    matches!(read, Ok(Ok(Some(found))) if found.write_number.is_some())
                });
            }
        }
        while let Some(read) = attempts.join_next().await {
            if read.unwrap_or(false) {
                return Ok(begun.elapsed());
            }
        }
        sleep(RETRY_PAUSE).await;
    }
}
