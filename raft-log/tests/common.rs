//! Helpers for tests that use a log directly, without the model of the harness.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::time::Instant;

use raft_log::writer::{Completion, OwnedBatch, Writer, WriterOptions};
use raft_log::{
    Batch, Corruption, Files, FinishedSnapshot, Log, OpenError, Options, OwnedRecord, Record,
    Recovery, WriteError,
};
use raft_log_sim::{Keep, SimDisk};

use crate::harness::{dir, options};

/// Like `assert!(matches!(…))`, but a failure shows the value.
macro_rules! assert_matches {
    ($value:expr, $pattern:pat $(if $guard:expr)?) => {
        match $value {
            $pattern $(if $guard)? => {}
            ref other => panic!("{other:?} is not {}", stringify!($pattern $(if $guard)?)),
        }
    };
}
pub(crate) use assert_matches;

pub(crate) fn try_open(disk: &SimDisk) -> Result<(Log<SimDisk>, Recovery), OpenError> {
    Log::open_with(disk.clone(), &dir(), options())
}

pub(crate) fn recover(disk: &SimDisk) -> (Log<SimDisk>, Recovery) {
    try_open(disk).unwrap()
}

pub(crate) fn open(disk: &SimDisk) -> Log<SimDisk> {
    recover(disk).0
}

pub(crate) fn open_with(disk: &SimDisk, options: Options) -> Log<SimDisk> {
    Log::open_with(disk.clone(), &dir(), options).unwrap().0
}

/// Opens a copy of the disk. Returns the last index, or the corruption with its file.
pub(crate) fn last_index_or_corruption(disk: &SimDisk) -> Result<u64, (PathBuf, Corruption)> {
    let disk = disk.fork();
    disk.kill();
    match try_open(&disk) {
        Ok((_, recovery)) => Ok(recovery.last_index),
        Err(OpenError::Corrupt { file, what, .. }) => Err((file, what)),
        Err(error) => panic!("{error}"),
    }
}

/// The disks that a power failure can leave now, with `subsets` random ones among them.
pub(crate) fn after_power_losses(
    disk: &SimDisk,
    subsets: u64,
    salt: u64,
) -> impl Iterator<Item = (Keep, SimDisk)> {
    disk.power_losses(subsets, salt).into_iter().map(|keep| {
        let left = disk.fork();
        left.restart(keep);
        (keep, left)
    })
}

/// A record in term 1.
pub(crate) fn record(index: u64, payload: &[u8]) -> Record<'_> {
    record_in_term(index, 1, payload)
}

pub(crate) fn record_in_term(index: u64, term: u64, payload: &[u8]) -> Record<'_> {
    Record {
        index,
        term,
        kind: 0,
        payload,
    }
}

/// Writes the file of a snapshot, without marking it.
pub(crate) fn write_snapshot(
    log: &Log<SimDisk>,
    index: u64,
    term: u64,
    payload: &[u8],
) -> FinishedSnapshot {
    let mut writer = log.snapshots().create(index, term, &[]).unwrap();
    writer.write_all(payload).unwrap();
    writer.finish().unwrap()
}

/// Appends a record of this size. Each of its bytes is the lowest byte of its index.
pub(crate) fn append<F: Files>(log: &mut Log<F>, bytes: usize) -> Result<(), WriteError> {
    let index = log.last_index() + 1;
    log.commit(Batch::new().append(record(index, &vec![index as u8; bytes])))
}

/// Appends records of 1500 bytes until the log has begun this number of new segments.
pub(crate) fn rotate(log: &mut Log<SimDisk>, segments: u64) {
    let until = log.counters().rotations + segments;
    while log.counters().rotations < until {
        append(log, 1500).unwrap();
    }
}

/// Leaves space only for the superblock and the two segments of a new log.
pub(crate) fn limit_to_two_segments(disk: &SimDisk) {
    disk.set_capacity(Some(8192 + 2 * 4096));
}

/// A log on a full disk, in which only the reserve is left.
pub(crate) fn full_log() -> (SimDisk, Log<SimDisk>) {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    limit_to_two_segments(&disk);
    while append(&mut log, 100).is_ok() {}
    (disk, log)
}

/// The first segment of a log with another identity.
pub(crate) fn foreign_segment() -> Vec<u8> {
    let disk = SimDisk::new();
    let identity = b"other".to_vec();
    let mut options = options();
    options.identity = identity;
    let _ = open_with(&disk, options);
    content(&disk, &segment(1))
}

/// Corrects the CRC of a header or of a copy of the superblock, at the start of `bytes`.
pub(crate) fn fix_header_crc(bytes: &mut [u8]) {
    let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..512]);
    bytes[12..16].copy_from_slice(&crc.to_le_bytes());
}

pub(crate) fn superblock() -> PathBuf {
    dir().join("superblock")
}

pub(crate) fn snapshot_file(index: u64, term: u64) -> PathBuf {
    dir().join(format!("{index:020}-{term:020}.snap"))
}

pub(crate) fn segment(number: u64) -> PathBuf {
    dir().join(format!("{number:020}.seg"))
}

pub(crate) fn content(disk: &SimDisk, file: &Path) -> Vec<u8> {
    disk.content(file).unwrap()
}

/// The length without the zeros at the end.
pub(crate) fn used_len(bytes: &[u8]) -> usize {
    let last = bytes.iter().rposition(|&byte| byte != 0);
    last.map_or(0, |last| last + 1)
}

/// A batch for the writer with one record, whose index is the number of the job.
pub(crate) fn job(job: u64, payload: Vec<u8>) -> OwnedBatch {
    let record = OwnedRecord {
        index: job,
        term: 1,
        kind: 0,
        payload: payload.into(),
    };
    let mut batch = OwnedBatch::default();
    batch.job = job;
    batch.records = vec![record];
    batch
}

/// Starts a writer, and returns it with its completions.
pub(crate) fn spawn_writer<F: Files>(
    log: Log<F>,
    options: WriterOptions,
) -> (Writer<F>, Receiver<Completion>) {
    let (sender, completions) = channel();
    // A test may end before the last completion.
    let writer = Writer::spawn_with(log, options, move |done| drop(sender.send(done)));
    (writer.unwrap(), completions)
}

/// The last job of each durable commit.
pub(crate) fn durable_jobs(completions: impl IntoIterator<Item = Completion>) -> Vec<u64> {
    let job = |done| match done {
        Completion::Durable(commit) => Some(commit.job),
        _ => None,
    };
    completions.into_iter().filter_map(job).collect()
}

/// Waits until an idle writer has updated the watermark.
pub(crate) fn wait_for_watermark(disk: &SimDisk) {
    let begun = Instant::now();
    loop {
        let disk = disk.fork();
        disk.kill();
        if recover(&disk).1.clean {
            return;
        }
        assert!(begun.elapsed().as_secs() < 60, "it is never updated");
        std::thread::yield_now();
    }
}
