//! Opening a log, or using it while data is lost, destroys nothing that `Remains` could save.

use raft_log::inspect::ReadOnly;
use raft_log::salvage::Remains;
use raft_log::{Batch, Log, OpenError, RecordId, advanced};
use raft_log_sim::{Fault, Keep, Operation, SimDisk};

use crate::common::{
    after_power_losses, append, assert_matches, content, open, open_with, record, recover, rotate,
    segment, snapshot_file, superblock, try_open, used_len,
};
use crate::harness::{dir, options};

const PAYLOAD: &[u8] = b"the last acknowledged write";

/// A crashed log with two records. `corrupt` gets the bytes of the second, which is the last write.
fn crashed_with_corrupt_last_write(corrupt: impl FnOnce(&mut [u8])) -> SimDisk {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    append(&mut log, 100).unwrap();
    let start = used_len(&content(&disk, &segment(1))).next_multiple_of(8);
    log.commit(Batch::new().append(record(2, PAYLOAD))).unwrap();
    drop(log);
    disk.rot(&segment(1), |bytes| corrupt(&mut bytes[start..]));
    disk
}

/// Reads a record of term 1 as a recovery does, with flipped bits corrected.
fn salvage(disk: &SimDisk, index: u64) -> Option<Vec<u8>> {
    let flipped = Remains::scan(disk.clone(), &dir()).unwrap().flipped_bits();
    let remains = Remains::scan(ReadOnly::corrected(disk.clone(), flipped), &dir()).unwrap();
    let records = remains.read(RecordId { index, term: 1 }, 0);
    Some(records.first()?.payload.to_vec())
}

fn has_trimmed_write(disk: &SimDisk) -> bool {
    let remains = Remains::scan(disk.clone(), &dir()).unwrap();
    remains.has_trimmed_write()
}

#[test]
fn a_trimmed_write_with_a_flipped_bit_can_be_salvaged_after_several_openings() {
    for byte in 0..48 + PAYLOAD.len() {
        let disk = crashed_with_corrupt_last_write(|write| write[byte] ^= 4);
        for _ in 0..2 {
            assert_eq!(open(&disk).last_index(), 1);
            assert_eq!(salvage(&disk, 2).as_deref(), Some(PAYLOAD), "byte {byte}");
            assert!(has_trimmed_write(&disk));
        }
    }
}

#[test]
fn a_power_loss_during_the_opening_keeps_the_trimmed_write() {
    for operation in 1.. {
        let disk = crashed_with_corrupt_last_write(|write| write[50] ^= 4);
        disk.fail(disk.operations() + operation, Fault::PowerLoss);
        if try_open(&disk).is_ok() {
            assert!(operation > 10, "only {operation} operations");
            return;
        }

        for (keep, disk) in after_power_losses(&disk, 4, operation) {
            drop(open(&disk));
            let salvaged = salvage(&disk, 2);
            assert_eq!(salvaged.as_deref(), Some(PAYLOAD), "{operation}, {keep:?}");
        }
    }
}

/// The new record has the index and the term of the trimmed one, so only one of them may exist.
#[test]
fn the_next_record_removes_the_copy_of_a_trimmed_write() {
    let disk = crashed_with_corrupt_last_write(|write| write[50] ^= 4);
    let mut log = open(&disk);
    log.commit(Batch::new().metadata(b"a vote")).unwrap();
    assert!(has_trimmed_write(&disk));

    log.commit(Batch::new().append(record(2, b"new"))).unwrap();

    drop(log);
    for (keep, disk) in after_power_losses(&disk, 4, 1) {
        assert!(!has_trimmed_write(&disk), "{keep:?}");
        assert_eq!(salvage(&disk, 2).as_deref(), Some(&b"new"[..]));
    }
}

#[test]
fn a_log_on_a_full_disk_opens_without_a_copy_of_its_torn_write() {
    let disk = crashed_with_corrupt_last_write(|write| write[50] ^= 4);
    let files = disk.files();
    disk.set_capacity(Some(0));

    let (_log, recovery) = recover(&disk);

    assert!(recovery.trimmed.is_some());
    assert_eq!(disk.files(), files);
}

fn keep_obsolete_files(log: &mut Log<SimDisk>, keep: bool) {
    log.commit(advanced::keep_obsolete_files(&mut Batch::new(), keep))
        .unwrap();
}

fn fill_and_compact(log: &mut Log<SimDisk>) {
    rotate(log, 5);
    log.compact(log.last_index()).unwrap();
}

#[test]
fn compacted_segments_are_kept_on_request() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    keep_obsolete_files(&mut log, true);

    for _ in 0..5 {
        fill_and_compact(&mut log);
    }
    for index in 1..=log.last_index() {
        assert!(salvage(&disk, index).is_some(), "record {index}");
    }

    let kept = disk.files().len();
    keep_obsolete_files(&mut log, false);
    fill_and_compact(&mut log);
    assert_eq!(salvage(&disk, 1), None);
    assert!(disk.files().len() < kept, "{:?}", disk.files());
}

#[test]
fn kept_segments_are_reused_on_a_full_disk() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    keep_obsolete_files(&mut log, true);
    fill_and_compact(&mut log);
    disk.set_capacity(Some(0));

    rotate(&mut log, 4);

    assert_eq!(salvage(&disk, 1), None);
}

#[test]
fn a_deferred_cleanup_keeps_an_old_snapshot_until_the_next_one() {
    let mark_snapshot = |log: &mut Log<SimDisk>| {
        append(log, 10).unwrap();
        let snapshot = log.snapshots().save(log.last_index(), 1, b"", b"state");
        log.commit(Batch::new().snapshot(&snapshot.unwrap()))
            .unwrap();
    };
    let old = snapshot_file(1, 1);
    let disk = SimDisk::new();
    let mut log = open(&disk);
    mark_snapshot(&mut log);
    mark_snapshot(&mut log);
    drop(log);
    // The removal of the first snapshot was not durable.
    disk.restart(Keep::Nothing);
    assert!(disk.files().contains(&old));

    let mut deferring = options();
    deferring.advanced.defers_cleanup = true;
    let mut log = open_with(&disk, deferring);
    advanced::clean_up(&mut log).unwrap();
    assert!(disk.files().contains(&old));

    mark_snapshot(&mut log);
    assert!(!disk.files().contains(&old));
}

/// On a copy-on-write file system, even an overwrite needs space.
#[test]
fn an_opening_that_cannot_overwrite_its_files_frees_the_prepared_segment() {
    let disk = SimDisk::new();
    append(&mut open(&disk), 100).unwrap();
    assert!(disk.files().contains(&segment(2)));
    disk.fail_next(Operation::Write, &superblock(), Fault::NoSpace);

    let error = try_open(&disk).unwrap_err();

    assert_matches!(&error, OpenError::Io(failure) if failure.is_full());
    assert!(!disk.files().contains(&segment(2)));
    assert_eq!(open(&disk).last_index(), 1);
}
