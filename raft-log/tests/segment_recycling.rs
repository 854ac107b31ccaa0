//! Recycling of compacted segment files: which files are used, and that old records never come
//! back.

use std::path::PathBuf;

use crate::common::{
    append, assert_matches, content, foreign_segment, open, open_with, recover, rotate, segment,
};
use crate::harness::{growing_segments, segments_of};
use raft_log::{Files, Space, WriteError};
use raft_log_sim::{Operation, SimDisk};

fn segment_numbers(disk: &SimDisk) -> Vec<u64> {
    let name = |file: PathBuf| file.file_stem().unwrap().to_string_lossy().parse().ok();
    disk.files().into_iter().filter_map(name).collect()
}

/// The recycled file keeps its old bytes after the new header and the zeros. Recycling takes four
/// operations: rename, write, sync, and sync of the directory.
#[test]
fn a_compacted_file_becomes_the_next_segment() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    rotate(&mut log, 2);
    assert_eq!(segment_numbers(&disk), [1, 2, 3, 4]);
    log.compact(log.last_index() - 1).unwrap();
    assert_eq!(segment_numbers(&disk), [1, 2, 3, 4], "two spare files");
    let old = content(&disk, &segment(1));
    let before = disk.operations();
    rotate(&mut log, 1);
    // Up to two batches, a checkpoint, the superblock, and the recycling.
    assert!(disk.operations() - before <= 2 * 2 + 4 + 4);
    assert_eq!(segment_numbers(&disk), [2, 3, 4, 5]);
    let new = content(&disk, &segment(5));
    assert_eq!((old[44], new[44]), (0, 1));
    assert!(
        new[512..].iter().all(|&byte| byte == 0),
        "one page of zeros"
    );
    rotate(&mut log, 20);
    log.compact(log.last_index()).unwrap();
    assert_eq!(
        segment_numbers(&disk).len(),
        6,
        "in use, ready, and twice two spare"
    );
    let first = log.first_index();
    let last = log.last_index();
    drop(log);
    let (log, recovery) = recover(&disk);
    assert_eq!((recovery.first_index, recovery.last_index), (first, last));
    drop(log);
}

#[test]
fn segments_double_in_size_and_only_full_size_files_are_recycled() {
    let disk = SimDisk::new();
    let size = |number| content(&disk, &segment(number)).len();
    let mut log = open_with(&disk, growing_segments());
    rotate(&mut log, 3);
    assert_eq!([1, 2, 3, 4].map(size), [4096, 8192, 12_288, 12_288]);

    log.compact(log.last_index()).unwrap();
    assert_eq!(segment_numbers(&disk), [3, 4, 5]);
}

/// The file that was prepared before a large batch is too small to become the next segment.
#[test]
fn segments_go_on_growing_after_a_large_batch() {
    let disk = SimDisk::new();
    let mut log = open_with(&disk, growing_segments());
    append(&mut log, 20_000).unwrap();
    rotate(&mut log, 2);
    let last = log.last_index();
    drop(log);

    assert_eq!(content(&disk, &segment(3)).len(), 12_288);
    assert_eq!(open_with(&disk, growing_segments()).last_index(), last);
}

/// New files are filled with zeros, which would double the written data.
#[test]
fn a_log_that_is_compacted_regularly_needs_no_new_files() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    for (round, segments) in [12, 12, 8, 12, 7, 11].into_iter().enumerate() {
        let files = segment_numbers(&disk).len();
        rotate(&mut log, segments);
        assert!(
            round < 2 || segment_numbers(&disk).len() == files,
            "round {round}"
        );
        log.compact(log.last_index()).unwrap();
    }
}

#[test]
fn spare_files_are_removed_when_the_log_stays_short() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    // Two of the files are in use and ready. The others are spare files.
    for (segments, files) in [(30, 4), (30, 18), (1, 18), (1, 4)] {
        rotate(&mut log, segments);
        log.compact(log.last_index()).unwrap();
        assert_eq!(segment_numbers(&disk).len(), files);
    }
}

/// In larger segments, the bytes after the first page stay. Clearing them would double the written
/// data.
#[test]
fn recycling_clears_only_the_first_page() {
    let disk = SimDisk::new();
    let mut log = open_with(&disk, segments_of(16384));
    rotate(&mut log, 2);
    let old = content(&disk, &segment(1));
    log.compact(log.last_index() - 1).unwrap();
    rotate(&mut log, 1);
    let new = content(&disk, &segment(5));
    assert!(new[512..4096].iter().all(|&byte| byte == 0));
    assert_eq!(new[4096..], old[4096..]);
    rotate(&mut log, 1);
    let records = log.reader().read(log.first_index(), usize::MAX).unwrap();
    assert!(
        records
            .iter()
            .all(|record| record.payload == vec![record.index as u8; 1500])
    );
}

