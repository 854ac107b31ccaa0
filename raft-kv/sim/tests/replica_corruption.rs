//! A replica that has lost a value or its whole log. The tests play its disk and its leader, so
//! they can stop between any two steps of a repair.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::{
    Boot, Config, Entry, Envelope, HardState, Incarnation, Index, LogId, MemberId, Membership,
    Message, NodeId, Payload, RequestId, Sender, Snapshot, Term, repair,
};
use raft_kv_api::wire::encode_command;
use raft_kv_api::{Command, Condition, Grant, Operation, ProblemKind, Put};
use raft_kv_files::data::{DataConfig, LostValues};
use raft_kv_files::history::{HISTORY_BYTES_MAX, HistoryConfig, HistoryResult};
use raft_kv_files::{StoreBackend, StoreFiles, StoreJob, StoreResult};
use raft_kv_sim::scripted::ScriptedNode;
use raft_kv_state::large_value::{LARGE_VALUE_BYTES, ValueAddress, ValueFile};
use raft_kv_state::{Item, Settings, Store, StoreSessions, with_sessions};
use raft_log::{FinishedSnapshot, Log, Options};
use raft_log_sim::SimDisk;
use raft_node_machine::Sessions;
use raft_node_machine::wire::{SnapshotFile, SnapshotHead, cluster_id};
use raft_node_replica::fetch::pack_blocks;
use raft_node_replica::fetch_objects::Object;
use raft_node_replica::ticks::{TICK, ticks_to_duration};
use raft_node_replica::wire::{
    FetchMessage, FetchRequest, FetchResponse, SnapshotMessage, decode_fallback,
};
use raft_node_replica::{
    Action, Backend, BlockWriteResult, ClusterOrigin, DiskEvent, Freshness, PeerMessage,
    ReadRequest, RecoveredDisk, Replica, ReplicaConfig, StartParams, WorkerJob, WorkerResult,
};

use crate::replica_harness::ELECTION_TICKS;

const VALUE: Bytes = Bytes::from_static(&[7; LARGE_VALUE_BYTES]);
const TTL_TICKS: u32 = 500;
/// The last entry of the node's own snapshot.
const OWN_SNAPSHOT_END: LogId = LogId::new(3, 1);
/// The last entry of the leader's snapshot.
const LEADER_SNAPSHOT_END: LogId = LogId::new(9, 1);

/// A data file with one value. None if it is corrupt.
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

