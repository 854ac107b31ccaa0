//! I/O errors and full disks: which errors are final, and what still works.

use std::time::Duration;

use crate::common::{
    append, job, limit_to_two_segments, open, record, recover, segment, spawn_writer, try_open,
};
use crate::harness::{check_recovery, dir, options, random_steps, read_model, run, two_pages};
use raft_log::writer::{CloseError, Completion, WriterOptions};
use raft_log::{Batch, Log, OpenError, Options, Space, WriteError};
use raft_log_sim::{Fault, Keep, Operation, SimDisk};

/// A sync fails and the operating system drops the pages, so the next sync would report success
/// (known as fsyncgate). The log accepts no more writes and names the file. After a restart,
/// everything that the page cache still shows becomes durable. F-L8.
#[test]
fn a_failed_sync_is_never_tried_again() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    log.commit(Batch::new().append(record(1, b"durable")))
        .unwrap();
    disk.fail(disk.operations() + 2, Fault::Io);
    let error = log
        .commit(Batch::new().append(record(2, b"dropped")))
        .unwrap_err();
    assert!(
        matches!(&error, WriteError::Failed(failure) if failure.operation == "sync the segment")
    );
    assert!(
        error.to_string().contains("00000000000000000001.seg"),
        "{error}"
    );
    assert_eq!(log.last_index(), 1, "a failed batch is not visible");
    for _ in 0..3 {
        let again = log.commit(Batch::new().append(record(2, b"dropped")));
        assert!(matches!(again, Err(WriteError::Poisoned(_))));
    }
    assert!(matches!(
        log.update_watermark(),
        Err(WriteError::Poisoned(_))
    ));
    assert!(matches!(log.compact(1), Err(WriteError::Poisoned(_))));
    assert_eq!(
        log.reader().read(1, 10).unwrap()[0].payload,
        &b"durable"[..],
        "reading goes on"
    );
    assert!(matches!(log.close(), Err(WriteError::Poisoned(_))));

    disk.kill();
    let log = open(&disk);
    assert_eq!(log.last_index(), 2, "the page cache shows it");
    disk.restart(Keep::Nothing);
    drop(log);
    assert_eq!(open(&disk).last_index(), 2, "so it must be durable by now");
}

/// A compaction cannot sync the superblock. After a restart, the new superblock is visible but not
/// durable. The power then fails during any operation of the opening. No segment is missing that
/// the older superblock needs.
#[test]
fn a_compaction_that_is_visible_but_not_durable() {
    let mut cases = 0;
    for operation in 1.. {
        let disk = SimDisk::new();
        let mut log = open(&disk);
        for index in 1..=20 {
            log.commit(Batch::new().append(record(index, &[1; 900])))
                .unwrap();
        }
        disk.fail(disk.operations() + operation, Fault::Io);
        if log.compact(15).is_ok() {
            break;
        }
        drop(log);
        disk.kill();
        disk.record();
        drop(open(&disk));
        for (crashed, at) in disk.recorded().into_iter().zip(1..) {
            for keep in crashed.power_losses(16, at) {
                let left = crashed.fork();
                left.restart(keep);
                cases += 1;
                let opened = Log::open_with(left, &dir(), options());
                let (log, _) = opened.unwrap_or_else(|error| {
                    panic!("failed at {operation}, power lost at {at}, {keep:?}: {error}")
                });
                assert_eq!(log.last_index(), 20);
                assert_eq!(log.reader().read(16, 0).unwrap()[0].index, 16);
            }
        }
    }
    println!("{cases} cases");
    assert!(cases > 500, "{cases}");
}

