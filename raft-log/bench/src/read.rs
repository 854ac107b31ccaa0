//! Measures how fast a log opens, and how fast entries are read.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use raft_engine::Engine;
use raft_log::{Batch, Log, Options, Reader, Record};

use crate::contender::{Entries, GROUP, RaftEngine, raft_engine_read_config};
use crate::entry::{Contents, ENTRY_BYTES, RaftEngineEntry};
use crate::report::Spread;
use crate::{Arguments, quantile};

/// Entries in a batch of the log to open.
const BATCH: usize = 64;
/// The size of a read of many entries.
const RANGE_BYTES: usize = 64 * 1024;
/// The number of newest entries that count as recent.
const TAIL: u64 = 1024;

/// Fills both logs and measures them.
pub fn run(arguments: &Arguments, dir: &Path) -> Result<()> {
    let contents = Contents::new();
    let ours = dir.join("read-ours");
    let engine_dir = dir.join("read-raft-engine");
    let count = arguments.open_mib * (1 << 20) / (ENTRY_BYTES as u64 + 48);
    eprintln!("filling two logs of {} MiB", arguments.open_mib);
    fill(&ours, &contents, count)?;
    RaftEngine::open_for_reading(&engine_dir, &contents)?.fill(count, BATCH)?;
    open(arguments, &ours, &engine_dir)?;
    // The newest entries are written after opening, as in a running application.
    let (mut log, _) = Log::open(&ours, Options::new("bench"))?;
    append(&mut log, &contents, count + TAIL)?;
    let mut peer = RaftEngine::open_for_reading(&engine_dir, &contents)?;
    peer.fill(count + TAIL, BATCH)?;
    let engine = peer.engine();
    let last = log
        .last_index()
        .min(engine.last_index(GROUP).context("raft-engine is empty")?);
    measure_reads(arguments, &log.reader(), engine, last, &contents)
}

fn fill(dir: &Path, contents: &Contents, count: u64) -> Result<()> {
    let (mut log, _) = Log::open(dir, Options::new("bench"))?;
    append(&mut log, contents, count)?;
    Ok(log.close()?)
}

fn append(log: &mut Log, contents: &Contents, count: u64) -> Result<()> {
    while log.last_index() < count {
        let next = log.last_index() + 1;
        let mut batch = Batch::new();
        for index in next..next + BATCH as u64 {
            batch.append(Record {
                index,
                term: 1,
                kind: 0,
                payload: contents.of(index),
            });
        }
        log.commit(&batch)?;
    }
    Ok(())
}

/// Reads all files of a directory with a buffer of 1 MiB, and computes a CRC. With one thread, no
/// log can open faster.
fn scan(dir: &Path) -> Result<u64> {
    let mut buf = vec![0; 1 << 20];
    let mut bytes = 0;
    let mut crc = 0;
    for entry in std::fs::read_dir(dir)? {
        let file = File::open(entry?.path())?;
        let mut offset = 0;
        loop {
            let read = file.read_at(&mut buf, offset)?;
            if read == 0 {
                break;
            }
            crc = crc32c::crc32c_append(crc, &buf[..read]);
            offset += read as u64;
        }
        bytes += offset;
    }
    std::hint::black_box(crc);
    Ok(bytes)
}

/// Drops the cached pages of a directory's files.
fn drop_page_cache(dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let file = File::open(entry?.path())?;
        file.sync_all()?;
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

fn open(arguments: &Arguments, ours: &Path, engine_dir: &Path) -> Result<()> {
    type Opening<'a> = (&'a str, &'a Path, Box<dyn Fn() -> Result<Duration> + 'a>);
    let timed_scan = || {
        let begun = Instant::now();
        scan(ours)?;
        Ok(begun.elapsed())
    };
    let open_ours = || {
        let begun = Instant::now();
        let (log, _) = Log::open(ours, Options::new("bench"))?;
        let took = begun.elapsed();
        log.close()?;
        Ok(took)
    };
    let open_peer = || {
        let begun = Instant::now();
        let engine = Engine::open(raft_engine_read_config(engine_dir))?;
        let took = begun.elapsed();
        drop(engine);
        Ok(took)
    };
    let cases: [Opening<'_>; 3] = [
        ("read + CRC-32C, one thread", ours, Box::new(timed_scan)),
        ("raft-log", ours, Box::new(open_ours)),
        ("raft-engine", engine_dir, Box::new(open_peer)),
    ];
    println!(
        "Opening a log of {} MiB, {BATCH} entries in a batch:\n",
        arguments.open_mib
    );
    println!("| side | cache | seconds (min–max) | MB/s |");
    println!("| --- | --- | --- | --- |");
    for (cache, cold) in [("warm", false), ("cold", true)] {
        let mut took: Vec<Vec<f64>> = cases.iter().map(|_| Vec::new()).collect();
        for round in 0..arguments.rounds {
            eprintln!("open: {cache}, round {} of {}", round + 1, arguments.rounds);
            for turn in 0..cases.len() {
                let position = (turn + round) % cases.len();
                let (_, dir, open) = &cases[position];
                if cold {
                    drop_page_cache(dir)?;
                }
                let seconds = open()?.as_secs_f64();
                took[position].push(seconds);
            }
        }
        for ((name, ..), took) in cases.iter().zip(took) {
            let spread = Spread::of(took);
            let rate = (arguments.open_mib << 20) as f64 / 1e6 / spread.median;
            println!("| {name} | {cache} | {} | {rate:.0} |", spread.show(3));
        }
    }
    println!();
    Ok(())
}

