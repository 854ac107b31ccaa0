//! The metadata of snapshots.

use std::io::Read;

use crate::common::{
    append, assert_matches, content, fix_header_crc, open, recover, snapshot_file,
};
use crate::harness::dir;
use raft_log::salvage::{Remains, SnapshotCopy};
use raft_log::{
    SNAPSHOT_METADATA_BYTES_MAX, SnapshotCorruption, SnapshotReadError, SnapshotReceiveError,
    SnapshotWriteError,
};
use raft_log_sim::SimDisk;
use xtask_testing::hex;

fn pattern(bytes: usize, period: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at % period) as u8).collect()
}

#[test]
fn snapshot_with_metadata_matches_the_golden_bytes() {
    let disk = SimDisk::new();
    let log = open(&disk);
    log.snapshots().save(7, 3, b"1 2 3", b"hello").unwrap();

    let bytes = content(&disk, &snapshot_file(7, 3));
    assert_eq!(
        hex(&bytes[..36]),
        "524c4f472d534e500100000081cfe0e80700000000000000030000000000000005000000"
    );
    assert!(bytes[36..512].iter().all(|&byte| byte == 0));
    assert_eq!(
        hex(&bytes[512..]),
        "312032203368656c6c6f0a090bb7524c4f472d454e440a0000000000000091ac1709"
    );
}

#[test]
fn metadata_and_payload_are_read_back_separately() {
    let log = open(&SimDisk::new());
    let snapshots = log.snapshots();

    // The metadata ends before, at and after the end of a block.
    let sizes = [0, 1, 4091, 4092, 4093, SNAPSHOT_METADATA_BYTES_MAX];
    for (index, metadata_bytes) in (1..).zip(sizes) {
        for (term, payload_bytes) in [(1, 0), (2, 5000)] {
            let metadata = pattern(metadata_bytes, 241);
            let payload = pattern(payload_bytes, 251);
            let id = snapshots
                .save(index, term, &metadata, &payload)
                .unwrap()
                .id();
            assert_eq!(snapshots.metadata(&id).unwrap(), metadata);
            assert_eq!(snapshots.load(&id).unwrap(), payload);

            let mut reader = snapshots.open(&id).unwrap();
            assert_eq!(reader.read_payload_at(0, payload_bytes).unwrap(), payload);
            assert_eq!(reader.metadata().unwrap(), metadata);
            let mut streamed = Vec::new();
            reader.read_to_end(&mut streamed).unwrap();
            assert_eq!(streamed, payload);
            assert_eq!(reader.metadata().unwrap(), metadata);
        }
    }

    let too_large = vec![0; SNAPSHOT_METADATA_BYTES_MAX + 1];
    let error = snapshots.create(9, 1, &too_large).unwrap_err();
    assert_matches!(error, SnapshotWriteError::MetadataTooLarge { .. });
}

#[test]
fn snapshot_adopted_at_open_keeps_its_metadata() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    append(&mut log, 10).unwrap();
    log.snapshots().save(1, 1, b"members", b"state").unwrap();
    drop(log);

    let (log, recovery) = recover(&disk);
    let id = recovery.snapshot.unwrap();
    assert_eq!(log.snapshots().metadata(&id).unwrap(), b"members");
}

#[test]
fn receiver_keeps_the_metadata_and_rejects_an_excessive_metadata_length() {
    let disk = SimDisk::new();
    let sent = open(&disk).snapshots().save(7, 3, b"1 2 3", b"hello");
    let id = sent.unwrap().id();
    let mut bytes = content(&disk, &snapshot_file(7, 3));

    let log = open(&SimDisk::new());
    let mut receiver = log.snapshots().receive(id).unwrap();
    receiver.write(&bytes).unwrap();
    receiver.finish().unwrap();
    assert_eq!(log.snapshots().metadata(&id).unwrap(), b"1 2 3");

    // The blocks have 10 bytes.
    bytes[32] = 11;
    fix_header_crc(&mut bytes[..512]);
    let error = log.snapshots().receive(id).unwrap().write(&bytes);
    assert_matches!(
        error.unwrap_err(),
        SnapshotReceiveError::Corrupt(SnapshotReadError::Corrupt {
            what: SnapshotCorruption::MetadataCut,
            ..
        })
    );
}

#[test]
fn snapshot_combined_from_corrupt_copies_keeps_its_metadata_length() {
    let disk = SimDisk::new();
    let log = open(&disk);
    log.snapshots().save(7, 3, b"1 2 3", b"hello").unwrap();
    drop(log);

    let remains = Remains::scan(disk, &dir()).unwrap();
    let copies = remains.snapshot_copies();
    let copies: Vec<_> = copies.iter().collect();
    let combined = SnapshotCopy::combine(&copies).next().unwrap();
    assert!(combined.is_complete);
    assert_eq!(combined.payload, b"1 2 3hello");
    assert_eq!(combined.metadata_bytes, 5);
}
