//! The highest possible index. The log never acknowledges a record that the next opening would
//! reject.

use crate::common::{assert_matches, record, recover, write_snapshot};
use raft_log::{Batch, InvalidBatch, Log, SnapshotId, SnapshotWriteError, WriteError};
use raft_log_sim::SimDisk;

const HIGHEST: u64 = u64::MAX >> 1;

fn open(disk: &SimDisk) -> Log<SimDisk> {
    let (log, recovery) = recover(disk);
    assert_eq!(recovery.trimmed, None);
    log
}

/// The log accepts records up to the highest index. It rejects the next one and stays usable.
#[test]
fn highest_index_is_accepted_and_the_next_is_rejected() {
    for index in [HIGHEST - 2, HIGHEST - 1] {
        let disk = SimDisk::new();
        let mut log = open(&disk);
        let snapshot = write_snapshot(&log, index, 1, b"");
        log.commit(Batch::new().install_snapshot(&snapshot))
            .unwrap();
        for next in index + 1..=HIGHEST {
            log.commit(Batch::new().append(record(next, b"payload")))
                .unwrap();
        }
        // An empty truncation is allowed only where there is a next index.
        for batch in [
            Batch::new().append(record(HIGHEST + 1, b"payload")),
            Batch::new().truncate_from(HIGHEST + 1),
        ] {
            assert_matches!(
                log.commit(batch),
                Err(WriteError::Invalid(InvalidBatch::IndexTooHigh {
                    max: HIGHEST,
                    ..
                }))
            );
        }
        log.commit(Batch::new().metadata(b"vote")).unwrap();
        drop(log);

        let log = open(&disk);
        assert_eq!((log.first_index(), log.last_index()), (index + 1, HIGHEST));
        assert_eq!(log.metadata(), Some(&b"vote"[..]));
        let records = log.reader().read(index + 1, usize::MAX).unwrap();
        assert_eq!(records.len() as u64, HIGHEST - index);
    }
}

/// A snapshot ends at a possible record, and another record must be able to follow it.
#[test]
fn snapshot_with_an_invalid_index_or_term_is_rejected_before_any_write() {
    let disk = SimDisk::new();
    let log = open(&disk);
    let before = disk.operations();
    let indexes = [0, HIGHEST, HIGHEST + 1, u64::MAX - 1, u64::MAX];
    for (index, term) in indexes.map(|index| (index, 1)).into_iter().chain([(1, 0)]) {
        let created = log.snapshots().create(index, term, &[]);
        assert_matches!(created, Err(SnapshotWriteError::Invalid { .. }));
        let id = SnapshotId {
            index,
            term,
            bytes: 532,
            checksum: 0,
        };
        let received = log.snapshots().receive(id);
        assert_matches!(received, Err(SnapshotWriteError::Invalid { .. }));
    }
    assert_eq!(disk.operations(), before);
}
