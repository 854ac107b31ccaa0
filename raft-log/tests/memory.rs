//! Memory does not depend on the size of the log: with ten times the data, the peak is at most 10 %
//! higher. This is a test binary of its own, because the allocator counts all threads of the
//! process.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, missing_docs)]

use std::path::Path;
use std::sync::mpsc::sync_channel;

use bytes::Bytes;
use peak_alloc::PeakAlloc;
use raft_log::inspect::Inspection;
use raft_log::writer::{Completion, OwnedBatch, Writer, WriterOptions};
use raft_log::{Batch, Log, Options, OwnedRecord, Record};

#[global_allocator]
static PEAK: PeakAlloc = PeakAlloc;

const ENTRY_BYTES: usize = 256;
const BATCH_RECORDS: u64 = 1024;
/// 16 MiB of payload, and ten times as much.
const SMALL_LOG_RECORDS: u64 = (16 << 20) / ENTRY_BYTES as u64;
const LARGE_LOG_RECORDS: u64 = 10 * SMALL_LOG_RECORDS;

fn options() -> Options {
    let mut options = Options::new("memory");
    options.segment_bytes = 8 << 20;
    options
}

/// The peak of the additional memory that the closure uses.
fn peak_memory_of(what: impl FnOnce()) -> usize {
    let before = PEAK.current_usage();
    PEAK.reset_peak_usage();
    what();
    PEAK.peak_usage() - before
}

fn open(dir: &Path) -> Log {
    Log::open(dir, options()).unwrap().0
}

fn write(dir: &Path, records: u64) {
    let mut log = open(dir);
    let payload = [7; ENTRY_BYTES];
    for first in (1..=records).step_by(BATCH_RECORDS as usize) {
        let mut batch = Batch::new();
        for index in first..first + BATCH_RECORDS {
            batch.append(Record {
                index,
                term: 1,
                kind: 0,
                payload: &payload,
            });
        }
        log.commit(&batch).unwrap();
    }
    assert_eq!(log.last_index(), records);
    log.close().unwrap();
}

/// Submits faster than the disk can write. The queue is bounded.
fn write_through_the_writer(dir: &Path, records: u64) {
    let mut limits = WriterOptions::default();
    limits.queue_bytes_max = 4 << 20;
    // Some batches are in memory in addition to the cache. With small ones, it hardly matters
    // when the queue is full.
    limits.commit_bytes_max = 256 << 10;
    let (sender, receiver) = sync_channel(1);
    let writer = Writer::spawn_with(open(dir), limits, move |done| match done {
        Completion::Durable(commit) if commit.job == records => sender.send(()).unwrap(),
        Completion::Failed { error, .. } => panic!("{error}"),
        _ => {}
    })
    .unwrap();
    let payload = Bytes::from(vec![7; ENTRY_BYTES]);
    for index in 1..=records {
        let record = OwnedRecord {
            index,
            term: 1,
            kind: 0,
            // Each payload has its own buffer, as if it came from the network.
            payload: Bytes::copy_from_slice(&payload),
        };
        let mut batch = OwnedBatch::default();
        batch.job = index;
        batch.records = vec![record];
        writer.submit(batch).unwrap();
    }
    receiver.recv().unwrap();
    writer.close().unwrap();
}

fn read_all(log: &Log) {
    let reader = log.reader();
    let mut next = 1;
    while next <= log.last_index() {
        for record in reader.read(next, 1 << 20).unwrap() {
            assert_eq!((record.index, record.payload.len()), (next, ENTRY_BYTES));
            next += 1;
        }
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn peak_memory_does_not_grow_with_the_log_size() {
    let root = tempfile::tempdir().unwrap();
    let dirs = [SMALL_LOG_RECORDS, LARGE_LOG_RECORDS]
        .map(|records| (root.path().join(records.to_string()), records));
    let mut grown = Vec::new();
    let mut compare = |what: &str, act: &dyn Fn(&Path, u64)| {
        let [small, large] = [0, 1].map(|nth| {
            let (dir, records) = &dirs[nth];
            peak_memory_of(|| act(dir, *records))
        });
        println!(
            "{what}: {} KiB with 16 MiB, {} KiB with 160 MiB",
            small >> 10,
            large >> 10
        );
        if large as f64 > small as f64 * 1.1 {
            grown.push(what.to_owned());
        }
    };
    compare("writing", &write);
    // Waits for the next segment. Otherwise it would be random whether opening fills one with zeros
    // at the same time.
    for (dir, _) in &dirs {
        let mut at_once = options();
        at_once.advanced.background = false;
        drop(Log::open(dir, at_once).unwrap());
    }
    compare("opening", &|dir, _| drop(open(dir)));
    compare("reading", &|dir, _| read_all(&open(dir)));
    compare("verifying", &|dir, _| {
        Inspection::open(dir).unwrap().verify().unwrap();
    });
    for (dir, _) in &dirs {
        std::fs::remove_dir_all(dir).unwrap();
    }
    compare("writing through the writer", &write_through_the_writer);
    assert!(grown.is_empty(), "these grow with the log: {grown:?}");
}