/// The state at [`OWN_SNAPSHOT_END`]: one lease and one large value.
fn state() -> Sessions<Store> {
    let mut store = with_sessions(Settings::default());
    let ttl_ms = ticks_to_duration(TTL_TICKS.into()).as_millis();
    let commands = [
        Command::register_session(),
        command(
            1,
            Operation::Grant(Grant {
                ttl_ms: ttl_ms.try_into().unwrap(),
                lease: 2,
            }),
        ),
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

/// Any file with the last entry [`LEADER_SNAPSHOT_END`].
fn finished_snapshot() -> FinishedSnapshot {
    let mut options = Options::default();
    options.segment_bytes = 4096;
    options.record_bytes_max = 1024;
    options.advanced.background = false;
    let (log, _) = Log::open_with(SimDisk::new(), "data".as_ref(), options).unwrap();
    let draft =
        log.snapshots()
            .create(LEADER_SNAPSHOT_END.index.0, LEADER_SNAPSHOT_END.term.0, &[]);
    draft.unwrap().finish().unwrap()
}

/// The response to a request for blocks of a snapshot. No test reads their content.
fn zeros_for(request: &FetchRequest) -> PeerMessage {
    let blocks = pack_blocks(request, |block, out| {
        out.resize(block.minor as usize, 0);
        true
    });
    PeerMessage::Fetch(FetchMessage::Response(FetchResponse {
        id: request.id,
        applied: LEADER_SNAPSHOT_END.index.0,
        blocks,
    }))
}

/// A directory with a snapshot at [`OWN_SNAPSHOT_END`], and no later entries.
fn disk(voters: u64) -> RecoveredDisk {
    let voters = (1..=voters).map(|node| (member(node), format!("host{node}:1").into()));
    let membership = Membership::of_voters(voters).unwrap();
    RecoveredDisk {
        cluster: cluster_id(&membership),
        snapshot: Some(snapshot(OWN_SNAPSHOT_END, &membership)),
        initial_membership: Some(membership),
        base: OWN_SNAPSHOT_END,
        hard_state: HardState {
            term: Term(1),
            ..HardState::default()
        },
        term_starts: Vec::new(),
        last: OWN_SNAPSHOT_END.index,
        memberships: Vec::new(),
        recorded_members: None,
        recorded_outputs: None,
    }
}

/// Node 1. No other node responds to its messages, except with the file of a snapshot.
struct Node {
    scripted: ScriptedNode<StoreFiles<SimDisk>>,
    membership: Membership,
    /// For each read that has ended, whether it was served.
    reads: Vec<bool>,
    /// The actions that [`Node::run`] has not carried out.
    ignored: Vec<Action<StoreBackend, (), ()>>,
}

impl Node {
    fn start(disk: RecoveredDisk, machine: Sessions<Store>) -> Self {
        let mut core = Config::new(7);
        core.election_timeout_ticks = ELECTION_TICKS;
        core.heartbeat_ticks = 3;
        // The tests play only a leader, and no voters that could respond.
        core.survey_timeout_ticks = Some(0);
        let history = HistoryConfig::new(HISTORY_BYTES_MAX);
        let backend = StoreBackend::new(machine, history, DataConfig::new(0));
        let membership = disk.initial_membership.clone().unwrap();
        let start = StartParams {
            member: member(1),
            boot: Boot(2),
            origin: ClusterOrigin::Join,
            disk: Some(disk),
        };
        let replica = Replica::start(ReplicaConfig::new(core), start, backend);
        Self {
            scripted: ScriptedNode::without_disk(replica.unwrap()),
            membership,
            reads: Vec::new(),
            ignored: Vec::new(),
        }
    }

    fn with_corrupt_value(voters: u64) -> Self {
        let store = state();
        evict(&store, File(None));
        Self::start(disk(voters), store)
    }

    /// Lets time pass. Writes the log and loads values, but restores no snapshot.
    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.scripted.advance(TICK);
            let settled = self.scripted.settle(|replica, action| match action {
                Action::RunJob(WorkerJob::Backend {
                    job: StoreJob::LoadValues { items },
                    ..
                }) => {
                    let outcome = items.iter().try_for_each(Item::load_value);
                    let loaded = outcome.map_err(|error| LostValues {
                        items,
                        why: error.to_string(),
                    });
                    let result = WorkerResult::Backend(StoreResult::ValuesLoaded(loaded));
                    DiskEvent::Worker(result).pass_to(replica).unwrap();
                }
                Action::ReadReady(()) => self.reads.push(true),
                Action::ReadFailed { .. } => self.reads.push(false),
                other => self.ignored.push(other),
            });
            settled.unwrap();
        }
    }

    /// Whether a write has asked the log to remove the files that a repair has kept.
    fn has_removed_corrupt_files(&self) -> bool {
        let writes = &self.scripted.writes;
        writes.iter().any(|write| write.remove_corrupt_files)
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
        let (file, snapshot) = snapshot(LEADER_SNAPSHOT_END, &self.membership);
        let announcement = SnapshotMessage::Announce {
            file,
            term: Term(1),
            sources: Vec::new(),
        };
        self.scripted
            .replica
            .receive_snapshot_message(member(2), announcement);
        self.send_file(file);

        let head = SnapshotHead {
            cluster: self.scripted.replica.identity().cluster,
            initial_membership: self.membership.clone(),
            snapshot: snapshot.clone(),
        };
        let written = BlockWriteResult::Durable(Box::new(head), finished_snapshot());
        let written = WorkerResult::BlockWriteResult {
            file,
            transfer_id: 1,
            written,
        };
        DiskEvent::Worker(written)
            .pass_to(&mut self.scripted.replica)
            .unwrap();
        self.receive(|id| Message::InstallSnapshot { id, snapshot });
    }

    /// Plays the leader and the disk, until the node wants to make this file durable.
    fn send_file(&mut self, file: SnapshotFile) {
        for _ in 0..4 * ELECTION_TICKS {
            self.run(1);

            let replica = &mut self.scripted.replica;
            for action in self.ignored.drain(..) {
                match action {
                    Action::Send {
                        message: PeerMessage::Fetch(FetchMessage::Request(request)),
                        ..
                    } if request.object == Object::snapshot(file).name() => {
                        replica.receive_message(member(2), zeros_for(&request));
                    }
                    Action::RunJob(WorkerJob::WriteBlocks { transfer_id, .. }) => {
                        let written = BlockWriteResult::Complete { parts: None };
                        let result = WorkerResult::BlockWriteResult {
                            file,
                            transfer_id,
                            written,
                        };
                        DiskEvent::Worker(result).pass_to(replica).unwrap();
                    }
                    Action::RunJob(WorkerJob::FinishSnapshot { .. }) => return,
                    _ => {}
                }
            }
        }
        panic!("the node does not finish the file");
    }

    fn read_stale(&mut self) {
        self.scripted.replica.read(vec![ReadRequest {
            freshness: Freshness::Stale,
            min_applied: Index::ZERO,
            waiter: (),
        }]);
    }

    fn is_blocked(&mut self) -> bool {
        let problems = self.scripted.replica.backend().report().problems;
        problems
            .iter()
            .any(|problem| problem.kind == ProblemKind::EntryNeedsLostValue)
    }
}

