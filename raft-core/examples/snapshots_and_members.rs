//! Snapshots, and nodes that join, leave and restart.
//!
//! Everything runs in one thread. The network is a queue, and a disk is a value that survives its
//! node. Run it with `cargo run -p raft-core --example snapshots_and_members`.

#![allow(clippy::indexing_slicing)] // A missing item is a bug in this file.
use raft_core::*;
use std::collections::{BTreeMap, VecDeque};

/// The state machine is a list of all commands, and so is a snapshot file.
type Commands = Vec<bytes::Bytes>;

/// What a real driver would store in files.
#[derive(Default)]
struct Disk {
    boot: u64,
    hard_state: HardState,
    /// The last compacted entry, right before the first one in `log`.
    base: LogId,
    log: Vec<Entry>,
    /// The snapshot that was recorded last. A restart uses it.
    snapshot: Option<Snapshot>,
    /// Snapshot files, by the last entry that they cover.
    files: BTreeMap<LogId, Commands>,
}

impl Disk {
    /// Writes one job, in the order of its fields. On a real disk, all or nothing, and synced.
    fn write(&mut self, job: &PersistJob) {
        self.hard_state = job.hard_state.unwrap_or(self.hard_state);
        if let Some(snapshot) = &job.snapshot {
            // A snapshot of this node ends with an entry of its log, so the log stays. A received
            // one may replace it.
            let last = snapshot.last;
            if last != self.base && !self.log.iter().any(|entry| entry.id == last) {
                self.log.clear();
                self.base = last;
            }
            self.files.retain(|file, _| file.index >= last.index);
            self.snapshot = Some(snapshot.clone());
        }
        let cut = job.truncate_from;
        self.log
            .retain(|entry| cut.is_none_or(|from| entry.id.index < from));
        self.log.extend(job.entries.iter().cloned());
    }

    /// Reads the disk after a restart. The state machine starts with the snapshot.
    fn read(&self, identity: Identity) -> Recovered {
        let runs = self.log.chunk_by(|a, b| a.id.term == b.id.term);
        let starts = runs.filter_map(|run| run.first().map(|entry| entry.id));
        let memberships = self.log.iter().filter_map(|entry| match &entry.payload {
            Payload::Membership(membership) => Some((entry.id, membership.clone())),
            _ => None,
        });
        let covered = self.snapshot.as_ref().map(|snapshot| snapshot.last.index);
        Recovered {
            identity,
            hard_state: self.hard_state,
            base: self.base,
            snapshot: self.snapshot.clone(),
            runs: starts.map(|id| (id.index, id.term)).collect(),
            last: self.log.last().map_or(self.base, |entry| entry.id).index,
            memberships: memberships.collect(),
            applied: covered.unwrap_or_default(),
        }
    }
}

/// An envelope in the network. For a snapshot, also the transfer, its last entry, and the file.
struct Parcel(Envelope, Option<(RequestId, LogId, Commands)>);

struct Node {
    raft: Raft,
    disk: Disk,
    state: Commands,
}

impl Node {
    /// Does everything that the node asks for.
    fn drain(&mut self, network: &mut VecDeque<Parcel>) {
        let Self { raft, disk, state } = self;
        while let Some(effect) = raft.next_effect() {
            match effect {
                Effect::Send(envelope) => network.push_back(Parcel(envelope, None)),
                Effect::Persist(job) => {
                    disk.write(&job);
                    raft.persisted(job.id).expect("a job that was handed out");
                }
                Effect::Apply(job) => {
                    let last = job.entries.last().expect("never empty").id.index;
                    for entry in job.entries {
                        if let Payload::Command(command) = entry.payload {
                            state.push(command);
                        }
                    }
                    raft.applied(last).expect("entries that were handed out");
                }
                Effect::FetchLog(job) => {
                    let wanted = |entry: &&Entry| (job.from..=job.to).contains(&entry.id.index);
                    raft.fetched(job.id, disk.log.iter().filter(wanted).cloned().collect());
                }
                Effect::TakeSnapshot(Snapshot { last, .. }) => {
                    disk.files.insert(last, state.clone()); // May take long.
                    raft.snapshot_taken(last).expect("it was asked for");
                }
                Effect::SendSnapshot(envelope) => {
                    let Message::SnapshotRequest { id, snapshot } = &envelope.message else {
                        unreachable!("it brings a snapshot");
                    };
                    let transfer = (*id, snapshot.last, disk.files[&snapshot.last].clone());
                    network.push_back(Parcel(envelope, Some(transfer)));
                }
                Effect::InstallSnapshot(Snapshot { last, .. }) => {
                    *state = disk.files[&last].clone();
                    raft.snapshot_installed(last).expect("it was handed out");
                }
                Effect::CompactLog { up_to } => {
                    disk.log.retain(|entry| entry.id.index > up_to.index);
                    disk.base = up_to;
                }
                Effect::Outcome(..) | Effect::Event(_) => {} // Answer the client, or log it.
                other => unreachable!("{other:?}: nobody reads"),
            }
        }
    }
}

