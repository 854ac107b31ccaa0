//! Snapshot files, their marks, and their effects on the log.

use std::io::{Read, Write};

use crate::common::{
    after_power_losses, append, assert_matches, content, open, record, record_in_term, recover,
    snapshot_file, spawn_writer, try_open, write_snapshot,
};
use crate::harness::dir;
use raft_log::writer::{Completion, OwnedBatch, SnapshotMark, WriterOptions};
use raft_log::{
    Batch, FinishedSnapshot, InvalidBatch, Log, OpenError, ReadError, Record, RecordId, SnapshotId,
    SnapshotReadError, SnapshotWriteError, Snapshots, WriteError,
};
use raft_log_sim::{Fault, SimDisk};
use xtask_testing::hex;

/// A new log with this number of records, all in one term.
fn log_with(count: u64, term: u64) -> (SimDisk, Log<SimDisk>) {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    (0..count).for_each(|_| append_in_term(&mut log, term));
    (disk, log)
}

fn append_in_term(log: &mut Log<SimDisk>, term: u64) {
    let record = record_in_term(log.last_index() + 1, term, b"a record");
    log.commit(Batch::new().append(record)).unwrap();
}

fn try_write(
    snapshots: &Snapshots<SimDisk>,
    index: u64,
    term: u64,
    payload: &[u8],
) -> Result<FinishedSnapshot, SnapshotWriteError> {
    let mut writer = snapshots.create(index, term, &[])?;
    writer.write_all(payload).unwrap();
    writer.finish()
}

fn read(log: &Log<SimDisk>, id: &SnapshotId) -> Vec<u8> {
    let mut payload = Vec::new();
    let mut reader = log.snapshots().open(id).unwrap();
    reader.read_to_end(&mut payload).unwrap();
    payload
}

fn snapshot_files(disk: &SimDisk) -> Vec<String> {
    let names = disk.files().into_iter();
    names
        .map(|file| file.file_name().unwrap().to_str().unwrap().to_owned())
        .filter(|name| name.contains(".snap"))
        .collect()
}

fn expect_invalid_batch(result: Result<(), WriteError>) -> InvalidBatch {
    match result {
        Err(WriteError::Invalid(rejected)) => rejected,
        other => panic!("{other:?}"),
    }
}

/// The bytes of version 1, from another implementation of `snapshot_format.rs`. Different
/// bytes need a new version.
#[test]
fn snapshot_files_match_the_golden_bytes() {
    let disk = SimDisk::new();
    let log = open(&disk);
    let small = write_snapshot(&log, 7, 3, b"hello").id();
    let bytes = content(&disk, &snapshot_file(7, 3));
    assert_eq!((small.bytes, small.checksum), (541, 0xf309_7e1a));
    assert_eq!(
        hex(&bytes[..32]),
        "524c4f472d534e5001000000b110034807000000000000000300000000000000"
    );
    assert!(bytes[32..512].iter().all(|&byte| byte == 0));
    assert_eq!(
        hex(&bytes[512..]),
        "68656c6c6faf485dd2524c4f472d454e4405000000000000001a7e09f3"
    );

    let payload: Vec<u8> = (0..10_000).map(|n| (n * 7 + n / 251) as u8).collect();
    let large = write_snapshot(&log, (1 << 40) + 5, 9, &payload);
    let bytes = content(
        &disk,
        &dir().join("00000001099511627781-00000000000000000009.snap"),
    );
    assert_eq!(
        (large.id().bytes, large.id().checksum),
        (10_544, 0x3836_e9a2)
    );
    assert_eq!(crc32c(&bytes), 0xaa36_02c5, "the whole file");

    let empty = write_snapshot(&log, 1, 1, b"");
    assert_eq!((empty.id().bytes, empty.id().checksum), (532, 0x94da_fe89));
    assert_eq!(read(&log, &empty.id()), b"");
}

/// Computed bit by bit, without the code of the crate.
fn crc32c(bytes: &[u8]) -> u32 {
    let step = |crc: u32| (crc >> 1) ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 };
    let byte = |crc: u32, byte: &u8| (0..8).fold(crc ^ u32::from(*byte), |crc, _| step(crc));
    !bytes.iter().fold(!0, byte)
}

