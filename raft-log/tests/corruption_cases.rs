//! Cases of corruption that need an explanation, and the limits of detection. `corruption.rs` tests
//! all simple ones.

use crate::common::{
    append, assert_matches, content, fix_header_crc, last_index_or_corruption, open, record,
    recover, segment, superblock, try_open, used_len,
};
use crate::harness::{History, build, options, read_model, three_segments};
use raft_log::{Batch, Corruption, OpenError, ReadError};
use raft_log_sim::SimDisk;

/// Three segments, closed cleanly.
fn closed_log() -> (SimDisk, History) {
    build(&options(), &three_segments(), true)
}

/// Files of another log, older files and missing files are distinguished.
#[test]
fn files_of_other_logs_and_old_copies_are_distinguished() {
    let (older, _) = build(&options(), &three_segments()[..1], true);
    let mut others = options();
    others.identity = b"other".to_vec();
    let (other, _) = build(&others, &three_segments(), true);
    for (file, source, what) in [
        (superblock(), Some(&older), Corruption::SuperblockOld),
        (segment(2), Some(&other), Corruption::SegmentForeign),
        (superblock(), None, Corruption::SuperblockMissing),
        (segment(2), None, Corruption::SegmentMissing),
    ] {
        let (disk, _) = closed_log();
        match source {
            Some(source) => disk.rot(&file, |bytes| *bytes = content(source, &file)),
            None => disk.lose(&file),
        }
        assert_eq!(last_index_or_corruption(&disk), Err((file, what)));
    }
}

/// After a clean close, both copies of the superblock contain the end of the log. So losing one
/// hides no other corruption.
#[test]
fn log_opens_with_one_intact_superblock_copy() {
    let (disk, history) = closed_log();
    let newest = disk
        .files()
        .into_iter()
        .filter(|file| file.extension().is_some());
    // The last file is the prepared segment. The current one is before it.
    let segment = newest.rev().nth(1).unwrap();
    for copy in [0, 4096] {
        let disk = disk.fork();
        disk.rot(&superblock(), |bytes| bytes[copy..copy + 512].fill(0));
        let (log, recovery) = recover(&disk.fork());
        assert_eq!(
            read_model(&log, Some(&recovery)).unwrap(),
            history.acknowledged
        );
        disk.rot(&segment, |bytes| {
            let last = used_len(bytes) - 1;
            bytes[last] ^= 1;
        });
        assert_eq!(last_index_or_corruption(&disk).unwrap_err().0, segment);
    }
}

/// A read finds corruption that happened while the log was open.
#[test]
fn read_detects_corruption_that_happened_after_opening() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    let record = |index| record(index, &[0x5a; 200]);
    log.commit(Batch::new().append(record(1)).append(record(2)))
        .unwrap();
    let segment = segment(1);
    disk.rot(&segment, |bytes| {
        let last = bytes.iter().rposition(|&byte| byte == 0x5a).unwrap();
        bytes[last] = 0;
    });
    let reader = log.reader();
    assert_eq!(reader.read(1, 0).unwrap().len(), 1);
    let error = reader.read(2, 0).unwrap_err();
    assert_matches!(&error, ReadError::Corrupt { index: 2, file, .. } if *file == segment);
}

/// The limit that the README explains: without a valid record after it, corruption looks like an
/// incomplete write. One page of zeros can destroy the end of a batch and the small batch after it.
/// It is found if one record remains, or after `update_watermark` or `close`.
#[test]
fn corruption_at_the_end_looks_like_an_incomplete_write() {
    let segment = segment(1);
    // Each batch has one record. The third and the fourth are small, and the last ones.
    let written = |(watermark, close): (bool, bool)| {
        let disk = SimDisk::new();
        let mut log = open(&disk);
        let mut starts = Vec::new();
        for len in [500, 500, 10, 10] {
            append(&mut log, len).unwrap();
            starts.push(used_len(&content(&disk, &segment)) - len);
        }
        if watermark {
            log.update_watermark().unwrap();
        }
        if close {
            log.close().unwrap();
        }
        disk.kill();
        (disk, starts)
    };
    // Writes zeros from the payload of one batch to the end of another. Returns the last index, or
    // `None` if the corruption was found.
    let zeroed = |(disk, starts): (SimDisk, Vec<usize>), from: usize, to: Option<usize>| {
        disk.rot(&segment, |bytes| {
            let end = to.map_or(bytes.len(), |to| starts[to - 1] + 10);
            bytes[starts[from - 1]..end].fill(0);
        });
        match try_open(&disk) {
            Ok((_, recovery)) => {
                // Only the header of the first lost record is left.
                assert!(
                    recovery
                        .trimmed
                        .is_some_and(|trimmed| trimmed.bytes <= 48 && trimmed.records == 0)
                );
                Ok(recovery.last_index)
            }
            Err(OpenError::Corrupt { index, .. }) => Err(index),
            Err(error) => panic!("{error}"),
        }
    };
    let crashed = (false, false);
    let updated = (true, false);
    let closed = (false, true);
    assert_eq!(zeroed(written(crashed), 4, None), Ok(3), "the last batch");
    assert_eq!(zeroed(written(crashed), 2, None), Ok(1), "three batches");
    assert_eq!(
        zeroed(written(crashed), 2, Some(3)),
        Err(Some(2)),
        "one left"
    );
    assert_eq!(zeroed(written(updated), 4, Some(4)), Err(Some(4)));
    assert_eq!(zeroed(written(updated), 4, None), Err(Some(4)));
    assert_eq!(zeroed(written(updated), 2, None), Err(Some(2)));
    assert_eq!(zeroed(written(closed), 4, None), Err(Some(4)));
    assert_eq!(zeroed(written(closed), 2, None), Err(Some(2)));

    // Without the headers too, it looks as if the last two batches were never written. Only the
    // superblock can prove the opposite.
    let headless = |(disk, starts): (SimDisk, Vec<usize>)| {
        disk.rot(&segment, |bytes| bytes[starts[2] - 48..].fill(0));
        try_open(&disk)
    };
    let (_, recovery) = headless(written(crashed)).unwrap();
    assert_eq!((recovery.last_index, recovery.trimmed), (2, None));
    for found in [updated, closed] {
        let error = headless(written(found)).unwrap_err();
        assert_matches!(error, OpenError::Corrupt { index: Some(3), .. });
    }
}

/// A later version is distinguished from corruption, in each kind of file, also if only one copy of
/// the superblock has it.
#[test]
fn newer_format_version_is_not_reported_as_corruption() {
    for (path, copies) in [
        (superblock(), &[0, 4096][..]),
        (superblock(), &[4096]),
        (segment(1), &[0]),
    ] {
        let (disk, _) = closed_log();
        disk.rot(&path, |bytes| {
            for &copy in copies {
                bytes[copy + 8] = 7;
                fix_header_crc(&mut bytes[copy..]);
            }
        });
        let error = try_open(&disk).unwrap_err();
        assert_matches!(
            &error,
            OpenError::UnknownVersion { file, found: 7, known: 2 } if *file == path
        );
    }
}
