//! Measures how much raft-core and raft-rs do in a second.
//!
//! Both do the same work in one thread, with three nodes. The driver puts messages into a list,
//! writes to a log in memory, and applies to a state machine that checks the order. Both sides take
//! turns, in a different order each round. The program prints tables and judges nothing. Run it
//! with `cargo xtask bench core`.

mod counting;
mod ours;
mod report;
mod theirs;
mod workload;

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Parser;
use rustix::time::{ClockId, clock_gettime};

use crate::counting::{Allocations, Counting};
use crate::ours::Ours;
use crate::report::Spread;
use crate::theirs::Theirs;
use crate::workload::{BATCH_MAX, COMMAND_BYTES, Cluster, Commands, KEPT_ENTRIES, Node};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// The clock is read after this many commands, or after one batch.
const COMMANDS_A_LOOK: usize = 256;

/// Compare the core with raft-rs
#[derive(Parser)]
#[command(bin_name = "cargo xtask bench core")]
struct Arguments {
    /// How often to measure everything
    #[arg(long, default_value_t = 9)]
    rounds: usize,
    /// Processor time for each side and round, in milliseconds
    #[arg(long, default_value_t = 500)]
    millis: u64,
    /// Batch sizes, separated by commas
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64, 1024])]
    batches: Vec<usize>,
    /// Run only this side, for a profiler
    #[arg(long, value_parser = SIDES)]
    side: Option<String>,
}

/// The result of one side in one round.
#[derive(Clone, Copy)]
struct Sample {
    a_second: f64,
    allocations: f64,
    bytes: f64,
}

/// The processor time of this thread. Other processes affect the caches, but are not counted.
fn worked() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
}

/// Repeats `work` until `time` has passed, and returns the sum of its results.
fn measure(time: Duration, mut work: impl FnMut() -> Result<usize>) -> Result<Sample> {
    let before = Allocations::so_far();
    let begun = worked();
    let mut done = 0;
    let seconds = loop {
        done += work()?;
        let elapsed = worked() - begun;
        if elapsed >= time {
            break elapsed.as_secs_f64();
        }
    };
    let made = Allocations::so_far() - before;
    Ok(Sample {
        a_second: done as f64 / seconds,
        allocations: made.count as f64 / done as f64,
        bytes: made.bytes as f64 / done as f64,
    })
}

/// Proposes commands in batches. The leader applies each batch before the next one, and at the end,
/// all followers have everything.
fn propose<N: Node>(cluster: &mut Cluster<N>, batch: usize, time: Duration) -> Result<Sample> {
    let before = cluster.calm()?.commands;
    let mut proposed = 0;
    let sample = measure(time, || {
        let batches = COMMANDS_A_LOOK.div_ceil(batch);
        for _ in 0..batches {
            cluster.batch(batch)?;
        }
        proposed += batches * batch;
        Ok(batches * batch)
    })?;
    let applied = cluster.calm()?.commands - before;
    ensure!(
        applied == proposed as u64,
        "{applied} of {proposed} commands were applied"
    );
    Ok(sample)
}

/// The measured sides. All are compared with the second one.
const SIDES: [&str; 3] = ["raft-core", "raft-rs", "raft-rs, untuned"];

/// A cluster of one side.
enum Side {
    Ours(Cluster<Ours>),
    Theirs(Cluster<Theirs<false>>),
    Plain(Cluster<Theirs<true>>),
}

impl Side {
    /// Creates one cluster for each side.
    fn all() -> Result<[Side; 3]> {
        let commands = Commands::new();
        Ok([
            Side::Ours(Cluster::new(3, &commands)?),
            Side::Theirs(Cluster::new(3, &commands)?),
            Side::Plain(Cluster::new(3, &commands)?),
        ])
    }

    fn work(&mut self, batch: usize, time: Duration) -> Result<Sample> {
        match self {
            Side::Ours(cluster) => propose(cluster, batch, time),
            Side::Theirs(cluster) => propose(cluster, batch, time),
            Side::Plain(cluster) => propose(cluster, batch, time),
        }
    }
}

/// Measures every side in each round, after warming up for a tenth of the time.
fn rounds(arguments: &Arguments, sides: &mut [Side; 3], batch: usize) -> Result<[Vec<Sample>; 3]> {
    let time = Duration::from_millis(arguments.millis);
    let wanted = |side| arguments.side.as_deref().is_none_or(|only| only == side);
    let mut samples = [const { Vec::new() }; 3];
    for round in 0..arguments.rounds {
        for turn in 0..SIDES.len() {
            // Each round starts with another side.
            let who = (turn + round) % SIDES.len();
            if wanted(SIDES[who]) {
                sides[who].work(batch, time / 10)?;
                samples[who].push(sides[who].work(batch, time)?);
            }
        }
    }
    Ok(samples)
}

fn proposals(arguments: &Arguments) -> Result<()> {
    println!("Proposals of {COMMAND_BYTES} bytes, three nodes:\n");
    println!(
        "| batch | side | proposals/s (min–max) | ratio to raft-rs (min–max) | ns per proposal | allocations per proposal | bytes allocated per proposal |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    let mut sides = Side::all()?;
    for &batch in &arguments.batches {
        let samples = rounds(arguments, &mut sides, batch)?;
        for (who, own) in SIDES.into_iter().zip(&samples) {
            let rate = Spread::of(own.iter().map(|sample| sample.a_second));
            println!(
                "| {batch} | {who} | {} | {} | {:.0} | {:.2} | {:.0} |",
                rate.show(0),
                ratios(own, &samples[1]).show(2),
                1e9 / rate.median,
                Spread::of(own.iter().map(|sample| sample.allocations)).median,
                Spread::of(own.iter().map(|sample| sample.bytes)).median,
            );
        }
    }
    println!();
    Ok(())
}

/// How much faster one side was than the other, round by round.
fn ratios(own: &[Sample], theirs: &[Sample]) -> Spread {
    Spread::of((own.iter().zip(theirs)).map(|(own, theirs)| own.a_second / theirs.a_second))
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    ensure!(
        arguments
            .batches
            .iter()
            .all(|batch| (1..=BATCH_MAX).contains(batch)),
        "--batches takes numbers from 1 to {BATCH_MAX}"
    );
    println!("{}.\n", theirs::CONFIGURATION);
    println!(
        "{} rounds of {} ms of processor time, in turns; seconds are processor time; each log keeps the last {KEPT_ENTRIES} entries or more.\n",
        arguments.rounds, arguments.millis
    );
    proposals(&arguments)?;
    println!("Every command was applied once and in order, on every node.");
    Ok(())
}