/// A snapshot is written, marked and used for a compaction. The older file is removed when the
/// newer mark is durable.
#[test]
fn marking_a_snapshot_keeps_the_records_and_removes_older_snapshots() {
    let disk = SimDisk::new();
    let (mut log, recovery) = recover(&disk);
    assert_eq!(recovery.snapshot, None);
    (0..10).for_each(|_| append_in_term(&mut log, 1));
    let first = write_snapshot(&log, 4, 1, b"four");
    assert_eq!(log.snapshot(), None, "not before it is marked");
    log.commit(Batch::new().snapshot(&first)).unwrap();
    assert_eq!(log.snapshot(), Some(first.id()));
    assert_eq!(log.reader().snapshot(), Some(first.id()));
    assert_eq!((log.first_index(), log.last_index()), (1, 10));

    let beyond = expect_invalid_batch(log.compact(5));
    assert_eq!(
        beyond,
        InvalidBatch::CompactBeyondSnapshot {
            index: 5,
            snapshot: 4
        },
        "the log must continue after the snapshot"
    );
    log.compact(3).unwrap();

    let second = write_snapshot(&log, 8, 1, b"eight");
    assert_eq!(snapshot_files(&disk).len(), 2);
    log.commit(Batch::new().metadata(b"vote").snapshot(&second))
        .unwrap();
    assert_eq!(
        snapshot_files(&disk),
        ["00000000000000000008-00000000000000000001.snap"]
    );
    assert_eq!(read(&log, &second.id()), b"eight");
    let gone = log.snapshots().open(&first.id()).unwrap_err();
    assert_matches!(gone, SnapshotReadError::Missing { .. });
    drop(log);

    let (log, recovery) = recover(&disk);
    assert_eq!(recovery.snapshot, Some(second.id()));
    assert_eq!((recovery.first_index, recovery.last_index), (4, 10));
    assert_eq!(read(&log, &second.id()), b"eight");
}

/// A snapshot ahead of the log, or from another history, replaces the whole log. Metadata and new
/// records in the same batch take effect with it.
#[test]
fn a_snapshot_ahead_of_the_log_replaces_it() {
    for (index, term) in [(20, 5), (4, 2), (6, 9)] {
        let (disk, mut log) = log_with(6, 1);
        let segments = disk.files().len();
        for _ in 0..20 {
            log.commit(Batch::new().metadata(&[1; 800])).unwrap();
        }
        assert!(disk.files().len() > segments + 3);
        let snapshot = write_snapshot(&log, index, term, b"state");
        let next = Record {
            kind: 3,
            ..record_in_term(index + 1, 9, b"next")
        };
        let reader = log.reader();
        log.commit(
            Batch::new()
                .metadata(b"term 9")
                .install_snapshot(&snapshot)
                .append(next),
        )
        .unwrap();
        let check = |log: &Log<SimDisk>| {
            assert_eq!(
                (log.first_index(), log.last_index()),
                (index + 1, index + 1)
            );
            assert_eq!(log.term(index), Some(term));
            assert_eq!(log.snapshot(), Some(snapshot.id()));
            assert_eq!(log.metadata(), Some(&b"term 9"[..]));
            let records = log.reader().read(index + 1, 100).unwrap();
            assert_eq!(records.len(), 1);
            assert_eq!(records[0].payload, &b"next"[..]);
            let compacted = log.reader().read(3, 100).unwrap_err();
            assert_matches!(compacted, ReadError::Compacted { .. });
        };
        check(&log);
        assert_eq!(reader.first_index(), index + 1);
        assert!(
            disk.files().len() <= segments + 3,
            "the old segments are gone, but for two spare files: {:?}",
            disk.files()
        );
        drop(log);
        let (log, recovery) = recover(&disk);
        check(&log);
        assert_eq!(recovery.term_before, term);
        assert_eq!(recovery.term_starts, [(index + 1, 9)]);
        assert_eq!(recovery.kinds, [(index + 1, 3)]);
    }
}

