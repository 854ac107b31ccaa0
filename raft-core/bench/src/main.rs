//! Compares the proposal throughput and the allocations of raft-core and raft-rs.
//!
//! Both do the same work in one thread, with three nodes. The driver puts messages into a list,
//! writes to a log in memory, and applies to a state machine that checks the order. The sides run
//! alternately, in a different order each round. The tables have no pass or fail threshold. Run it
//! with `cargo xtask bench core`.

mod counting_allocator;
mod raft_core_node;
mod raft_rs_node;
mod report;
mod workload;

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Parser;
use rustix::time::{ClockId, clock_gettime};

use crate::counting_allocator::{Allocations, CountingAllocator};
use crate::raft_core_node::RaftCoreNode;
use crate::raft_rs_node::RaftRsNode;
use crate::report::Spread;
use crate::workload::{BATCH_MAX, COMMAND_BYTES, Cluster, Commands, KEPT_ENTRIES, Node};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// The clock is read after this many commands, or after one batch.
const COMMANDS_PER_CLOCK_READ: usize = 256;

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
    proposals_per_second: f64,
    allocations: f64,
    bytes: f64,
}

/// The CPU time of this thread. Other processes affect the caches, but are not counted.
fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
}

/// Repeats `work` for this much CPU time. `work` returns its number of proposals.
fn measure(time: Duration, mut work: impl FnMut() -> Result<usize>) -> Result<Sample> {
    let before = Allocations::so_far();
    let begun = thread_cpu_time();
    let mut done = 0;
    let seconds = loop {
        done += work()?;
        let elapsed = thread_cpu_time() - begun;
        if elapsed >= time {
            break elapsed.as_secs_f64();
        }
    };
    let allocated = Allocations::so_far() - before;
    Ok(Sample {
        proposals_per_second: done as f64 / seconds,
        allocations: allocated.count as f64 / done as f64,
        bytes: allocated.bytes as f64 / done as f64,
    })
}

/// Proposes commands in batches. The leader applies each batch before the next one, and at the end,
/// all followers have everything.
fn propose<N: Node>(cluster: &mut Cluster<N>, batch: usize, time: Duration) -> Result<Sample> {
    let before = cluster.wait_until_applied()?.commands;
    let mut proposed = 0;
    let sample = measure(time, || {
        let batches = COMMANDS_PER_CLOCK_READ.div_ceil(batch);
        for _ in 0..batches {
            cluster.commit_batch(batch)?;
        }
        proposed += batches * batch;
        Ok(batches * batch)
    })?;
    let applied = cluster.wait_until_applied()?.commands - before;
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
    RaftCore(Cluster<RaftCoreNode>),
    RaftRsTuned(Cluster<RaftRsNode<false>>),
    RaftRsUntuned(Cluster<RaftRsNode<true>>),
}

impl Side {
    /// Creates one cluster for each side.
    fn all() -> Result<[Side; 3]> {
        let commands = Commands::new();
        Ok([
            Side::RaftCore(Cluster::new(3, &commands)?),
            Side::RaftRsTuned(Cluster::new(3, &commands)?),
            Side::RaftRsUntuned(Cluster::new(3, &commands)?),
        ])
    }

    fn measure(&mut self, batch: usize, time: Duration) -> Result<Sample> {
        match self {
            Side::RaftCore(cluster) => propose(cluster, batch, time),
            Side::RaftRsTuned(cluster) => propose(cluster, batch, time),
            Side::RaftRsUntuned(cluster) => propose(cluster, batch, time),
        }
    }
}

/// Measures every side in each round, after warming up for a tenth of the time.
fn measure_rounds(
    arguments: &Arguments,
    sides: &mut [Side; 3],
    batch: usize,
) -> Result<[Vec<Sample>; 3]> {
    let time = Duration::from_millis(arguments.millis);
    let wanted = |side| arguments.side.as_deref().is_none_or(|only| only == side);
    let mut samples = [const { Vec::new() }; 3];
    for round in 0..arguments.rounds {
        for turn in 0..SIDES.len() {
            // Each round starts with another side.
            let side_index = (turn + round) % SIDES.len();
            if wanted(SIDES[side_index]) {
                sides[side_index].measure(batch, time / 10)?;
                samples[side_index].push(sides[side_index].measure(batch, time)?);
            }
        }
    }
    Ok(samples)
}

fn measure_proposals(arguments: &Arguments) -> Result<()> {
    println!("Proposals of {COMMAND_BYTES} bytes, three nodes:\n");
    println!(
        "| batch | side | proposals/s (min–max) | ratio to raft-rs (min–max) | ns per proposal | allocations per proposal | bytes allocated per proposal |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    let mut sides = Side::all()?;
    for &batch in &arguments.batches {
        let samples = measure_rounds(arguments, &mut sides, batch)?;
        for (name, own) in SIDES.into_iter().zip(&samples) {
            let rate = Spread::of(own.iter().map(|sample| sample.proposals_per_second));
            println!(
                "| {batch} | {name} | {} | {} | {:.0} | {:.2} | {:.0} |",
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
    Spread::of(
        (own.iter().zip(theirs))
            .map(|(own, theirs)| own.proposals_per_second / theirs.proposals_per_second),
    )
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
    println!("{}.\n", raft_rs_node::CONFIGURATION);
    println!(
        "{} rounds of {} ms of CPU time, in turns; seconds are CPU time; each log keeps the last {KEPT_ENTRIES} entries or more.\n",
        arguments.rounds, arguments.millis
    );
    measure_proposals(&arguments)?;
    println!("Every command was applied once and in order, on every node.");
    Ok(())
}
