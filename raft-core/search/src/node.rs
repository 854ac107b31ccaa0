//! One node: the real core with a disk and pending writes. Each step checks that the node reports
//! only what is on its disk.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use raft_core::test_hooks::{Permutation, RequestNumbers};
use raft_core::{
    AppendResult, Boot, ClusterId, Config, Effect, Entry, Envelope, HardState, Identity,
    Incarnation, Index, JobId, LogId, MemberId, Membership, MembershipChange, Message, NodeId,
    PersistJob, Raft, Recovered, RoleName, Snapshot, Term,
};

/// The election timeout in ticks. It is as short as possible, because the search only needs that it
/// passes.
const TIMEOUT: u32 = 6;
const HEARTBEAT: u32 = 2;

/// The member with this position in a new cluster.
pub fn member(node: usize) -> MemberId {
    MemberId {
        node: NodeId(node as u64),
        incarnation: Incarnation(node as u64),
    }
}

/// Settings for the search. Disks may be arbitrarily slow, and only one `AppendEntries` with one
/// entry is in flight at a time.
pub fn config() -> Config {
    let mut config = Config::new(0);
    config.election_timeout_ticks = TIMEOUT;
    config.heartbeat_ticks = HEARTBEAT;
    config.disk_stall_ticks = u32::MAX;
    // Only a node that was rolled back needs the survey. See `Node::restart`.
    config.survey_timeout_ticks = Some(0);
    config.batch_bytes_max = 1;
    config.inflight_appends_max = 1;
    // Entries that are durable and applied are read from disk, as after a restart.
    config.log_cache_bytes_max = 1;
    // A state machine in memory applies the same entries as one on disk, but sooner.
    config.state_machine = raft_core::StateMachineKind::InMemory;
    config
}

/// The durable data of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Disk {
    pub hard_state: HardState,
    pub log: Vec<Entry>,
}

impl Disk {
    pub fn write(&mut self, job: &PersistJob) {
        if let Some(hard_state) = job.hard_state {
            self.hard_state = hard_state;
        }
        if let Some(from) = job.truncate_from {
            self.log.truncate(from.0 as usize - 1);
        }
        self.log.extend(job.entries.iter().cloned());
    }

    /// Keeps the first entries, with the hard state that a repair would store.
    fn corrupt(&mut self, kept: usize, knows_end: bool) {
        let last = self.log.last().map_or(LogId::ZERO, |entry| entry.id);
        self.log.truncate(kept);

        let state = self.hard_state;
        let fallback = self.hard_state.fallback();
        // The real fallback skips many terms. Skipping none is enough, and needs fewer states.
        let term = fallback.term.min(state.term.next());
        self.hard_state = if knows_end {
            state.after_corruption(last)
        } else {
            HardState {
                term,
                claim: fallback.claim.map(|claim| LogId { term, ..claim }),
                ..fallback
            }
        };
    }
}

/// A node with its disk and its pending writes. Equal nodes are stored only once.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Node {
    pub raft: Raft,
    pub disk: Disk,
    /// Writes that are not durable yet.
    pub jobs: Vec<PersistJob>,
    pub rollback: Rollback,
}

/// Whether the disk of a node returns to an earlier content. That happens at most once.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Rollback {
    Never,
    /// The disk may return to any of these copies. There is one from before each write.
    Possible(Vec<Disk>),
    Done {
        surveys: bool,
    },
}

/// An input of a node: a message, a completed write, a timeout, a request or a fault.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// A message arrives.
    Deliver(Box<Envelope>),
    /// The oldest write becomes durable.
    Persist,
    /// The node crashes after some of its oldest writes have reached the disk, and restarts.
    Restart {
        kept: usize,
    },
    /// The node is disconnected for an election timeout.
    Silence,
    /// The node is disconnected until it starts an election.
    Timeout,
    /// A response with a later term arrives.
    LearnTerm(Term),
    /// The leader sends its next heartbeats.
    Heartbeat,
    Propose,
    Read,
    Change(MembershipChange),
    /// The node loses its disk, and returns as a new node that waits to be added.
    Wipe,
    /// The node crashes, and corruption leaves this many entries of its log.
    Corrupt {
        kept: usize,
        knows_end: bool,
    },
    /// The node crashes, and restarts from the copy of its disk that has this position.
    RollBack {
        copy: usize,
        surveys: bool,
    },
    /// The node asks the voters again that have not responded to its survey.
    RepeatSurvey,
}

impl Input {
    /// Whether the node continues as a new process.
    pub fn restarts(&self) -> bool {
        matches!(
            self,
            Self::Restart { .. } | Self::Wipe | Self::Corrupt { .. } | Self::RollBack { .. }
        )
    }
}

