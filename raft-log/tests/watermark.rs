//! The watermark in the superblock says how far the log is durable. So corruption of the very last
//! batch is found too.

use std::time::Duration;

use crate::common::{
    after_power_losses, append, assert_matches, content, full_log, job, open, recover, segment,
    spawn_writer, superblock, try_open, used_len, wait_for_watermark,
};
use raft_log::advanced;
use raft_log::writer::WriterOptions;
use raft_log::{Batch, OpenError, WriteError};
use raft_log_sim::{Fault, Keep, SimDisk};

/// Updating needs one sync, of the superblock. A second call does nothing. The record that `open`
/// writes is not covered.
#[test]
fn updating_the_watermark_writes_only_the_superblock() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    assert!(!advanced::is_watermark_current(&log));
    append(&mut log, 10).unwrap();
    let before = content(&disk, &segment(1));
    let operations = disk.operations();
    let syncs = log.counters().syncs;
    log.update_watermark().unwrap();
    assert!(advanced::is_watermark_current(&log));
    log.update_watermark().unwrap();
    assert_eq!(disk.operations() - operations, 2, "a write and a sync");
    assert_eq!(log.counters().syncs - syncs, 1);
    assert_eq!(content(&disk, &segment(1)), before);
    append(&mut log, 10).unwrap();
    assert!(!advanced::is_watermark_current(&log));
    drop(log);
    assert!(!advanced::is_watermark_current(&recover(&disk).0));
}

/// Every flipped bit of the last batch is reported as corruption if the watermark covers it.
/// Without the watermark, it looks like an incomplete write, and the batch is trimmed.
#[test]
fn corruption_before_the_watermark_is_always_detected() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    append(&mut log, 700).unwrap();
    let begins = content(&disk, &segment(1));
    let begins = used_len(&begins);
    append(&mut log, 60).unwrap();
    let whole = content(&disk, &segment(1));
    let ends = used_len(&whole);
    let mut outcomes = [0, 0];
    for current in [false, true] {
        if current {
            log.update_watermark().unwrap();
        }
        for bit in begins.next_multiple_of(8) * 8..ends * 8 {
            let disk = disk.fork();
            disk.kill();
            disk.rot(&segment(1), |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
            match try_open(&disk) {
                Err(OpenError::Corrupt {
                    index: Some(2),
                    file,
                    ..
                }) if current && file == segment(1) => {}
                Ok((log, recovery)) if !current && log.last_index() == 1 => {
                    assert!(recovery.trimmed.is_some() && !recovery.clean);
                }
                other => panic!("bit {bit}, current {current}: {other:?}"),
            }
            outcomes[usize::from(current)] += 1;
        }
    }
    assert!(outcomes[0] > 800 && outcomes[0] == outcomes[1]);
    disk.restart(Keep::Nothing);
    let (log, recovery) = recover(&disk);
    assert!(
        recovery.clean,
        "the superblock names the end, and nothing is behind it"
    );
    assert_eq!((log.last_index(), recovery.trimmed), (2, None));
}

/// An incomplete write after the watermark is trimmed and reported. Everything before it is kept,
/// and the log was not closed cleanly.
#[test]
fn an_incomplete_write_after_the_watermark_is_trimmed() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    append(&mut log, 100).unwrap();
    log.update_watermark().unwrap();
    disk.fail(disk.operations() + 2, Fault::PowerLoss);
    append(&mut log, 1500).unwrap_err();
    let mut trimmed = 0;
    let mut clean = 0;
    for (keep, disk) in after_power_losses(&disk, 8, 1) {
        let (log, recovery) = recover(&disk);
        let all = log.last_index() == 2;
        assert!(all || log.last_index() == 1);
        assert_eq!(
            recovery.clean,
            !all && recovery.trimmed.is_none(),
            "{keep:?}"
        );
        trimmed += u64::from(recovery.trimmed.is_some());
        clean += u64::from(recovery.clean);
    }
    assert!(trimmed > 0 && clean > 0, "{trimmed} trimmed, {clean} clean");
}

