//! The log on the real file system, before and after it is opened again.

use crate::common::assert_matches;
use raft_log::advanced::peek_identity;
use raft_log::{Batch, InvalidBatch, Log, OpenError, Options, ReadError, Record, WriteError};
use xtask_process::hermetic_command;

fn options() -> Options {
    let mut options = Options::default();
    options.segment_bytes = 8192;
    options.identity = b"node 1".to_vec();
    options
}

fn record(index: u64, term: u64, payload: &[u8]) -> Record<'_> {
    Record {
        index,
        term,
        kind: index.is_multiple_of(3).into(),
        payload,
    }
}

fn append(log: &mut Log, range: std::ops::RangeInclusive<u64>, term: u64, payload: &[u8]) {
    let mut batch = Batch::new();
    for index in range {
        batch.append(record(index, term, payload));
    }
    log.commit(&batch).unwrap();
}

fn check(log: &Log) {
    let reader = log.reader();
    assert_matches!(
        reader.read(40, 10),
        Err(ReadError::Compacted { first: 41, .. })
    );
    assert_matches!(
        reader.read(92, 10),
        Err(ReadError::BeyondEnd { last: 91, .. })
    );
    let records = reader.read(41, 3000).unwrap();
    assert_eq!(records.len(), 10);
    assert!(
        records
            .iter()
            .zip(41..)
            .all(|(record, index)| record.index == index && record.payload == [7; 300][..])
    );
    let newest = &reader.read(91, 0).unwrap()[0];
    assert_eq!(
        (newest.index, newest.term, &newest.payload[..]),
        (91, 3, &b"new"[..])
    );
}

/// Rotation, truncation, compaction and reads, and all of it after reopening.
#[test]
fn a_log_keeps_everything_after_reopening() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path().join("a/b");
    assert_eq!(peek_identity(&dir).unwrap(), None);
    let (mut log, recovery) = Log::open(&dir, options()).unwrap();
    assert!(
        recovery.is_empty()
            && recovery.boot == 1
            && recovery.last_index == 0
            && recovery.first_index == 1
    );
    for first in (1..=100).step_by(10) {
        append(&mut log, first..=first + 9, 1, &[7; 300]);
    }
    log.commit(
        Batch::new()
            .metadata(b"vote")
            .truncate_from(91)
            .append(record(91, 3, b"new")),
    )
    .unwrap();
    assert_eq!(log.last_index(), 91);
    log.compact(40).unwrap();
    check(&log);
    log.close().unwrap();

    assert_eq!(peek_identity(&dir).unwrap().unwrap(), b"node 1");
    let (log, recovery) = Log::open(&dir, options()).unwrap();
    assert!(recovery.clean && !recovery.is_empty() && recovery.trimmed.is_none());
    assert_eq!(
        (
            recovery.boot,
            recovery.first_index,
            recovery.last_index,
            recovery.term_before
        ),
        (2, 41, 91, 1)
    );
    assert_eq!(recovery.term_starts, [(41, 1), (91, 3)]);
    assert_eq!(recovery.metadata.as_deref(), Some(&b"vote"[..]));
    assert_eq!(
        recovery.kinds,
        (41..=91)
            .filter(|index: &u64| index.is_multiple_of(3))
            .map(|index| (index, 1))
            .collect::<Vec<_>>()
    );
    check(&log);
    // A directory has one holder, also within a process.
    assert_matches!(Log::open(&dir, options()), Err(OpenError::Locked { .. }));
    drop(log);

    // The directory belongs to another log.
    let mut other = options();
    other.identity = b"node 2".to_vec();
    let foreign = Log::open(&dir, other);
    assert_matches!(foreign, Err(OpenError::ForeignIdentity { stored, .. }) if stored == b"node 1");
}

#[test]
fn truncation_and_append_in_separate_batches_survive_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = Log::open(dir.path(), options()).unwrap();
    append(&mut log, 1..=5, 1, b"old");
    log.commit(Batch::new().truncate_from(3)).unwrap();
    append(&mut log, 3..=4, 2, b"new");
    for _ in 0..2 {
        let records = log.reader().read(1, 99).unwrap();
        let read: Vec<_> = records
            .iter()
            .map(|read| (read.index, read.term, &*read.payload))
            .collect();
        let old = &b"old"[..];
        let new = &b"new"[..];
        assert_eq!(read, [(1, 1, old), (2, 1, old), (3, 2, new), (4, 2, new)]);
        drop(log);
        log = Log::open(dir.path(), options()).unwrap().0;
    }
}

