//! A replica that has lost a value or its whole log. The tests play its disk and its leader, so
//! they can stop between any two steps of a repair.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::{
    Boot, Config, Entry, Envelope, HardState, Incarnation, Index, LogId, MemberId, Membership,
    Message, NodeId, Payload, RequestId, Sender, Snapshot, Term,
};
use raft_kv_api::wire::encode_command;
use raft_kv_api::{Command, Condition, Grant, Operation, Put};
use raft_kv_files::data::{DataConfig, LostValues};
use raft_kv_files::history::{HISTORY_BYTES_MAX, HistoryConfig, HistoryResult};
use raft_kv_files::{StoreJob, StoreResult, StoreStorage};
use raft_kv_sim::scripted::ScriptedNode;
use raft_kv_store::large_value::{LARGE_VALUE_BYTES, ValueAddress, ValueFile};
use raft_kv_store::{Item, Settings, Store, StoreSessions, with_sessions};
use raft_log::{FinishedSnapshot, Log, Options};
use raft_log_sim::SimDisk;
use raft_node_machine::Sessions;
use raft_node_machine::wire::{SnapshotFile, SnapshotHead, cluster_id};
use raft_node_replica::ticks::{TICK, tick_times};
use raft_node_replica::wire::SnapshotMessage;
use raft_node_replica::{
    Action, DiskEvent, FormedDisk, Freshness, Origin, ReadRequest, Replica, ReplicaConfig, Start,
    WorkerJob, WorkerResult, Written,
};

use crate::replica_harness::ELECTION_TICKS;

const VALUE: Bytes = Bytes::from_static(&[7; LARGE_VALUE_BYTES]);
const TTL_TICKS: u32 = 500;
/// The last entry of the node's own snapshot.
const OWN: LogId = LogId::new(3, 1);
/// The last entry of the leader's snapshot.
const RECEIVED: LogId = LogId::new(9, 1);

/// A data file with one value. None if it is damaged.
struct File(Option<Bytes>);

impl ValueFile for File {
    fn read_value(&self, _: u64, _: usize) -> io::Result<Bytes> {
        self.0.clone().ok_or(io::ErrorKind::InvalidData.into())
    }
}

fn evict(store: &Store, file: File) {
    let item = store.checkpoint_items().next().unwrap();
    let file = Arc::new(file);
    let offset = 0;
    item.set_value_address(ValueAddress { file, offset });
    item.evict_value();
}

fn command(sequence: u64, operation: Operation) -> Command {
    Command {
        session: 1,
        sequence,
        first_outstanding: sequence,
        principal: Bytes::new(),
        operation: Some(operation),
    }
}

/// The state at [`OWN`]: one lease and one large value.
fn state() -> Sessions<Store> {
    let mut store = with_sessions(Settings::default());
    let ttl_ms = tick_times(TTL_TICKS.into()).as_millis();
    let commands = [
        Command::register_session(),
        command(1, Operation::Grant(Grant::new(ttl_ms.try_into().unwrap()))),
        command(2, Operation::Put(Put::new("k", VALUE), vec![])),
    ];
    for (index, command) in (1..).zip(&commands) {
        store.apply_command(LogId::new(index, 1), command).unwrap();
    }
    store
}

/// A command that reads the large value.
fn compare_and_swap() -> Bytes {
    let put = Operation::Put(Put::new("k", ""), vec![Condition::value("k", VALUE)]);
    encode_command(&command(3, put))
}

fn member(node: u64) -> MemberId {
    let (node, incarnation) = (NodeId(node), Incarnation(node));
    MemberId { node, incarnation }
}

fn snapshot(last: LogId, membership: &Membership) -> (SnapshotFile, Snapshot) {
    let file = SnapshotFile {
        last,
        bytes: 600,
        checksum: 7,
    };
    let snapshot = Snapshot {
        last,
        membership: membership.clone(),
        membership_at: LogId::new(1, 1),
    };
    (file, snapshot)
}

/// Any file with the last entry [`RECEIVED`].
fn finished_snapshot() -> FinishedSnapshot {
    let options = Options {
        segment_bytes: 4096,
        record_bytes_max: 1024,
        background: false,
        ..Options::default()
    };
    let (log, _) = Log::open_with(SimDisk::new(), "data".as_ref(), options).unwrap();
    let draft = log
        .snapshots()
        .create(RECEIVED.index.0, RECEIVED.term.0, &[]);
    draft.unwrap().finish().unwrap()
}

