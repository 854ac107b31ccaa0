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
struct Packet(Envelope, Option<Commands>);

struct Node {
    raft: Raft,
    disk: MemoryStorage,
    state: Commands,
}

impl Node {
    /// Carries out all pending effects of the node.
    fn drain_effects(&mut self, network: &mut VecDeque<Packet>) {
        while let Some(effect) = self.raft.next_effect() {
            self.handle_effect(effect, network)
                .expect("an error ends the process");
        }
    }

    fn handle_effect(
        &mut self,
        effect: Effect,
        network: &mut VecDeque<Packet>,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let Self { raft, disk, state } = self;
        match effect {
            Effect::Send(envelope) => network.push_back(Packet(envelope, None)),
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
                if let Message::InstallSnapshot { id, snapshot } = &envelope.message {
                    match disk.load_snapshot(snapshot.last)? {
                        Some(file) => network.push_back(Packet(envelope, Some(file))),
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
struct Cluster {
    nodes: BTreeMap<NodeId, Node>,
    network: VecDeque<Packet>,
}

impl Cluster {
    /// Starts a node: as a member of a new cluster, as a new node of an existing one, or from its
    /// disk.
    fn start(&mut self, node: u64, mut disk: MemoryStorage, initial_members: Option<Membership>) {
        let opened = Raft::open(
            config(),
            ClusterId([1; 16]),
            member(node),
            initial_members,
            &mut disk,
        );
        let Opened { raft, state } = opened.expect("what this driver wrote");
        let state = state.unwrap_or_default();
        self.nodes.insert(NodeId(node), Node { raft, disk, state });
    }

    /// Lets time pass, and delivers all messages.
    fn run_ticks(&mut self, ticks: u32) {
        for _ in 0..ticks {
            for node in self.nodes.values_mut() {
                node.raft.tick(1);
                node.drain_effects(&mut self.network);
            }
            while let Some(packet) = self.network.pop_front() {
                self.deliver(packet);
            }
        }
    }

    fn deliver(&mut self, Packet(envelope, file): Packet) {
        let arrived = self.nodes.contains_key(&envelope.to.node);
        if let Some(node) = self.nodes.get_mut(&envelope.to.node) {
            // The file must be complete and durable before the core learns about the snapshot.
            if let (Message::InstallSnapshot { snapshot, .. }, Some(file)) =
                (&envelope.message, file)
            {
                node.disk.save_snapshot(snapshot, &file).expect("disk");
            }
            let _ = node.raft.receive(envelope.clone()); // A rejected envelope changes nothing.
            node.drain_effects(&mut self.network);
        }

        if let Message::InstallSnapshot { id, .. } = envelope.message
            && let Some(sender) = self.nodes.get_mut(&envelope.from.member.node)
        {
            sender.raft.snapshot_transfer_ended(id, arrived);
            sender.drain_effects(&mut self.network);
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
            self.run_ticks(20);
        }
    }

    fn change_membership(&mut self, step: ChangeStep) {
        let raft = &mut self.leader().raft;
        let based_on = raft.status().membership_at; // The change is rejected if this is stale.
        raft.change_membership(MembershipChange::of(step), based_on)
            .expect("one change at a time");
        self.run_ticks(200);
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
    let initial_members = (1..=3).map(|node| (member(node), Default::default()));
    let initial_members = Membership::of_voters(initial_members).expect("three voters");
    let mut cluster = Cluster::default();
    (1..=3).for_each(|node| {
        cluster.start(
            node,
            MemoryStorage::default(),
            Some(initial_members.clone()),
        );
    });
    cluster.run_ticks(500);
    cluster.write(0..30);
    assert_eq!(cluster.leader().raft.term_at(Index(20)), None); // The log was compacted.

    // A new node starts empty. The leader sends it a snapshot, because its log no longer starts at
    // index 1.
    cluster.start(4, MemoryStorage::default(), None);
    cluster.change_membership(ChangeStep::add(
        member(4),
        Default::default(),
        MemberRole::Promotable,
    ));
    let n4 = cluster.nodes[&NodeId(4)].raft.status();
    assert_eq!(n4.member_role, Some(MemberRole::Voter)); // Node 4 has caught up.

    // Remove a follower. It learns that it was removed.
    let leader_id = cluster.leader().raft.status().identity.member;
    let leaving = member(if leader_id == member(1) { 2 } else { 1 });
    cluster.change_membership(ChangeStep::Remove(leaving));
    let removed = cluster.nodes.remove(&leaving.node).expect("it runs");
    assert_eq!(removed.raft.status().member_role, None);

    // The new node crashes, misses many commands, and restarts from its disk.
    let disk = cluster.nodes.remove(&NodeId(4)).expect("it runs").disk;
    cluster.write(30..60);
    cluster.start(4, disk, None);
    cluster.run_ticks(200);
    let all: Commands = (0..60).collect();
    for (id, node) in &cluster.nodes {
        assert_eq!(node.state, all);
        println!("n{id} has all commands");
    }
}