/// Opening keeps the files of an earlier process for recycling, up to a limit, and only complete
/// files of this log.
#[test]
fn opening_keeps_only_complete_files_for_recycling() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    rotate(&mut log, 6);
    log.close().unwrap();
    let before = disk.operations();
    let mut log = open(&disk);
    // Repair, directory, twice the superblock, the boot record, and four operations for the
    // prepared file.
    assert!(disk.operations() - before <= 12);
    let ready = content(&disk, &segment(8));
    assert_eq!(ready[44], 1);
    assert_eq!(
        ready[24..32],
        2u64.to_le_bytes(),
        "a reused file has the new boot number as its epoch"
    );
    log.compact(log.last_index()).unwrap();
    log.close().unwrap();
    let left = segment_numbers(&disk);
    assert_eq!(left, [1, 2, 7, 8]);
    // Replaces the two files that the next opening could recycle.
    let put = |disk: &SimDisk, number: u64, content: &[u8]| {
        disk.create(&segment(number)).unwrap();
        disk.rot(&segment(number), |bytes| *bytes = content.to_vec());
    };
    let opened = |disk: &SimDisk| {
        drop(recover(disk));
        segment_numbers(disk)
    };
    let whole = content(&disk, &segment(1));
    assert_eq!(opened(&disk.fork()), [1, 2, 7, 8]);
    let more = disk.fork();
    put(&more, 3, &whole);
    put(&more, 4, &whole);
    assert_eq!(opened(&more), [1, 2, 3, 4, 7, 8], "a repair may need them");
    let unusable: [(&str, Vec<u8>); 4] = [
        ("no header: it was never filled", vec![0; 4096]),
        ("another size", whole[..2048].to_vec()),
        ("empty", Vec::new()),
        ("another log", foreign_segment()),
    ];
    for (what, content) in unusable {
        let disk = disk.fork();
        put(&disk, 2, &content);
        put(&disk, 9, &whole);
        assert_eq!(opened(&disk), [1, 7, 8], "{what}; nor one above the next");
    }
}

/// On a full disk, a compaction is enough to continue, because recycling needs no space.
#[test]
fn recycling_works_on_a_full_disk() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    rotate(&mut log, 3);
    disk.set_capacity(Some(0));
    while append(&mut log, 1500).is_ok() {}
    assert_eq!(log.space(), Space::Full);
    log.compact(log.last_index() - 1).unwrap();
    log.retry_space();
    assert_eq!(log.space(), Space::Ready);
    let before = log.last_index();
    rotate(&mut log, 2);
    assert!(log.last_index() > before);
}

/// A batch that needs its own segment gets the space of the files for recycling.
#[test]
fn spare_files_are_removed_to_fit_a_large_batch() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    rotate(&mut log, 3);
    log.compact(log.last_index()).unwrap();
    assert_eq!(segment_numbers(&disk), [1, 2, 4, 5]);
    disk.set_capacity(Some(8192 + 4 * 4096));
    let before = log.last_index();
    assert_matches!(append(&mut log, 9000), Err(WriteError::Full { .. }));
    assert_eq!(
        segment_numbers(&disk),
        [4, 5],
        "the spare files are not enough"
    );
    assert_eq!(log.space(), Space::Ready, "the one that was ready still is");
    assert_eq!(log.last_index(), before);
    disk.set_capacity(Some(8192 + 5 * 4096));
    append(&mut log, 9000).unwrap();
    assert_eq!(
        segment_numbers(&disk),
        [4, 5, 6],
        "it is the one behind, now"
    );
    assert_eq!(
        content(&disk, &segment(6))[44],
        1,
        "and was not filled again"
    );
    assert_eq!(log.space(), Space::Ready);
    rotate(&mut log, 1);
    assert_eq!(log.space(), Space::Full);
    let last = log.last_index();
    drop(log);
    disk.set_capacity(None);
    assert_eq!(recover(&disk).1.last_index, last);
}

/// A reader can finish reading a segment that is compacted meanwhile. Its file is removed instead
/// of recycled.
#[test]
fn segment_file_in_use_by_a_reader_is_not_recycled() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    rotate(&mut log, 4);
    drop(log);
    let mut log = open(&disk);
    let reader = log.reader();
    // This opens the file.
    reader.read(1, 0).unwrap();
    let hold = disk.hold(Operation::Read, Some(&segment(1)));
    let reading = std::thread::spawn(move || reader.read(1, 0));
    hold.wait();
    log.compact(log.last_index()).unwrap();
    // The file that is being read is removed. Segments 3 and 4 are recycled.
    assert_eq!(segment_numbers(&disk), [3, 4, 5, 6]);
    rotate(&mut log, 4);
    hold.release();
    let records = reading.join().unwrap().unwrap();
    assert_eq!(records[0].payload, vec![1; 1500]);
}
