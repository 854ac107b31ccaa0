//! A small cluster in one thread. Its disks can be delayed and crash, and its network can lose,
//! repeat and reorder messages. After every step, it checks the safety properties of the whole
//! cluster (paper fig. 3; I1 to I13 in `raft-kv/sim/src/invariants/mod.rs`).

#![allow(unreachable_pub)]

mod describe;
mod disk;
pub mod injected_messages;
mod membership_steps;
mod safety_checker;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;

use bytes::Bytes;
use raft_core::{
    Boot, ChangeStep, ClusterId, Config, Effect, Entry, Envelope, Event, HardState, Identity,
    Incarnation, LogId, MemberId, Membership, MembershipChange, Message, NodeId, Outcome, Payload,
    PersistJob, Raft, Recovered, RequestId, RoleName, Sender, Snapshot, Term, repair,
};

use describe::describe;
pub use describe::{describe_envelope, describe_membership};
pub use disk::{Disk, SnapshotContent};
pub use membership_steps::{format_nodes, parse_step};
pub use safety_checker::Checker;

pub const CLUSTER: ClusterId = ClusterId([7; 16]);

pub fn member(node: u64) -> MemberId {
    MemberId {
        node: NodeId(node),
        incarnation: Incarnation(node),
    }
}

pub fn membership(nodes: impl IntoIterator<Item = u64>) -> Membership {
    Membership::of_voters(nodes.into_iter().map(|node| (member(node), Bytes::new()))).unwrap()
}

/// The identity of a node at its first boot.
pub fn identity(node: u64) -> Identity {
    Identity {
        cluster: CLUSTER,
        member: member(node),
        boot: Boot(1),
    }
}

/// Settings with an election timeout of 10 ticks, and a heartbeat interval of 3.
pub fn short_timeouts(seed: u64) -> Config {
    let mut config = Config::new(seed);
    config.election_timeout_ticks = 10;
    config.heartbeat_ticks = 3;
    config
}

/// A message to node 1, from a node at its first boot.
pub fn envelope(from: u64, term: u64, message: Message) -> Envelope {
    Envelope {
        cluster: CLUSTER,
        from: Sender {
            member: member(from),
            boot: Boot(1),
        },
        to: member(1),
        term: Term(term),
        message,
    }
}

/// The id of a request of a node at its first boot.
pub fn request(number: u64) -> RequestId {
    RequestId {
        boot: Boot(1),
        number,
    }
}

/// The entry with this id, which is equal in all scripted logs.
pub fn scripted_entry(id: LogId) -> Entry {
    Entry {
        id,
        payload: Payload::Command(Bytes::from(id.to_string())),
    }
}

/// Snapshot work that the driver has not done yet.
pub enum SnapshotWork {
    /// Write a snapshot file with this content.
    Take(Snapshot, SnapshotContent),
    /// Install a snapshot with this content. The file was opened when the core asked for it.
    Install(Snapshot, SnapshotContent),
}

/// A copy of the disk and the boot number of a node, which a rollback restores.
#[derive(Clone)]
pub struct DiskCopy {
    disk: Disk,
    boot: u64,
}

pub struct Node {
    pub id: u64,
    /// Identifies the disk of the node. It equals the node id until the disk is lost.
    pub incarnation: u64,
    pub boot: u64,
    pub raft: Option<Raft>,
    pub disk: Disk,
    /// Writes that are not durable yet.
    pub pending_writes: VecDeque<PersistJob>,
    pub holds_writes: bool,
    /// Snapshot work that waits, because the driver is slow. Otherwise it is done at once.
    pub snapshot_work: VecDeque<SnapshotWork>,
    pub delays_snapshot_work: bool,
    pub applied: Vec<Entry>,
    /// The proposed commands that have no outcome yet.
    commands: BTreeSet<LogId>,
    /// The outcomes of proposals since the last start.
    pub outcomes: BTreeMap<LogId, Outcome>,
    pub reads: BTreeMap<u64, bool>,
    /// The events since the last start.
    pub events: Vec<Event>,
    /// Whether the node has stopped because of a fork.
    pub is_forked: bool,
    /// The error of the last request.
    pub last_rejection: Option<String>,
}

