//! When a replica of the store begins a snapshot or a new segment. Its background work happens only
//! when a test does it.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use raft_core::{
    Boot, Config, Incarnation, Index, LogId, MemberId, Membership, NodeId, Snapshot, SnapshotPolicy,
};
use raft_kv_api::wire::{encode_command, split_command};
use raft_kv_api::{CLUSTER_VERSION_MAX, Command, FileKind, Operation, Put};
use raft_kv_files::data::{DataConfig, VALUE_MEMORY_BYTES};
use raft_kv_files::history::{HISTORY_BYTES_MAX, HistoryConfig, HistoryTask, HistoryWorker};
use raft_kv_files::{HoldsStore, StoreBackend, StoreFiles, StoreJob, StoreResult};
use raft_kv_sim::scripted::ScriptedNode;
use raft_kv_state::{Settings, Store};
use raft_log::{Files, Options};
use raft_log_sim::SimDisk;
use raft_node_disk::{BackendFiles, Directory, Worker, open_with};
use raft_node_machine::wire::{SnapshotHead, cluster_id};
use raft_node_replica::{
    Action, Backend, ClusterOrigin, Corruption, DiskEvent, GarbagePolicy, RepairAction, Replica,
    ReplicaConfig, SnapshotRequest, StartParams, WorkerJob, WorkerResult,
};

const MEMBER: MemberId = MemberId {
    node: NodeId(1),
    incarnation: Incarnation(1),
};
const HISTORY: HistoryConfig = HistoryConfig::new(HISTORY_BYTES_MAX);
const DATA: DataConfig = DataConfig::new(VALUE_MEMORY_BYTES);

type OpenFiles = StoreFiles<SimDisk, Store>;

fn dir() -> &'static Path {
    Path::new("/data")
}

fn empty_store() -> Store {
    Store::new(Settings {
        history_revisions_max: 3,
        // Upgrading the cluster version would cause a snapshot.
        cluster_version: CLUSTER_VERSION_MAX,
        ..Settings::default()
    })
}

fn put(key: impl AsRef<[u8]>, value: Vec<u8>) -> Operation {
    Operation::Put(Put::new(key, value), vec![])
}

/// The data files of a checkpoint with this number of keys, each with 1000 bytes.
fn data_files(config: DataConfig, keys: u8) -> OpenFiles {
    let mut store = empty_store();
    for key in 0..keys {
        let operation = put(format!("k{key:04}"), vec![key; 1000]);
        store.execute(Index(u64::from(key) + 1), &operation);
    }
    let membership = Membership::of_voters([(MEMBER, "a:1".into())]).unwrap();
    let head = SnapshotHead {
        cluster: cluster_id(&membership),
        initial_membership: membership.clone(),
        snapshot: Snapshot {
            last: LogId::new(u64::from(keys) + 1, 1),
            membership,
            membership_at: LogId::new(1, 1),
        },
    };

    let mut options = Options::default();
    options.segment_bytes = 4096;
    options.record_bytes_max = 1024;
    options.advanced.background = false;
    let disk = SimDisk::new();
    let backend = StoreBackend::new(empty_store(), HISTORY, config);
    let opened = open_with(disk.clone(), dir(), 1, options, &backend, || Incarnation(1));
    let Directory::<OpenFiles, _> {
        log, backend_files, ..
    } = opened.unwrap();

    let mut worker = Worker::new(log.snapshots(), backend_files.clone(), disk, dir());
    let request = SnapshotRequest {
        head: Box::new(head),
        garbage: GarbagePolicy::RemoveSome,
    };
    let image = store.store_image();
    let taken = worker.run(WorkerJob::TakeSnapshot { request, image }, &|| false);
    assert!(matches!(
        taken,
        Some(WorkerResult::SnapshotTaken {
            finished: Ok(_),
            ..
        })
    ));
    backend_files
}

/// A replica that is the only voter, and whose log is always durable.
struct LoneReplica {
    scripted: ScriptedNode<OpenFiles>,
    /// The tasks that wait for the disk.
    history_tasks: Vec<HistoryTask>,
    /// How many snapshots the replica has begun. None of them ends.
    snapshots: usize,
    /// How many new segments the replica has asked for.
    retirements: usize,
}