/// `Batch::snapshot` never replaces the log, whatever index or term the snapshot has.
#[test]
fn only_an_installed_snapshot_replaces_the_log() {
    for (index, term) in [(20, 5), (4, 2), (6, 9), (7, 1)] {
        let (disk, mut log) = log_with(6, 1);
        let snapshot = write_snapshot(&log, index, term, b"state");
        let before = disk.operations();
        let error =
            expect_invalid_batch(log.commit(Batch::new().metadata(b"vote").snapshot(&snapshot)));
        assert_eq!(
            error,
            InvalidBatch::SnapshotNotHeld {
                index,
                term,
                last: RecordId { index: 6, term: 1 }
            }
        );
        assert_eq!(disk.operations(), before, "nothing was written");
        assert_eq!((log.first_index(), log.last_index()), (1, 6));
        assert_eq!((log.snapshot(), log.metadata()), (None, None));
        log.commit(Batch::new().install_snapshot(&snapshot))
            .unwrap();
        assert_eq!((log.first_index(), log.last_index()), (index + 1, index));
    }
}

/// A snapshot replaces the only record by one with the same index and another term, in a new
/// segment. The checkpoint of this segment still contains the old term.
#[test]
fn installed_snapshot_replaces_the_term_of_the_last_record() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    append(&mut log, 2000).unwrap();
    let snapshot = write_snapshot(&log, 1, 2, b"state");
    let metadata = [7; 2000];
    log.commit(Batch::new().install_snapshot(&snapshot).metadata(&metadata))
        .unwrap();
    log.commit(Batch::new().snapshot(&snapshot)).unwrap();
    append_in_term(&mut log, 2);
    drop(log);
    let (log, recovery) = recover(&disk);
    assert_eq!(disk.files().len(), 5, "segment 1 is a spare file");
    assert_eq!(recovery.snapshot, Some(snapshot.id()));
    assert_eq!(recovery.term_before, 2);
    assert_eq!((log.first_index(), log.last_index()), (2, 2));
}

/// The writer combines several batches into one. A mark sees the records before it in the same
/// batch.
#[test]
fn snapshot_mark_is_validated_against_records_in_the_same_batch() {
    let (disk, mut log) = log_with(2, 1);
    let record = |index, term| record_in_term(index, term, b"");
    let kept = write_snapshot(&log, 4, 2, b"kept");
    let drops = write_snapshot(&log, 5, 3, b"drops");
    let mut batch = Batch::new();
    batch.append(record(3, 2)).append(record(4, 2));
    batch
        .snapshot(&kept)
        .append(record(5, 2))
        .append(record(6, 2));
    // Record 5 in this batch has term 2.
    batch
        .install_snapshot(&drops)
        .append(record(6, 3))
        .snapshot(&drops);
    batch
        .append(record(7, 3))
        .truncate_from(7)
        .append(record(7, 4));
    log.commit(&batch).unwrap();
    let check = |log: &Log<SimDisk>| {
        assert_eq!((log.first_index(), log.last_index()), (6, 7));
        assert_eq!(
            (log.term(5), log.term(6), log.term(7)),
            (Some(3), Some(3), Some(4))
        );
        let read = log.reader().read(6, 1000).unwrap();
        let ids: Vec<_> = read.iter().map(|read| (read.index, read.term)).collect();
        assert_eq!(ids, [(6, 3), (7, 4)]);
        assert_eq!(log.snapshot(), Some(drops.id()));
    };
    check(&log);
    assert_eq!(snapshot_files(&disk).len(), 1);
    drop(log);
    check(&recover(&disk).0);

    let (_, mut log) = log_with(2, 1);
    let kept = write_snapshot(&log, 3, 1, b"kept");
    let mut batch = Batch::new();
    // No new term starts, so the records before it have the same term.
    batch
        .append(record(3, 1))
        .snapshot(&kept)
        .append(record(4, 1));
    log.commit(&batch).unwrap();
    assert_eq!((log.first_index(), log.last_index()), (1, 4));
}