pub struct Cluster {
    pub config: Config,
    /// The membership before the first entry of a scripted log. None for a cluster that was
    /// bootstrapped.
    pub base_membership: Option<Membership>,
    pub nodes: BTreeMap<u64, Node>,
    pub in_flight: VecDeque<Envelope>,
    /// The snapshot files in the network.
    pub snapshots_in_flight: BTreeMap<(u64, RequestId), SnapshotContent>,
    /// Links that lose everything, as pairs of sender and receiver.
    pub cut_links: BTreeSet<(u64, u64)>,
    pub checker: Checker,
    traces_effects: bool,
    /// The effects and events since the last call of `take_trace`.
    pub trace: String,
}

impl Cluster {
    /// Creates nodes with these logs and terms. A log is a list of terms, from index 1 on.
    /// Unless the settings ask for a survey, the nodes know nothing of each other's logs.
    pub fn scripted(mut config: Config, logs: &[Vec<u64>], terms: &[u64]) -> Self {
        config.survey_timeout_ticks.get_or_insert(0);
        let mut cluster = Self::empty(config, Some(membership(1..=logs.len() as u64)));
        for (position, log) in logs.iter().enumerate() {
            let ids = (1..).zip(log).map(|(index, &term)| LogId::new(index, term));
            let log: Vec<Entry> = ids.map(scripted_entry).collect();
            let last = log.last().map_or(0, |entry| entry.id.term.0);
            let term = Term(terms.get(position).copied().unwrap_or(last).max(last));
            let disk = Disk {
                hard_state: HardState {
                    term,
                    ..HardState::default()
                },
                log,
                ..Disk::default()
            };
            let id = position as u64 + 1;
            cluster.nodes.insert(id, Node::new(id, disk));
            cluster.start(id);
        }
        cluster
    }

    /// Bootstraps a cluster with the nodes 1 to `count`.
    pub fn bootstrap_voters(config: Config, count: u64) -> Self {
        Self::bootstrap(config, count, 0)
    }

    /// Bootstraps a cluster with this many voters and learners. The voters have the lower ids.
    pub fn bootstrap(config: Config, voters: u64, learners: u64) -> Self {
        let ids = 1..=voters + learners;
        let mut parts = membership(ids.clone()).to_parts();
        parts.voters.retain(|node| node.0 <= voters);
        let first = Membership::from_parts(parts).unwrap();

        let mut cluster = Self::empty(config, None);
        for id in ids {
            let mut node = Node::new(id, Disk::default());
            node.boot = 1;
            let raft =
                Raft::bootstrap(cluster.config.clone(), node.identity(), first.clone()).unwrap();
            node.raft = Some(raft);
            cluster.nodes.insert(id, node);
            cluster.drain_effects(id);
        }
        cluster
    }

    fn empty(config: Config, base_membership: Option<Membership>) -> Self {
        Self {
            config,
            base_membership,
            nodes: BTreeMap::new(),
            in_flight: VecDeque::new(),
            snapshots_in_flight: BTreeMap::new(),
            cut_links: BTreeSet::new(),
            checker: Checker::default(),
            traces_effects: true,
            trace: String::new(),
        }
    }

    /// Leaves effects out of the trace, which saves time in long runs.
    pub fn without_trace(mut self) -> Self {
        self.traces_effects = false;
        self
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        self.nodes
            .get_mut(&id)
            .unwrap_or_else(|| panic!("there is no n{id}"))
    }

    pub fn raft(&mut self, id: u64) -> &mut Raft {
        self.node(id)
            .raft
            .as_mut()
            .unwrap_or_else(|| panic!("n{id} is down"))
    }

    pub fn is_up(&self, id: u64) -> bool {
        self.nodes[&id].raft.is_some()
    }

    pub fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// The leader of the latest term.
    pub fn leader(&self) -> Option<u64> {
        let term_if_leader = |node: &Node| {
            let raft = node.raft.as_ref()?;
            (raft.role() == RoleName::Leader).then_some((raft.term(), node.id))
        };
        let (_, id) = self.nodes.values().filter_map(term_if_leader).max()?;
        Some(id)
    }

    /// Starts a new node with an empty disk.
    pub fn join(&mut self, id: u64, incarnation: u64) {
        assert!(!self.nodes.contains_key(&id), "n{id} exists; wipe it first");
        let mut node = Node::new(id, Disk::default());
        node.incarnation = incarnation;
        node.boot = 1;
        node.raft = Some(Raft::join(self.config.clone(), node.identity()).unwrap());
        self.nodes.insert(id, node);
        self.drain_effects(id);
    }

    /// A node loses its disk, and returns with another incarnation.
    pub fn wipe(&mut self, id: u64, incarnation: u64) {
        self.checker.forget_node(id);
        self.nodes.remove(&id);
        self.join(id, incarnation);
    }

