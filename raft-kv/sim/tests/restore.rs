//! Restores a backup and bootstraps the cluster, with a power loss at every operation. Also
//! bootstraps with different restored states.

use std::path::Path;

use bytes::Bytes;
use raft_core::{
    ClusterId, Config, Incarnation, LogId, MemberId, Membership, NodeId, RoleName, Snapshot,
};
use raft_log::{Batch, Log, Options, Reader, peek_identity_with};
use raft_log_sim::{Keep, SimDisk};

use raft_kv::api::{Command, KeyRange, Operation, Put, Query};
use raft_kv::client::backup_file::{Backup, BackupState};
use raft_kv::internals::backup::restore_with;
use raft_kv::internals::config::tick_times;
use raft_kv::internals::disk::{self, LoadedState};
use raft_kv::internals::inbox::DiskEvent;
use raft_kv::internals::snapshot::{Task, Worker};
use raft_kv::node::bootstrap::{Bootstrap, BootstrapError, Formed, NodeAddresses, Verdict};
use raft_kv::node::replica::{Action, Origin, Replica, ReplicaConfig, SnapshotAction, Start};
use raft_kv::node::{DirectoryError, Sessions};
use raft_kv::store::{self, Settings, Store};
use raft_kv::wire::{self, RestoredState, SnapshotFile, SnapshotHead};

const JUMP: u64 = 1000;

fn dir() -> &'static Path {
    Path::new("data")
}

fn initial_members() -> NodeAddresses {
    [(NodeId(1), "a:1".to_owned())].into()
}

fn options() -> Options {
    Options {
        segment_bytes: 4096,
        record_bytes_max: 1024,
        background: false,
        ..Options::default()
    }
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
    let mut store = store::with_sessions(Settings::default());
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
            cluster: wire::cluster_id(&membership),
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
    let restored = restore_with(
        disk,
        dir(),
        (1, Incarnation(incarnation)),
        options(),
        backup(),
        &initial_members(),
        JUMP,
    );
    restored
        .map(|restored| restored.state)
        .map_err(|error| error.to_string())
}

/// The only node of a cluster, run by the test's thread.
struct SingleNode {
    replica: Replica<Sessions<Store>, (), ()>,
    log: Log<SimDisk>,
    reader: Reader<SimDisk>,
    worker: Worker<SimDisk>,
    ticks: u64,
    written: usize,
}

impl SingleNode {
    fn start(disk: &SimDisk) -> Result<Self, DirectoryError> {
        let directory = disk::open_with(disk.clone(), dir(), 1, options(), || Incarnation(99))?;
        let mut machine = store::with_sessions(Settings::default());
        let loaded = disk::restore(disk, &directory, dir(), &mut machine)?;
        let origin = match loaded {
            Some(LoadedState {
                restored,
                initial_members,
            }) => Origin::Restore {
                initial_members,
                restored,
            },
            None => Origin::Bootstrap(initial_members()),
        };
        let start = Start {
            member: directory.member,
            boot: directory.boot,
            origin,
            disk: directory.disk,
        };
        let config = ReplicaConfig::new(Config {
            election_timeout_ticks: 10,
            heartbeat_ticks: 3,
            ..Config::new(1)
        });
        Ok(Self {
            replica: Replica::start(config, start, machine).unwrap(),
            worker: Worker::new(
                directory.log.snapshots(),
                directory.data,
                disk.clone(),
                dir(),
            ),
            log: directory.log,
            reader: directory.reader,
            ticks: 0,
            written: 0,
        })
    }

    /// Runs until the node leads and has applied a command.
    fn run(&mut self) -> Result<(), String> {
        for _ in 0..100 {
            self.ticks += 1;
            self.replica.advance(tick_times(self.ticks));
            self.settle()?;
            if self.replica.view().role == RoleName::Leader {
                break;
            }
        }
        let command = wire::encode_command(&put(1, 2, "b"));
        self.replica.write(vec![(command, ())]);
        self.settle()?;
        assert_eq!(self.written, 1, "{:?}", self.replica.waits_for());
        Ok(())
    }

    fn settle(&mut self) -> Result<(), String> {
        let now = tick_times(self.ticks);
        while let Some(action) = self
            .replica
            .next_action()
            .or_else(|| self.replica.next_deferred_action(|| now))
        {
            match action {
                Action::Persist(job) => self.persist(job)?,
                Action::Snapshot(SnapshotAction::Do(job)) => {
                    let answer = self.worker.run(Task::Job(job), &|| false);
                    if let Some(answer) = answer {
                        let event = DiskEvent::Snapshot(answer);
                        let done = event.pass_to(&mut self.replica);
                        done.map_err(|exit| exit.to_string())?;
                    }
                }
                Action::Fetch(job) => {
                    let fetched = disk::fetch(&self.reader, job)?;
                    fetched
                        .pass_to(&mut self.replica)
                        .map_err(|why| why.to_string())?;
                }
                Action::Written { .. } => self.written += 1,
                Action::Fatal(why) => return Err(why.to_string()),
                _ => {}
            }
        }
        Ok(())
    }

