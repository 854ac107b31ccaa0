//! Readers that outlive their log, while a later opening recycles its files.

use crate::common::{assert_matches, open, rotate, segment};
use crate::harness::dir;
use raft_log::inspect::Inspection;
use raft_log::{Files, ReadError, Reader};
use raft_log_sim::SimDisk;

/// Whether a record is compacted. Otherwise its payload must be correct.
fn is_compacted<F: Files>(reader: &Reader<F>, index: u64) -> bool {
    match reader.read(index, 0) {
        Ok(records) => {
            assert_eq!(
                (records[0].index, &records[0].payload[..]),
                (index, &[index as u8; 1500][..])
            );
            false
        }
        Err(ReadError::Compacted {
            index: asked,
            first,
        }) => {
            assert_eq!(asked, index);
            assert!(first > index && first <= reader.last_index() + 1);
            true
        }
        Err(other) => panic!("{other}"),
    }
}

/// The log is compacted and recycles its files. The old reader finds its records, or reports that
/// they are compacted, and never corruption.
fn check_reader_during_recycling<F: Files>(disk: &SimDisk, reader: &Reader<F>) {
    let last = reader.last_index();
    assert!((1..=last).all(|index| !is_compacted(reader, index)));
    let mut log = open(disk);
    log.compact(log.last_index()).unwrap();
    let mut compacted = 0;
    for _ in 0..6 {
        rotate(&mut log, 1);
        let now = (1..=last)
            .filter(|&index| is_compacted(reader, index))
            .count();
        assert!(now >= compacted, "what is compacted stays so");
        compacted = now;
    }
    assert!(compacted > 0, "files are reused");
}

#[test]
fn reader_works_after_its_log_is_closed() {
    let disk = SimDisk::new();
    rotate(&mut open(&disk), 4);
    // Opened again, so that nothing is cached.
    let log = open(&disk);
    let reader = log.reader();
    log.close().unwrap();
    check_reader_during_recycling(&disk, &reader);
}

#[test]
fn reader_works_after_its_inspection_is_closed() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    rotate(&mut log, 4);
    log.close().unwrap();
    let inspection = Inspection::open_with(disk.clone(), &dir()).unwrap();
    let reader = inspection.verify().unwrap().reader;
    drop(inspection);
    check_reader_during_recycling(&disk, &reader);
}

/// Corruption is still reported as corruption, also in the header of a segment.
#[test]
fn corruption_is_not_reported_as_compaction() {
    for with_header in [false, true] {
        let disk = SimDisk::new();
        let mut log = open(&disk);
        rotate(&mut log, 2);
        log.close().unwrap();
        let log = open(&disk);
        let reader = log.reader();
        disk.rot(&segment(1), |bytes| {
            let payload = bytes.windows(8).position(|bytes| bytes == [1; 8]).unwrap();
            bytes[payload] ^= 1;
            if with_header {
                bytes[16] ^= 1;
            }
        });
        let read = reader.read(1, 0);
        assert_matches!(read, Err(ReadError::Corrupt { index: 1, .. }));
    }
}