    /// A node loses its disk, and bootstraps a cluster with the same id as its only voter.
    pub fn wipe_and_bootstrap(&mut self, id: u64, incarnation: u64) {
        self.wipe(id, incarnation);
        let config = self.config.clone();
        let node = self.node(id);
        let voters = Membership::of_voters([(node.member(), Bytes::new())]).unwrap();
        node.raft = Some(Raft::bootstrap(config, node.identity(), voters).unwrap());
        self.drain_effects(id);
    }

    /// Starts a node from its disk.
    pub fn start(&mut self, id: u64) {
        let config = self.config.clone();
        let base = self
            .base_membership
            .clone()
            .filter(|base| base.contains(member(id)));
        let node = self.node(id);
        assert!(node.raft.is_none(), "n{id} is up");
        let stored = node.identity();
        node.boot += 1;
        node.applied = node
            .disk
            .snapshot_content()
            .map_or(Vec::new(), |content| content.to_vec());
        node.outcomes.clear();
        node.reads.clear();
        node.events.clear();
        node.last_rejection = None;
        node.is_forked = false;

        let snapshot = node.disk.snapshot.clone().or_else(|| {
            Some(Snapshot {
                last: LogId::ZERO,
                membership: base?,
                membership_at: LogId::ZERO,
            })
        });
        let mut recovered = Recovered::new(stored, node.disk.hard_state, snapshot);
        for entry in &node.disk.log {
            recovered.push(entry).unwrap();
        }
        let applied = recovered.snapshot_end();
        node.raft = Some(Raft::recover(config, node.identity(), recovered, applied).unwrap());
        self.drain_effects(id);
    }

    /// Crashes a node. The first `kept` pending writes reach the disk, each of them completely.
    pub fn crash(&mut self, id: u64, kept: usize) {
        let node = self.node(id);
        node.raft = None;
        for job in node.pending_writes.drain(..).take(kept) {
            node.disk.write(&job);
        }
        node.holds_writes = false;
        node.delays_snapshot_work = false;
        node.snapshot_work.clear();
        let _ = writeln!(self.trace, "n{id} crashes");
        self.checker.forget_node(id);
    }

    /// Corrupts the disk of a node that is down. The disk keeps the entries up to `kept`. If these
    /// do not reach its snapshot, it loses everything.
    pub fn corrupt_disk(&mut self, id: u64, kept: u64, knows_end: bool) {
        let node = self.node(id);
        assert!(node.raft.is_none(), "n{id} is up");
        let member = node.member();
        let before = node.disk.clone();
        node.disk.corrupt(kept, knows_end);
        self.checker.disks_before_corruption.push((member, before));
    }

    /// Copies the disk of a node, as a snapshot of its virtual machine does.
    pub fn copy_disk(&self, id: u64) -> DiskCopy {
        let node = &self.nodes[&id];
        DiskCopy {
            disk: node.disk.clone(),
            boot: node.boot,
        }
    }

    /// Replaces the disk of a node that is down with an old copy.
    pub fn roll_back(&mut self, id: u64, copy: DiskCopy) {
        let node = self.node(id);
        assert!(node.raft.is_none(), "n{id} is up");
        node.boot = copy.boot;
        let member = node.member();
        let before = std::mem::replace(&mut node.disk, copy.disk);

        let terms = self.nodes.values().map(|node| node.disk.hard_state.term);
        let latest = terms.max().unwrap();
        self.checker.record_rollback(member, before, latest);

        // A real driver draws a seed at each start.
        self.config.seed = self.config.seed.wrapping_add(1);
    }

    /// Offers a node the entry at `index` of a disk, or the snapshot that covers it. Returns
    /// whether the node took it.
    pub fn repair(&mut self, id: u64, from: &Disk, index: u64) -> bool {
        let is_taken = match (from.entry(index), &from.snapshot, from.snapshot_content()) {
            (Some(entry), ..) => {
                let prev = from.entry(index - 1).map_or(from.base, |prev| prev.id);
                repair::repair_entries(self.raft(id), prev, vec![entry.clone()].into())
            }
            (None, Some(snapshot), Some(content)) => {
                let is_taken = repair::repair_snapshot(self.raft(id), snapshot.clone());
                if is_taken {
                    self.node(id)
                        .disk
                        .snapshot_files
                        .insert(snapshot.last, content.clone());
                }
                is_taken
            }
            _ => false,
        };
        self.drain_effects(id);
        is_taken
    }

