//! Corrupt snapshot files, and payloads in chunks of any size. No wrong payload is returned, and
//! every error names the location.

use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use crate::common::{
    append, assert_matches, content, fix_header_crc, last_index_or_corruption, open, segment,
    snapshot_file, superblock, try_open, used_len, write_snapshot,
};
use crate::harness::{bits_to_flip, lengths_to_truncate};
use proptest::prelude::*;
use raft_log::inspect::Inspection;
use raft_log::salvage::{End, Salvage};
use raft_log::{
    Batch, Corruption, Log, OpenError, Record, SnapshotCorruption, SnapshotId, SnapshotReadError,
    SnapshotReceiveError, SnapshotWriteError,
};
use raft_log_sim::SimDisk;

/// Three blocks. The last one is shorter.
const PAYLOAD_BYTES: usize = 9000;

fn payload(salt: u8) -> Vec<u8> {
    let byte = |n: usize| (n * 31 + n / 250) as u8 ^ salt;
    (0..PAYLOAD_BYTES).map(byte).collect()
}

struct TestSnapshot {
    disk: SimDisk,
    log: Log<SimDisk>,
    id: SnapshotId,
    file: PathBuf,
    bytes: Vec<u8>,
}

/// A log with ten records, and a marked snapshot of the first five.
fn subject() -> TestSnapshot {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    (0..10).for_each(|_| append(&mut log, 1).unwrap());
    let finished = write_snapshot(&log, 5, 1, &payload(0));
    log.commit(Batch::new().snapshot(&finished)).unwrap();
    let file = snapshot_file(5, 1);
    let bytes = disk.content(&file).unwrap();
    TestSnapshot {
        disk,
        log,
        id: finished.id(),
        file,
        bytes,
    }
}

/// The offset of the header, block or footer that contains this byte.
fn block_offset_of(at: usize, file_bytes: usize) -> u64 {
    match at {
        0..512 => 0,
        at if at >= file_bytes - 20 => file_bytes as u64 - 20,
        at => (512 + (at - 512) / 4096 * 4096) as u64,
    }
}

/// The offset and the kind of corruption in an error of a reader.
fn corruption_of(error: std::io::Error, file: &Path) -> (u64, SnapshotCorruption) {
    assert_eq!(error.kind(), ErrorKind::InvalidData, "{error}");
    match error.downcast::<SnapshotReadError>().unwrap() {
        SnapshotReadError::Corrupt {
            file: named,
            offset,
            what,
        } => {
            assert_eq!(named, file);
            (offset, what)
        }
        other => panic!("{other}"),
    }
}

impl TestSnapshot {
    /// Reads a corrupt file. Returns where the corruption was found, and checks the payload before
    /// it.
    fn read(&self) -> Result<Vec<u8>, (u64, SnapshotCorruption)> {
        let mut reader = match self.log.snapshots().open(&self.id) {
            Ok(reader) => reader,
            Err(error) => return Err(corruption_of(error.into(), &self.file)),
        };
        let mut read = Vec::new();
        let result = reader.read_to_end(&mut read);
        assert!(payload(0).starts_with(&read), "a wrong payload");
        match result {
            Ok(_) => Ok(read),
            Err(error) => {
                let corruption = corruption_of(error, &self.file);
                assert!(
                    read.len() as u64 <= corruption.0,
                    "handed out beyond the damage"
                );
                Err(corruption)
            }
        }
    }

    /// Sends corrupt bytes to a receiver, which must reject them and leave no file.
    fn assert_receiver_rejects(&self, bytes: &[u8]) {
        let mut receiver = self.log.snapshots().receive(self.id).unwrap();
        let mut result = Ok(());
        for chunk in bytes.chunks(1000) {
            result = receiver.write(chunk);
            if result.is_err() {
                let again = receiver.write(chunk).unwrap_err();
                assert_matches!(
                    again,
                    SnapshotReceiveError::Write(SnapshotWriteError::Ended)
                );
                break;
            }
        }
        let error = result
            .and_then(|()| receiver.finish().map(|_| ()))
            .expect_err("damaged bytes were taken");
        assert_matches!(error, SnapshotReceiveError::Corrupt(_));
        assert_eq!(self.disk.content(&self.file).unwrap(), self.bytes);
        let left = self.disk.files();
        assert!(
            left.iter()
                .all(|file| file.extension() != Some("tmp".as_ref()))
        );
    }

