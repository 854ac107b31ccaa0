//! Helpers for tests that use a log directly, without the model of the harness.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};

use raft_log::writer::{Completion, OwnedBatch, Writer, WriterOptions};
use raft_log::{Batch, Files, Log, OpenError, OwnedRecord, Record, Recovery, WriteError};
use raft_log_sim::SimDisk;

use crate::harness::{dir, options};

pub(crate) fn try_open(disk: &SimDisk) -> Result<(Log<SimDisk>, Recovery), OpenError> {
    Log::open_with(disk.clone(), &dir(), options())
}

pub(crate) fn recover(disk: &SimDisk) -> (Log<SimDisk>, Recovery) {
    try_open(disk).unwrap()
}

pub(crate) fn open(disk: &SimDisk) -> Log<SimDisk> {
    recover(disk).0
}

pub(crate) fn record(index: u64, payload: &[u8]) -> Record<'_> {
    Record {
        index,
        term: 1,
        kind: 0,
        payload,
    }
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

pub(crate) fn segment(number: u64) -> PathBuf {
    dir().join(format!("{number:020}.seg"))
}

pub(crate) fn content(disk: &SimDisk, file: &Path) -> Vec<u8> {
    disk.content(file).unwrap()
}

/// The length without the zeros at the end.
pub(crate) fn used(bytes: &[u8]) -> usize {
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
    OwnedBatch {
        job,
        records: vec![record],
        ..OwnedBatch::default()
    }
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