    pub fn tick(&mut self, id: u64, ticks: u32) {
        self.raft(id).tick(ticks);
        self.drain_effects(id);
    }

    pub fn propose(
        &mut self,
        id: u64,
        values: &[&str],
    ) -> Result<Vec<LogId>, raft_core::ProposeError> {
        let batch = values
            .iter()
            .map(|value| Bytes::copy_from_slice(value.as_bytes()))
            .collect();
        let ids = self.raft(id).propose(batch)?;
        for proposal in ids.iter() {
            self.checker.record_proposal(id, proposal.entry);
            self.node(id).commands.insert(proposal.entry);
        }
        self.drain_effects(id);
        Ok(ids.iter().map(|id| id.entry).collect())
    }

    pub fn read(&mut self, id: u64) -> Result<u64, raft_core::ReadError> {
        let read = self.raft(id).read()?;
        self.checker.record_read(id, read.number);
        self.drain_effects(id);
        Ok(read.number)
    }

    /// Requests a change of the membership at `expect`, or of the one in force on node `id`.
    pub fn change_membership(
        &mut self,
        id: u64,
        steps: Vec<ChangeStep>,
        expect: Option<LogId>,
    ) -> Result<LogId, raft_core::ChangeError> {
        let raft = self.raft(id);
        let expect = expect.unwrap_or_else(|| raft.status().membership_at);
        let change = raft.change_membership(MembershipChange { steps }, expect)?;
        self.checker.record_proposal(id, change.entry);
        self.drain_effects(id);
        Ok(change.entry)
    }

    pub fn transfer(
        &mut self,
        id: u64,
        to: Option<u64>,
    ) -> Result<NodeId, raft_core::TransferError> {
        let to = self.raft(id).transfer_leadership(to.map(NodeId))?;
        self.drain_effects(id);
        Ok(to)
    }

    /// Completes the oldest `count` writes of a node.
    pub fn complete_writes(&mut self, id: u64, count: usize) {
        let node = self.node(id);
        let mut last = None;
        for job in node
            .pending_writes
            .drain(..count.min(node.pending_writes.len()))
        {
            node.disk.write(&job);
            last = Some(job.id);
        }
        if let Some(job) = last {
            self.raft(id).persisted(job).unwrap();
            self.drain_effects(id);
        }
    }

    /// Delivers a message, or loses it if the link is cut.
    pub fn deliver(&mut self, envelope: Envelope) {
        let from = envelope.from.member.node.0;
        let to = envelope.to.node.0;
        if self.cut_links.contains(&(from, to))
            || self.nodes.get(&to).is_none_or(|node| node.raft.is_none())
        {
            self.lose_message(&envelope);
            return;
        }
        let Message::InstallSnapshot { id, snapshot } = &envelope.message else {
            if let Err(rejected) = self.raft(to).receive(envelope) {
                let _ = writeln!(self.trace, "n{to} rejects: {rejected}");
            }
            return self.drain_effects(to);
        };
        // The complete file is stored first. It is deleted again if the core does not record the
        // snapshot.
        let id = *id;
        let last = snapshot.last;
        let content = self.snapshots_in_flight.get(&(from, id)).cloned();
        let had_file = self.nodes[&to].disk.snapshot_files.contains_key(&last);
        if let (false, Some(content)) = (had_file, content) {
            self.node(to).disk.snapshot_files.insert(last, content);
        }
        let result = self.raft(to).receive(envelope);
        if let Err(rejected) = &result {
            let _ = writeln!(self.trace, "n{to} rejects: {rejected}");
        }
        self.drain_effects(to);
        let node = self.node(to);
        let is_this_snapshot = |snapshot: &Snapshot| snapshot.last == last;
        let jobs = || {
            node.pending_writes
                .iter()
                .filter_map(|job| job.snapshot.as_ref())
        };
        if !had_file
            && !node
                .disk
                .snapshot
                .iter()
                .chain(jobs())
                .any(is_this_snapshot)
        {
            node.disk.snapshot_files.remove(&last);
        }
        self.report_snapshot_transfer_ended(from, id, result.is_ok());
    }

    /// Loses a message. The sender of a snapshot notices this.
    pub fn lose_message(&mut self, envelope: &Envelope) {
        if let Message::InstallSnapshot { id, .. } = envelope.message {
            self.report_snapshot_transfer_ended(envelope.from.member.node.0, id, false);
        }
    }