/// A crash during an update loses nothing, whatever part of the write reaches the disk. Corruption
/// of the copy that was written loses nothing either, if the log itself is intact.
#[test]
fn a_torn_watermark_update_loses_nothing() {
    for rotated in [false, true] {
        let run = || {
            let disk = SimDisk::new();
            let mut log = open(&disk);
            append(&mut log, 100).unwrap();
            log.update_watermark().unwrap();
            while rotated && log.counters().rotations < 2 {
                append(&mut log, 900).unwrap();
            }
            append(&mut log, 100).unwrap();
            (disk, log)
        };
        let (disk, mut log) = run();
        let last = log.last_index();
        for operation in [1, 2] {
            let (crashed, mut log) = run();
            crashed.fail(crashed.operations() + operation, Fault::PowerLoss);
            log.update_watermark().unwrap_err();
            assert_matches!(log.update_watermark(), Err(WriteError::Poisoned(_)));
            for (keep, disk) in after_power_losses(&crashed, 4, 7) {
                let (log, recovery) = recover(&disk);
                assert_eq!(
                    (log.last_index(), recovery.trimmed),
                    (last, None),
                    "{keep:?}"
                );
            }
        }
        log.update_watermark().unwrap();
        disk.kill();
        for copy in [0, 4096] {
            let disk = disk.fork();
            disk.rot(&superblock(), |bytes| bytes[copy] ^= 1);
            assert_eq!(recover(&disk).0.last_index(), last);
        }
    }
}

/// The watermark may be in a segment that is not the last one, or that is compacted. Then it is
/// ignored, and what follows is recovered as after any crash.
#[test]
fn watermark_in_an_older_segment_is_ignored() {
    for compact in [false, true] {
        let disk = SimDisk::new();
        let mut log = open(&disk);
        append(&mut log, 100).unwrap();
        log.update_watermark().unwrap();
        while log.counters().rotations < 2 {
            append(&mut log, 900).unwrap();
        }
        append(&mut log, 50).unwrap();
        if compact {
            log.compact(log.last_index() - 2).unwrap();
            append(&mut log, 50).unwrap();
        }
        let last = log.last_index();
        disk.kill();
        let whole = disk.fork();
        let (log, recovery) = try_open(&whole).unwrap();
        assert!(log.last_index() == last && !recovery.clean && recovery.trimmed.is_none());
        let number = segment(3);
        disk.rot(&number, |bytes| {
            let end = bytes.iter().rposition(|&byte| byte != 0).unwrap();
            bytes[end] = 0;
        });
        let (log, recovery) = recover(&disk);
        assert!(log.last_index() == last - 1 && recovery.trimmed.is_some());
    }
}

/// The watermark needs no space, unlike a record.
#[test]
fn the_watermark_is_updated_on_a_full_disk() {
    let (disk, mut log) = full_log();
    // Votes use up the reserve too.
    while log.commit(Batch::new().metadata(b"a vote")).is_ok() {}
    let last = log.last_index();
    log.update_watermark().unwrap();
    disk.restart(Keep::Nothing);
    // `open` writes a record of its own.
    disk.set_capacity(None);
    let (log, recovery) = recover(&disk);
    assert!(recovery.clean && log.last_index() == last);
}

/// An idle writer updates the watermark once and then writes nothing more.
#[test]
fn an_idle_writer_updates_the_watermark_once() {
    let disk = SimDisk::new();
    let log = open(&disk);
    let mut limits = WriterOptions::default();
    limits.update_watermark_after = Duration::from_millis(1);
    let (writer, completions) = spawn_writer(log, limits);
    writer.submit(job(1, b"x".into())).unwrap();
    completions.recv().unwrap();
    wait_for_watermark(&disk);
    let operations = disk.operations();
    for _ in 0..1000 {
        std::thread::yield_now();
        assert!(disk.operations() <= operations + 1, "the sync at most");
    }
    writer.close().unwrap();
}

/// One batch of a group commit is enough to ask for the watermark.
#[test]
fn a_batch_that_updates_the_watermark_costs_one_more_sync_and_is_never_trimmed() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    let mut first = job(1, b"first".to_vec());
    first.update_watermark = true;
    let second = job(2, b"second".to_vec());
    let mut batch = Batch::new();
    first.add_to(&mut batch);
    second.add_to(&mut batch);
    let syncs = log.counters().syncs;

    log.commit(&batch).unwrap();

    assert_eq!(log.counters().syncs - syncs, 2);
    drop(log);
    disk.restart(Keep::Nothing);
    let last_byte = used_len(&content(&disk, &segment(1))) - 1;
    disk.rot(&segment(1), |bytes| bytes[last_byte] ^= 1);
    assert_matches!(try_open(&disk), Err(OpenError::Corrupt { .. }));
}