/// Parts of a node's state that the search removes.
#[derive(Clone, Copy)]
pub struct ForgottenState {
    /// That the node has heard from its leader recently.
    pub leader_contact: bool,
    /// Held rejections of votes, duplicates, and which `AppendEntries` a response belongs to.
    pub rejections: bool,
}

/// The result of a step.
#[derive(Clone, Debug)]
pub struct Output {
    pub node: Node,
    /// How the requests of the node were renamed.
    pub numbers: RequestNumbers,
    pub sent: Vec<Envelope>,
    /// The number of reads that were served.
    pub reads: usize,
    /// The violation, if there was one.
    pub violation: Option<String>,
}

impl Node {
    /// Starts a node from a disk. `base` is the first membership of its cluster.
    pub fn start(id: MemberId, base: &Membership, disk: Disk, rollback: Rollback) -> Self {
        let raft = recover(config(), id, Some(base), &disk);
        let jobs = Vec::new();
        let mut node = Self {
            raft,
            disk,
            jobs,
            rollback,
        };
        let mut effects = Effects::default();
        node.drain(&mut effects);

        node.canonicalize();
        node
    }

    pub fn member(&self) -> MemberId {
        self.raft.status().identity.member
    }

    /// The log, including pending writes.
    pub fn log(&self) -> Vec<Entry> {
        let mut disk = self.disk.clone();
        self.jobs.iter().for_each(|job| disk.write(job));
        disk.log
    }

    /// The earlier contents to which the disk may be rolled back.
    pub fn disk_copies(&self) -> &[Disk] {
        match &self.rollback {
            Rollback::Possible(copies) => copies,
            Rollback::Never | Rollback::Done { .. } => &[],
        }
    }

    fn surveys(&self) -> bool {
        self.rollback == Rollback::Done { surveys: true }
    }

    pub fn forget(&mut self, forgotten: ForgottenState) {
        if forgotten.leader_contact {
            self.raft.forget_leader_contact();
        }
        if forgotten.rejections {
            self.raft.drop_rejections_and_duplicates();
        }
    }

    /// This node with its cluster's nodes exchanged.
    pub fn permuted(&self, permutation: &Permutation) -> Self {
        let mut node = self.clone();
        node.raft.permute(permutation);

        let mut states = vec![&mut node.disk.hard_state];
        let jobs = node.jobs.iter_mut();
        states.extend(jobs.filter_map(|job| job.hard_state.as_mut()));
        if let Rollback::Possible(copies) = &mut node.rollback {
            states.extend(copies.iter_mut().map(|copy| &mut copy.hard_state));
        }
        for state in states {
            state.voted_for = state.voted_for.map(|vote| permutation.member(vote));
        }

        node
    }

    /// Handles an input. Returns none if it is impossible now.
    pub fn step(
        &self,
        input: &Input,
        base: Option<&Membership>,
        forgets: ForgottenState,
    ) -> Option<Output> {
        let mut node = self.clone();
        let mut effects = Effects::default();
        let ran = catch_unwind(AssertUnwindSafe(|| {
            let happened = node.handle_input(input, base, &mut effects);
            node.forget(forgets);
            let numbers = happened.then(|| node.canonicalize());
            numbers.inspect(|_| {
                effects.check_pre_vote_changes_nothing(self, &node, input);
                effects.check_disk(self, &node, input);
            })
        }));

        let numbers = match ran {
            Ok(numbers) => numbers?,
            // A panic is reported like any other violation, with the path that leads to it.
            Err(panic) => {
                let text = panic
                    .downcast_ref::<String>()
                    .map(String::as_str)
                    .or(panic.downcast_ref::<&str>().copied());
                effects.violation = Some(format!("panic: {}", text.unwrap_or("?")));
                node = self.clone();
                RequestNumbers::default()
            }
        };

        Some(Output {
            node,
            numbers,
            sent: effects.sent,
            reads: effects.reads,
            violation: effects.violation,
        })
    }