    fn report_snapshot_transfer_ended(&mut self, sender: u64, id: RequestId, sent: bool) {
        let up = self
            .nodes
            .get(&sender)
            .is_some_and(|node| node.boot == id.boot.0);
        if up && self.is_up(sender) {
            self.raft(sender).snapshot_transfer_ended(id, sent);
            self.drain_effects(sender);
        }
    }

    /// Does the oldest snapshot work of a slow driver. With `succeeds` false, taking the snapshot
    /// fails.
    pub fn do_snapshot_work(&mut self, id: u64, succeeds: bool) {
        self.complete_oldest_snapshot_work(id, succeeds);
        self.drain_effects(id);
    }

    /// Whether the next snapshot work is an installation, which must not fail.
    pub fn is_install_next(&self, id: u64) -> bool {
        matches!(
            self.nodes[&id].snapshot_work.front(),
            Some(SnapshotWork::Install(..))
        )
    }

    fn complete_oldest_snapshot_work(&mut self, id: u64, succeeds: bool) {
        let Self { nodes, checker, .. } = self;
        let node = nodes.get_mut(&id).unwrap();
        match node.snapshot_work.pop_front() {
            Some(SnapshotWork::Take(snapshot, content)) => {
                if succeeds {
                    checker.snapshots_taken += 1;
                    node.disk.snapshot_files.insert(snapshot.last, content);
                }
                let raft = node.raft.as_mut().unwrap();
                if succeeds {
                    raft.snapshot_taken(snapshot.last).unwrap();
                } else {
                    raft.snapshot_failed(snapshot.last).unwrap();
                }
            }
            Some(SnapshotWork::Install(snapshot, content)) => {
                let content = content.to_vec();
                assert!(content.len() >= node.applied.len(), "n{id} goes back");
                node.applied = content;
                checker.snapshots_installed += 1;
                let raft = node.raft.as_mut().unwrap();
                raft.snapshot_installed(snapshot.last).unwrap();
                checker.check_apply(id, &node.applied);
            }
            None => {}
        }
    }

    /// Delivers messages until there are none.
    pub fn deliver_all(&mut self) {
        let mut budget = 100_000;
        while let Some(envelope) = self.in_flight.pop_front() {
            self.deliver(envelope);
            budget -= 1;
            assert!(budget > 0, "the cluster does not come to rest");
        }
    }

