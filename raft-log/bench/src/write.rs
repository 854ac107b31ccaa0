//! Measures how fast entries become durable.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use crate::contender::{BackgroundLog, BareLoop, BlockingLog, Contender, RaftEngine, RoundResult};
use crate::entry::{Contents, ENTRY_BYTES};
use crate::report::Spread;
use crate::{Arguments, quantile};

/// Time for writing before the measurement, so that all contenders use existing files.
const WARM_UP: Duration = Duration::from_millis(400);

/// The result of one contender in one round.
struct Sample {
    rate: f64,
    p50_us: f64,
    p99_us: f64,
    syncs_per_commit: Option<f64>,
    bytes_per_byte: Option<f64>,
}

/// Measures all contenders at all sizes, and prints a table for each size.
pub fn run(arguments: &Arguments, dir: &Path) -> Result<()> {
    let contents = Contents::new();
    let mut contenders: Vec<Box<dyn Contender>> = vec![
        Box::new(BareLoop::open(&dir.join("bare"), &contents)?),
        Box::new(BlockingLog::open(&dir.join("blocking"), &contents)?),
        Box::new(BackgroundLog::open_single(&dir.join("single"), &contents)?),
        Box::new(BackgroundLog::open_grouped(
            &dir.join("grouped"),
            &contents,
        )?),
        Box::new(RaftEngine::open(&dir.join("raft-engine"), &contents)?),
    ];
    for contender in &mut contenders {
        eprintln!("warm-up: {}", contender.name());
        // Write until the contender has compacted its log, and reuses existing files.
        contender.run(1024, 4 * WARM_UP)?;
    }
    for &entries in &arguments.entries {
        let mut samples: Vec<Vec<Sample>> = contenders.iter().map(|_| Vec::new()).collect();
        for round in 0..arguments.rounds {
            eprintln!(
                "write: {entries} entries per sync, round {} of {}",
                round + 1,
                arguments.rounds
            );
            for turn in 0..contenders.len() {
                // Each round starts with another contender.
                let position = (turn + round) % contenders.len();
                let contender = &mut contenders[position];
                let samples = &mut samples[position];
                contender.run(entries, arguments.time() / 10)?;
                let sample = summarize(contender.run(entries, arguments.time())?);
                samples.push(sample);
            }
        }
        print(entries, &contenders, &samples);
        for contender in &mut contenders {
            contender.verify()?;
        }
    }
    println!("All entries were read back and compared.\n");
    Ok(())
}

fn summarize(mut work: RoundResult) -> Sample {
    work.latencies.sort_unstable();
    let commits = work.latencies.len() as f64;
    let payload = (work.entries * ENTRY_BYTES as u64) as f64;
    Sample {
        rate: work.entries as f64 / work.seconds,
        p50_us: quantile(&work.latencies, 500) / 1e3,
        p99_us: quantile(&work.latencies, 990) / 1e3,
        syncs_per_commit: work
            .syncs_and_bytes
            .map(|(syncs, _)| syncs as f64 / commits),
        bytes_per_byte: work
            .syncs_and_bytes
            .map(|(_, bytes)| bytes as f64 / payload),
    }
}

fn print(entries: usize, contenders: &[Box<dyn Contender>], samples: &[Vec<Sample>]) {
    println!("{entries} entries of {ENTRY_BYTES} bytes per sync:\n");
    println!(
        "| side | entries/s (min–max) | MB/s | p50 µs | p99 µs | ratio to the baseline (min–max) | syncs per commit | bytes written per byte |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- | --- |");
    let shown = |value: Option<f64>| value.map_or("–".to_string(), |value| format!("{value:.3}"));
    for (contender, own) in contenders.iter().zip(samples) {
        let rate = Spread::of(own.iter().map(|sample| sample.rate));
        // Compared with the plain loop of the same round.
        let ratios = own
            .iter()
            .zip(&samples[0])
            .map(|(own, bare)| own.rate / bare.rate);
        let median = |of: fn(&Sample) -> f64| Spread::of(own.iter().map(of)).median;
        println!(
            "| {} | {} | {:.1} | {:.0} | {:.0} | {} | {} | {} |",
            contender.name(),
            rate.show(0),
            rate.median * ENTRY_BYTES as f64 / 1e6,
            median(|sample| sample.p50_us),
            median(|sample| sample.p99_us),
            Spread::of(ratios).show(2),
            shown(own.last().and_then(|sample| sample.syncs_per_commit)),
            shown(own.last().and_then(|sample| sample.bytes_per_byte)),
        );
    }
    println!();
}