/// Every operation fails once, with `EIO` and with `ENOSPC`. After a restart, everything
/// acknowledged is there. What the restarted process sees survives a power failure. F-L11.
#[test]
fn every_operation_fails_once() {
    let mut cases = 0;
    for seed in 20..24 {
        for fault in [Fault::Io, Fault::NoSpace] {
            for operation in 1.. {
                let disk = SimDisk::new();
                disk.fail(operation, fault);
                let history = run(&disk, &dir(), &options(), &random_steps(seed, 20), true);
                if disk.operations() < operation {
                    break;
                }
                disk.kill();
                cases += 1;
                let restarted = disk.fork();
                check_recovery(&restarted, &dir(), &options(), &history).unwrap_or_else(|error| {
                    panic!("workload {seed}, {fault:?} at {operation}: {error}")
                });
                let (log, recovery) = recover(&disk);
                let seen = read_model(&log, Some(&recovery)).unwrap();
                disk.restart(Keep::Nothing);
                let (log, recovery) = recover(&disk);
                assert_eq!(read_model(&log, Some(&recovery)).unwrap(), seen);
            }
        }
    }
    println!("{cases} cases");
}

/// An unreadable sector is an error, and never a shorter log.
#[test]
fn every_read_of_an_opening_fails_once() {
    let disk = SimDisk::new();
    let history = run(&disk, &dir(), &options(), &random_steps(3, 12), true);
    assert_eq!(history.error, None);
    let before = disk.reads();
    drop(open(&disk));
    let reads = disk.reads() - before;
    for read in 1..=reads {
        let disk = disk.fork();
        disk.fail_read(disk.reads() + read);
        match try_open(&disk) {
            Err(OpenError::Io(_)) => {}
            Ok((log, _)) => {
                let found = read_model(&log, None).unwrap();
                assert_eq!(found, history.acknowledged);
            }
            Err(other) => panic!("read {read}: {other}"),
        }
    }
}

/// A full disk is reported early, refuses records only when the segment is full, accepts votes and
/// compactions, and ends when there is space. F-L10.
#[test]
fn a_full_disk_is_no_failure() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    assert_eq!(log.space(), Space::Ready);
    // Space for the superblock and the two existing segments.
    limit_to_two_segments(&disk);
    let payload = [5; 300];
    let mut index = 0;
    let mut told_at = None;
    loop {
        match log.commit(Batch::new().append(record(index + 1, &payload))) {
            Ok(()) => index += 1,
            Err(WriteError::Full { .. }) => break,
            Err(error) => panic!("{error}"),
        }
        if log.space() == Space::Full {
            told_at.get_or_insert(index);
        }
    }
    assert!(
        told_at.unwrap() + 5 < index,
        "told at {told_at:?}, full at {index}"
    );
    log.commit(Batch::new().metadata(b"a vote")).unwrap();
    let refused = log.commit(Batch::new().append(record(index + 1, &payload)));
    assert!(matches!(refused, Err(WriteError::Full { .. })));
    assert_eq!(
        log.reader().read(1, usize::MAX).unwrap().len() as u64,
        index
    );

    // A compaction frees space, and so does deleting other files.
    let disk_elsewhere = disk.fork();
    log.compact(index).unwrap();
    log.commit(Batch::new().append(record(index + 1, &payload)))
        .unwrap();
    log.close().unwrap();
    let (log, recovery) = recover(&disk);
    assert_eq!(
        (recovery.first_index, recovery.last_index),
        (index + 1, index + 1)
    );
    assert_eq!(log.metadata(), Some(&b"a vote"[..]));

    disk_elsewhere.kill();
    disk_elsewhere.set_capacity(None);
    let mut log = open(&disk_elsewhere);
    assert_eq!(log.metadata(), Some(&b"a vote"[..]));
    log.commit(Batch::new().append(record(index + 1, &payload)))
        .unwrap();
}

/// With `use_reserve`, a batch with records gets its part of the reserve, and no more.
#[test]
fn a_batch_with_use_reserve() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    limit_to_two_segments(&disk);
    while append(&mut log, 100).is_ok() {}
    let (payload, mut index) = ([5; 100], log.last_index() + 1);
    let mut asked = 0;
    loop {
        let plain = log.commit(Batch::new().append(record(index, &payload)));
        assert!(matches!(plain, Err(WriteError::Full { .. })));
        match log.commit(Batch::new().append(record(index, &payload)).use_reserve()) {
            Ok(()) => (asked, index) = (asked + 1, index + 1),
            Err(WriteError::Full { .. }) => break,
            Err(error) => panic!("{error}"),
        }
    }
    // Three quarters of 512 bytes, and the rest that was too small for a usual batch of 152 bytes.
    assert!((2..=3).contains(&asked), "{asked}");
    drop(log);
    disk.set_capacity(None);
    assert_eq!(open(&disk).last_index(), index - 1);
}

