//! Measures how long another client waits while one request deletes all keys.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use tokio::time::sleep;

use crate::backend::Backend;
use crate::cluster::Cluster;
use crate::load::Connection;
use crate::load_matrix::{Shape, close};
use crate::run::Run;
use crate::table::{Sample, Table};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The time of puts before the deletion and after it. Nodes write their history afterwards.
const MARGIN_TIME: Duration = Duration::from_secs(2);

/// Measures one turn.
pub(crate) async fn measure(run: &Run, turn: u32, table: &mut Table) -> Result<()> {
    for side in run.sides(turn) {
        let (mut cluster, _) = Shape::of(run).start_filled(run, side).await?;
        let sample = delete(&mut cluster, run.keys.into()).await?;
        table.add(&format!("{} keys", run.keys), side, sample);
    }
    Ok(())
}

async fn delete(cluster: &mut Cluster<'_>, keys: u64) -> Result<Sample> {
    let leader = cluster.wait_for_leader(TIMEOUT).await?;
    let mut deleter = cluster.connect_to(leader, TIMEOUT).await?;
    let mut writer = cluster.connect_to(leader, TIMEOUT).await?;

    // The other client writes the first key after the deleted ones.
    let (before, ()) = longest_put(&mut writer, keys, sleep(MARGIN_TIME)).await?;
    let deletion = async {
        let begun = Instant::now();
        let count = deleter.delete_below(keys).await;
        let took = begun.elapsed();
        sleep(MARGIN_TIME).await;
        (count, took)
    };
    let (meanwhile, (count, took)) = longest_put(&mut writer, keys, deletion).await?;

    ensure!(count? == keys, "not all keys were deleted");
    let is_same_leader = cluster.wait_for_leader(TIMEOUT).await? == leader;
    ensure!(is_same_leader, "the deletion has changed the leader");
    close(&[deleter, writer]).await;

    let millis = |time: Duration| time.as_secs_f64() * 1000.0;
    Ok(vec![
        ("longest put meanwhile, ms", millis(meanwhile)),
        ("longest put before, ms", millis(before)),
        ("deletion, ms", millis(took)),
    ])
}

/// Puts a key again and again during some work. Returns the time of the longest put, and the result
/// of the work.
async fn longest_put<T>(
    writer: &mut Backend,
    key: u64,
    work: impl Future<Output = T>,
) -> Result<(Duration, T)> {
    let mut longest = Duration::ZERO;
    let mut work = std::pin::pin!(work);
    loop {
        let begun = Instant::now();
        let result = tokio::select! {
            result = &mut work => Some(result),
            put = writer.put(key, Vec::new()) => {
                put.map_err(|failure| anyhow!("a put has failed: {}", failure.message))?;
                None
            }
        };

        longest = longest.max(begun.elapsed());
        if let Some(result) = result {
            return Ok((longest, result));
        }
    }
}
