//! I/O errors and full disks: which errors are final, and what still works.

use crate::common::{
    after_power_losses, append, assert_matches, full_log, limit_to_two_segments, open, open_with,
    record, recover, segment, try_open, write_snapshot,
};
use crate::harness::crash_sweep::fail_each_operation;
use crate::harness::{
    build, dir, options, random_steps, read_model, segments_of, two_page_segments,
};
use raft_log::advanced;
use raft_log::{Batch, OpenError, Space, WriteError};
use raft_log_sim::{Fault, Keep, Operation, SimDisk};

/// A sync fails and the operating system drops the pages, so the next sync would report success
/// (known as fsyncgate). The log accepts no more writes and names the file. After a restart,
/// everything that the page cache still shows becomes durable. PostgreSQL had this fault:
/// <https://wiki.postgresql.org/wiki/Fsync_Errors>.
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
    assert_matches!(&error, WriteError::Failed(failure) if failure.operation == "sync the segment");
    assert!(
        error.to_string().contains("00000000000000000001.seg"),
        "{error}"
    );
    assert_eq!(log.last_index(), 1, "a failed batch is not visible");
    for _ in 0..3 {
        let again = log.commit(Batch::new().append(record(2, b"dropped")));
        assert_matches!(again, Err(WriteError::Poisoned(_)));
    }
    assert_matches!(log.update_watermark(), Err(WriteError::Poisoned(_)));
    assert_matches!(log.compact(1), Err(WriteError::Poisoned(_)));
    assert_eq!(
        log.reader().read(1, 10).unwrap()[0].payload,
        &b"durable"[..],
        "reading goes on"
    );
    assert_matches!(log.close(), Err(WriteError::Poisoned(_)));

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
fn unsynced_compaction_removes_no_needed_segment() {
    let mut cases = 0;
    for operation in 1.. {
        let disk = SimDisk::new();
        let mut log = open(&disk);
        (0..20).for_each(|_| append(&mut log, 900).unwrap());
        disk.fail(disk.operations() + operation, Fault::Io);
        if log.compact(15).is_ok() {
            break;
        }
        drop(log);
        disk.kill();
        disk.record();
        drop(open(&disk));
        for (crashed, at) in disk.recorded().into_iter().zip(1..) {
            for (keep, left) in after_power_losses(&crashed, 16, at) {
                cases += 1;
                let opened = try_open(&left);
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

/// Every operation fails once, with `EIO` and with `ENOSPC`. After a failed write, the state in
/// memory must not be ahead of the disk.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn error_in_any_operation_loses_no_acknowledged_batch() {
    for seed in xtask_testing::seeds(20..24) {
        for fault in [Fault::Io, Fault::NoSpace] {
            fail_each_operation(|disk| disk, &options(), &random_steps(seed, 20), fault)
                .unwrap_or_else(|error| panic!("workload {seed}, {error}"));
        }
    }
}

/// An unreadable sector is an error, and never a shorter log.
#[test]
fn read_error_during_open_fails_instead_of_shortening_the_log() {
    let (disk, history) = build(&options(), &random_steps(3, 12), true);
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

/// A full disk is reported early, rejects records only when the segment is full, accepts votes and
/// compactions, and ends when there is space.
#[test]
fn full_disk_rejects_records_but_accepts_votes_and_recovers() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    assert_eq!(log.space(), Space::Ready);
    // Space for the superblock and the two existing segments.
    limit_to_two_segments(&disk);
    let mut index = 0;
    let mut told_at = None;
    loop {
        match append(&mut log, 300) {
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
    let rejected = append(&mut log, 300);
    assert_matches!(rejected, Err(WriteError::Full { .. }));
    assert_eq!(
        log.reader().read(1, usize::MAX).unwrap().len() as u64,
        index
    );

    // A compaction frees space, and so does deleting other files.
    let disk_elsewhere = disk.fork();
    log.compact(index).unwrap();
    append(&mut log, 300).unwrap();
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
    append(&mut log, 300).unwrap();
}

/// With `use_reserve`, a batch with records gets its part of the reserve, and no more.
#[test]
fn batch_with_use_reserve_gets_only_its_share_of_the_reserve() {
    let (disk, mut log) = full_log();
    let payload = [5; 100];
    let mut index = log.last_index() + 1;
    let mut asked = 0;
    loop {
        let plain = log.commit(Batch::new().append(record(index, &payload)));
        assert_matches!(plain, Err(WriteError::Full { .. }));
        match log.commit(advanced::use_reserve(
            Batch::new().append(record(index, &payload)),
        )) {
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
fn votes_on_a_full_disk_leave_reserve_space_for_compactions() {
    let (disk, mut log) = full_log();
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
    log.compact(log.last_index()).unwrap();
    append(&mut log, 100).unwrap();
}

/// Compactions and snapshot marks may have a vote in the same batch, and a snapshot that replaces
/// the log may have records.
#[test]
fn batch_that_frees_space_may_include_votes_or_records_on_a_full_disk() {
    let (disk, mut log) = full_log();
    let index = log.last_index() + 1;
    while log.commit(Batch::new().metadata(b"vote")).is_ok() {}
    // Space for the files of two small snapshots, but not for a segment.
    disk.set_capacity(Some(8192 + 2 * 4096 + 2000));
    let own = write_snapshot(&log, index - 1, 1, b"");
    log.commit(Batch::new().metadata(b"v").snapshot(&own))
        .unwrap();
    log.compact(index - 1).unwrap();

    let disk = SimDisk::new();
    let mut log = open_with(&disk, two_page_segments());
    disk.set_capacity(Some(8192 + 2 * 8192));
    while append(&mut log, 100).is_ok() {}
    let index = log.last_index() + 1;
    while log.commit(Batch::new().metadata(b"vote")).is_ok() {}
    disk.set_capacity(Some(8192 + 2 * 8192 + 2000));
    let theirs = write_snapshot(&log, index + 10, 1, b"");
    let next = record(index + 11, b"next");
    let mut batch = Batch::new();
    batch.metadata(b"v").install_snapshot(&theirs).append(next);
    log.commit(&batch).unwrap();
    assert_eq!(log.first_index(), index + 11);
}

/// A failure while the next segment is prepared is final, unless there was no space. No file is
/// tried again.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn segment_preparation_failure_poisons_the_log() {
    for background in [false, true] {
        for operation in [
            Operation::Create,
            Operation::Write,
            Operation::SyncData,
            Operation::SyncAll,
            Operation::SyncDir,
        ] {
            let disk = SimDisk::new();
            let mut options = segments_of(16 << 20);
            options.advanced.background = background;
            let mut log = open_with(&disk, options);
            let mut index = 0;
            let file = if operation == Operation::SyncDir {
                dir()
            } else {
                segment(3)
            };
            disk.fail_next(operation, &file, Fault::Io);
            let error = loop {
                index += 1;
                assert!(index < 20, "{operation:?} has to fail");
                if let Err(error) = append(&mut log, 2 << 20) {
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
            assert_matches!(again, Err(WriteError::Poisoned(_)));
            log.retry_space();
            assert_eq!(disk.operations(), before, "nothing is tried again");
        }
    }
}

/// A batch needs a large segment for which there is no space. This is reported, and the prepared
/// segment stays usable.
#[test]
fn large_batch_without_space_is_rejected_and_the_log_stays_usable() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    limit_to_two_segments(&disk);
    let rejected = append(&mut log, 20_000);
    assert_matches!(rejected, Err(WriteError::Full { .. }));
    assert_eq!(log.space(), Space::Ready, "for what is usual");
    let before = disk.operations();
    log.retry_space();
    assert_eq!(disk.operations(), before, "it was not given up");
    append(&mut log, 5).unwrap();
    disk.set_capacity(None);
    append(&mut log, 20_000).unwrap();
    drop(log);
    assert_eq!(open(&disk).last_index(), 2);
}