/// A kind of read. Returns the number of entries.
type Read<'a> = (&'a str, &'a str, Box<dyn FnMut(u64) -> Result<usize> + 'a>);

fn measure_reads(
    arguments: &Arguments,
    reader: &Reader,
    engine: &Engine,
    last: u64,
    contents: &Contents,
) -> Result<()> {
    let range = (RANGE_BYTES / ENTRY_BYTES) as u64;
    let one_ours = |index| {
        let records = reader.read(index, 1)?;
        ensure!(
            records[0].payload == contents.of(index),
            "entry {index} is another"
        );
        Ok(records.len())
    };
    let one_peer = |index| {
        let entry = engine
            .get_entry::<Entries>(GROUP, index)?
            .context("no such entry")?;
        ensure!(entry.data == contents.of(index), "entry {index} is another");
        Ok(1)
    };
    let range_ours = |index| Ok(reader.read(index, RANGE_BYTES)?.len());
    let range_peer = |index| {
        let mut entries: Vec<RaftEngineEntry> = Vec::new();
        Ok(engine.fetch_entries_to::<Entries>(GROUP, index, index + range, None, &mut entries)?)
    };
    let mut cases: [Read<'_>; 6] = [
        ("one entry, anywhere", "raft-log", Box::new(one_ours)),
        ("one entry, anywhere", "raft-engine", Box::new(one_peer)),
        ("64 KiB, anywhere", "raft-log", Box::new(range_ours)),
        ("64 KiB, anywhere", "raft-engine", Box::new(range_peer)),
        ("one of the last 1024", "raft-log", Box::new(one_ours)),
        ("one of the last 1024", "raft-engine", Box::new(one_peer)),
    ];
    let mut samples_by_case: Vec<Vec<(f64, f64, f64)>> = cases.iter().map(|_| Vec::new()).collect();
    let mut state = 1_u64;
    for round in 0..arguments.rounds {
        eprintln!("read: round {} of {}", round + 1, arguments.rounds);
        for turn in 0..cases.len() {
            let position = (turn + round) % cases.len();
            let (read_kind, _, read) = &mut cases[position];
            let span = if read_kind.contains("last") {
                TAIL
            } else {
                last - range
            };
            let lowest = if read_kind.contains("last") {
                last - TAIL
            } else {
                0
            };
            let mut took = Vec::new();
            let begun = Instant::now();
            while begun.elapsed() < arguments.time() / 4 {
                state = state
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1_442_695_040_888_963_407);
                let index = lowest + 1 + (state >> 33) % span;
                let one = Instant::now();
                let count = read(index)?;
                took.push(u32::try_from(one.elapsed().as_nanos()).unwrap_or(u32::MAX));
                ensure!(count >= 1, "entry {index} was not returned");
            }
            let mean = took.iter().map(|&nanos| f64::from(nanos)).sum::<f64>() / took.len() as f64;
            took.sort_unstable();
            let sample = (
                mean / 1e3,
                quantile(&took, 500) / 1e3,
                quantile(&took, 990) / 1e3,
            );
            samples_by_case[position].push(sample);
        }
    }
    println!("Random reads in one thread, with a warm cache:\n");
    println!("| read | side | µs per read (min–max) | p50 µs | p99 µs |");
    println!("| --- | --- | --- | --- | --- |");
    for ((read_kind, name, _), samples) in cases.iter().zip(&samples_by_case) {
        let spread = |of: fn(&(f64, f64, f64)) -> f64| Spread::of(samples.iter().map(of));
        println!(
            "| {read_kind} | {name} | {} | {:.2} | {:.2} |",
            spread(|sample| sample.0).show(2),
            spread(|sample| sample.1).median,
            spread(|sample| sample.2).median
        );
    }
    println!();
    Ok(())
}
