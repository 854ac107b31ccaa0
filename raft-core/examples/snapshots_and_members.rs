//! Snapshots, and nodes that join, leave and restart.
//!
//! Everything runs in one thread. The network is a queue, and a disk is a value that survives its
//! node. Run it with `cargo run -p raft-core --example snapshots_and_members`.

#![allow(clippy::indexing_slicing)] // A missing item is a bug in this file.
use raft_core::*;
use std::collections::{BTreeMap, VecDeque};

/// The state machine is the bytes of all commands, and so is a snapshot file.
type Commands = Vec<u8>;

/// An envelope in the network. A snapshot comes with its file.
struct Parcel(Envelope, Option<Commands>);

struct Node {
    raft: Raft,
    disk: MemoryStorage,
    state: Commands,
}

impl Node {
    /// Carries out all pending effects of the node.
    fn drain(&mut self, network: &mut VecDeque<Parcel>) {
        while let Some(effect) = self.raft.next_effect() {
            self.run(effect, network)
                .expect("an error ends the process");
        }
    }

    fn run(
        &mut self,
        effect: Effect,
        network: &mut VecDeque<Parcel>,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let Self { raft, disk, state } = self;
        match effect {
            Effect::Send(envelope) => network.push_back(Parcel(envelope, None)),
            Effect::Persist(job) => {
                disk.persist(&job)?;
                raft.persisted(job.id)?;
            }
            Effect::Apply(job) => {
                for entry in job.entries {
                    if let Payload::Command(command) = entry.payload {
                        state.extend(command);
                    }
                    raft.applied(entry.id.index)?;
                }
            }
            Effect::FetchLog(job) => raft.fetched(job.id, disk.fetch(&job)?),
            Effect::TakeSnapshot(snapshot) => {
                disk.save_snapshot(&snapshot, state)?; // Saving may take long.
                raft.snapshot_taken(snapshot.last)?;
            }
            Effect::SendSnapshot(envelope) => {
                if let Message::SnapshotRequest { id, snapshot } = &envelope.message {
                    match disk.load_snapshot(snapshot.last)? {
                        Some(file) => network.push_back(Parcel(envelope, Some(file))),
                        None => raft.snapshot_transfer_ended(*id, false),
                    }
                }
            }
            Effect::InstallSnapshot(snapshot) => {
                *state = disk
                    .load_snapshot(snapshot.last)?
                    .ok_or("the snapshot is missing")?;
                raft.snapshot_installed(snapshot.last)?;
            }
            Effect::CompactLog { up_to } => disk.compact(up_to)?,
            Effect::Outcome(..) | Effect::Event(_) => {} // Reply to the client, or log the event.
            other => unreachable!("{other:?}: nobody reads"),
        }
        Ok(())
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
    fn start(&mut self, node: u64, mut disk: MemoryStorage, founders: Option<Membership>) {
        let opened = Raft::open(
            config(),
            ClusterId([1; 16]),
            member(node),
            founders,
            &mut disk,
        );
        let Opened { raft, state } = opened.expect("what this driver wrote");
        let state = state.unwrap_or_default();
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

    fn deliver(&mut self, Parcel(envelope, file): Parcel) {
        let arrived = self.nodes.contains_key(&envelope.to.node);
        if let Some(node) = self.nodes.get_mut(&envelope.to.node) {
            // The file must be complete and durable before the core learns about the snapshot.
            if let (Message::SnapshotRequest { snapshot, .. }, Some(file)) =
                (&envelope.message, file)
            {
                node.disk.save_snapshot(snapshot, &file).expect("disk");
            }
            let _ = node.raft.receive(envelope.clone()); // A rejected envelope changes nothing.
            node.drain(&mut self.network);
        }

        if let Message::SnapshotRequest { id, .. } = envelope.message
            && let Some(sender) = self.nodes.get_mut(&envelope.from.member.node)
        {
            sender.raft.snapshot_transfer_ended(id, arrived);
            sender.drain(&mut self.network);
        }
    }

    fn leader(&mut self) -> &mut Node {
        let leads = |node: &&mut Node| node.raft.role() == RoleName::Leader;
        self.nodes.values_mut().find(leads).expect("one leads")
    }

    fn write(&mut self, numbers: std::ops::Range<u8>) {
        for number in numbers {
            let batch = vec![vec![number].into()];
            self.leader().raft.propose(batch).expect("it leads");
            self.run(20);
        }
    }

    fn change(&mut self, step: ChangeStep) {
        let raft = &mut self.leader().raft;
        let seen = raft.status().membership_at; // The change is rejected if this is stale.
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
    (1..=3).for_each(|node| world.start(node, MemoryStorage::default(), Some(founders.clone())));
    world.run(500);
    world.write(0..30);
    assert_eq!(world.leader().raft.term_at(Index(20)), None); // The log was compacted.

    // A new node starts empty. The leader sends it a snapshot, because its log no longer starts at
    // index 1.
    world.start(4, MemoryStorage::default(), None);
    world.change(ChangeStep::add(
        member(4),
        Default::default(),
        MemberRole::Promotable,
    ));
    let n4 = world.nodes[&NodeId(4)].raft.status();
    assert_eq!(n4.member_role, Some(MemberRole::Voter)); // Node 4 has caught up.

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
    let all: Commands = (0..60).collect();
    for (id, node) in &world.nodes {
        assert_eq!(node.state, all);
        println!("n{id} has all commands");
    }
}