    fn handle_input(
        &mut self,
        input: &Input,
        base: Option<&Membership>,
        effects: &mut Effects,
    ) -> bool {
        match input {
            Input::Deliver(envelope) => self.deliver(envelope),
            Input::Persist => {
                if self.jobs.is_empty() {
                    return false;
                }

                let job = self.complete_write();
                self.raft.persisted(job).unwrap();
            }
            Input::Restart { kept } => {
                if *kept > self.jobs.len() {
                    return false;
                }

                for _ in 0..*kept {
                    self.complete_write();
                }
                self.restart(base);
            }
            Input::Corrupt { kept, knows_end } => {
                self.disk.corrupt(*kept, *knows_end);
                self.restart(base);
            }
            Input::RollBack { copy, surveys } => {
                self.disk = self.disk_copies()[*copy].clone();
                self.rollback = Rollback::Done { surveys: *surveys };
                self.restart(base);
            }
            // In a canonical state, the requests are always due.
            Input::RepeatSurvey => self.raft.tick(0),
            Input::Silence => {
                self.tick(TIMEOUT, effects, |_| false);
                self.raft.forget_leader_contact();
            }
            Input::Timeout => {
                if !self.tick_until_campaign(effects) {
                    return false;
                }
            }
            Input::LearnTerm(term) => self.raft.observe_term(*term),
            Input::Heartbeat => {
                if self.raft.status().role != RoleName::Leader {
                    return false;
                }
                self.raft.tick(HEARTBEAT);
            }
            Input::Propose => {
                let value = Bytes::from_static(b"command");
                if self.raft.propose(vec![value]).is_err() {
                    return false;
                }
            }
            Input::Read => {
                if self.raft.read().is_err() {
                    return false;
                }
            }
            Input::Change(change) => {
                let at = self.raft.status().membership_at;
                if self.raft.change_membership(change.clone(), at).is_err() {
                    return false;
                }
            }
            Input::Wipe => self.wipe(),
        }

        self.drain(effects);
        true
    }

    fn deliver(&mut self, envelope: &Envelope) {
        // The core may reject the message. Then nothing has changed.
        let _ = self.raft.receive(envelope.clone());

        // A follower that has caught up ends its survey at the next tick, which may come at once.
        if self.surveys() && self.raft.status().role == RoleName::Follower {
            self.raft.tick(0);
        }
    }

    /// Makes the oldest write durable.
    fn complete_write(&mut self) -> JobId {
        if let Rollback::Possible(copies) = &mut self.rollback {
            copies.push(self.disk.clone());
        }

        let job = self.jobs.remove(0);
        self.disk.write(&job);
        job.id
    }

    /// Starts the node again from its disk. Pending writes are lost.
    fn restart(&mut self, base: Option<&Membership>) {
        let mut config = config();
        if self.surveys() {
            config.survey_timeout_ticks = Some(u32::MAX);
        }

        let member = self.member();
        let base = base.filter(|base| base.contains(member));
        self.raft = recover(config, member, base, &self.disk);
        self.jobs.clear();
    }

    fn wipe(&mut self) {
        let node = self.member().node;
        // A new data directory has a new incarnation.
        let incarnation = Incarnation(100 + node.0);
        let id = identity(MemberId { node, incarnation });
        self.raft = Raft::join(config(), id).unwrap();
        self.disk = Disk::default();
        self.jobs.clear();
    }

    /// Lets time pass until the node starts an election. Returns whether it did.
    fn tick_until_campaign(&mut self, effects: &mut Effects) -> bool {
        let before = self.raft.status().term;
        let campaigns = |raft: &Raft| {
            let status = raft.status();
            status.role == RoleName::PreCandidate || status.term > before
        };

        self.tick(4 * TIMEOUT, effects, campaigns);
        campaigns(&self.raft)
    }

    /// Lets time pass. Only the messages at the end are kept.
    fn tick(&mut self, ticks: u32, effects: &mut Effects, until: impl Fn(&Raft) -> bool) {
        for _ in 0..ticks {
            self.drain(effects);
            effects.sent.clear();
            self.raft.tick(1);
            if until(&self.raft) {
                return;
            }
        }

        self.drain(effects);
        effects.sent.clear();
    }

    /// Handles all effects. Applying and reading take no time, but writes stay pending.
    fn drain(&mut self, effects: &mut Effects) {
        while let Some(effect) = self.raft.next_effect() {
            match effect {
                Effect::Send(envelope) => {
                    effects.check_sent(self, &envelope);
                    effects.sent.push(envelope);
                }
                Effect::Persist(job) => self.jobs.push(job),
                Effect::Apply(job) => {
                    effects.check_applied(self, &job.entries);
                    let last = job.entries.last().unwrap().id.index;
                    self.raft.applied(last).unwrap();
                }
                Effect::FetchLog(job) => {
                    let from = job.from.0 as usize - 1;
                    let entry = self.disk.log.get(from..from + 1).unwrap_or_default();
                    self.raft.fetched(job.id, entry.to_vec());
                }
                Effect::ReadReady(_) => effects.reads += 1,
                Effect::Forked(fork) => {
                    let id = self.member().node;
                    effects.violation = Some(format!("n{id} stops, because {fork}"));
                }
                _ => {}
            }
        }
    }

