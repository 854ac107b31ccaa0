//! Runs many seeds on all cores.

use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use raft_kv_sim::{Mark, Marks, Report};
use serde::{Deserialize, Serialize};

use crate::arguments::{Arguments, simulate};
use crate::single_seed;

/// The number of seeds after which the progress is saved.
const SEEDS_PER_CHUNK: u64 = 200;
/// The number of failures that are described. Further ones are only counted.
const FAILURES_SHOWN: usize = 10;

/// The combined results of the runs.
#[derive(Default)]
pub(crate) struct Totals {
    pub(crate) seeds: u64,
    /// How many seeds ran before the campaign was resumed.
    earlier_seeds: u64,
    pub(crate) failed: Vec<u64>,
    pub(crate) inconclusive: Vec<u64>,
    pub(crate) vacuous: Vec<u64>,
    pub(crate) acknowledged: u64,
    pub(crate) concurrent: u64,
    pub(crate) virtual_time: Duration,
    pub(crate) marks: Marks,
    pub(crate) has_database: bool,
}

impl Totals {
    pub(crate) fn add(&mut self, report: &Report) {
        let seed = report.setup.seed;
        self.seeds += 1;
        self.has_database = report.setup.has_database;

        if report.violation.is_some() {
            self.failed.push(seed);
        }
        if report.inconclusive.is_some() {
            self.inconclusive.push(seed);
        }
        // A run with a violation has ended early, so it proves nothing in any case.
        if report.violation.is_none() && report.is_vacuous() {
            self.vacuous.push(seed);
        }

        self.acknowledged += report.acknowledged;
        self.concurrent += report.concurrent;
        self.virtual_time += report.ended;
        self.marks.add(&report.marks);
    }
}

/// Runs up to `count` seeds from `first` on, in parallel, until the time `until`. Passes the
/// results to `take` in any order, and stops early if it returns false.
pub(crate) fn run_seeds_in_parallel<T: Send>(
    first: u64,
    count: u64,
    until: Option<Instant>,
    jobs: usize,
    run: impl Fn(u64) -> T + Sync,
    mut take: impl FnMut(T) -> bool,
) {
    let next = AtomicU64::new(first);
    let stop = AtomicBool::new(false);
    let end = first.saturating_add(count);

    std::thread::scope(|scope| {
        let (reports, inbox) = mpsc::channel();
        for _ in 0..jobs {
            let reports = reports.clone();
            let next = &next;
            let stop = &stop;
            let run = &run;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed)
                    && until.is_none_or(|until| Instant::now() < until)
                {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= end || reports.send(run(seed)).is_err() {
                        return;
                    }
                }
            });
        }

        // The loop below ends when the last thread has dropped its sender.
        drop(reports);
        for report in inbox {
            if !take(report) {
                stop.store(true, Ordering::Relaxed);
            }
        }
    });
}

/// Returns the number of parallel runs.
pub(crate) fn jobs(arguments: &Arguments) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    arguments.jobs.unwrap_or(cores).max(1)
}

/// Prints the hash of each run.
fn print_hashes(arguments: &Arguments) -> bool {
    let mut lines = Vec::new();
    let mut has_passed = true;
    let count = arguments.seeds.unwrap_or(4);
    let run = |seed| simulate(&arguments.setup(seed), false);

    run_seeds_in_parallel(
        arguments.first,
        count,
        None,
        jobs(arguments),
        run,
        |report| {
            has_passed &= report.violation.is_none();
            lines.push((report.setup.seed, report.hash));
            true
        },
    );

    // The runs end in any order.
    lines.sort_unstable();
    for (seed, hash) in lines {
        println!("{seed} {hash:016x}");
    }
    has_passed
}

/// Runs the requested seeds. Returns whether all of them succeeded.
pub(crate) fn run(arguments: &Arguments) -> Result<bool, String> {
    if arguments.hashes {
        return Ok(print_hashes(arguments));
    }

    let begun = Instant::now();
    let until = arguments.minutes.map(|minutes| {
        begun + Duration::try_from_secs_f64(minutes * 60.0).unwrap_or(Duration::ZERO)
    });
    let default = if until.is_some() { u64::MAX / 2 } else { 100 };
    let count = arguments.seeds.unwrap_or(default);

    let mut totals = Totals::default();
    let mut first = arguments.first;
    let end = first.saturating_add(count);
    if let Some(file) = &arguments.resume {
        first = resume(file, first, &mut totals)?;
    }

    let failed_before = totals.failed.len();
    let bar = progress_bar(
        end.saturating_sub(first),
        until.is_some() && arguments.seeds.is_none(),
    );
    let jobs = jobs(arguments);

    while first < end && until.is_none_or(|until| Instant::now() < until) {
        // Each chunk is complete, so the saved progress has no gaps.
        let count = (end - first).min(SEEDS_PER_CHUNK);
        let mut chunk = Totals::default();
        run_seeds_in_parallel(
            first,
            count,
            until,
            jobs,
            |seed| simulate(&arguments.setup(seed), false),
            |report| {
                totals.add(&report);
                chunk.add(&report);
                let failures = totals.failed.len() - failed_before;
                if report.violation.is_some() && failures <= FAILURES_SHOWN {
                    // Only the first failure comes with its last records.
                    let last = if failures == 1 { arguments.last } else { 0 };
                    bar.suspend(|| single_seed::print_failure(&report, last));
                }
                bar.inc(1);
                bar.set_message(progress_message(&totals, begun));
                true
            },
        );

        // The time is over. An incomplete chunk must not count as done.
        if chunk.seeds < count {
            break;
        }

        if let Some(file) = &arguments.resume {
            save_chunk(file, first, chunk)?;
        }
        first += count;
    }

    bar.finish_and_clear();
    print_summary(&totals, begun);

    let missing: Vec<Mark> = totals.marks.missing(totals.has_database).collect();
    let unreached = arguments.marks && !missing.is_empty();
    if !missing.is_empty() {
        println!("marks that were never hit: {missing:?}");
    }

    let all_seeds = totals.earlier_seeds + totals.seeds;
    let inconclusive = totals.inconclusive.len() as u64 * 1000 > all_seeds.max(1000);
    if inconclusive {
        println!("more than one seed in a thousand could not be judged");
    }

    // If less than a fifth of the operations overlap, the histories are too easy to explain.
    let sparse = totals.concurrent * 5 < totals.acknowledged;
    if sparse {
        println!("too few operations were concurrent");
    }

    Ok(!sparse
        && totals.failed.is_empty()
        && totals.vacuous.is_empty()
        && !inconclusive
        && !unreached)
}

