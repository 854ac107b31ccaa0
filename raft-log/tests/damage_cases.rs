//! Damages that need an explanation, and the limits of detection. `damage.rs` tests all simple
//! ones.

use std::path::PathBuf;

use crate::common::{content, open, record, segment, try_open, used};
use crate::harness::{History, dir, options, read_model, run, three_segments};
use raft_log::{Batch, Damage, Log, OpenError, ReadError};
use raft_log_sim::{Fault, Keep, SimDisk};

fn build(close: bool) -> (SimDisk, History) {
    let disk = SimDisk::new();
    let history = run(&disk, &dir(), &options(), &three_segments(), close);
    assert_eq!(history.error, None);
    (disk, history)
}

/// The damage that opening the log finds, with its file. `None` if the log is unchanged.
fn found(disk: &SimDisk, history: &History) -> Option<(PathBuf, Damage)> {
    disk.kill();
    match try_open(disk) {
        Ok((log, recovery)) => {
            let model = read_model(&log, Some(&recovery)).unwrap();
            assert_eq!(model, history.acknowledged);
            None
        }
        Err(OpenError::Corrupt { file, what, .. }) => Some((file, what)),
        Err(error) => panic!("{error}"),
    }
}

/// Files of another log, older files and missing files are distinguished. F-L6, F-L16.
#[test]
fn files_of_other_logs_and_old_copies_are_distinguished() {
    let superblock = dir().join("superblock");
    let segment = segment(2);
    let (disk, history) = build(true);
    let older = SimDisk::new();
    run(&older, &dir(), &options(), &three_segments()[..1], true);
    disk.rot(&superblock, |bytes| *bytes = content(&older, &superblock));
    let old = Some((superblock.clone(), Damage::SuperblockOld));
    assert_eq!(found(&disk, &history), old);

    let (disk, _) = build(true);
    let other_disk = SimDisk::new();
    let others = raft_log::Options {
        identity: b"other".to_vec(),
        ..options()
    };
    run(&other_disk, &dir(), &others, &three_segments(), true);
    disk.rot(&segment, |bytes| *bytes = content(&other_disk, &segment));
    let foreign = Some((segment.clone(), Damage::SegmentForeign));
    assert_eq!(found(&disk, &history), foreign);

    for (file, what) in [
        (superblock, Damage::SuperblockMissing),
        (segment, Damage::SegmentMissing),
    ] {
        let (disk, _) = build(true);
        disk.lose(&file);
        assert_eq!(found(&disk, &history), Some((file, what)));
    }
}

/// A write was lost, so an old record is still at the start of this boot. The record itself is
/// valid there. But the next one does not continue it. F-L7.
#[test]
fn an_old_record_in_its_old_place_is_found() {
    let disk = SimDisk::new();
    let segment = segment(1);
    let written = || used(&content(&disk, &segment));
    let mut log = open(&disk);
    log.commit(Batch::new().metadata(b"a vote")).unwrap();
    let place = written().next_multiple_of(8);
    // Not acknowledged, and as long as the boot record that replaces it.
    disk.fail(disk.operations() + 2, Fault::PowerLoss);
    log.commit(Batch::new().metadata(b"")).unwrap_err();
    let mut old = content(&disk, &segment)[place..written()].to_vec();
    old.resize(48, 0);
    disk.restart(Keep::Nothing);
    let mut log = open(&disk);
    log.commit(Batch::new().append(record(1, b"x"))).unwrap();
    log.close().unwrap();
    disk.rot(&segment, |bytes| {
        bytes[place..place + old.len()].copy_from_slice(&old);
    });
    let opened = try_open(&disk);
    assert!(matches!(opened, Err(OpenError::Corrupt { file, .. }) if file == segment));
}

/// After a clean close, both copies of the superblock contain the end of the log. So losing one
/// hides no other damage. F-L20.
#[test]
fn one_copy_of_the_superblock_is_enough() {
    let (disk, history) = build(true);
    let superblock = dir().join("superblock");
    let newest = disk
        .files()
        .into_iter()
        .filter(|file| file.extension().is_some());
    // The last file is the prepared segment. The current one is before it.
    let segment = newest.rev().nth(1).unwrap();
    for copy in [0, 4096] {
        let disk = disk.fork();
        disk.rot(&superblock, |bytes| bytes[copy..copy + 512].fill(0));
        let twice = disk.fork();
        assert_eq!(found(&disk, &history), None);
        twice.rot(&segment, |bytes| {
            let last = bytes.iter().rposition(|&byte| byte != 0).unwrap();
            bytes[last] ^= 1;
        });
        let damaged = found(&twice, &history).unwrap();
        assert_eq!(damaged.0, segment);
    }
}