    /// Replaces the node's state with its representative.
    fn canonicalize(&mut self) -> RequestNumbers {
        for (job, id) in self.jobs.iter_mut().zip(1..) {
            job.id = JobId(id);
        }
        self.raft.canonicalize()
    }
}

fn identity(member: MemberId) -> Identity {
    Identity {
        cluster: ClusterId([7; 16]),
        member,
        // `world/request_renaming.rs` tells the boots apart.
        boot: Boot(1),
    }
}

fn recover(config: Config, id: MemberId, base: Option<&Membership>, disk: &Disk) -> Raft {
    let snapshot = base.map(|base| Snapshot {
        last: LogId::ZERO,
        membership: base.clone(),
        membership_at: LogId::ZERO,
    });

    let stored = Identity {
        boot: Boot::ZERO,
        ..identity(id)
    };
    let mut recovered = Recovered::new(stored, disk.hard_state, snapshot);
    for entry in &disk.log {
        recovered.push(entry).expect("a log that a core wrote");
    }
    Raft::recover(config, identity(id), recovered, LogId::ZERO).expect("a disk that a core wrote")
}

/// The effects of one step.
#[derive(Default)]
struct Effects {
    sent: Vec<Envelope>,
    reads: usize,
    violation: Option<String>,
}

impl Effects {
    fn require(&mut self, holds: bool, describe_violation: impl FnOnce() -> String) {
        if !holds && self.violation.is_none() {
            self.violation = Some(describe_violation());
        }
    }

    /// Checks that the disk contains the term, the vote and the entries that a message reports.
    fn check_sent(&mut self, node: &Node, envelope: &Envelope) {
        let id = node.member().node;
        let state = node.disk.hard_state;
        self.require(state.term >= envelope.term, || {
            format!("n{id} speaks in a term that is not on its disk")
        });

        let vote = match &envelope.message {
            Message::RequestVoteResponse { granted: true, .. } => Some(envelope.to),
            Message::RequestVote { .. } => Some(node.member()),
            _ => None,
        };
        let durable = |vote| state.term > envelope.term || state.voted_for == Some(vote);
        self.require(vote.is_none_or(durable), || {
            format!("n{id} says a vote that is not on its disk")
        });

        let match_index = match envelope.message {
            Message::AppendEntriesResponse {
                result: AppendResult::Matched(index) | AppendResult::Full(index),
                ..
            }
            | Message::HeartbeatResponse {
                match_index: index, ..
            } => index,
            _ => Index::ZERO,
        };
        self.require(match_index.0 <= node.disk.log.len() as u64, || {
            format!("n{id} acknowledges {match_index}, which is not on its disk")
        });
    }

    /// Checks that applied entries are committed, and are in the log once all writes are complete.
    fn check_applied(&mut self, node: &Node, entries: &[Entry]) {
        let mut disk = node.disk.clone();
        node.jobs.iter().for_each(|job| disk.write(job));

        for entry in entries {
            let in_log = disk.log.get(entry.id.index.0 as usize - 1) == Some(entry);
            self.require(in_log && entry.id.index <= node.raft.commit(), || {
                format!(
                    "n{} applies {}, which is not a committed entry of its log",
                    node.member().node,
                    entry.id
                )
            });
        }
    }

    /// Checks that the term on disk never decreases, and that the vote does not change within a
    /// term.
    fn check_disk(&mut self, before: &Node, after: &Node, input: &Input) {
        if matches!(input, Input::Wipe | Input::RollBack { .. }) {
            return;
        }

        let old = before.disk.hard_state;
        let new = after.disk.hard_state;
        let kept = old.voted_for.is_none() || old.voted_for == new.voted_for;
        let id = before.member().node;
        self.require(new.term > old.term || new.term == old.term && kept, || {
            let vote = |vote: Option<MemberId>| vote.map_or(0, |member| member.node.0);
            format!(
                "n{id}'s disk goes from a vote for n{} in term {} to one for n{} in term {}",
                vote(old.voted_for),
                old.term,
                vote(new.voted_for),
                new.term
            )
        });
    }

    /// Checks that a pre-vote changes neither the term nor the vote (thesis §9.6).
    fn check_pre_vote_changes_nothing(&mut self, before: &Node, after: &Node, input: &Input) {
        let Input::Deliver(envelope) = input else {
            return;
        };
        if !matches!(envelope.message, Message::PreVote { .. }) {
            return;
        }

        let before = before.raft.status();
        let after = after.raft.status();
        self.require(
            (before.term, before.voted_for) == (after.term, after.voted_for),
            || {
                format!(
                    "a pre-vote moves n{} from term {} to {}",
                    after.identity.member.node, before.term, after.term
                )
            },
        );
    }
}
