//! Restores a backup and bootstraps the cluster, with a power loss at every operation.

use std::path::Path;

use bytes::Bytes;
use raft_core::{
    ClusterId, Config, Incarnation, LogId, MemberId, Membership, NodeId, RoleName, Snapshot,
};
use raft_kv_api::wire::encode_command;
use raft_kv_api::{Command, KeyRange, Operation, Put, Query};
use raft_kv_files::data::{DataConfig, VALUE_MEMORY_BYTES};
use raft_kv_files::history::{HISTORY_BYTES_MAX, HistoryConfig};
use raft_kv_files::{StoreBackend, StoreFiles};
use raft_kv_sim::scripted::{ScriptedNode, StopReason};
use raft_kv_state::backup::{Backup, BackupState};
use raft_kv_state::{Settings, StoreSessions, with_sessions};
use raft_log::Options;
use raft_log::advanced::peek_identity_with;
use raft_log_sim::{Keep, SimDisk};
use raft_node_disk::{
    DirectoryError, LoadedState, RestoreParams, load_state, open_with, restore_data_dir,
};
use raft_node_machine::wire::{RestoredState, SnapshotFile, SnapshotHead, cluster_id};
use raft_node_replica::bootstrap::NodeAddresses;
use raft_node_replica::ticks::TICK;
use raft_node_replica::{Action, ClusterOrigin, ReplicaConfig};

const REVISION_JUMP: u64 = 1000;

fn dir() -> &'static Path {
    Path::new("data")
}

fn initial_members() -> NodeAddresses {
    [(NodeId(1), "a:1".to_owned())].into()
}

fn options() -> Options {
    let mut options = Options::default();
    options.segment_bytes = 4096;
    options.record_bytes_max = 1024;
    options.advanced.background = false;
    options
}

fn put(session: u64, sequence: u64, key: &'static str) -> Command {
    Command {
        session,
        sequence,
        first_outstanding: sequence,
        principal: Bytes::new(),
        operation: Some(Operation::Put(Put::new(key, "v"), vec![])),
    }
}

/// A backup with one session and two keys.
fn backup() -> Backup {
    let mut store = with_sessions(Settings::default());
    let register = Command::register_session();
    store.apply_command(LogId::new(1, 1), &register).unwrap();
    store
        .apply_command(LogId::new(2, 1), &put(1, 1, "a"))
        .unwrap();
    store
        .apply_command(LogId::new(3, 1), &put(1, 2, "b"))
        .unwrap();
    let old = MemberId {
        node: NodeId(1),
        incarnation: Incarnation(1),
    };
    let membership = Membership::of_voters([(old, "old:1".into())]).unwrap();
    let last = LogId::new(3, 1);
    Backup {
        head: SnapshotHead {
            cluster: cluster_id(&membership),
            initial_membership: membership.clone(),
            snapshot: Snapshot {
                last,
                membership,
                membership_at: LogId::new(1, 1),
            },
        },
        file: SnapshotFile {
            last,
            bytes: 600,
            checksum: 7,
        },
        state: BackupState::Store(store),
    }
}

fn restore_backup(disk: &SimDisk, incarnation: u64) -> Result<RestoredState, String> {
    let params = RestoreParams {
        node_id: 1,
        incarnation: Incarnation(incarnation),
        log_options: options(),
        initial_members: &initial_members(),
        predecessors: None,
        jump: REVISION_JUMP,
    };
    restore_data_dir(disk, dir(), backup(), params)
        .map(|restored| restored.state)
        .map_err(|error| error.to_string())
}

/// The only node of a cluster, run by the test's thread.
struct SingleNode {
    scripted: ScriptedNode<StoreFiles<SimDisk>>,
}

impl SingleNode {
    fn start(disk: &SimDisk) -> Result<Self, DirectoryError> {
        let data = DataConfig::new(VALUE_MEMORY_BYTES);
        let history = HistoryConfig::new(HISTORY_BYTES_MAX);
        let mut backend = StoreBackend::new(with_sessions(Settings::default()), history, data);

        let incarnation = || Incarnation(99);
        let directory = open_with(disk.clone(), dir(), 1, options(), &backend, incarnation)?;
        let loaded = load_state(disk, &directory, dir(), &mut backend)?;
        let origin = match loaded {
            Some(LoadedState {
                restored,
                initial_members,
            }) => ClusterOrigin::Restore {
                initial_members,
                restored,
            },
            None => ClusterOrigin::Bootstrap(initial_members()),
        };

        let mut settings = Config::new(1);
        settings.election_timeout_ticks = 10;
        settings.heartbeat_ticks = 3;
        let config = ReplicaConfig::new(settings);
        let mut scripted = ScriptedNode::start(directory, origin, config, backend).unwrap();
        scripted.start_worker(disk.clone(), dir());
        Ok(Self { scripted })
    }