/// A directory with a snapshot at [`OWN`], and no later entries.
fn disk(voters: u64) -> FormedDisk {
    let voters = (1..=voters).map(|node| (member(node), format!("host{node}:1").into()));
    let membership = Membership::of_voters(voters).unwrap();
    FormedDisk {
        cluster: cluster_id(&membership),
        snapshot: Some(snapshot(OWN, &membership)),
        initial_membership: Some(membership),
        base: OWN,
        hard_state: HardState {
            term: Term(1),
            ..HardState::default()
        },
        term_starts: Vec::new(),
        last: OWN.index,
        memberships: Vec::new(),
        recorded_members: None,
    }
}

/// Node 1. No other node answers its messages.
struct Node {
    scripted: ScriptedNode<StoreStorage>,
    membership: Membership,
    /// For each read that has ended, whether it was answered.
    reads: Vec<bool>,
}

impl Node {
    fn start(disk: FormedDisk, machine: Sessions<Store>) -> Self {
        let core = Config {
            election_timeout_ticks: ELECTION_TICKS,
            heartbeat_ticks: 3,
            ..Config::new(7)
        };
        let storage = StoreStorage::new(HistoryConfig::new(HISTORY_BYTES_MAX), DataConfig::new(0));
        let membership = disk.initial_membership.clone().unwrap();
        let start = Start {
            member: member(1),
            boot: Boot(2),
            origin: Origin::Join,
            disk: Some(disk),
        };
        let replica = Replica::start(ReplicaConfig::new(core), start, machine, storage);
        Self {
            scripted: ScriptedNode::without_disk(replica.unwrap()),
            membership,
            reads: Vec::new(),
        }
    }

    fn with_damaged_value(voters: u64) -> Self {
        let store = state();
        evict(&store, File(None));
        Self::start(disk(voters), store)
    }

    /// Lets time pass. Writes the log and loads values, but restores no snapshot.
    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.scripted.advance(TICK);
            let settled = self.scripted.settle(|replica, action| match action {
                Action::Work(WorkerJob::Storage(StoreJob::LoadValues { items })) => {
                    let loaded = items.iter().try_for_each(Item::load_value);
                    let loaded = loaded.map_err(|error| LostValues {
                        items,
                        why: error.to_string(),
                    });
                    let result = WorkerResult::Storage(StoreResult::ValuesLoaded(loaded));
                    DiskEvent::Worker(result).pass_to(replica).unwrap();
                }
                Action::ReadReady(()) => self.reads.push(true),
                Action::ReadFailed { .. } => self.reads.push(false),
                _ => {}
            });
            settled.unwrap();
        }
    }

    /// Whether a write has asked the log to remove the files that a repair has kept.
    fn has_removed_damaged_files(&self) -> bool {
        let writes = &self.scripted.writes;
        writes.iter().any(|write| write.remove_damaged_files)
    }

    /// Passes a request of the leader, node 2.
    fn receive(&mut self, message: impl FnOnce(RequestId) -> Message) {
        self.receive_in(Term(1), message);
    }

    fn receive_in(&mut self, term: Term, message: impl FnOnce(RequestId) -> Message) {
        let boot = Boot(1);
        let number = self.scripted.replica.ticks() + 1;
        self.scripted.replica.receive(Envelope {
            cluster: self.scripted.replica.identity().cluster,
            from: Sender {
                member: member(2),
                boot,
            },
            to: member(1),
            term,
            message: message(RequestId { boot, number }),
        });
    }

    /// Receives the leader's snapshot. The log has not recorded it yet.
    fn receive_snapshot(&mut self) {
        let (file, snapshot) = snapshot(RECEIVED, &self.membership);
        let announcement = SnapshotMessage::Announce {
            file,
            term: Term(1),
            sources: Vec::new(),
        };
        self.scripted
            .replica
            .receive_snapshot_message(member(2), announcement);

        let head = SnapshotHead {
            cluster: self.scripted.replica.identity().cluster,
            initial_membership: self.membership.clone(),
            snapshot: snapshot.clone(),
        };
        let written = Written::Whole(Box::new(head), finished_snapshot());
        let written = WorkerResult::Written {
            file,
            run: 1,
            written,
        };
        DiskEvent::Worker(written)
            .pass_to(&mut self.scripted.replica)
            .unwrap();
        self.receive(|id| Message::SnapshotRequest { id, snapshot });
    }

    fn read_stale(&mut self) {
        self.scripted.replica.read(vec![ReadRequest {
            freshness: Freshness::Stale,
            min_applied: Index::ZERO,
            waiter: (),
        }]);
    }

    fn is_blocked(&mut self) -> bool {
        let problem = self.scripted.replica.storage_problem();
        problem.is_some_and(|problem| problem.contains("cannot be applied"))
    }
}