#[test]
fn an_invalid_batch_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = Log::open(dir.path(), options()).unwrap();
    append(&mut log, 1..=2, 5, b"");
    let mut rejected = |batch: &Batch<'_>| match log.commit(batch) {
        Err(WriteError::Invalid(error)) => error,
        other => panic!("{other:?}"),
    };
    assert_eq!(
        rejected(Batch::new().append(record(4, 5, b""))),
        InvalidBatch::Gap { last: 2, found: 4 }
    );
    assert_eq!(
        rejected(Batch::new().append(record(3, 0, b""))),
        InvalidBatch::TermZero { index: 3 }
    );
    assert_eq!(
        rejected(Batch::new().append(record(3, 4, b""))),
        InvalidBatch::Term {
            index: 3,
            last: 5,
            found: 4
        }
    );
    let far = rejected(Batch::new().append(record(3, 5, b"")).truncate_from(5));
    assert_eq!(
        far,
        InvalidBatch::TruncateRange {
            index: 5,
            first: 1,
            last: 4
        }
    );
    let big = vec![0; 70_000];
    assert_matches!(
        rejected(Batch::new().metadata(&big)),
        InvalidBatch::TooLarge { max: 65536, .. }
    );
    assert_matches!(
        log.compact(3),
        Err(WriteError::Invalid(InvalidBatch::CompactRange {
            index: 3,
            first: 1,
            last: 2
        }))
    );
    append(&mut log, 3..=3, 5, b"");
}

/// A record that is larger than a segment gets a segment of its own size. Each commit costs one
/// sync.
#[test]
fn oversized_record_gets_its_own_segment_and_each_commit_syncs_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut large = options();
    large.segment_bytes = 1 << 20;
    let (mut log, _) = Log::open(dir.path(), large).unwrap();
    append(&mut log, 1..=1, 1, &vec![1; 1_500_000]);
    let before = log.counters();
    append(&mut log, 2..=65, 1, &[2; 256]);
    let after = log.counters();
    assert_eq!(
        after.syncs - before.syncs,
        1 + 3,
        "the oversized segment was full"
    );
    append(&mut log, 66..=129, 1, &[2; 256]);
    assert_eq!(log.counters().syncs - after.syncs, 1);
    drop(log);
    let (log, recovery) = Log::open(dir.path(), options()).unwrap();
    assert_eq!(recovery.last_index, 129);
    assert_eq!(
        log.reader().read(1, 0).unwrap()[0].payload,
        vec![1; 1_500_000]
    );
}

#[test]
fn directory_with_foreign_files_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("photo.jpg"), b"x").unwrap();
    assert_matches!(
        Log::open(dir.path(), options()),
        Err(OpenError::NotALog { found, .. }) if found == "photo.jpg"
    );
    assert_matches!(peek_identity(dir.path()), Err(OpenError::NotALog { .. }));
}

#[cfg(unix)]
#[test]
fn log_directory_is_accessible_only_to_its_owner() {
    use std::os::unix::fs::PermissionsExt;
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path().join("log");
    drop(Log::open(&dir, options()).unwrap());
    assert_eq!(
        std::fs::metadata(&dir).unwrap().permissions().mode() & 0o777,
        0o700
    );
}

/// Not a test: the child process that the test of the directory lock starts.
#[test]
fn child_process_finds_the_directory_locked() {
    if let Some(dir) = std::env::var_os("RAFT_LOG_SECOND_PROCESS") {
        let opened = Log::open(dir, options());
        assert_matches!(opened, Err(OpenError::Locked { .. }));
        println!("refused");
    }
}

/// The lock works between processes, and ends with its holder.
#[test]
fn directory_lock_rejects_a_second_process() {
    let dir = tempfile::tempdir().unwrap();
    let second = || {
        let output = hermetic_command(std::env::current_exe().unwrap())
            .args([
                "real_file_system::child_process_finds_the_directory_locked",
                "--exact",
                "--nocapture",
            ])
            .env("RAFT_LOG_SECOND_PROCESS", dir.path())
            .output()
            .unwrap();
        (
            output.status.success(),
            String::from_utf8_lossy(&output.stdout).contains("refused"),
        )
    };
    let (mut log, _) = Log::open(dir.path(), options()).unwrap();
    append(&mut log, 1..=3, 1, b"mine");
    assert_eq!(second(), (true, true));
    append(&mut log, 4..=5, 1, b"still mine");
    log.close().unwrap();
    assert_eq!(second(), (false, false), "it would get the directory now");
}

#[test]
fn a_log_is_empty_until_its_first_commit() {
    let dir = tempfile::tempdir().unwrap();
    drop(Log::open(&dir, options()).unwrap());

    let (mut log, recovery) = Log::open(&dir, options()).unwrap();
    assert!(recovery.is_empty());
    log.commit(Batch::new().metadata(b"a vote")).unwrap();
    drop(log);

    let (_, recovery) = Log::open(&dir, options()).unwrap();
    assert!(!recovery.is_empty());
}

#[test]
fn an_incarnation_lasts_as_long_as_its_directory() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path().join("log");
    let open = |options| Log::open_with_incarnation(&dir, options).map(|(_, _, number)| number);

    let first = open(options()).unwrap();
    assert_eq!(open(options()).unwrap(), first);
    assert_matches!(
        open(Options::new("node 2")),
        Err(OpenError::ForeignIdentity { .. })
    );

    std::fs::remove_dir_all(&dir).unwrap();
    assert_ne!(open(options()).unwrap(), first);

    std::fs::remove_dir_all(&dir).unwrap();
    drop(Log::open(&dir, options()).unwrap());
    assert_matches!(open(options()), Err(OpenError::ForeignIdentity { .. }));
}