    fn overwrite_file(&self, bytes: &[u8]) {
        self.disk.rot(&self.file, |file| *file = bytes.to_vec());
    }

    /// Opens the log with a corrupt snapshot. Returns the corruption, or `None` if only reading can
    /// find it.
    fn corruption_found_by_open(&self) -> Option<(u64, Corruption)> {
        let disk = self.disk.fork();
        disk.kill();
        match try_open(&disk) {
            Ok((log, recovery)) => {
                assert_eq!(
                    (log.snapshot(), recovery.snapshot),
                    (Some(self.id), Some(self.id))
                );
                None
            }
            Err(OpenError::Corrupt {
                file, offset, what, ..
            }) => {
                assert_eq!(file, self.file);
                Some((offset, what))
            }
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn corruption_of_any_snapshot_byte_is_detected() {
    let subject = subject();
    let mut bytes = subject.bytes.clone();
    for at in 0..bytes.len() {
        for bit in bits_to_flip(at) {
            bytes[at] ^= 1 << bit;
            subject.overwrite_file(&bytes);
            let (offset, what) = subject.read().expect_err("not found");
            let unit = block_offset_of(at, bytes.len());
            assert_eq!(offset, unit, "bit {bit} of byte {at}: {what}");
            if (at + bit) % 64 == 0 {
                let at_open = subject.corruption_found_by_open().map(|(offset, _)| offset);
                let seen = (unit == 0 || unit > PAYLOAD_BYTES as u64).then_some(unit);
                assert_eq!(at_open, seen, "byte {at}");
            }
            if (at + bit) % 8 == 0 {
                subject.overwrite_file(&subject.bytes);
                subject.assert_receiver_rejects(&bytes);
            }
            bytes[at] ^= 1 << bit;
        }
    }
    subject.overwrite_file(&bytes);
    assert_eq!(subject.read().unwrap(), payload(0));
}

/// Too short and too long files. Opening the log finds all of them.
#[test]
fn wrong_snapshot_length_is_detected_at_open() {
    let subject = subject();
    let whole = subject.bytes.clone();
    let longer = (1..600).chain([4095, 4096, 4097, 8192]);
    let shorter = lengths_to_truncate(whole.len()).into_iter();
    for len in shorter.chain(longer.map(|more| whole.len() + more)) {
        let mut bytes = whole.clone();
        bytes.resize(len, 0);
        subject.overwrite_file(&bytes);
        let expected = SnapshotCorruption::Length {
            expected: whole.len() as u64,
            found: len as u64,
        };
        let (offset, what) = subject.read().unwrap_err();
        assert_eq!((offset, &what), (len.min(whole.len()) as u64, &expected));
        if len % 16 == 0 || len > whole.len() - 30 {
            assert_eq!(
                subject.corruption_found_by_open(),
                Some((offset, Corruption::Snapshot(expected)))
            );
        }
        subject.overwrite_file(&whole);
        subject.assert_receiver_rejects(&bytes);
    }
    subject.disk.lose(&subject.file);
    assert_eq!(
        subject.corruption_found_by_open(),
        Some((0, Corruption::SnapshotMissing))
    );
}

/// Pages of zeros, exchanged blocks, blocks of another snapshot, and another whole snapshot.
#[test]
fn zeroed_swapped_and_foreign_snapshot_blocks_are_detected() {
    let subject = subject();
    let whole = subject.bytes.clone();
    let found = |bytes: &[u8], unit: u64| {
        subject.overwrite_file(bytes);
        assert_eq!(subject.read().unwrap_err().0, unit);
        subject.overwrite_file(&whole);
        subject.assert_receiver_rejects(bytes);
    };
    for page in (0..whole.len()).step_by(512) {
        let mut bytes = whole.clone();
        let end = (page + 512).min(bytes.len());
        bytes[page..end].fill(0);
        // The footer is checked first.
        let footer = whole.len() - 20;
        let unit = if end > footer {
            footer as u64
        } else {
            block_offset_of(page, whole.len())
        };
        found(&bytes, unit);
    }
    let mut swapped = whole.clone();
    let (one, two) = swapped[512..512 + 8192].split_at_mut(4096);
    one.swap_with_slice(two);
    found(&swapped, 512);
    let mut doubled = whole.clone();
    doubled.copy_within(512..4608, 4608);
    found(&doubled, 4608);

    for (index, other) in [(6, payload(0)), (7, payload(1))] {
        let id = write_snapshot(&subject.log, index, 1, &other).id();
        let other = content(&subject.disk, &snapshot_file(index, 1));
        assert_eq!(id.bytes, subject.id.bytes);
        let mut mixed = whole.clone();
        mixed[4608..8704].copy_from_slice(&other[4608..8704]);
        found(&mixed, 4608);
        found(&other, 0);
        subject.overwrite_file(&other);
        let another = SnapshotCorruption::Another {
            expected: subject.id,
        };
        assert_eq!(
            subject.corruption_found_by_open(),
            Some((0, Corruption::Snapshot(another)))
        );
    }
    subject.overwrite_file(&whole);

    // A valid snapshot of the same record with another payload. Only the mark reveals it.
    let elsewhere = SimDisk::new();
    let log = open(&elsewhere);
    write_snapshot(&log, 5, 1, &payload(9));
    let other = elsewhere.content(&subject.file).unwrap();
    subject.overwrite_file(&other);
    let footer = whole.len() as u64 - 20;
    let another = SnapshotCorruption::Another {
        expected: subject.id,
    };
    assert_eq!(subject.read(), Err((footer, another.clone())));
    assert_eq!(
        subject.corruption_found_by_open(),
        Some((footer, Corruption::Snapshot(another)))
    );
    subject.overwrite_file(&whole);
    subject.assert_receiver_rejects(&other);
}

/// Opening, reading and receiving distinguish a later version from corruption.
#[test]
fn newer_snapshot_version_is_not_reported_as_corruption() {
    let subject = subject();
    let mut bytes = subject.bytes.clone();
    bytes[8] = 2;
    fix_header_crc(&mut bytes);
    let later = |error: &SnapshotReadError| {
        matches!(
            error,
            SnapshotReadError::UnknownVersion {
                found: 2,
                known: 1,
                ..
            }
        )
    };
    let mut receiver = subject.log.snapshots().receive(subject.id).unwrap();
    match receiver.write(&bytes).unwrap_err() {
        SnapshotReceiveError::Corrupt(error) => assert!(later(&error), "{error}"),
        other => panic!("{other}"),
    }
    subject.overwrite_file(&bytes);
    let error = subject.log.snapshots().open(&subject.id).unwrap_err();
    assert!(later(&error), "{error}");
    subject.disk.kill();
    let opened = try_open(&subject.disk);
    assert_matches!(opened, Err(OpenError::UnknownVersion { found: 2, .. }));
}

/// Impossible lengths are rejected before a file is created.
#[test]
fn impossible_snapshot_length_is_rejected_before_any_write() {
    let subject = subject();
    let snapshots = subject.log.snapshots();
    let before = subject.disk.operations();
    for bytes in [0, 531, 533, 536, u64::MAX] {
        let id = SnapshotId {
            bytes,
            ..subject.id
        };
        match snapshots.receive(id) {
            Err(SnapshotWriteError::InvalidLength { bytes: named }) => assert_eq!(named, bytes),
            Ok(_) if bytes == u64::MAX => continue,
            other => panic!("{other:?}"),
        }
    }

    assert_eq!(
        subject.disk.operations(),
        before + 2,
        "u64::MAX, and its end"
    );
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(200) })]