fn progress_bar(count: u64, endless: bool) -> ProgressBar {
    let bar = if endless {
        ProgressBar::new_spinner()
    } else {
        ProgressBar::new(count)
    };

    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} {msg}");
    if let Ok(style) = style {
        bar.set_style(style);
    }
    bar
}

fn progress_message(totals: &Totals, begun: Instant) -> String {
    let seconds = begun.elapsed().as_secs_f64().max(0.001);
    let required = Mark::required(totals.has_database).count();
    let missing = totals.marks.missing(totals.has_database).count();
    format!(
        "{:.1} seeds/s, {:.0} times real time, {} of {} marks, {} failed",
        totals.seeds as f64 / seconds,
        totals.virtual_time.as_secs_f64() / seconds,
        required - missing,
        required,
        totals.failed.len()
    )
}

fn print_summary(totals: &Totals, begun: Instant) {
    println!(
        "{} seeds in {:.1} s: {}; {:.1} h of virtual time, {} operations acknowledged, {} % of all concurrent on a key",
        totals.seeds,
        begun.elapsed().as_secs_f64(),
        progress_message(totals, begun),
        totals.virtual_time.as_secs_f64() / 3600.0,
        totals.acknowledged,
        totals.concurrent * 100 / totals.acknowledged.max(1)
    );

    for mark in Mark::ALL {
        println!("  {:18} {}", format!("{mark:?}"), totals.marks.count(mark));
    }

    for (what, seeds) in [
        ("failed", &totals.failed),
        ("inconclusive", &totals.inconclusive),
        ("did too little to prove anything", &totals.vacuous),
    ] {
        if !seeds.is_empty() {
            println!("{what}: {seeds:?}");
        }
    }
}

/// A line in the file of `--resume`. It has all that decides whether a campaign fails.
#[derive(Deserialize, Serialize)]
struct SavedChunk {
    first: u64,
    end: u64,
    commit: String,
    failed: Vec<u64>,
    inconclusive: Vec<u64>,
    vacuous: Vec<u64>,
    acknowledged: u64,
    concurrent: u64,
}

/// Adds the saved results of the seeds from `first` on, and returns the first seed without one.
fn resume(file: &Path, first: u64, totals: &mut Totals) -> Result<u64, String> {
    let failed = |error| format!("{}: {error}", file.display());
    let lines = match File::open(file) {
        Ok(open) => BufReader::new(open).lines(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(first),
        Err(error) => return Err(failed(error)),
    };

    let mut next = first;
    for line in lines {
        let chunk: SavedChunk = serde_json::from_str(&line.map_err(failed)?)
            .map_err(|error| format!("{}: {error}; give another file", file.display()))?;
        // The file can contain campaigns with other seeds.
        if chunk.first != next {
            continue;
        }

        next = next.max(chunk.end);
        totals.failed.extend(chunk.failed);
        totals.inconclusive.extend(chunk.inconclusive);
        totals.vacuous.extend(chunk.vacuous);
        totals.acknowledged += chunk.acknowledged;
        totals.concurrent += chunk.concurrent;
    }

    totals.earlier_seeds = next - first;
    if next > first {
        let failures = totals.failed.len();
        println!("going on from seed {next}; {failures} failed before");
    }
    Ok(next)
}

fn save_chunk(file: &Path, first: u64, chunk: Totals) -> Result<(), String> {
    let saved = SavedChunk {
        first,
        end: first + chunk.seeds,
        commit: std::env::var("RAFT_COMMIT").unwrap_or_else(|_| "unknown".into()),
        failed: chunk.failed,
        inconclusive: chunk.inconclusive,
        vacuous: chunk.vacuous,
        acknowledged: chunk.acknowledged,
        concurrent: chunk.concurrent,
    };
    let line = serde_json::to_string(&saved).expect("numbers and text are valid JSON") + "\n";

    // One write, so that Ctrl-C leaves no half of a line.
    let out = OpenOptions::new().create(true).append(true).open(file);
    out.and_then(|mut out| out.write_all(line.as_bytes()))
        .map_err(|error| format!("{}: {error}", file.display()))
}