    /// Runs until the node leads and has applied a command.
    fn run(&mut self) -> Result<(), StopReason> {
        let node = &mut self.scripted;
        for _ in 0..100 {
            node.advance(TICK);
            node.settle(|_, _| {})?;
            if node.replica.view().role == RoleName::Leader {
                break;
            }
        }

        let command = encode_command(&put(1, 2, "b"));
        node.replica.write(vec![(command, ())]);
        let mut written = 0;
        node.settle(|_, action| {
            written += usize::from(matches!(action, Action::WriteApplied { .. }));
        })?;
        assert_eq!(written, 1, "{:?}", node.replica.cluster_wait_reason());
        Ok(())
    }

    /// Checks the state of a restored cluster.
    fn assert_restored(&self) {
        let store = &self.scripted.replica.backend().machine;
        for key in ["a", "b"] {
            let query = Query::new(KeyRange::Key(key.into()));
            assert_eq!(store.query(&query, 1 << 20).unwrap().count, 1, "{key}");
        }
        // The repeated command belongs to a session of the old cluster, so it is not applied.
        assert_eq!(store.revision(), 3 + REVISION_JUMP);
        assert_eq!(store.session_count(), 0);
        assert!(store.applied().0 > 3 + REVISION_JUMP);
        assert_ne!(
            self.scripted.replica.identity().cluster,
            backup().head.cluster
        );
        assert_ne!(self.scripted.replica.identity().cluster, ClusterId::UNKNOWN);
    }
}

/// A crash during a restore must not leave a data directory that lacks some of its files.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_restored_node_bootstraps_after_a_power_loss_at_any_operation() {
    let disk = SimDisk::new();
    disk.record();
    let restored = restore_backup(&disk, 5).unwrap();
    let restore_operations = disk.recorded().len();
    let disk = SimDisk::new();
    disk.record();
    restore_backup(&disk, 5).unwrap();
    let mut node = SingleNode::start(&disk).unwrap();
    node.run().unwrap();
    node.assert_restored();
    let cluster = node.scripted.replica.identity().cluster;
    drop(node);
    let forks = disk.recorded();
    assert!(
        restore_operations > 10 && forks.len() > restore_operations + 10,
        "{restore_operations} of {}",
        forks.len()
    );
    let mut unfinished = 0;
    let mut empty = 0;
    let mut bootstrapped = 0;
    for (operation, fork) in forks.iter().enumerate() {
        for keep in [Keep::Nothing, Keep::All, Keep::Random(operation as u64)] {
            let disk = fork.fork();
            disk.restart(keep);
            let at = format!("operation {operation} of {}, {keep:?}", forks.len());
            if peek_identity_with(&disk, dir()).unwrap().is_none() {
                assert!(operation < restore_operations, "{at}");
                empty += 1;
                // The directory is still empty, so the restore can be repeated.
                let again = restore_backup(&disk, 6).unwrap();
                assert_eq!(again, restored, "{at}");
            }
            let mut node = match SingleNode::start(&disk) {
                Ok(node) => node,
                Err(error @ DirectoryError::Unfinished { .. }) => {
                    assert!(operation < restore_operations, "{at}: {error}");
                    assert!(error.to_string().contains("remove the directory"));
                    unfinished += 1;
                    continue;
                }
                Err(error) => panic!("{at}: {error}"),
            };
            node.run().unwrap_or_else(|why| panic!("{at}: {why}"));
            node.assert_restored();
            if node.scripted.replica.identity().member.incarnation == Incarnation(5) {
                assert_eq!(node.scripted.replica.identity().cluster, cluster, "{at}");
            }
            bootstrapped += 1;
            drop(node);
            // Restart once more.
            let mut node = SingleNode::start(&disk).unwrap();
            assert!(
                disk.files()
                    .iter()
                    .all(|file| !file.ends_with("restored.state")),
                "{at}"
            );
            node.run().unwrap();
            node.assert_restored();
        }
    }
    println!(
        "{} operations, {restore_operations} of them of the restore: {empty} times, the directory was empty, \
         {unfinished} times, it was refused, and {bootstrapped} times, the cluster was bootstrapped",
        forks.len()
    );
    assert!(unfinished > 0 && empty > 0 && bootstrapped > 30);
}

#[test]
fn a_backup_is_not_restored_into_a_used_directory() {
    let disk = SimDisk::new();
    restore_backup(&disk, 5).unwrap();
    let error = restore_backup(&disk, 6).unwrap_err();
    assert!(error.contains("is not empty"), "{error}");
}