    /// The chunks in which a payload is written, read or sent do not matter. Chunks can be lost and
    /// sent again, also by another node.
    #[test]
    fn snapshot_round_trips_with_any_chunk_sizes(
        (payload_bytes, seed) in (0..20_000usize, any::<u64>()),
        chunks in prop::collection::vec(1usize..6000, 1..20),
        lost in prop::collection::vec(any::<bool>(), 1..7),
    ) {
        // Proptest would need most of the time to generate each byte.
        let mut payload = vec![0; payload_bytes];
        fastrand::Rng::with_seed(seed).fill(&mut payload);
        let log = open(&SimDisk::new());
        let other = open(&SimDisk::new());
        let mut sizes = chunks.iter().copied().cycle();
        let mut writer = log.snapshots().create(3, 2, &[]).unwrap();
        let mut rest = &payload[..];
        while !rest.is_empty() {
            let (chunk, behind) = rest.split_at(sizes.next().unwrap().min(rest.len()));
            writer.write_all(chunk).unwrap();
            rest = behind;
        }
        let id = writer.finish().unwrap().id();
        let at_once = write_snapshot(&other, 3, 2, &payload).id();
        prop_assert_eq!(id, at_once, "canonical");

        let mut reader = log.snapshots().open(&id).unwrap();
        let mut read = Vec::new();
        loop {
            let mut chunk = vec![0; sizes.next().unwrap()];
            let len = reader.read(&mut chunk).unwrap();
            if len == 0 {
                break;
            }
            read.extend_from_slice(&chunk[..len]);
        }
        prop_assert_eq!(&read, &payload);

        let third = open(&SimDisk::new());
        let mut receiver = third.snapshots().receive(id).unwrap();
        let senders = [log.snapshots().open(&id).unwrap(), other.snapshots().open(&id).unwrap()];
        let mut lost = lost.iter().copied().chain([false]).cycle();
        for nth in 0.. {
            let mut chunk = vec![0; sizes.next().unwrap()];
            let len = senders[nth % 2].read_at(&mut chunk, receiver.received()).unwrap();
            if len == 0 {
                break;
            }
            if !lost.next().unwrap() {
                receiver.write(&chunk[..len]).unwrap();
            }
        }
        prop_assert_eq!(receiver.finish().unwrap().id(), id);
        let mut read = Vec::new();
        third.snapshots().open(&id).unwrap().read_to_end(&mut read).unwrap();
        prop_assert_eq!(&read, &payload);
    }
}

