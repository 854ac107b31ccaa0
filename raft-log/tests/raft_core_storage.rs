//! The `Storage` of raft-core on a log.

use std::path::Path;

use raft_core::{
    ClusterId, Config, Effect, Incarnation, LogId, MemberId, Membership, NodeId, Payload, Raft,
    SnapshotPolicy, Storage, conformance,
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

/// Stands for a database, which survives restarts.
#[derive(Default)]
struct StateOnDisk {
    commands: u64,
    applied: LogId,
}

/// Starts a node, commits one command, and stops the node.
fn run_one_command(dir: &Path, config: Config, state: &mut StateOnDisk) {
    let (mut storage, incarnation) = LogStorage::open(dir, options()).unwrap();
    let member = MemberId {
        node: NodeId(1),
        incarnation,
    };
    let voters = Membership::of_voters([(member, Default::default())]).ok();
    let opened = Raft::open(
        config,
        ClusterId([7; 16]),
        member,
        voters,
        &mut storage,
        state.applied,
    )
    .unwrap();
    assert_eq!(opened.state, None, "the state is not behind its snapshot");
    let mut raft = opened.raft;

    let mut is_proposed = false;
    for _ in 0..10 {
        raft.tick(1);
        is_proposed = is_proposed || raft.propose(vec!["add 1".into()]).is_ok();
        while let Some(effect) = raft.next_effect() {
            match effect {
                Effect::Persist(job) => {
                    storage.persist(&job).unwrap();
                    raft.persisted(job.id).unwrap();
                }
                Effect::FetchLog(job) => raft.fetched(job.id, storage.fetch(&job).unwrap()),
                Effect::Apply(job) => {
                    for entry in job.entries {
                        state.commands += u64::from(matches!(entry.payload, Payload::Command(_)));
                        state.applied = entry.id;
                        raft.applied(entry.id.index).unwrap();
                    }
                }
                Effect::TakeSnapshot(snapshot) => {
                    storage.save_snapshot(&snapshot, &[]).unwrap();
                    raft.snapshot_taken(snapshot.last).unwrap();
                }
                Effect::CompactLog { up_to } => storage.compact(up_to).unwrap(),
                _ => {}
            }
        }
    }
}

#[test]
fn a_state_on_disk_gets_no_command_twice() {
    let mut on_demand = SnapshotPolicy::new();
    on_demand.entries_max = 4;
    on_demand.on_demand = true;

    for policy in [None, Some(on_demand)] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::new(1);
        config.snapshots = policy;

        let mut state = StateOnDisk::default();
        for starts in 1..=5 {
            run_one_command(dir.path(), config.clone(), &mut state);
            assert_eq!(state.commands, starts, "{policy:?}");
        }
    }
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

#[test]
fn the_corrupt_last_write_of_a_sole_voter_is_not_taken_for_a_torn_write() {
    // The first start stores the membership, and the second one loads it.
    for starts in 1..=2 {
        let dir = tempfile::tempdir().unwrap();
        let mut state = StateOnDisk::default();
        for _ in 0..starts {
            run_one_command(dir.path(), Config::new(1), &mut state);
        }

        let segment = dir.path().join("00000000000000000001.seg");
        let mut bytes = std::fs::read(&segment).unwrap();
        *bytes.iter_mut().rfind(|byte| **byte != 0).unwrap() ^= 1;
        std::fs::write(segment, bytes).unwrap();

        let error = open(dir.path()).unwrap_err();
        let is_corrupt = matches!(
            error,
            StorageError::Open(raft_log::OpenError::Corrupt { .. })
        );
        assert!(is_corrupt, "{error}");
    }
}
