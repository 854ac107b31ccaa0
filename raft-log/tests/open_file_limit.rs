//! The number of open files does not depend on the number of segments. A reader reports a segment
//! that no longer exists.
#![cfg(target_os = "linux")]

use std::fs;
use std::path::Path;

use crate::common::{append, assert_matches, open, segment};
use crate::harness::options;
use raft_log::{Files, Log, ReadError};
use raft_log_sim::SimDisk;

/// 64 for readers, and the superblock, the current segment, the next one, the lock, and one that is
/// being opened.
const OPEN_MAX: usize = 64 + 5;

fn count_open_files_in(dir: &Path) -> usize {
    let links = fs::read_dir("/proc/self/fd").unwrap();
    let target = |link: std::io::Result<fs::DirEntry>| fs::read_link(link.ok()?.path()).ok();
    links
        .filter_map(target)
        .filter(|file| file.starts_with(dir))
        .count()
}

fn append_many<F: Files>(log: &mut Log<F>, records: u64) {
    (0..records).for_each(|_| append(log, 2500).unwrap());
}

/// Each segment has one record.
#[test]
fn the_number_of_open_files_is_bounded() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path().canonicalize().unwrap().join("log");
    let (mut log, _) = Log::open(&dir, options()).unwrap();
    let segments = 100;
    append_many(&mut log, segments);
    assert!(log.counters().rotations + 2 > segments);
    assert!(
        count_open_files_in(&dir) > 0,
        "the test does not see open files"
    );

    let reader = log.reader();
    let read_all = |from: u64| {
        for index in from..=segments {
            let records = reader.read(index, 0).unwrap();
            assert_eq!(records[0].payload, vec![index as u8; 2500]);
            assert!(
                count_open_files_in(&dir) <= OPEN_MAX,
                "{} open",
                count_open_files_in(&dir)
            );
        }
    };
    read_all(1);
    let one_read = reader.read(1, usize::MAX).unwrap();
    assert!(one_read.len() > 70 && count_open_files_in(&dir) <= OPEN_MAX);
    read_all(1);
    // Compacted segments are closed, because an open file keeps its space.
    log.compact(segments - 3).unwrap();
    assert!(
        count_open_files_in(&dir) <= 4 + 5,
        "{} open",
        count_open_files_in(&dir)
    );
    read_all(segments - 2);
    append_many(&mut log, 20);
    log.close().unwrap();

    let (mut log, _) = Log::open(&dir, options()).unwrap();
    append_many(&mut log, segments);
    drop(log);
    let (log, recovery) = Log::open(&dir, options()).unwrap();
    assert_eq!(recovery.last_index, 2 * segments + 20);
    assert!(
        count_open_files_in(&dir) <= OPEN_MAX,
        "{} open",
        count_open_files_in(&dir)
    );
    log.close().unwrap();
}

/// Fills segments, and reads enough of them that the first one is closed.
fn log_with_first_segment_closed(disk: &SimDisk) -> Log<SimDisk> {
    let mut log = open(disk);
    append_many(&mut log, 100);
    for index in 1..=100 {
        log.reader().read(index, 0).unwrap();
    }
    log
}

#[test]
fn missing_or_wrong_segment_is_an_error_and_not_reported_as_compacted() {
    let first = segment(1);
    let disk = SimDisk::new();
    let log = log_with_first_segment_closed(&disk);
    disk.lose(&first);
    let error = log.reader().read(1, 0).unwrap_err();

    assert_matches!(
        &error,
        ReadError::Io(failure)
            if failure.file == first && failure.source.kind() == std::io::ErrorKind::NotFound
    );
    log.reader().read(2, 0).unwrap();

    let disk = SimDisk::new();
    let log = log_with_first_segment_closed(&disk);
    let second = disk.content(&segment(2)).unwrap();
    disk.rot(&first, |bytes| bytes.clone_from(&second));
    let error = log.reader().read(1, 0).unwrap_err();
    assert_matches!(&error, ReadError::Corrupt { file, index: 1, .. } if *file == first);
}

/// A later opening of the log has compacted the segment, and recycled or removed its file.
#[test]
fn reader_reports_a_segment_that_a_later_opening_compacted() {
    let disk = SimDisk::new();
    let log = log_with_first_segment_closed(&disk);
    let reader = log.reader();
    log.close().unwrap();
    let mut log = open(&disk);
    log.compact(90).unwrap();
    append_many(&mut log, 5);
    let gone = reader.read(1, 0).unwrap_err();
    assert_matches!(gone, ReadError::Compacted { index: 1, first } if first > 1);
    assert_eq!(reader.read(100, 0).unwrap()[0].payload, vec![100; 2500]);
}
