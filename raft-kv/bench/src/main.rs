//! Compares whole clusters on this machine, under the same load, in turns: raft-kv with etcd, with
//! an earlier build, or with and without TLS.
//!
//! It prints a table after each part, and has no threshold. `cargo xtask bench cluster` runs it.

mod backend;
mod clients;
mod cluster;
mod crowd;
mod deletion;
mod disk_writes;
mod failover;
#[path = "../../../raft-cli/src/commands/bench/load/mod.rs"]
mod load;
mod load_matrix;
mod machine_stalls;
mod processes;
mod programs;
mod restart;
mod run;
mod slow_node;
mod snapshot_transfer;
mod table;
mod wide;
mod zookeeper;

use anyhow::{Context, Result};
use clap::Parser;

use crate::run::{BenchmarkPart, Run};
use crate::table::Table;

// The measurement runs in the main thread, and only the clients in others. The kernel kills the
// servers when the thread that started them ends.
#[tokio::main]
async fn main() -> Result<()> {
    let run = Run::parse();
    let _lock = run.prepare()?;
    println!("{}", run.describe()?);
    for &part in &run.only {
        let mut table = Table::default();
        let outcome = measure(&run, part, &mut table).await;
        // Print the table after an error too, because earlier turns may have taken long.
        println!("\n## {}\n\n{table}", part.title());
        let data = run.data_dir();
        outcome.with_context(|| format!("the files of the servers are in {}", data.display()))?;
    }
    Ok(())
}

async fn measure(run: &Run, part: BenchmarkPart, table: &mut Table) -> Result<()> {
    for turn in 0..run.turns {
        match part {
            // These parts keep clusters or results between turns, so they loop themselves.
            BenchmarkPart::Clients => return clients::measure(run, table).await,
            BenchmarkPart::Distance => return clients::measure_distances(run, table).await,
            BenchmarkPart::Locks => return clients::locks::measure(run, table).await,
            BenchmarkPart::Wide => return wide::measure(run, table).await,
            BenchmarkPart::Load | BenchmarkPart::Nodes => {
                load_matrix::measure(run, part, turn, table).await?;
            }
            BenchmarkPart::Failover => failover::measure(run, turn, table).await?,
            BenchmarkPart::Crowd => crowd::measure(run, turn, table).await?,
            BenchmarkPart::Restart => restart::measure(run, turn, table).await?,
            BenchmarkPart::Transfer => snapshot_transfer::measure(run, table).await?,
            BenchmarkPart::SlowNode => slow_node::measure(run, turn, table).await?,
            BenchmarkPart::DiskWrites => disk_writes::measure(run, turn, table).await?,
            BenchmarkPart::Deletion => deletion::measure(run, turn, table).await?,
        }
        eprintln!("{part:?}: turn {} of {} is done", turn + 1, run.turns);
    }

    if part == BenchmarkPart::Failover {
        clients::write_chart(run, "pauses.svg", clients::charts::pauses(table))?;
    }
    Ok(())
}
