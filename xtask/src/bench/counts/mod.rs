//! `cargo xtask bench counts`: fails if an operation has become more expensive.
//!
//! Times vary too much for that. So it counts the instructions, allocations and system calls of
//! three real nodes under callgrind, and compares them with the figures in a file. It needs Linux
//! with glibc, valgrind and a C compiler. The nodes run in lockstep (`lockstep.c`), so the counts
//! do not show the cost of timers, contention or cache misses.
//!
//! | part of a load's name | meaning |
//! | --- | --- |
//! | `etcd`, `native`, `state` | etcd's API; raft-kv's own protocol; a counter as a `State` |
//! | `get`, `put`, `range` | one of 1,000 keys with values of 256 bytes; a range has 500 of them |
//! | `page` | 100 keys of a list at a fixed revision |
//! | `past` | all keys were overwritten after that revision |
//! | `watch` | resumes a watch at the first revision, receives one event, and ends the watch |
//! | `lock`, `lock-handoff` | takes and releases a lock: alone, or among eight contenders |
//! | `32` | 32 requests at once, instead of one |
//! | `follower` | the client asks a follower, instead of the leader |
//! | `large` | values of 64 KiB, with the history files that they fill |
//! | `x10` | ten times the keys and past revisions, and 1,000 watches |
//!
//! Renew the file with `--write` when a cost has fallen, an increase is intended or a tool has
//! changed, and explain the change in the commit. To see the counts by function, run
//! `callgrind_annotate --threshold=100 target/bench/counts/etcd-put/n1/profile.3`.

mod binaries;
mod clients;
mod expected_counts;
mod loads;
mod nodes;
mod profile;

use std::fs::{self, File};

use anyhow::{Context, Result, ensure};
use clap::Parser;

use crate::cargo;
use binaries::NodeBinary;
use expected_counts::{Counts, ExpectedCounts, LIMIT_PERCENT, RENEW_HINT};
use loads::{LOADS, Load, Measured};
use nodes::Setup;

const FILE: &str = "raft-kv/bench/counts.txt";
const DIR: &str = "target/bench/counts";

/// Count what an operation costs on three nodes, and compare that with raft-kv/bench/counts.txt
#[derive(Parser)]
#[command(bin_name = "cargo xtask bench counts", no_binary_name = true)]
struct Options {
    /// Measure only these loads [default: all]
    #[arg(long, value_name = "LOAD,…", value_delimiter = ',')]
    #[arg(value_parser = LOADS.map(|load| load.name))]
    loads: Vec<String>,
    /// Write the counts to the file
    #[arg(long)]
    write: bool,
}

impl Options {
    fn selects(&self, load: &Load) -> bool {
        self.loads.is_empty() || self.loads.iter().any(|name| name == load.name)
    }
}

/// Runs the benchmark with these options, and prints its table.
pub(super) fn run(options: &[String]) -> Result<()> {
    let options = Options::parse_from(options);
    let mut figures = expected_counts(&options)?;
    let measured = measure(&options, &figures)?;

    if options.write {
        figures.loads.extend(measured);
        fs::write(cargo::workspace_root().join(FILE), figures.to_string())?;
        println!("wrote {FILE}; say in the commit why the figures have changed");
        return Ok(());
    }

    let mut rises = Vec::new();
    for (load, counts) in measured {
        rises.extend(figures.rises(&load, counts));
    }
    ensure!(
        rises.is_empty(),
        "operations cost more than {FILE} allows:\n  {}\n\
         the profiles are in {DIR}; if the cost is intended, {RENEW_HINT}",
        rises.join("\n  ")
    );
    println!("ok: no count has risen by more than {LIMIT_PERCENT} %");
    Ok(())
}

/// Reads the file, unless all of it will be replaced.
fn expected_counts(options: &Options) -> Result<ExpectedCounts> {
    let tools = binaries::tools()?;
    if options.write && options.loads.is_empty() {
        return Ok(ExpectedCounts {
            tools,
            ..ExpectedCounts::default()
        });
    }

    let unreadable = || format!("cannot read {FILE}; {RENEW_HINT}");
    let text = fs::read_to_string(cargo::workspace_root().join(FILE)).with_context(unreadable)?;
    let figures = ExpectedCounts::parse(&text).with_context(unreadable)?;
    figures.check_tools(&tools)?;
    Ok(figures)
}

/// Measures the selected loads, and prints their rows. Fails if a cost grows with the store.
fn measure(options: &Options, expected: &ExpectedCounts) -> Result<Vec<(String, Counts)>> {
    let dir = cargo::workspace_root().join(DIR);
    fs::create_dir_all(&dir)?;
    let lock = File::create(dir.join("lock"))?;
    lock.try_lock()
        .context("this benchmark is already running; wait until it has ended")?;
    let lockstep = binaries::build_lockstep(&dir)?;

    let mut measured = Vec::new();
    let mut growth = Vec::new();
    for binary in [NodeBinary::Store, NodeBinary::State] {
        let is_wanted = |load: &&Load| load.binary() == binary && options.selects(load);
        let loads: Vec<&Load> = LOADS.iter().filter(is_wanted).collect();
        if loads.is_empty() {
            continue;
        }

        let setup = Setup {
            binary,
            executable: &binary.build(&dir)?,
            lockstep: &lockstep,
        };
        println!("{}", expected_counts::heading());
        for load in loads {
            let name = load.name;
            let Measured { usual, grown } = load
                .measure(&setup, &dir.join(name))
                .with_context(|| format!("{name} failed (logs in {DIR}/{name})"))?;

            let mut rows = vec![(name.to_owned(), usual)];
            if let Some(grown) = grown {
                growth.extend(expected_counts::growth(name, usual, grown));
                rows.push((format!("{name}-x10"), grown));
            }
            for (name, counts) in rows {
                let changes = expected.changes(&name, counts);
                println!("{}{changes}", expected_counts::row(&name, counts));
                measured.push((name, counts));
            }
        }
    }

    ensure!(
        growth.is_empty(),
        "operations cost more than twice as much in a grown store:\n  {}\n\
         the profiles are in {DIR}",
        growth.join("\n  ")
    );
    Ok(measured)
}