#[test]
fn node_that_lost_its_state_serves_no_stale_read_until_a_snapshot_is_restored() {
    let intact = disk(2);
    let corrupt = RecoveredDisk {
        snapshot: None,
        base: LogId::ZERO,
        last: Index::ZERO,
        hard_state: intact.hard_state.after_corruption(OWN_SNAPSHOT_END),
        ..intact
    };
    let mut node = Node::start(corrupt, with_sessions(Settings::default()));
    node.read_stale();
    // The snapshot ends the claim at once, but the state is still empty.
    node.receive_snapshot();
    assert_eq!(repair::claim(node.scripted.replica.raft().unwrap()), None);
    node.read_stale();
    node.run(3 * ELECTION_TICKS);
    assert_eq!(node.reads, [false, false]);

    // Now the log has recorded the snapshot.
    let commit = LEADER_SNAPSHOT_END.index;
    node.receive(|id| Message::Heartbeat { id, commit });
    node.read_stale();
    node.run(1);
    assert_eq!(node.reads, [false, false, false]);

    node.scripted
        .replica
        .snapshot_restored(LEADER_SNAPSHOT_END, state());
    node.read_stale();
    node.run(1);
    assert_eq!(node.reads, [false, false, false, true]);
}

/// Clients cannot renew their leases while the leader waits.
#[test]
fn leases_do_not_expire_while_the_leader_is_blocked_on_a_lost_value() {
    let mut node = Node::with_corrupt_value(1);
    node.run(3 * ELECTION_TICKS);
    node.scripted.replica.write(vec![(compare_and_swap(), ())]);
    node.run(3 * TTL_TICKS);
    assert!(node.is_blocked());
    evict(node.scripted.replica.backend().store(), File(Some(VALUE)));
    node.run(TTL_TICKS / 2);
    let status = node.scripted.replica.status().unwrap();
    assert_eq!(status.applied, status.last.index);
    assert_eq!(node.scripted.replica.backend().store().lease_count(), 1);
    node.run(TTL_TICKS);
    assert_eq!(node.scripted.replica.backend().store().lease_count(), 0);
}