/// A snapshot that contradicts the newest mark or the last compaction is rejected, and nothing is
/// written.
#[test]
fn snapshot_that_contradicts_the_newest_mark_is_rejected() {
    let (disk, mut log) = log_with(10, 3);
    let older = write_snapshot(&log, 2, 3, b"older");
    let low_term = write_snapshot(&log, 9, 2, b"low term");
    let newest = write_snapshot(&log, 6, 3, b"newest");
    let other_term = write_snapshot(&log, 6, 4, b"other term");
    log.commit(Batch::new().snapshot(&newest)).unwrap();
    let before = disk.operations();
    assert_eq!(
        expect_invalid_batch(log.commit(Batch::new().snapshot(&older))),
        InvalidBatch::SnapshotForeign { index: 2 },
        "its file is gone"
    );
    assert_eq!(
        expect_invalid_batch(log.commit(Batch::new().snapshot(&low_term))),
        InvalidBatch::SnapshotTerm {
            index: 9,
            term: 2,
            newest: RecordId { index: 6, term: 3 }
        }
    );
    assert_eq!(
        expect_invalid_batch(log.commit(Batch::new().snapshot(&other_term))),
        InvalidBatch::SnapshotForeign { index: 6 }
    );
    let truncated = expect_invalid_batch(log.commit(Batch::new().truncate_from(6)));
    assert_eq!(
        truncated,
        InvalidBatch::TruncateRange {
            index: 6,
            first: 7,
            last: 11
        }
    );
    assert_eq!(disk.operations(), before, "nothing was written");
    log.commit(Batch::new().snapshot(&newest)).unwrap();
    log.commit(Batch::new().truncate_from(7)).unwrap();

    // These are rejected before they are finished.
    for (index, term) in [(5, 3), (6, 4), (6, 3)] {
        let late = try_write(&log.snapshots(), index, term, b"late").unwrap_err();
        assert_matches!(late, SnapshotWriteError::Superseded { .. });
    }
    assert_eq!(
        write_snapshot(&log, 6, 3, b"newest"),
        newest,
        "the same bytes once more do no harm"
    );
    assert_eq!(snapshot_files(&disk).len(), 2, "9@2 was never marked");
    assert_eq!(read(&log, &newest.id()), b"newest");

    // A log that was compacted without a snapshot.
    let (_, mut log) = log_with(5, 3);
    log.compact(4).unwrap();
    let old = write_snapshot(&log, 3, 3, b"");
    assert_eq!(
        expect_invalid_batch(log.commit(Batch::new().snapshot(&old))),
        InvalidBatch::SnapshotOld {
            index: 3,
            newest: 4
        }
    );
    for term in [2, 4] {
        let other = write_snapshot(&log, 4, term, b"");
        let error = expect_invalid_batch(log.commit(Batch::new().snapshot(&other)));
        assert_matches!(error, InvalidBatch::SnapshotTerm { .. });
    }
    let same = write_snapshot(&log, 4, 3, b"");
    log.commit(Batch::new().snapshot(&same)).unwrap();
    assert_eq!((log.first_index(), log.last_index()), (5, 5));
}

/// A `FinishedSnapshot` proves that its file is durable and unchanged. It is valid only in the same
/// opening of the same log.
#[test]
fn only_a_durable_snapshot_of_the_open_log_can_be_marked() {
    let disk = SimDisk::new();
    let log = open(&disk);
    let stale = write_snapshot(&log, 3, 1, b"three");
    drop(log);
    let mut log = open(&disk);
    assert!(snapshot_files(&disk).is_empty(), "it was never marked");
    let foreign = |log: &mut Log<SimDisk>, finished: &FinishedSnapshot| {
        let error = expect_invalid_batch(log.commit(Batch::new().snapshot(finished)));
        assert_eq!(error, InvalidBatch::SnapshotForeign { index: 3 });
    };
    foreign(&mut log, &stale);
    let other = open(&SimDisk::new());
    let elsewhere = write_snapshot(&other, 3, 1, b"three");
    foreign(&mut log, &elsewhere);
    // The file exists, but its name may not be durable. The operations are create, write, sync,
    // rename, and sync of the directory.
    disk.fail(disk.operations() + 5, Fault::Io);
    let failed = try_write(&log.snapshots(), 3, 1, b"three").unwrap_err();
    assert!(
        failed.to_string().contains("sync the directory"),
        "{failed}"
    );
    foreign(&mut log, &elsewhere);

    // Another snapshot with the same name.
    let first = write_snapshot(&log, 3, 1, b"one");
    let second = write_snapshot(&log, 3, 1, b"two");
    foreign(&mut log, &first);
    log.commit(Batch::new().install_snapshot(&second)).unwrap();
    assert_eq!(read(&log, &second.id()), b"two");

    // After a rejected batch, another snapshot can have the same name.
    let next = write_snapshot(&log, 9, 1, b"one");
    let gap = record(12, b"");
    let error = expect_invalid_batch(log.commit(Batch::new().install_snapshot(&next).append(gap)));
    assert_matches!(error, InvalidBatch::Gap { .. });
    let other = write_snapshot(&log, 9, 1, b"two");
    log.commit(Batch::new().install_snapshot(&other)).unwrap();
    assert_eq!(log.snapshot(), Some(other.id()));
}