/// The log has removed the older snapshot, so no operator could put it back.
#[test]
fn a_corrupted_mark_in_the_last_batch_is_not_reported_as_a_missing_file() {
    let TestSnapshot {
        disk,
        mut log,
        file,
        ..
    } = subject();
    let newer = write_snapshot(&log, 8, 1, &payload(1));
    let without_mark = disk.content(&segment(1)).unwrap();
    log.commit(Batch::new().snapshot(&newer)).unwrap();
    disk.kill();
    assert_eq!(disk.content(&file), None);

    disk.rot(&segment(1), |bytes| {
        let last = used_len(bytes) - 1;
        bytes[last] = 0;
    });
    assert_eq!(
        last_index_or_corruption(&disk),
        Err((segment(1), Corruption::LastBatch))
    );

    // With an unknown end, the node would not vote, and two voters could never elect a leader.
    let Salvage { end, kept, .. } =
        Salvage::open_with(disk.fork(), file.parent().unwrap()).unwrap();
    assert!(
        matches!(end, End::Known { last, .. } if last == kept),
        "{end:?}"
    );

    disk.rot(&segment(1), |bytes| *bytes = without_mark);
    assert_eq!(
        last_index_or_corruption(&disk),
        Err((segment(1), Corruption::LastBatch))
    );
}

/// Fills several segments, compacts all of them, and crashes. Returns the last index.
fn crash_after_a_compaction(disk: &SimDisk, mut log: Log<SimDisk>) -> u64 {
    let mut last = log.last_index();
    while disk.content(&segment(4)).is_none() {
        last += 1;
        let record = Record {
            index: last,
            term: 1,
            kind: 0,
            payload: &[1; 500],
        };
        log.commit(Batch::new().append(record)).unwrap();
    }
    let newer = write_snapshot(&log, last, 1, &payload(1));
    log.commit(Batch::new().snapshot(&newer)).unwrap();
    log.compact(last).unwrap();
    disk.kill();
    last
}

#[test]
fn either_copy_of_the_superblock_is_enough_after_a_compaction() {
    let TestSnapshot { disk, log, .. } = subject();
    let last = crash_after_a_compaction(&disk, log);

    for copy in [0, 4096] {
        let disk = disk.fork();
        disk.rot(&superblock(), |bytes| bytes[copy + 100] ^= 1);
        assert_eq!(open(&disk).last_index(), last);
    }
}

#[test]
fn a_repair_trims_a_corrupted_compaction_in_the_last_batch() {
    let TestSnapshot {
        disk, log, file, ..
    } = subject();
    let last = crash_after_a_compaction(&disk, log);

    let dir = file.parent().unwrap();
    let end = Inspection::open_with(disk.fork(), dir)
        .unwrap()
        .verify()
        .unwrap()
        .end;
    disk.rot(&segment(end.segment), |bytes| {
        bytes[end.offset as usize - 16] ^= 1;
    });
    assert!(matches!(
        last_index_or_corruption(&disk),
        Err((_, Corruption::EntriesMissing { .. }))
    ));

    let salvage = Salvage::open_with(disk.fork(), dir).unwrap();
    assert!(
        matches!(salvage.end, End::Known { last: it, .. } if it.index == last),
        "{salvage:?}"
    );
    assert!(salvage.has_lost_last_write);
}