#[test]
fn installed_snapshot_unblocks_an_entry_that_needs_a_corrupt_value() {
    let mut node = Node::with_corrupt_value(2);
    let entry = Entry {
        id: LogId::new(4, 1),
        payload: Payload::Command(compare_and_swap()),
    };
    node.receive(|id| Message::AppendEntries {
        id,
        prev: OWN_SNAPSHOT_END,
        commit: entry.id.index,
        entries: vec![entry].into(),
    });
    node.run(4 * ELECTION_TICKS);
    assert!(node.is_blocked());
    node.receive_snapshot();
    node.run(1);
    node.scripted
        .replica
        .snapshot_restored(LEADER_SNAPSHOT_END, state());
    assert_eq!(node.scripted.replica.backend().report().problems, []);
    assert!(!node.scripted.replica.backend().status().is_waiting_for_job);
}

/// The node's log does not grow during the transfer, so only the snapshot shows that the disk is
/// full.
#[test]
fn history_limit_drops_to_zero_when_a_received_snapshot_finds_the_disk_full() {
    let mut node = Node::start(disk(2), state());
    let (file, _) = snapshot(LEADER_SNAPSHOT_END, &node.membership);
    let failed = |is_full| {
        let reason = "it cannot be written".into();
        let written = BlockWriteResult::Failed { reason, is_full };
        WorkerResult::BlockWriteResult {
            file,
            transfer_id: 1,
            written,
        }
    };
    let opened = StoreResult::History(HistoryResult::Opened(Ok(Vec::new())));
    for (result, gives_way) in [
        (WorkerResult::Backend(opened), false),
        (failed(false), false),
        (failed(true), true),
    ] {
        let event = DiskEvent::Worker(result);
        event.pass_to(&mut node.scripted.replica).unwrap();
        node.run(TTL_TICKS);
        assert_eq!(
            node.scripted.replica.backend().history().bytes_max() == 0,
            gives_way
        );
    }
}

/// The claim may have ended with another branch, and the other nodes may still need these files.
#[test]
fn corrupt_files_are_kept_until_there_is_a_leader() {
    let mut node = Node::start(disk(3), state());
    node.run(2 * ELECTION_TICKS);

    // The node stores a vote, and no claim.
    node.receive_in(Term(2), |id| Message::RequestVote {
        id,
        last: OWN_SNAPSHOT_END,
        transfer: false,
    });
    node.run(1);
    assert_eq!(node.scripted.replica.view().term, Term(2));
    assert!(!node.has_removed_corrupt_files());

    let entry = Entry {
        id: LogId::new(4, 2),
        payload: Payload::Noop,
    };
    node.receive_in(Term(2), |id| Message::AppendEntries {
        id,
        prev: OWN_SNAPSHOT_END,
        commit: OWN_SNAPSHOT_END.index,
        entries: vec![entry].into(),
    });
    node.run(1);
    assert!(node.has_removed_corrupt_files());
}

/// The lost entries may have added voters. A node that believes it is the only voter would reject
/// another repair.
#[test]
fn node_with_lost_entries_does_not_persist_the_sole_voter_flag() {
    for claim in [None, Some(LEADER_SNAPSHOT_END)] {
        let mut disk = disk(1);
        disk.hard_state.claim = claim;
        let mut node = Node::start(disk, state());
        node.run(20 * ELECTION_TICKS);
        if claim.is_some() {
            let commit = OWN_SNAPSHOT_END.index;
            node.receive_in(Term(2), |id| Message::Heartbeat { id, commit });
            node.run(1);
        }

        let mut writes = node.scripted.writes.into_iter().rev();
        let stored = writes.find_map(|write| write.fallback).unwrap();
        let fallback = decode_fallback(stored.into()).unwrap();
        assert_eq!(fallback.is_only_voter, claim.is_none());
    }
}

#[test]
fn only_a_sole_voter_pays_for_a_watermark_after_each_write() {
    for voters in [1, 2, 3] {
        let mut node = Node::start(disk(voters), state());
        node.run(20 * ELECTION_TICKS);
        if voters > 1 {
            let commit = OWN_SNAPSHOT_END.index;
            node.receive_in(Term(2), |id| Message::Heartbeat { id, commit });
            node.run(1);
        }

        assert!(!node.scripted.writes.is_empty());
        for write in &node.scripted.writes {
            assert_eq!(write.update_watermark, voters == 1, "{voters} voters");
        }
    }
}