#[test]
fn find_returns_only_snapshots_that_can_be_marked() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    let snapshots = log.snapshots();

    // The fifth operation is the sync of the directory, so the name may not be durable.
    disk.fail(disk.operations() + 5, Fault::Io);
    let failed = snapshots.save(3, 1, &[], b"three").unwrap_err();
    assert!(
        failed.to_string().contains("sync the directory"),
        "{failed}"
    );
    assert_eq!(snapshots.find(3, 1), None);

    let three = snapshots.save(3, 1, &[], b"three").unwrap();
    assert_eq!(snapshots.find(3, 1), Some(three));
    assert_eq!(snapshots.find(3, 2), None);

    let discarded = snapshots.save(9, 1, &[], b"nine").unwrap();
    snapshots.discard(discarded).unwrap();
    assert_eq!(snapshots.find(9, 1), None);

    snapshots.save(5, 1, &[], b"five").unwrap();
    let five = snapshots.find(5, 1).unwrap();
    log.commit(Batch::new().install_snapshot(&five)).unwrap();
    assert_eq!(snapshots.find(3, 1), None);

    drop(log);
    let found = open(&disk).snapshots().find(5, 1).unwrap();
    assert_eq!(found.id(), five.id());
}

#[test]
fn load_returns_what_save_has_written() {
    let log = open(&SimDisk::new());
    let snapshots = log.snapshots();

    // No block, one block, and more than one read.
    for (index, bytes) in [(1, 0), (2, 4092), (3, 300_000)] {
        let payload: Vec<u8> = (0..bytes).map(|at| (at % 251) as u8).collect();
        let id = snapshots.save(index, 1, &[], &payload).unwrap().id();
        assert_eq!(snapshots.load(&id).unwrap(), payload);
    }
}

/// Opening marks an unmarked snapshot if the whole file is valid and the log has its last record.
/// Otherwise it removes the file.
#[test]
fn opening_the_log_adopts_or_removes_unmarked_snapshots() {
    let (disk, mut log) = log_with(8, 2);
    let snapshots = log.snapshots();
    let marked = write_snapshot(&log, 2, 2, b"marked");
    log.commit(Batch::new().snapshot(&marked)).unwrap();
    let held = write_snapshot(&log, 5, 2, &[5; 9000]).id();
    write_snapshot(&log, 4, 2, b"older");
    write_snapshot(&log, 7, 3, b"another term");
    write_snapshot(&log, 30, 3, b"ahead");
    let mut unfinished = snapshots.create(6, 2, &[]).unwrap();
    unfinished.write_all(&[1; 300_000]).unwrap();
    std::mem::forget(unfinished);
    assert_eq!(snapshot_files(&disk).len(), 6);
    drop(log);
    disk.kill();

    let rotten = disk.fork();
    let name = "00000000000000000005-00000000000000000002.snap";
    let (log, recovery) = recover(&disk);
    assert_eq!(recovery.snapshot, Some(held));
    assert_eq!(log.snapshot(), Some(held));
    assert_eq!((log.first_index(), log.last_index()), (1, 8));
    assert_eq!(snapshot_files(&disk), [name]);
    drop(log);
    let (log, recovery) = recover(&disk);
    assert_eq!(recovery.snapshot, Some(held), "it is marked by now");
    assert_eq!(read(&log, &held), [5; 9000]);

    // One corrupt byte in the middle. Header and footer are valid, but the snapshot is not marked.
    rotten.rot(&dir().join(name), |bytes| bytes[5000] ^= 1);
    let (log, recovery) = recover(&rotten);
    assert_eq!(
        recovery.snapshot.map(|id| id.index),
        Some(4),
        "the next best"
    );
    assert_eq!(read(&log, &recovery.snapshot.unwrap()), b"older");
    assert_eq!(snapshot_files(&rotten).len(), 1);
}

