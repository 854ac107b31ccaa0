//! The `Storage` of raft-core on a log.

use std::path::Path;

use raft_core::{
    ClusterId, Config, Effect, Incarnation, LogId, MemberId, Membership, NodeId, Raft, Storage,
    conformance,
};
use raft_log::storage::{LogStorage, StorageError};
use raft_log::{Batch, Log, Options};

fn options() -> Options {
    let mut options = Options::new("test");
    options.segment_bytes = 1 << 20;
    options
}

fn open(dir: &Path) -> Result<LogStorage, StorageError> {
    Ok(LogStorage::open(dir, options())?.0)
}

#[test]
fn the_storage_passes_the_conformance_suite() {
    let dir = tempfile::tempdir().unwrap();
    conformance::check(|group| open(&dir.path().join(group.to_string())));
}

#[test]
fn the_format_of_the_storage_is_pinned() {
    let dir = tempfile::tempdir().unwrap();
    let mut storage = open(dir.path()).unwrap();
    let member = MemberId {
        node: NodeId(1),
        incarnation: Incarnation(2),
    };
    let voters = Membership::of_voters([(member, Default::default())]).unwrap();
    let cluster = ClusterId([7; 16]);
    let opened = Raft::open(
        Config::new(1),
        cluster,
        member,
        Some(voters),
        &mut storage,
        LogId::ZERO,
    );
    let mut raft = opened.unwrap().raft;
    while let Some(effect) = raft.next_effect() {
        if let Effect::Persist(job) = effect {
            storage.persist(&job).unwrap();
        }
    }
    storage.close().unwrap();

    let (log, recovery, _) = Log::open_with_incarnation(dir.path(), options()).unwrap();
    let first = &log.reader().read(1, 0).unwrap()[0];
    let metadata = recovery.metadata.unwrap();
    let identity = [&[1][..], &[7; 16], &[1, 2, 1]].concat();
    let hard_state = [1, 1, 0, 0, 0];
    assert_eq!(metadata, [&b"RCS1"[..], &identity, &hard_state].concat());
    assert_eq!(
        first.payload[..],
        [1, 1, 2, 1, 1, 2, 0, 0, 0, 1, 1, 0, 0, 0, 0]
    );
}

#[test]
fn the_log_of_another_application_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = Log::open_with_incarnation(dir.path(), options()).unwrap();
    // Without the magic bytes, these would decode as a node that has never started.
    log.commit(Batch::new().metadata(&[0, 0])).unwrap();
    log.close().unwrap();

    let error = open(dir.path()).unwrap_err();
    assert!(matches!(error, StorageError::UnknownFormat(_)), "{error}");
}
