//! Compares raft-log with raft-engine and with a plain loop of `write` and `fdatasync`.
//!
//! The contenders run alternately, in one process and on one disk, in a new order each round.
//! The tables are for people and have no limits to pass. Run it with `cargo xtask bench log`.

mod contender;
mod entry;
mod read;
#[path = "../../../raft-core/bench/src/report.rs"]
mod report;
mod write;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Parser;

/// Compare the log with raft-engine and a plain loop
#[derive(Parser)]
#[command(bin_name = "cargo xtask bench log")]
struct Arguments {
    /// Directory for the logs, not on a tmpfs
    #[arg(long, default_value = "target/bench")]
    dir: PathBuf,
    /// Number of rounds
    #[arg(long, default_value_t = 9)]
    rounds: usize,
    /// Time for which each program writes in a round, in milliseconds
    #[arg(long, default_value_t = 1000)]
    millis: u64,
    /// Entries in one sync; a list
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64, 1024])]
    entries: Vec<usize>,
    /// Size of the log to open and read, in MiB
    #[arg(long, default_value_t = 1024)]
    open_mib: u64,
    /// Measure only `write` or only `read`
    #[arg(long, value_parser = ["write", "read"])]
    only: Option<String>,
}

impl Arguments {
    fn time(&self) -> Duration {
        Duration::from_millis(self.millis)
    }
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if arguments
        .entries
        .iter()
        .any(|entries| !(1..=entry::ENTRIES_MAX).contains(entries))
    {
        bail!("--entries takes numbers from 1 to {}", entry::ENTRIES_MAX);
    }
    std::fs::create_dir_all(&arguments.dir)
        .with_context(|| format!("cannot make {}", arguments.dir.display()))?;
    check_disk(&arguments.dir)?;
    let dir = arguments
        .dir
        .join(format!("bench-log-{}", std::process::id()));
    std::fs::create_dir(&dir).with_context(|| format!("cannot make {}", dir.display()))?;
    let outcome = measure(&arguments, &dir);
    std::fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
    outcome
}

fn measure(arguments: &Arguments, dir: &Path) -> Result<()> {
    println!("{}.\n", contender::RAFT_ENGINE_CONFIGURATION);
    println!(
        "{} rounds of {} ms, in turns.\n",
        arguments.rounds, arguments.millis
    );
    let wanted = |part| arguments.only.as_deref().is_none_or(|only| only == part);
    if wanted("write") {
        write::run(arguments, dir)?;
    }
    if wanted("read") {
        read::run(arguments, dir)?;
    }
    Ok(())
}

/// Rejects a file system in memory, where a sync costs nothing.
fn check_disk(dir: &Path) -> Result<()> {
    const TMPFS: i64 = 0x0102_1994;
    let kind = rustix::fs::statfs(dir)
        .with_context(|| format!("cannot ask about {}", dir.display()))?
        .f_type;
    if kind as i64 == TMPFS {
        bail!(
            "{} is a tmpfs, where a sync costs nothing; choose a directory on a disk with --dir",
            dir.display()
        );
    }
    Ok(())
}

/// Returns a quantile of sorted values. `per_mille` is 500 for the median.
fn quantile(sorted: &[u32], per_mille: usize) -> f64 {
    sorted
        .get(sorted.len() * per_mille / 1000)
        .map_or(f64::NAN, |&value| f64::from(value))
}