/// The sync of a mark fails. After a restart, the mark is visible but not durable. The power then
/// fails during any operation of the opening. The snapshot of the remaining mark is there.
#[test]
fn unsynced_snapshot_mark_removes_no_needed_snapshot() {
    let (disk, mut log) = log_with(8, 2);
    let first = write_snapshot(&log, 3, 2, b"first");
    log.commit(Batch::new().snapshot(&first)).unwrap();
    let second = write_snapshot(&log, 30, 3, b"second");
    disk.fail(disk.operations() + 2, Fault::Io);
    let failed = log
        .commit(Batch::new().install_snapshot(&second))
        .unwrap_err();
    assert_matches!(failed, WriteError::Failed(_));
    drop(log);
    disk.kill();

    let seen = disk.fork();
    seen.record();
    let (log, recovery) = recover(&seen);
    assert_eq!(
        recovery.snapshot,
        Some(second.id()),
        "the page cache shows it"
    );
    drop(log);
    let mut newest = [0, 0];
    for crashed in seen.recorded() {
        for (_, left) in after_power_losses(&crashed, 32, 1) {
            let log = open(&left);
            let id = log.snapshot().unwrap();
            let payload = read(&log, &id);
            let nth = usize::from(id == second.id());
            assert_eq!(payload, [&b"first"[..], b"second"][nth]);
            newest[nth] += 1;
        }
    }
    println!("left with the first or the second: {newest:?}");
    assert!(newest.iter().all(|&count| count > 10), "{newest:?}");
}

/// A writer that is dropped or fails leaves no file. Two writers do not disturb each other, even
/// for the same record.
#[test]
fn dropped_or_failed_snapshot_writer_leaves_no_temporary_file() {
    let (disk, mut log) = log_with(3, 1);
    let snapshots = log.snapshots();
    let mut one = snapshots.create(3, 1, &[]).unwrap();
    let mut two = snapshots.create(3, 1, &[]).unwrap();
    let mut three = snapshots.create(2, 1, &[]).unwrap();
    assert_eq!(snapshot_files(&disk).len(), 3);
    for _ in 0..100 {
        one.write_all(&[1; 3000]).unwrap();
        two.write_all(&[1; 3000]).unwrap();
        three.write_all(&[3; 3000]).unwrap();
    }
    drop(three);
    let one = one.finish().unwrap();
    let two = two.finish().unwrap();
    assert_eq!(one, two);
    assert_eq!(snapshot_files(&disk).len(), 1);
    log.commit(Batch::new().snapshot(&one)).unwrap();
    log.commit(Batch::new().snapshot(&two)).unwrap();
    assert_eq!(read(&log, &two.id()), [1; 300_000]);
}

/// Each operation of a snapshot fails once, with `EIO` and with `ENOSPC`. The error has the right
/// type, no file is left, and the log stays usable.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_failure_of_a_snapshot_does_not_poison_the_log() {
    for fault in [Fault::Io, Fault::NoSpace] {
        let mut failed = 0;
        for operation in 1.. {
            let (disk, mut log) = log_with(3, 1);
            disk.fail(disk.operations() + operation, fault);
            let before = disk.operations();
            let result = log.snapshots().create(3, 1, &[]).and_then(|mut writer| {
                for _ in 0..10 {
                    if let Err(error) = writer.write_all(&[7; 1_000_000]) {
                        let expected = match fault {
                            Fault::NoSpace => std::io::ErrorKind::StorageFull,
                            _ => std::io::ErrorKind::Other,
                        };
                        assert_eq!(error.kind(), expected);
                        let again = writer.write_all(b"more").unwrap_err();
                        assert!(again.to_string().contains("an earlier write"), "{again}");
                        let ended = writer.finish().unwrap_err();
                        assert_matches!(ended, SnapshotWriteError::Ended);
                        return Err(error.downcast().unwrap());
                    }
                }
                writer.finish()
            });
            if disk.operations() < before + operation {
                result.unwrap();
                break;
            }
            failed += 1;
            let error = result.unwrap_err();
            match fault {
                Fault::NoSpace => {
                    assert_matches!(error, SnapshotWriteError::Full { .. });
                }
                _ => assert!(matches!(error, SnapshotWriteError::Failed(_)), "{error}"),
            }
            let left = snapshot_files(&disk);
            assert!(!left.iter().any(|name| name.ends_with(".tmp")), "{left:?}");
            append_in_term(&mut log, 1);
            let again = write_snapshot(&log, 3, 1, b"again");
            log.commit(Batch::new().snapshot(&again)).unwrap();
            drop(log);
            let (log, recovery) = recover(&disk);
            assert_eq!(
                (recovery.snapshot, recovery.last_index),
                (Some(again.id()), 4)
            );
            assert_eq!(read(&log, &again.id()), b"again");
        }
        println!("{failed} operations failed with {fault:?}");
        assert!(failed > 40, "the writes and syncs of 10 MB");
    }
}