impl LoneReplica {
    fn start(entries_max: u64, history: HistoryConfig, data: DataConfig) -> Self {
        let mut policy = SnapshotPolicy::new();
        policy.entries_max = entries_max;

        let mut settings = Config::new(1);
        settings.snapshots = Some(policy);
        let config = ReplicaConfig::new(settings);
        let start = StartParams {
            member: MEMBER,
            boot: Boot(1),
            origin: ClusterOrigin::Bootstrap([(NodeId(1), "node:1".into())].into()),
            disk: None,
        };

        let backend = StoreBackend::new(empty_store(), history, data);
        let replica = Replica::start(config, start, backend).unwrap();
        Self {
            scripted: ScriptedNode::without_disk(replica),
            history_tasks: Vec::new(),
            snapshots: 0,
            retirements: 0,
        }
    }

    /// Writes a value of 100 bytes in each of these seconds.
    fn write_during(&mut self, seconds: RangeInclusive<u64>) {
        let command = encode_command(&Command {
            operation: Some(put("k", vec![0; 100])),
            ..Command::end_session(1)
        });
        let operation = split_command(&command).unwrap().1.unwrap();

        let node = &mut self.scripted;
        for now in seconds.map(Duration::from_secs) {
            node.advance(now - node.now);
            node.replica.write(vec![(operation.clone(), ())]);
            let settled = node.settle(|_, action| match action {
                Action::RunJob(WorkerJob::Backend {
                    job: StoreJob::History(task),
                    ..
                }) => {
                    self.history_tasks.push(task);
                }
                Action::RunJob(WorkerJob::TakeSnapshot { .. }) => self.snapshots += 1,
                Action::RetireSegments => self.retirements += 1,
                _ => {}
            });
            settled.unwrap();
        }
    }
}

#[test]
fn snapshot_waits_until_older_history_is_saved_to_files() {
    let mut node = LoneReplica::start(10, HISTORY, DATA);
    node.write_during(1..=30);
    assert!(node.snapshots == 0 && node.scripted.replica.backend().store().revision() > 20);

    let disk = SimDisk::new();
    disk.create_dir(dir()).unwrap();
    let mut worker = HistoryWorker::new(disk, dir());
    for second in 31..=40 {
        for task in node.history_tasks.drain(..) {
            if let Some(result) = worker.run(task, &|| false) {
                let result = WorkerResult::Backend(StoreResult::History(result));
                let event = DiskEvent::Worker(result);
                event.pass_to(&mut node.scripted.replica).unwrap();
            }
        }
        node.write_during(second..=second);
    }
    assert_eq!(node.snapshots, 1);
}

/// Saving a deletion of many evicted values can take minutes.
#[test]
fn checkpoint_waiting_for_history_blocks_commands_only_when_memory_is_full() {
    let history = HistoryConfig {
        unsaved_bytes_max: 50_000,
        ..HISTORY
    };
    let data = DataConfig {
        file_bytes: 100,
        value_memory: 0,
    };
    let mut node = LoneReplica::start(10, history, data);
    node.write_during(1..=40);
    assert!(node.snapshots == 0 && node.scripted.replica.backend().store().revision() > 30);
    node.write_during(41..=600);
    assert_eq!(node.snapshots, 1);
    assert!(node.scripted.replica.backend().status().is_waiting_for_job);
}

/// Deletions take so little space in the log that the next regular checkpoint may never come.
#[test]
fn data_files_far_larger_than_the_state_trigger_a_checkpoint() {
    let config = DataConfig {
        file_bytes: 8_000,
        value_memory: 600,
    };
    for (keys, checkpoints) in [(5, 0), (50, 1)] {
        let mut node = LoneReplica::start(1000, HISTORY, config);
        let backend = node.scripted.replica.backend_mut();
        data_files(config, keys).attach(backend, None).unwrap();

        // Fewer writes than the history in memory holds, so nothing waits for its files.
        node.write_during(1..=3);
        assert_eq!(node.snapshots, checkpoints);
    }
}

#[test]
fn only_newly_found_corruption_retires_a_log_segment() {
    let mut node = LoneReplica::start(1000, HISTORY, DATA);
    let reports = [(2, 1), (2, 1), (1, 1), (3, 2)];

    for (second, (number, retirements)) in (1..).zip(reports) {
        let found = Corruption {
            kind: FileKind::Segment,
            name: format!("{number}.seg"),
            description: String::new(),
            repair: Some(RepairAction::RetireSegment(number)),
        };
        DiskEvent::Corruption(found)
            .pass_to(&mut node.scripted.replica)
            .unwrap();
        node.write_during(second..=second);
        assert_eq!(node.retirements, retirements);

        let retired = DiskEvent::SegmentsRetired(Index(1));
        retired.pass_to(&mut node.scripted.replica).unwrap();
    }
}