#[test]
fn a_node_that_has_lost_its_state_answers_no_stale_read_until_a_snapshot_is_restored() {
    let intact = disk(2);
    let damaged = FormedDisk {
        snapshot: None,
        base: LogId::ZERO,
        last: Index::ZERO,
        hard_state: intact.hard_state.after_damage(OWN),
        ..intact
    };
    let mut node = Node::start(damaged, with_sessions(Settings::default()));
    node.read_stale();
    // The snapshot ends the claim at once, but the state is still empty.
    node.receive_snapshot();
    assert_eq!(node.scripted.replica.raft().unwrap().claim(), None);
    node.read_stale();
    node.run(3 * ELECTION_TICKS);
    assert_eq!(node.reads, [false, false]);

    // Now the log has recorded the snapshot.
    let commit = RECEIVED.index;
    node.receive(|id| Message::HeartbeatRequest { id, commit });
    node.read_stale();
    node.run(1);
    assert_eq!(node.reads, [false, false, false]);

    drop(node.scripted.replica.snapshot_restored(RECEIVED, state()));
    node.read_stale();
    node.run(1);
    assert_eq!(node.reads, [false, false, false, true]);
}

/// Clients cannot renew their leases during this time.
#[test]
fn no_lease_expires_while_the_leader_waits_for_a_lost_value() {
    let mut node = Node::with_damaged_value(1);
    node.run(3 * ELECTION_TICKS);
    node.scripted.replica.write(vec![(compare_and_swap(), ())]);
    node.run(3 * TTL_TICKS);
    assert!(node.is_blocked());
    evict(node.scripted.replica.machine(), File(Some(VALUE)));
    node.run(TTL_TICKS / 2);
    let status = node.scripted.replica.status().unwrap();
    assert_eq!(status.applied, status.last.index);
    assert_eq!(node.scripted.replica.machine().lease_count(), 1);
    node.run(TTL_TICKS);
    assert_eq!(node.scripted.replica.machine().lease_count(), 0);
}

#[test]
fn a_snapshot_ends_the_wait_for_a_lost_value() {
    let mut node = Node::with_damaged_value(2);
    let entry = Entry {
        id: LogId::new(4, 1),
        payload: Payload::Command(compare_and_swap()),
    };
    node.receive(|id| Message::AppendRequest {
        id,
        prev: OWN,
        commit: entry.id.index,
        entries: vec![entry].into(),
    });
    node.run(4 * ELECTION_TICKS);
    assert!(node.is_blocked());
    node.receive_snapshot();
    node.run(1);
    drop(node.scripted.replica.snapshot_restored(RECEIVED, state()));
    assert_eq!(node.scripted.replica.storage_problem(), None);
    assert!(!node.scripted.replica.apply_waits_for_disk());
}

/// Its log does not grow meanwhile, so only the snapshot shows that the disk is full.
#[test]
fn the_history_gives_way_to_a_snapshot_that_finds_no_space() {
    let mut node = Node::start(disk(2), state());
    let (file, _) = snapshot(RECEIVED, &node.membership);
    let failed = |is_full| {
        let why = "it cannot be written".into();
        let run = 1;
        let written = Written::Failed { why, is_full };
        WorkerResult::Written { file, run, written }
    };
    let opened = StoreResult::History(HistoryResult::Opened(Ok(Vec::new())));
    for (result, gives_way) in [
        (WorkerResult::Storage(opened), false),
        (failed(false), false),
        (failed(true), true),
    ] {
        let event = DiskEvent::Worker(result);
        event.pass_to(&mut node.scripted.replica).unwrap();
        node.run(TTL_TICKS);
        assert_eq!(
            node.scripted.replica.storage().history().bytes_max() == 0,
            gives_way
        );
    }
}

/// The claim may have ended with another branch, and the other nodes may still need these files.
#[test]
fn damaged_files_stay_until_there_is_a_leader() {
    let mut node = Node::start(disk(3), state());
    node.run(2 * ELECTION_TICKS);

    // The node stores a vote, and no claim.
    node.receive_in(Term(2), |id| Message::VoteRequest {
        id,
        last: OWN,
        transfer: false,
    });
    node.run(1);
    assert_eq!(node.scripted.replica.view().term, Term(2));
    assert!(!node.has_removed_damaged_files());

    let entry = Entry {
        id: LogId::new(4, 2),
        payload: Payload::Noop,
    };
    node.receive_in(Term(2), |id| Message::AppendRequest {
        id,
        prev: OWN,
        commit: OWN.index,
        entries: vec![entry].into(),
    });
    node.run(1);
    assert!(node.has_removed_damaged_files());
}