    /// Lets ticks pass on all nodes, and delivers all messages after each.
    pub fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            for id in self.ids() {
                self.tick(id, 1);
            }
            self.deliver_all();
        }
    }

    /// Runs until a node leads, and returns it.
    pub fn run_until_leader(&mut self) -> u64 {
        for _ in 0..1000 {
            if let Some(leader) = self.leader() {
                return leader;
            }
            self.run(1);
        }
        panic!("no leader");
    }

    /// Handles all effects, then checks the cluster.
    pub fn drain_effects(&mut self, id: u64) {
        loop {
            let Some(node) = self.nodes.get_mut(&id) else {
                return;
            };
            let Some(effect) = node.raft.as_mut().and_then(Raft::next_effect) else {
                break;
            };
            if self.traces_effects {
                trace_effect(&mut self.trace, id, &effect);
            }
            match effect {
                Effect::Send(envelope) => {
                    self.checker.check_send(&self.nodes[&id], &envelope);
                    self.in_flight.push_back(envelope);
                }
                Effect::Persist(job) => {
                    node.pending_writes.push_back(job);
                    if !node.holds_writes {
                        let job = node.pending_writes.pop_front().unwrap();
                        let raft = node.raft.as_mut().unwrap();
                        node.disk.write(&job);
                        raft.persisted(job.id).unwrap();
                    }
                }
                Effect::Apply(job) => self.apply_entries(id, job),
                Effect::FetchLog(job) => node.fetch(job),
                Effect::Outcome(proposal, outcome) => {
                    self.checker.check_outcome(id, proposal.entry, outcome);
                    let is_command = node.commands.remove(&proposal.entry);
                    if is_command && outcome != Outcome::Unknown {
                        let mut applied = node.applied.iter().rev();
                        assert!(
                            applied.any(|entry| entry.id == proposal.entry),
                            "n{id} reports {} as committed before it applies it",
                            proposal.entry
                        );
                    }
                    let earlier_outcome = node.outcomes.insert(proposal.entry, outcome);
                    assert!(
                        earlier_outcome.is_none(),
                        "n{id}: two outcomes for proposal {}",
                        proposal.entry
                    );
                }
                Effect::ReadReady(read) => {
                    node.reads.insert(read.number, true);
                    let applied = node.raft.as_ref().unwrap().status().applied;
                    self.checker.check_read(id, read.number, applied);
                }
                Effect::ReadFailed(read) => {
                    node.reads.insert(read.number, false);
                }
                Effect::SendSnapshot(envelope) => self.send_snapshot(id, envelope),
                Effect::TakeSnapshot(snapshot) => {
                    let content = SnapshotContent::new(node.applied.clone());
                    Checker::check_snapshot(id, &snapshot, &content, self.base_membership.as_ref());
                    node.snapshot_work
                        .push_back(SnapshotWork::Take(snapshot, content));
                }
                Effect::InstallSnapshot(snapshot) => {
                    let marked = node.disk.snapshot.as_ref();
                    assert_eq!(marked, Some(&snapshot), "n{id} installs what is not marked");
                    let content = node.disk.snapshot_content().unwrap().clone();
                    node.snapshot_work
                        .push_back(SnapshotWork::Install(snapshot, content));
                }
                Effect::CompactLog { up_to } => node.disk.compact(up_to.index),
                Effect::Forked(fork) => {
                    assert!(self.checker.allows_forks, "n{id} stops: {fork}");
                    node.is_forked = true;
                }
                Effect::Event(event) => node.events.push(event),
            }
            if !self.nodes[&id].delays_snapshot_work {
                self.complete_oldest_snapshot_work(id, true);
            }
        }
        if !self.checker.allows_forks {
            self.checker.check_node(id, &self.nodes);
        }
    }

    fn apply_entries(&mut self, id: u64, job: raft_core::ApplyJob) {
        let node = self.nodes.get_mut(&id).unwrap();
        let last = job.entries.last().unwrap().id.index;
        self.checker.check_apply(id, &job.entries);
        assert!(
            self.config.state_machine == raft_core::StateMachineKind::InMemory
                || job.entries.iter().all(|entry| node.disk.holds(entry.id)),
            "n{id} applies entries that are not on its disk"
        );
        node.applied.extend(job.entries);
        node.raft.as_mut().unwrap().applied(last).unwrap();
    }

    fn send_snapshot(&mut self, id: u64, envelope: Envelope) {
        let Message::InstallSnapshot {
            id: transfer,
            snapshot,
        } = &envelope.message
        else {
            panic!("n{id} sends {envelope:?} as a snapshot");
        };
        let node = &self.nodes[&id];
        let content = if self.config.snapshots.is_some_and(|policy| policy.on_demand) {
            SnapshotContent::new(node.applied.clone())
        } else {
            node.disk.snapshot_files[&snapshot.last].clone()
        };
        Checker::check_snapshot(id, snapshot, &content, self.base_membership.as_ref());
        self.snapshots_in_flight.insert((id, *transfer), content);
        self.checker.check_send(&self.nodes[&id], &envelope);
        self.in_flight.push_back(envelope);
    }

    pub fn take_trace(&mut self) -> String {
        std::mem::take(&mut self.trace)
    }
}

fn trace_effect(trace: &mut String, id: u64, effect: &Effect) {
    let line = describe(id, effect);
    if !line.is_empty() {
        let _ = writeln!(trace, "{line}");
    }
}

impl Node {
    fn new(id: u64, disk: Disk) -> Self {
        Self {
            id,
            incarnation: id,
            boot: 0,
            raft: None,
            disk,
            pending_writes: VecDeque::new(),
            holds_writes: false,
            snapshot_work: VecDeque::new(),
            delays_snapshot_work: false,
            applied: Vec::new(),
            commands: BTreeSet::new(),
            outcomes: BTreeMap::new(),
            reads: BTreeMap::new(),
            events: Vec::new(),
            is_forked: false,
            last_rejection: None,
        }
    }

    fn fetch(&mut self, job: raft_core::FetchJob) {
        let base = self.disk.base.index;
        let wanted = (job.from.0..=job.to.0).filter(|_| job.from > base);
        let entries = wanted
            .map_while(|index| self.disk.entry(index).cloned())
            .collect();
        self.raft.as_mut().unwrap().fetched(job.id, entries);
    }

    pub fn member(&self) -> MemberId {
        MemberId {
            node: NodeId(self.id),
            incarnation: Incarnation(self.incarnation),
        }
    }

    fn identity(&self) -> Identity {
        Identity {
            cluster: CLUSTER,
            member: self.member(),
            boot: Boot(self.boot),
        }
    }
}
