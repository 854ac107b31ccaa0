//! Opening detects stale data with valid checksums, although only one comparison can reveal each
//! case: an old record, an old superblock, and a checkpoint that contradicts the previous segment.

use crate::common::{
    append, assert_matches, content, last_index_or_corruption, open, record, segment, superblock,
    try_open, used_len, write_snapshot,
};
use raft_log::{Batch, Corruption, OpenError};
use raft_log_sim::{Fault, Keep, SimDisk};

/// The write of the last record of a segment was lost, and an old record of the same length is in
/// its place. Only the chain value in the next checkpoint reveals it.
#[test]
fn stale_last_record_of_a_segment_is_detected() {
    let disk = SimDisk::new();
    let first = segment(1);
    let mut log = open(&disk);
    append(&mut log, 2500).unwrap();
    let position = used_len(&content(&disk, &first)).next_multiple_of(8);
    // Not acknowledged: an empty truncation, as long as the boot record that replaces it.
    disk.fail(disk.operations() + 2, Fault::PowerLoss);
    log.commit(Batch::new().truncate_from(2)).unwrap_err();
    let old = content(&disk, &first)[position..position + 48].to_vec();
    assert!(old.iter().any(|&byte| byte != 0));
    disk.restart(Keep::Nothing);
    let mut log = open(&disk);
    assert!(
        used_len(&content(&disk, &first)) <= position + 48,
        "the boot ends it"
    );
    append(&mut log, 1000).unwrap();
    assert_eq!(log.counters().rotations, 1);
    log.close().unwrap();
    assert_eq!(last_index_or_corruption(&disk), Ok(2));
    disk.rot(&first, |bytes| {
        bytes[position..position + 48].copy_from_slice(&old);
    });
    let second = segment(2);
    assert_eq!(
        last_index_or_corruption(&disk),
        Err((second, Corruption::Checkpoint))
    );
}

/// A superblock from before the last opening, in the same segments. Its watermark is old, so
/// corruption at the end would look like an incomplete write. The boot record in the log reveals
/// it. But if one copy is corrupt, the other one may be older.
#[test]
fn superblock_of_an_earlier_boot_is_detected() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    append(&mut log, 100).unwrap();
    log.close().unwrap();
    let old = content(&disk, &superblock());
    disk.kill();
    let mut log = open(&disk);
    append(&mut log, 100).unwrap();
    drop(log);
    assert_eq!(last_index_or_corruption(&disk), Ok(2));
    disk.rot(&superblock(), |bytes| bytes.clone_from(&old));
    assert_eq!(
        last_index_or_corruption(&disk),
        Err((superblock(), Corruption::SuperblockOld))
    );
    for copy in [0, 4096] {
        let disk = disk.fork();
        disk.rot(&superblock(), |bytes| bytes[copy] ^= 1);
        assert_eq!(
            last_index_or_corruption(&disk),
            Ok(2),
            "without the copy at {copy}"
        );
    }
}

/// A superblock of the same boot, from before the last rotation. Without a check of the following
/// segment, all its records would be lost.
#[test]
fn superblock_from_before_the_last_rotation_is_detected() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    append(&mut log, 2500).unwrap();
    let old = content(&disk, &superblock());
    append(&mut log, 1000).unwrap();
    assert_eq!(log.counters().rotations, 1);
    drop(log);
    assert_eq!(last_index_or_corruption(&disk), Ok(2));
    disk.rot(&superblock(), |bytes| bytes.clone_from(&old));
    assert_eq!(
        last_index_or_corruption(&disk),
        Err((superblock(), Corruption::SuperblockOld))
    );
}

