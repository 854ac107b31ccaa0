//! The zeros after each write, and what recovery makes of bytes after the end, in new and in
//! recycled segments.

use crate::common::{append, content, fix_header_crc, record, segment, used_len};
use crate::harness::{dir, segments_of};
use raft_log::{Batch, Log, Recovery};
use raft_log_sim::{Fault, Keep, SimDisk};

const SEGMENT_BYTES: usize = 16384;
const JUNK: u8 = 0xa5;

fn open(disk: &SimDisk) -> (Log<SimDisk>, Recovery) {
    Log::open_with(disk.clone(), &dir(), segments_of(SEGMENT_BYTES as u64)).unwrap()
}

/// Byte 44 of the header marks a recycled segment.
fn mark_recycled(bytes: &mut [u8]) {
    bytes[44] = 1;
    fix_header_crc(bytes);
}

/// Fills a segment with old bytes from an offset on.
fn fill_with_junk(disk: &SimDisk, number: u64, from: usize) {
    disk.rot(&segment(number), |bytes| bytes[from..].fill(JUNK));
}

/// A log with three records in a recycled segment, with old bytes after the cleared area. Returns
/// its end.
fn log_in_recycled_segment(watermark: bool) -> (SimDisk, usize) {
    let disk = SimDisk::new();
    let (mut log, _) = open(&disk);
    disk.rot(&segment(1), |bytes| mark_recycled(bytes));
    (0..2).for_each(|_| append(&mut log, 1000).unwrap());
    let before = content(&disk, &segment(1));
    fill_with_junk(&disk, 1, used_len(&before));
    append(&mut log, 1000).unwrap();
    if watermark {
        log.update_watermark().unwrap();
    }
    disk.kill();
    let end = used_len(&before) + 48 + 1000;
    (disk, end)
}

fn terminator(end: usize) -> std::ops::Range<usize> {
    end..(end + 512).next_multiple_of(4096).min(SEGMENT_BYTES)
}

/// The zeros extend to the end of a page, at least 512 bytes, and not beyond the segment. This
/// applies to checkpoints too.
#[test]
fn every_segment_write_is_terminated_by_zeros() {
    for bytes in [10usize, 2900, 3000, 3024, 3100, 6000, 7000] {
        let disk = SimDisk::new();
        let (mut log, _) = open(&disk);
        let mut end = 512 + 128 + 48;
        let check = |end: usize, number: u64| {
            let all = content(&disk, &segment(number));
            let zeros = terminator(end);
            assert!(
                all[zeros.clone()].iter().all(|&byte| byte == 0),
                "{zeros:?}"
            );
            assert!(
                all[zeros.end..].iter().all(|&byte| byte == JUNK),
                "{zeros:?}"
            );
            assert!(all[end - 8..end].iter().any(|&byte| byte != 0));
            fill_with_junk(&disk, number, zeros.start);
        };
        fill_with_junk(&disk, 1, end);
        let span = (48 + bytes).next_multiple_of(8);
        while end + span <= SEGMENT_BYTES - SEGMENT_BYTES / 8 {
            append(&mut log, bytes).unwrap();
            end += span;
            check(end, 1);
        }
        assert_eq!(log.counters().rotations, 0);
        // The next record goes to the second segment, after the checkpoint.
        fill_with_junk(&disk, 2, 512);
        append(&mut log, bytes).unwrap();
        assert_eq!(log.counters().rotations, 1);
        check(512 + 128 + span, 2);
    }
}

/// The power fails after the checkpoint and the superblock were written.
#[test]
fn segment_checkpoint_is_terminated_by_zeros() {
    let disk = SimDisk::new();
    let (mut log, _) = open(&disk);
    append(&mut log, 10_000).unwrap();
    fill_with_junk(&disk, 2, 512);
    disk.fail(disk.operations() + 5, Fault::PowerLoss);
    log.commit(Batch::new().metadata(&[9; 10_000])).unwrap_err();
    let bytes = content(&disk, &segment(2));
    let zeros = terminator(512 + 128);
    assert!(bytes[512..640].iter().any(|&byte| byte != JUNK));
    assert!(bytes[zeros.clone()].iter().all(|&byte| byte == 0));
    assert!(bytes[zeros.end..].iter().all(|&byte| byte == JUNK));
    drop(log);
    disk.restart(Keep::Nothing);
    disk.rot(&segment(2), |bytes| mark_recycled(bytes));
    let (_, recovery) = open(&disk);
    assert_eq!((recovery.last_index, recovery.trimmed), (1, None));
}