#[derive(Default)]
struct World {
    nodes: BTreeMap<NodeId, Node>,
    network: VecDeque<Parcel>,
}

impl World {
    /// Starts a node: as a member of a new cluster, as a new node of an existing one, or from its
    /// disk.
    fn start(&mut self, node: u64, mut disk: Disk, founders: Option<Membership>) {
        disk.boot += 1; // On a real disk, sync it first.
        let identity = Identity {
            cluster: ClusterId([1; 16]),
            member: member(node),
            boot: Boot(disk.boot),
        };
        let raft = match founders {
            Some(founders) => Raft::bootstrap(config(), identity, founders).expect("a founder"),
            None if disk.boot == 1 => Raft::join(config(), identity).expect("a good config"),
            None => Raft::recover(config(), disk.read(identity)).expect("what was written"),
        };
        let loaded = disk.snapshot.as_ref().map(|s| disk.files[&s.last].clone());
        let state = loaded.unwrap_or_default();
        self.nodes.insert(NodeId(node), Node { raft, disk, state });
    }

    /// Lets time pass, and delivers all messages.
    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            for node in self.nodes.values_mut() {
                node.raft.tick(1);
                node.drain(&mut self.network);
            }
            while let Some(parcel) = self.network.pop_front() {
                self.deliver(parcel);
            }
        }
    }

    fn deliver(&mut self, Parcel(envelope, transfer): Parcel) {
        let from = envelope.from.member.node;
        let transfer_id = transfer.as_ref().map(|(id, ..)| *id);
        let arrived = self.nodes.contains_key(&envelope.to.node);
        if let Some(node) = self.nodes.get_mut(&envelope.to.node) {
            // The file must be complete and durable before the core learns about the snapshot.
            let file = transfer.map(|(_, last, file)| (last, file));
            node.disk.files.extend(file);
            let _ = node.raft.receive(envelope); // A rejected envelope changes nothing.
            node.drain(&mut self.network);
        }
        if let (Some(id), Some(node)) = (transfer_id, self.nodes.get_mut(&from)) {
            node.raft.snapshot_transfer_ended(id, arrived);
            node.drain(&mut self.network);
        }
    }

    fn leader(&mut self) -> &mut Node {
        let leads = |node: &&mut Node| node.raft.role() == RoleName::Leader;
        self.nodes.values_mut().find(leads).expect("one leads")
    }

    fn write(&mut self, numbers: std::ops::Range<u32>) {
        for number in numbers {
            let batch = vec![number.to_string().into()];
            self.leader().raft.propose(batch).expect("it leads");
            self.run(20);
        }
    }

    fn change(&mut self, step: ChangeStep) {
        let raft = &mut self.leader().raft;
        let seen = raft.status().membership_at; // Refused if it has changed since.
        raft.change_membership(MembershipChange::of(step), seen)
            .expect("one change at a time");
        self.run(200);
    }
}

fn member(node: u64) -> MemberId {
    MemberId {
        node: NodeId(node),
        incarnation: Incarnation(1000 + node), // With a real disk, draw it at random and store it.
    }
}

fn config() -> Config {
    let mut config = Config::new(7);
    let policy = config.snapshots.insert(SnapshotPolicy::new());
    policy.entries_max = 10;
    policy.retained_entries = 3;
    config
}

pub(crate) fn main() {
    let founders = (1..=3).map(|node| (member(node), Default::default()));
    let founders = Membership::of_voters(founders).expect("three voters");
    let mut world = World::default();
    (1..=3).for_each(|node| world.start(node, Disk::default(), Some(founders.clone())));
    world.run(500);
    world.write(0..30);
    assert!(world.leader().disk.log.len() < 15); // The snapshot has the rest.

    // A new node starts empty. The leader sends it a snapshot, because its log no longer starts at
    // index 1.
    world.start(4, Disk::default(), None);
    world.change(ChangeStep::add(
        member(4),
        Default::default(),
        MemberRole::Promotable,
    ));
    let n4 = world.nodes[&NodeId(4)].raft.status();
    assert_eq!(n4.member_role, Some(MemberRole::Voter)); // It has caught up.

    // Remove a follower. It learns that it was removed.
    let leads = world.leader().raft.status().identity.member;
    let leaves = member(if leads == member(1) { 2 } else { 1 });
    world.change(ChangeStep::Remove(leaves));
    let removed = world.nodes.remove(&leaves.node).expect("it runs");
    assert_eq!(removed.raft.status().member_role, None);

    // The new node crashes, misses many commands, and restarts from its disk.
    let disk = world.nodes.remove(&NodeId(4)).expect("it runs").disk;
    world.write(30..60);
    world.start(4, disk, None);
    world.run(200);
    let all: Commands = (0..60).map(|n| n.to_string().into()).collect();
    for (id, node) in &world.nodes {
        assert_eq!(node.state, all);
        println!("n{id}: all of it; {} entries", node.disk.log.len());
    }
}