/// On a full disk, votes do not try to create a segment, which would fill the remaining space with
/// zeros each time. They leave space for a compaction, and for openings before it.
#[test]
fn votes_leave_space_for_compactions() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    limit_to_two_segments(&disk);
    while append(&mut log, 100).is_ok() {}
    let (payload, index) = ([5; 100], log.last_index() + 1);
    let mut votes = 0;
    loop {
        let before = disk.operations();
        match log.commit(Batch::new().metadata(b"vote")) {
            Ok(()) => assert_eq!(disk.operations(), before + 2, "a write and a sync"),
            Err(WriteError::Full { .. }) => break,
            Err(error) => panic!("{error}"),
        }
        votes += 1;
    }
    assert!(votes >= 3, "{votes}");
    drop(log);
    let mut log = open(&disk);
    assert_eq!(log.metadata(), Some(&b"vote"[..]));
    assert_eq!(log.space(), Space::Full);
    log.compact(index - 1).unwrap();
    log.commit(Batch::new().append(record(index, &payload)))
        .unwrap();
}

/// Compactions and snapshot marks may have a vote in the same batch, and a snapshot that replaces
/// the log may have records.
#[test]
fn batches_that_free_space_may_contain_more() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    limit_to_two_segments(&disk);
    while append(&mut log, 100).is_ok() {}
    let (payload, index) = ([5; 100], log.last_index() + 1);
    while log.commit(Batch::new().metadata(b"vote")).is_ok() {}
    // Space for the files of two small snapshots, but not for a segment.
    disk.set_capacity(Some(8192 + 2 * 4096 + 2000));
    let make =
        |log: &Log<SimDisk>, index| log.snapshots().create(index, 1).unwrap().finish().unwrap();
    let own = make(&log, index - 1);
    log.commit(Batch::new().metadata(b"v").snapshot(&own))
        .unwrap();
    log.compact(index - 1).unwrap();

    let disk = SimDisk::new();
    let (mut log, _) = Log::open_with(disk.clone(), &dir(), two_pages()).unwrap();
    disk.set_capacity(Some(8192 + 2 * 8192));
    while log
        .commit(Batch::new().append(record(log.last_index() + 1, &payload)))
        .is_ok()
    {}
    let index = log.last_index() + 1;
    while log.commit(Batch::new().metadata(b"vote")).is_ok() {}
    disk.set_capacity(Some(8192 + 2 * 8192 + 2000));
    let theirs = make(&log, index + 10);
    let next = record(index + 11, b"next");
    let mut batch = Batch::new();
    batch.metadata(b"v").install_snapshot(&theirs).append(next);
    log.commit(&batch).unwrap();
    assert_eq!(log.first_index(), index + 11);
}

/// A failure while the next segment is prepared is final, unless there was no space. No file is
/// tried again.
#[test]
fn a_failure_while_preparing_a_segment_is_final() {
    for background in [false, true] {
        for operation in [
            Operation::Create,
            Operation::Write,
            Operation::SyncData,
            Operation::SyncAll,
            Operation::SyncDir,
        ] {
            let disk = SimDisk::new();
            let with = Options {
                background,
                segment_bytes: 16 << 20,
                ..options()
            };
            let (mut log, _) = Log::open_with(disk.clone(), &dir(), with).unwrap();
            let large = vec![1; 2 << 20];
            let mut index = 0;
            let third = segment(3);
            let file = if operation == Operation::SyncDir {
                dir()
            } else {
                third.clone()
            };
            disk.fail_next(operation, &file, Fault::Io);
            let error = loop {
                index += 1;
                assert!(index < 20, "{operation:?} has to fail");
                if let Err(error) = log.commit(Batch::new().append(record(index, &large))) {
                    break error;
                }
            };
            // Reported before the segment is needed: seven records fit into each.
            assert!(background || index <= 9, "told with record {index}");
            assert!(
                matches!(&error, WriteError::Failed(_))
                    && error.to_string().contains("make the segment ready"),
                "{operation:?}: {error}"
            );
            let before = disk.operations();
            let again = log.commit(Batch::new().metadata(b"vote"));
            assert!(matches!(again, Err(WriteError::Poisoned(_))), "{again:?}");
            log.retry_space();
            assert_eq!(disk.operations(), before, "nothing is tried again");
        }
    }
}