/// The chain covers only the headers of records. So a checkpoint could have the right header and
/// the wrong content, and each field is compared.
#[test]
fn checkpoint_that_contradicts_the_previous_segment_is_detected() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    append(&mut log, 100).unwrap();
    let snapshot = write_snapshot(&log, 1, 1, b"content");
    log.commit(Batch::new().metadata(b"v").snapshot(&snapshot))
        .unwrap();
    log.compact(1).unwrap();
    append(&mut log, 2500).unwrap();
    append(&mut log, 1000).unwrap();
    assert_eq!(log.counters().rotations, 1);
    log.close().unwrap();
    let second = segment(2);
    // The payload in `log_format.rs`, with a valid checksum and the old header.
    let forged = |change: &dyn Fn(&mut [u8])| {
        let disk = disk.fork();
        disk.rot(&second, |bytes| {
            let (header, rest) = bytes[512..].split_at_mut(48);
            let payload = &mut rest[..81];
            assert_eq!(payload[80], b'v');
            change(payload);
            let crc = u32::from_le_bytes(header[..4].try_into().unwrap());
            let body_crc = crc32c::crc32c_append(crc, payload);
            header[4..8].copy_from_slice(&body_crc.to_le_bytes());
        });
        last_index_or_corruption(&disk)
    };
    let corruption = Err((second.clone(), Corruption::Checkpoint));
    assert_eq!(forged(&|_| {}), Ok(3));
    type Change = fn(&mut [u8]);
    let changes: [(&str, Change); 5] = [
        ("compacted", |payload| payload[..16].fill(0)),
        ("last", |payload| payload[16] = 3),
        ("snapshot", |payload| payload[56] ^= 1),
        ("metadata", |payload| payload[80] = b'w'),
        ("no metadata", |payload| payload[72] = 0),
    ];
    for (what, change) in changes {
        assert_eq!(forged(&change), corruption, "{what}");
    }
}

/// The log would copy such a term into its next checkpoint, and could not read that.
#[test]
fn compaction_with_an_impossible_term_is_detected() {
    let disk = SimDisk::new();
    let first = segment(1);
    let mut log = open(&disk);
    append(&mut log, 100).unwrap();
    append(&mut log, 100).unwrap();
    let position = used_len(&content(&disk, &first)).next_multiple_of(8);
    log.compact(1).unwrap();
    drop(log);

    let with_term = |term: u64| {
        let disk = disk.fork();
        disk.rot(&first, |bytes| {
            let (checksums, fields) = bytes[position..position + 48].split_at_mut(8);
            let before = crc32c::crc32c(fields);
            fields[32..].copy_from_slice(&term.to_le_bytes());

            // A change has the same effect on a CRC with any seed. Both checksums of a record
            // without a payload are equal.
            let crc = u32::from_le_bytes(checksums[..4].try_into().unwrap());
            let crc = crc ^ before ^ crc32c::crc32c(fields);
            checksums.copy_from_slice(&crc.to_le_bytes().repeat(2));
        });
        last_index_or_corruption(&disk)
    };
    assert_eq!(with_term(1), Ok(2));
    for term in [0, 2] {
        assert_eq!(
            with_term(term),
            Err((first.clone(), Corruption::Checkpoint))
        );
    }
}

/// A write was lost, so an old record is still at the start of this boot. The record itself is
/// valid there. But the next one does not continue it.
#[test]
fn stale_record_left_by_a_lost_write_is_detected() {
    let disk = SimDisk::new();
    let segment = segment(1);
    let written = || used_len(&content(&disk, &segment));
    let mut log = open(&disk);
    log.commit(Batch::new().metadata(b"a vote")).unwrap();
    let position = written().next_multiple_of(8);
    // Not acknowledged, and as long as the boot record that replaces it.
    disk.fail(disk.operations() + 2, Fault::PowerLoss);
    log.commit(Batch::new().metadata(b"")).unwrap_err();
    let mut old = content(&disk, &segment)[position..written()].to_vec();
    old.resize(48, 0);
    disk.restart(Keep::Nothing);
    let mut log = open(&disk);
    log.commit(Batch::new().append(record(1, b"x"))).unwrap();
    log.close().unwrap();
    disk.rot(&segment, |bytes| {
        bytes[position..position + old.len()].copy_from_slice(&old);
    });
    let opened = try_open(&disk);
    assert_matches!(opened, Err(OpenError::Corrupt { file, .. }) if file == segment);
}