    fn persist(&mut self, job: raft_core::PersistJob) -> Result<(), String> {
        let id = job.id;
        let unit = self.replica.log_batch(job);
        let mut batch = Batch::new();
        unit.add_to(&mut batch);
        self.log.commit(&batch).map_err(|error| error.to_string())?;
        self.replica.persisted(id);
        Ok(())
    }

    /// Checks the state of a restored cluster.
    fn check(&self) {
        let store = self.replica.machine();
        for key in ["a", "b"] {
            let query = Query::new(KeyRange::Key(key.into()));
            assert_eq!(store.query(&query, 1 << 20).unwrap().count, 1, "{key}");
        }
        // The repeated command belongs to a session of the old cluster, so it is not applied.
        assert_eq!(store.revision(), 3 + JUMP);
        assert_eq!(store.session_count(), 0);
        assert!(store.applied().0 > 3 + JUMP);
        assert_ne!(self.replica.identity().cluster, backup().head.cluster);
        assert_ne!(self.replica.identity().cluster, ClusterId::UNKNOWN);
    }
}

/// Known faults F-L20, F-O3.
#[test]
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
    node.check();
    let cluster = node.replica.identity().cluster;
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
            node.check();
            if node.replica.identity().member.incarnation == Incarnation(5) {
                assert_eq!(node.replica.identity().cluster, cluster, "{at}");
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
            node.check();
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
    let refused = restore_backup(&disk, 6).unwrap_err();
    assert!(refused.contains("is not empty"), "{refused}");
}

fn restored(checksum: u32, at: u64) -> RestoredState {
    RestoredState {
        source: SnapshotFile {
            last: LogId::new(10, 2),
            bytes: 600,
            checksum,
        },
        file: SnapshotFile {
            last: LogId::new(at, 1),
            bytes: 600,
            checksum: checksum + 1,
        },
    }
}

/// Two initial members with different restored states do not bootstrap, and each reports the
/// difference. F-O3.
#[test]
fn nodes_with_different_restored_states_do_not_bootstrap() {
    let ours = restored(1, 100);
    let other_file = RestoredState {
        file: SnapshotFile {
            checksum: 77,
            ..ours.file
        },
        ..ours
    };
    let cases = [
        (Some(ours), None),
        (
            None,
            Some("this node was restored from a backup, and that one was not"),
        ),
        (
            Some(restored(9, 100)),
            Some("it was restored from another backup: up to 10@2"),
        ),
        (
            Some(restored(1, 200)),
            Some("it was restored with another --revision-jump"),
        ),
        (Some(other_file), Some("by another version of raft-kv")),
    ];
    for (theirs, said) in cases {
        let list: NodeAddresses = [(NodeId(1), "a:1".into()), (NodeId(2), "b:1".into())].into();
        let member = |node| MemberId {
            node: NodeId(node),
            incarnation: Incarnation(node),
        };
        let mut one = Bootstrap::new(member(1), list.clone(), Some(ours), 1).unwrap();
        let mut two = Bootstrap::new(member(2), list, theirs, 1).unwrap();
        for _ in 0..4 {
            for (from, to) in [(0, 1), (1, 0)] {
                let [a, b] = [&mut one, &mut two];
                let (from, to) = if from < to { (a, b) } else { (b, a) };
                from.tick(1);
                if let Some(hello) = from.next_hello() {
                    to.on_hello(hello);
                }
            }
        }
        match said {
            None => {
                assert!(matches!(one.verdict(), Verdict::Bootstrap(_)));
                assert_eq!(one.verdict(), two.verdict());
            }
            Some(said) => {
                assert_eq!(
                    (one.verdict(), two.verdict()),
                    (Verdict::Wait, Verdict::Wait)
                );
                let why = one.waits_for();
                assert!(
                    why.contains("node 2 was started for a different cluster"),
                    "{why}"
                );
                assert!(why.contains(said), "{why}");
            }
        }
    }
}

#[test]
fn a_restored_node_reports_a_running_cluster_at_its_addresses() {
    let member = |node, incarnation| MemberId {
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
    };
    let list: NodeAddresses = [(NodeId(1), "a:1".into()), (NodeId(2), "b:1".into())].into();
    let old = Membership::of_voters([
        (member(1, 11), Bytes::from_static(b"a:1")),
        (member(2, 12), Bytes::from_static(b"b:1")),
    ])
    .unwrap();
    let formed = Formed {
        cluster: wire::cluster_id(&old),
        initial_membership: old.clone(),
        current: old,
        current_at: LogId::new(1, 1),
    };
    let new = |restored| Bootstrap::new(member(1, 21), list.clone(), restored, 1).unwrap();
    let restored = new(Some(restored(1, 100))).on_formed(&formed).unwrap_err();
    let said = restored.to_string();
    for word in [
        "restored for a new cluster",
        "stop all its nodes first",
        "raft-cli member add 1",
    ] {
        assert!(said.contains(word), "{said}");
    }
    let wiped = new(None).on_formed(&formed).unwrap_err();
    assert!(matches!(wiped, BootstrapError::OtherIncarnation { .. }));
}