/// A batch needs a large segment for which there is no space. This is reported, and the prepared
/// segment stays usable.
#[test]
fn no_room_for_a_large_batch() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    limit_to_two_segments(&disk);
    let large = vec![7; 20_000];
    let refused = log.commit(Batch::new().append(record(1, &large)));
    assert!(matches!(refused, Err(WriteError::Full { .. })));
    assert_eq!(log.space(), Space::Ready, "for what is usual");
    let before = disk.operations();
    log.retry_space();
    assert_eq!(disk.operations(), before, "it was not given up");
    log.commit(Batch::new().append(record(1, b"small")))
        .unwrap();
    disk.set_capacity(None);
    log.commit(Batch::new().append(record(2, &large))).unwrap();
    drop(log);
    assert_eq!(open(&disk).last_index(), 2);
}

/// The writer keeps a batch for which there is no space, reports it once, and writes it when there
/// is space.
#[test]
fn the_writer_waits_for_room() {
    let disk = SimDisk::new();
    let log = open(&disk);
    limit_to_two_segments(&disk);
    let limits = WriterOptions {
        retry_full_after: Duration::from_millis(1),
        ..WriterOptions::default()
    };
    let (writer, tell) = spawn_writer(log, limits);
    (1..=40).for_each(|nth| writer.submit(job(nth, vec![7; 300])).unwrap());
    let mut durable = 0;
    let mut waited = 0;
    while durable < 40 {
        match tell.recv().unwrap() {
            Completion::Durable(commit) => durable = commit.job,
            Completion::Full { job } => {
                assert_eq!(job, durable + 1);
                waited += 1;
                if waited == 1 {
                    // The compaction overtakes the waiting batch.
                    assert!(writer.compact(durable));
                } else {
                    disk.set_capacity(None);
                }
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(waited >= 1);
    writer.close().unwrap();
    assert_eq!(open(&disk).last_index(), 40);
}

/// A failed sync ends the writer, which reports it once.
#[test]
fn the_writer_reports_a_failed_sync() {
    let disk = SimDisk::new();
    let log = open(&disk);
    disk.fail(disk.operations() + 2, Fault::Io);
    let (writer, tell) = spawn_writer(log, WriterOptions::default());
    writer.submit(job(1, Vec::new())).unwrap();
    assert!(matches!(
        tell.recv().unwrap(),
        Completion::Failed {
            job: Some(1),
            error: WriteError::Failed(_)
        }
    ));
    assert!(tell.recv().is_err(), "nothing follows");
    assert!(matches!(
        writer.close(),
        Err(CloseError::Failed(WriteError::Failed(_)))
    ));
}

/// Watermarks in the superblock or a later segment reveal a disk that did not sync. F-L5.
#[test]
fn a_lying_disk_is_detected() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    disk.set_lying(true);
    log.commit(Batch::new().append(record(1, &[1; 2000])))
        .unwrap();
    disk.set_lying(false);
    log.close().unwrap();
    let forgetful = disk.fork();
    forgetful.restart(Keep::Nothing);
    let opened = Log::open_with(forgetful, &dir(), options());
    assert!(
        matches!(opened, Err(OpenError::Corrupt { index: Some(1), .. })),
        "{:?}",
        opened.err()
    );
}
