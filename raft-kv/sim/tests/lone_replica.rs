//! A replica of the store whose background work happens only when a test does it.

use std::ops::RangeInclusive;
use std::time::Duration;

use raft_core::{Boot, Config, Incarnation, MemberId, NodeId, SnapshotPolicy};
use raft_kv::api::Command;
use raft_kv::node::history::HistoryTask;
use raft_kv::node::replica::{
    Action, Origin, Replica, ReplicaConfig, SnapshotAction, Start, WorkerJob,
};
use raft_kv::store::Store;
use raft_kv::wire;

use crate::history_harness::{empty_store, put};

/// A replica that is the only voter, and whose log is always durable.
pub(crate) struct LoneReplica {
    pub(crate) replica: Replica<Store, (), ()>,
    /// The tasks that wait for the disk.
    pub(crate) history_tasks: Vec<HistoryTask>,
    /// How many snapshots it has begun. None of them ends.
    pub(crate) snapshots: usize,
    /// How many new segments it has asked for.
    pub(crate) retirements: usize,
}

impl LoneReplica {
    pub(crate) fn start(entries_max: u64, adjust: impl FnOnce(&mut ReplicaConfig)) -> Self {
        let snapshots = Some(SnapshotPolicy {
            entries_max,
            ..SnapshotPolicy::new()
        });
        let mut config = ReplicaConfig::new(Config {
            snapshots,
            ..Config::new(1)
        });
        adjust(&mut config);
        let start = Start {
            member: MemberId {
                node: NodeId(1),
                incarnation: Incarnation(1),
            },
            boot: Boot(1),
            origin: Origin::Bootstrap([(NodeId(1), "node:1".into())].into()),
            disk: None,
        };
        Self {
            replica: Replica::start(config, start, empty_store(3)).unwrap(),
            history_tasks: Vec::new(),
            snapshots: 0,
            retirements: 0,
        }
    }

    /// Writes a value of 100 bytes in each of these seconds.
    pub(crate) fn write_during(&mut self, seconds: RangeInclusive<u64>) {
        let command = wire::encode_command(&Command {
            operation: Some(put("k", vec![0; 100])),
            ..Command::end_session(1)
        });
        let operation = wire::split_command(&command).unwrap().1.unwrap();
        let replica = &mut self.replica;
        for now in seconds.map(Duration::from_secs) {
            replica.advance(now);
            replica.write(vec![(operation.clone(), ())]);
            while let Some(action) =
                (replica.next_action()).or_else(|| replica.next_deferred_action(|| now))
            {
                match action {
                    Action::Persist(job) => replica.persisted(job.id),
                    Action::History(task) => self.history_tasks.push(task),
                    Action::Snapshot(SnapshotAction::Do(WorkerJob::Take { .. })) => {
                        self.snapshots += 1;
                    }
                    Action::RetireSegments => self.retirements += 1,
                    _ => {}
                }
            }
        }
    }
}