/// A full disk prevents only the snapshot. A mark fits into the reserve.
#[test]
fn full_disk_fails_the_snapshot_but_not_the_log() {
    let (disk, mut log) = log_with(3, 1);
    let finished = write_snapshot(&log, 2, 1, &[1; 500]);
    let used = disk.files().len() as u64 * 4096 + 8192;
    disk.set_capacity(Some(used + 3000));
    let mut writer = log.snapshots().create(3, 1, &[]).unwrap();
    let full = writer.write_all(&[7; 300_000]).unwrap_err();
    assert_eq!(full.kind(), std::io::ErrorKind::StorageFull, "{full}");
    drop(writer);
    while append(&mut log, 200).is_ok() {}
    log.commit(Batch::new().snapshot(&finished)).unwrap();
    assert_eq!(log.snapshot(), Some(finished.id()));
}

/// A reader can finish when a newer snapshot replaces its file.
#[test]
fn snapshot_reader_finishes_after_its_file_is_replaced() {
    let (disk, mut log) = log_with(3, 1);
    let payload: Vec<u8> = (0..600_000_u32).map(|n| (n % 251) as u8).collect();
    let first = write_snapshot(&log, 2, 1, &payload);
    log.commit(Batch::new().snapshot(&first)).unwrap();
    let mut reader = log.snapshots().open(&first.id()).unwrap();
    let mut read = vec![0; 100];
    reader.read_exact(&mut read).unwrap();
    let second = write_snapshot(&log, 3, 1, b"new");
    log.commit(Batch::new().snapshot(&second)).unwrap();
    assert_eq!(snapshot_files(&disk).len(), 1);
    reader.read_to_end(&mut read).unwrap();
    assert_eq!(read, payload);
}

/// While a snapshot is written, no other log can open the directory. Afterwards, the handle cannot
/// write to another log's directory.
#[test]
fn snapshot_writer_keeps_the_directory_locked() {
    let disk = SimDisk::new();
    let log = open(&disk);
    let snapshots = log.snapshots();
    let writer = snapshots.create(1, 1, &[]).unwrap();
    drop(log);
    let locked = try_open(&disk);
    assert_matches!(locked, Err(OpenError::Locked { .. }));
    drop(writer);
    let closed = snapshots.create(1, 1, &[]).unwrap_err();
    assert_matches!(closed, SnapshotWriteError::Closed { .. });
    let _ = recover(&disk);
}

/// A snapshot is written on another thread, and marked through the writer, with records after it.
#[test]
fn snapshot_can_be_marked_through_the_writer_thread() {
    let (disk, log) = log_with(5, 1);
    let (writer, completions) = spawn_writer(log, WriterOptions::default());
    let ahead = try_write(&writer.snapshots(), 40, 2, b"ahead").unwrap();
    let mut unit = OwnedBatch::default();
    unit.job = 1;
    unit.snapshot = Some(SnapshotMark::Installed(ahead.clone()));
    unit.records = vec![raft_log::OwnedRecord {
        index: 41,
        term: 2,
        kind: 0,
        payload: bytes::Bytes::new(),
    }];
    writer.submit(unit).unwrap();
    assert_matches!(completions.recv().unwrap(), Completion::Durable(commit) if commit.job == 1);
    assert_eq!(writer.reader().snapshot(), Some(ahead.id()));
    assert_eq!(writer.reader().last_index(), 41);
    writer.close().unwrap();
    let (log, recovery) = recover(&disk);
    assert_eq!((recovery.first_index, recovery.last_index), (41, 41));
    assert_eq!(log.snapshot(), Some(ahead.id()));
}