/// A read finds damage that happened while the log was open.
#[test]
fn a_read_verifies() {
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
    assert!(
        matches!(&error, ReadError::Corrupt { index: 2, file, .. } if *file == segment),
        "{error}"
    );
}

/// The limit that the README explains: without a valid record after it, damage looks like an
/// incomplete write. One page of zeros can destroy the end of a batch and the small batch after it.
/// It is found if one record remains, or after `update_watermark` or `close`.
#[test]
fn damage_at_the_end_looks_like_an_incomplete_write() {
    let segment = segment(1);
    // Each batch has one record. The third and the fourth are small, and the last ones.
    let build = |watermark: bool, close: bool| {
        let disk = SimDisk::new();
        let mut log = open(&disk);
        let mut starts = Vec::new();
        for (index, len) in (1..).zip([500, 500, 10, 10]) {
            let payload = vec![index as u8; len];
            log.commit(Batch::new().append(record(index, &payload)))
                .unwrap();
            disk.rot(&segment, |bytes| {
                let last = bytes.iter().rposition(|&byte| byte != 0).unwrap();
                starts.push(last + 1 - len);
            });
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
    // `None` if the damage was found.
    let zeroed = |(disk, starts): (SimDisk, Vec<usize>), from: usize, to: Option<usize>| {
        disk.rot(&segment, |bytes| {
            let end = to.map_or(bytes.len(), |to| starts[to - 1] + 10);
            bytes[starts[from - 1]..end].fill(0);
        });
        match Log::open_with(disk, &dir(), options()) {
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
    let (crashed, updated, closed) = ((false, false), (true, false), (false, true));
    let build = |(watermark, close)| build(watermark, close);
    assert_eq!(zeroed(build(crashed), 4, None), Ok(3), "the last batch");
    assert_eq!(zeroed(build(crashed), 2, None), Ok(1), "three batches");
    assert_eq!(zeroed(build(crashed), 2, Some(3)), Err(Some(2)), "one left");
    assert_eq!(zeroed(build(updated), 4, Some(4)), Err(Some(4)));
    assert_eq!(zeroed(build(updated), 4, None), Err(Some(4)));
    assert_eq!(zeroed(build(updated), 2, None), Err(Some(2)));
    assert_eq!(zeroed(build(closed), 4, None), Err(Some(4)));
    assert_eq!(zeroed(build(closed), 2, None), Err(Some(2)));

    // Without the headers too, it looks as if the last two batches were never written. Only the
    // superblock can prove the opposite.
    let headless = |(disk, starts): (SimDisk, Vec<usize>)| {
        disk.rot(&segment, |bytes| bytes[starts[2] - 48..].fill(0));
        Log::open_with(disk, &dir(), options())
    };
    let (_, recovery) = headless(build(crashed)).unwrap();
    assert_eq!((recovery.last_index, recovery.trimmed), (2, None));
    for found in [updated, closed] {
        let error = headless(build(found)).unwrap_err();
        assert!(matches!(error, OpenError::Corrupt { index: Some(3), .. }));
    }
}

/// A later version is distinguished from damage, in each kind of file, also if only one copy of the
/// superblock has it. F-L22.
#[test]
fn a_later_version_is_no_damage() {
    for (name, copies) in [
        ("superblock", &[0, 4096][..]),
        ("superblock", &[4096]),
        ("00000000000000000001.seg", &[0]),
    ] {
        let (disk, _) = build(true);
        let path = dir().join(name);
        disk.rot(&path, |bytes| {
            for &copy in copies {
                let block = &mut bytes[copy..copy + 512];
                block[8..12].copy_from_slice(&7u32.to_le_bytes());
                let crc = crc32c::crc32c_append(crc32c::crc32c(&block[..12]), &block[16..]);
                block[12..16].copy_from_slice(&crc.to_le_bytes());
            }
        });
        disk.kill();
        let error = Log::open_with(disk, &dir(), options()).unwrap_err();
        assert!(
            matches!(&error, OpenError::UnknownVersion { file, found: 7, known: 1 } if *file == path),
            "{error}"
        );
    }
}