/// Old bytes in a recycled segment are neither corruption nor an incomplete write. If the log was
/// not closed, opening clears them.
#[test]
fn old_bytes_after_the_end_are_ignored() {
    for watermark in [false, true] {
        let (disk, end) = log_in_recycled_segment(watermark);
        let (mut log, recovery) = open(&disk);
        assert_eq!((log.last_index(), recovery.trimmed), (3, None));
        assert_eq!(recovery.clean, watermark);
        let rest = content(&disk, &segment(1)).split_off(terminator(end + 48).end);
        let expected = if watermark { JUNK } else { 0 };
        assert!(rest.iter().all(|&byte| byte == expected));
        for _ in 0..20 {
            append(&mut log, 700).unwrap();
        }
        assert_eq!(log.reader().read(1, usize::MAX).unwrap().len(), 23);
        log.close().unwrap();
        let (log, recovery) = open(&disk);
        assert!(recovery.clean && log.last_index() == 23);
    }
}

/// In a recycled segment, a nonzero byte in the cleared area is part of an incomplete write, and
/// one after it is not. In a new segment, every nonzero byte is.
#[test]
fn nonzero_bytes_in_the_cleared_area_are_trimmed() {
    for made_with_zeros in [false, true] {
        let (disk, end) = log_in_recycled_segment(false);
        if made_with_zeros {
            let fresh = SimDisk::new();
            let (mut log, _) = open(&fresh);
            (0..3).for_each(|_| append(&mut log, 1000).unwrap());
            let bytes = content(&fresh, &segment(1));
            disk.rot(&segment(1), |old| *old = bytes);
        }
        let zeros = terminator(end);
        let positions = [
            zeros.start,
            zeros.start + 300,
            zeros.end - 1,
            zeros.end,
            SEGMENT_BYTES - 1,
        ];
        for at in positions {
            let disk = disk.fork();
            disk.rot(&segment(1), |bytes| bytes[at] = 1);
            let (log, recovery) = open(&disk);
            assert_eq!(log.last_index(), 3);
            let trimmed = recovery
                .trimmed
                .map(|trimmed| (trimmed.offset, trimmed.bytes, trimmed.records));
            let reported = made_with_zeros || at < zeros.end;
            assert_eq!(
                trimmed,
                reported.then_some((end as u64, (at + 1 - end) as u64, 0)),
                "{at}"
            );
            let rest = content(&disk, &segment(1)).split_off(end + 48);
            assert!(rest.iter().all(|&byte| byte == 0), "cleared");
        }
    }
}

/// A valid record after the end is always part of an incomplete write. It is removed once.
#[test]
fn valid_records_after_the_end_are_trimmed() {
    let disk = SimDisk::new();
    let (mut log, _) = open(&disk);
    disk.rot(&segment(1), |bytes| mark_recycled(bytes));
    append(&mut log, 1000).unwrap();
    let end = 512 + 128 + 48 + 1048;
    fill_with_junk(&disk, 1, terminator(end).end);
    disk.fail(disk.operations() + 2, Fault::PowerLoss);
    let large = vec![7; 5000];
    let mut batch = Batch::new();
    for index in [2, 3, 4] {
        let payload = if index == 2 { &large[..] } else { b"small" };
        batch.append(record(index, payload));
    }
    log.commit(&batch).unwrap_err();
    drop(log);
    disk.restart(Keep::All);
    // The first pages of the write are missing, but two complete records after them arrived.
    disk.rot(&segment(1), |bytes| bytes[end..end + 4096].fill(0));
    let (log, recovery) = open(&disk);
    assert_eq!(log.last_index(), 1);
    let trimmed = recovery.trimmed.unwrap();
    // From the end of the log to the end of the last record, without its alignment.
    assert_eq!((trimmed.offset, trimmed.records), (end as u64, 2));
    assert_eq!(trimmed.bytes, 48 + 5000 + 56 + 53);
    drop(log);
    let (_, recovery) = open(&disk);
    assert_eq!(recovery.trimmed, None);
}
