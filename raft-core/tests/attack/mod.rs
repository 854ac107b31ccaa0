//! Attacks one node with inputs of all kinds in any order, and checks what must always hold. The
//! property test in `hostile.rs` and the fuzzer in `raft-core/fuzz` use this module.
//!
//! The driver writes what it reports as written. Otherwise it is unreliable: it reports results
//! late, partially or without a request, and crashes at any time. Peers send anything. The checks
//! are:
//!
//! - nothing panics;
//! - the driver can carry out every effect;
//! - each entry is applied once, and each proposal and read ends once;
//! - the node can recover from what is on its disk;
//! - the same inputs produce the same effects.

#![allow(unreachable_pub)] // Each user needs only a part.

mod decode;
mod disk;

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
pub use decode::decode;
use disk::Disk;
use raft_core::*;

pub const CLUSTER: ClusterId = ClusterId([7; 16]);

pub fn member(node: u64, incarnation: u64) -> MemberId {
    MemberId {
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
    }
}

/// The membership of a node that does not know any. No correct peer sends it.
pub fn empty_membership() -> Membership {
    let identity = Identity {
        cluster: CLUSTER,
        member: member(1, 1),
        boot: Boot(1),
    };
    let new = Raft::join(Config::new(1), identity).expect("a good config");
    new.membership().clone()
}

/// Everything that can happen to a node.
#[derive(Clone, Debug)]
pub enum Input {
    Tick(u32),
    Receive(Envelope),
    /// A member sends this message, in the node's term plus this number.
    ReceiveFromMember(u64, u64, Message),
    /// Propose this many commands of this size.
    Propose(usize, usize),
    Read,
    /// Change the membership in this entry. If none is given, use the one in force.
    Change(Vec<ChangeStep>, Option<LogId>),
    Transfer(Option<u64>),
    DiskFull(bool),
    /// The driver presumes that the leader is dead.
    LeaderPresumedDead(u32),
    /// Broadcast the commit index.
    BroadcastCommit,
    /// Take at most this many effects.
    Drain(usize),
    /// This many of the oldest writes become durable.
    Persist(usize),
    /// This many of the oldest apply jobs are done.
    Apply(usize),
    Fetched(Fetched),
    /// The requested snapshot was taken, or could not be.
    SnapshotTaken(bool),
    SnapshotInstalled,
    /// The oldest snapshot transfer has ended.
    SnapshotSent(bool),
    /// Peers give positive responses to this many of the oldest messages.
    PeersAccept(usize),
    /// A peer that has lost its log rejects the oldest message, if that is possible.
    PeerRejects,
    /// Report results that the core did not ask for.
    UnrequestedResults(u64),
    /// Crash after this many pending writes have reached the disk, and restart.
    Restart(usize),
}

/// The result of reading entries from the log.
#[derive(Clone, Debug)]
pub enum Fetched {
    /// The entries in the log.
    All,
    /// Only one entry.
    One,
    /// No entries, because the log was compacted.
    Nothing,
    /// These entries, which may be wrong.
    Arbitrary(Vec<Entry>),
}

/// A situation that a run has reached. Milestones show whether a generator of inputs is useful.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Milestone {
    Led,
    Committed,
    Restarted,
    Truncated,
    Fetched,
    TookSnapshot,
    SentSnapshot,
    InstalledSnapshot,
    ServedRead,
    ChangedMembership,
    Transfer,
    Removed,
    Rejected,
}

/// The attacked node, with its driver.
struct AttackedNode {
    raft: Raft,
    boot: u64,
    disk: Disk,
    jobs: VecDeque<PersistJob>,
    applying: VecDeque<Index>,
    /// The last entry that was handed out to apply.
    handed_out: Index,
    fetches: VecDeque<FetchJob>,
    taking: Option<LogId>,
    installing: VecDeque<LogId>,
    sending: VecDeque<RequestId>,
    sent_messages: VecDeque<Envelope>,
    /// Accepted proposals and reads that have not ended yet.
    open_proposals: BTreeSet<raft_core::ProposalId>,
    open_reads: BTreeSet<raft_core::ReadId>,
    effects: Vec<Effect>,
    milestones: BTreeSet<Milestone>,
}

fn config() -> Config {
    let mut config = Config::new(3);
    config.election_timeout_ticks = 9;
    config.heartbeat_ticks = 3;
    config.log_cache_bytes_max = 40;
    config.batch_bytes_max = 200;
    config.inflight_appends_max = 3;
    config.apply_bytes_max = 100;
    config.uncommitted_bytes_max = 1000;
    config.command_bytes_max = 100;
    config.reads_max = 4;
    let mut policy = SnapshotPolicy::default();
    policy.entries_max = 3;
    policy.bytes_max = 1000;
    policy.retained_entries = 1;
    policy.retained_bytes = 60;
    config.snapshots = Some(policy);
    config
}

fn identity(boot: u64) -> Identity {
    Identity {
        cluster: CLUSTER,
        member: member(1, 1),
        boot: Boot(boot),
    }
}

/// Attacks node 1 of 3. Returns all effects, and the milestones that were reached.
///
/// # Panics
/// If the core panics, or asks for something impossible.
pub fn run(inputs: &[Input]) -> (Vec<Effect>, BTreeSet<Milestone>) {
    let voters = [1, 2, 3].map(|node| (member(node, node), Bytes::new()));
    let members = Membership::of_voters(voters).expect("three");
    let mut victim = AttackedNode {
        raft: Raft::bootstrap(config(), identity(1), members).expect("a founder"),
        boot: 1,
        disk: Disk::default(),
        jobs: VecDeque::new(),
        applying: VecDeque::new(),
        handed_out: Index::ZERO,
        fetches: VecDeque::new(),
        taking: None,
        installing: VecDeque::new(),
        sending: VecDeque::new(),
        sent_messages: VecDeque::new(),
        open_proposals: BTreeSet::new(),
        open_reads: BTreeSet::new(),
        effects: Vec::new(),
        milestones: BTreeSet::new(),
    };
    for input in inputs {
        victim.handle_input(input.clone());
        victim.check();
    }
    victim.drain(usize::MAX);
    victim.check();
    (victim.effects, victim.milestones)
}

impl AttackedNode {
    /// Checks that a rejected envelope changes nothing, except for an event about the peer.
    fn receive(&mut self, envelope: Envelope) {
        let mut before = self.raft.clone();
        if self.raft.receive(envelope.clone()).is_ok() {
            // Many invented envelopes prove a fork. The attack would be over, so they are undone.
            if self.raft.clone().receive(envelope) == Err(raft_core::Rejected::Forked) {
                self.raft.tick(u32::MAX);
                while self.raft.next_effect().is_some() {}
                self.raft = before;
            }
            return;
        }
        self.milestones.insert(Milestone::Rejected);
        let mut after = self.raft.clone();
        // Each input also checks for a change of the role, even if the input is ignored.
        before.fetched(FetchId(u64::MAX), vec![]);
        assert_eq!(before.status(), after.status());
        let effects = |raft: &mut Raft| -> Vec<Effect> {
            std::iter::from_fn(|| raft.next_effect())
                .filter(|effect| !matches!(effect, Effect::Event(Event::ProtocolViolation { .. })))
                .collect()
        };
        assert_eq!(effects(&mut before), effects(&mut after));
        assert!(before == after, "a rejected envelope left something behind");
    }

    fn handle_input(&mut self, input: Input) {
        match input {
            Input::Tick(ticks) => self.raft.tick(ticks),
            Input::Receive(envelope) => self.receive(envelope),
            Input::ReceiveFromMember(node, ahead, message) => {
                let from = Sender {
                    member: member(node, node),
                    boot: Boot(1),
                };
                self.receive(Envelope {
                    cluster: CLUSTER,
                    from,
                    to: member(1, 1),
                    term: Term(self.raft.status().term.0.saturating_add(ahead)),
                    message,
                });
            }
            Input::Propose(count, bytes) => {
                let batch = vec![Bytes::from(vec![b'v'; bytes]); count];
                if let Ok(ids) = self.raft.propose(batch) {
                    assert_eq!(ids.count as usize, count);
                    self.open_proposals.extend(ids.iter());
                }
            }
            Input::Read => self.open_reads.extend(self.raft.read()),
            Input::Change(steps, at) => {
                let expect = at.unwrap_or_else(|| self.raft.status().membership_at);
                if let Ok(id) = self
                    .raft
                    .change_membership(MembershipChange { steps }, expect)
                {
                    self.milestones.insert(Milestone::ChangedMembership);
                    self.open_proposals.insert(id);
                }
            }
            Input::Transfer(to) => {
                if self.raft.transfer_leadership(to.map(NodeId)).is_ok() {
                    self.milestones.insert(Milestone::Transfer);
                }
            }
            Input::DiskFull(full) => health::storage_full(&mut self.raft, full),
            Input::LeaderPresumedDead(delay_ticks) => self.raft.leader_presumed_dead(delay_ticks),
            Input::BroadcastCommit => tuning::broadcast_commit(&mut self.raft),
            Input::Drain(count) => self.drain(count),
            Input::PeersAccept(count) => (0..count.min(self.sent_messages.len()))
                .for_each(|_| self.respond_to_oldest_message(true)),
            Input::PeerRejects => self.respond_to_oldest_message(false),
            Input::UnrequestedResults(number) => self.report_unrequested_results(number),
            Input::Restart(kept) => self.restart(kept),
            completion => self.complete_effect(completion),
        }
    }

    /// Reports the result of an effect, if one is pending.
    fn complete_effect(&mut self, completion: Input) {
        match completion {
            Input::Persist(count) => {
                let count = count.min(self.jobs.len());
                let mut last = None;
                for job in self.jobs.drain(..count) {
                    last = Some(job.id);
                    self.disk.write(job);
                }
                if let Some(job) = last {
                    self.raft.persisted(job).expect("handed out");
                }
            }
            Input::Apply(count) => {
                let count = count.min(self.applying.len());
                if let Some(last) = self.applying.drain(..count).next_back() {
                    self.raft.applied(last).expect("handed out");
                }
            }
            Input::Fetched(fetched) => {
                if let Some(job) = self.fetches.pop_front() {
                    let on_disk = self.disk.read(job.from, job.to);
                    let entries = match fetched {
                        Fetched::All => on_disk,
                        Fetched::One => on_disk.into_iter().take(1).collect(),
                        Fetched::Nothing => Vec::new(),
                        Fetched::Arbitrary(entries) => entries,
                    };
                    self.milestones.insert(Milestone::Fetched);
                    self.raft.fetched(job.id, entries);
                }
            }
            Input::SnapshotTaken(taken) => {
                if let Some(last) = self.taking.take() {
                    let completion = if taken {
                        self.raft.snapshot_taken(last)
                    } else {
                        self.raft.snapshot_failed(last)
                    };
                    completion.expect("asked for");
                }
            }
            Input::SnapshotInstalled => {
                if let Some(last) = self.installing.pop_front() {
                    self.applying.clear();
                    self.raft.snapshot_installed(last).expect("asked for");
                }
            }
            Input::SnapshotSent(sent) => {
                if let Some(id) = self.sending.pop_front() {
                    self.raft.snapshot_transfer_ended(id, sent);
                }
            }
            other => panic!("{other:?} is no answer"),
        }
    }

    fn drain(&mut self, count: usize) {
        let mut budget = 10_000;
        for _ in 0..count {
            let Some(effect) = self.raft.next_effect() else {
                return;
            };
            budget -= 1;
            assert!(budget > 0, "there is no end of effects");
            self.check_and_record_effect(&effect);
            self.effects.push(effect);
        }
    }

    /// Checks an effect, and stores it.
    fn check_and_record_effect(&mut self, effect: &Effect) {
        match effect {
            Effect::Send(envelope) => self.sent_messages.push_back(envelope.clone()),
            Effect::SendSnapshot(envelope) => {
                self.milestones.insert(Milestone::SentSnapshot);
                if let Message::InstallSnapshot { id, .. } = envelope.message {
                    self.sending.push_back(id);
                }
                self.sent_messages.push_back(envelope.clone());
            }
            Effect::Persist(job) => {
                let before = self.jobs.back().map_or(self.disk.last_job, |job| job.id);
                assert_eq!(job.id, before.next(), "jobs are numbered");
                if job.truncate_from.is_some() {
                    self.milestones.insert(Milestone::Truncated);
                }
                self.jobs.push_back(job.clone());
            }
            Effect::Apply(job) => {
                for entry in &job.entries {
                    assert_eq!(entry.id.index, self.handed_out.next(), "each entry once");
                    self.handed_out = entry.id.index;
                }
                self.applying.push_back(self.handed_out);
            }
            Effect::FetchLog(job) => {
                assert!(job.from <= job.to && job.bytes_max > 0);
                self.fetches.push_back(*job);
            }
            Effect::TakeSnapshot(snapshot) => {
                assert_eq!(snapshot.last.index, self.handed_out, "of this very state");
                assert_eq!(self.taking, None, "one at a time");
                self.milestones.insert(Milestone::TookSnapshot);
                self.taking = Some(snapshot.last);
            }
            Effect::InstallSnapshot(snapshot) => {
                assert!(snapshot.last.index >= self.handed_out, "it never goes back");
                self.milestones.insert(Milestone::InstalledSnapshot);
                self.handed_out = snapshot.last.index;
                self.installing.push_back(snapshot.last);
            }
            Effect::CompactLog { up_to } => self.disk.compact(up_to.index),
            Effect::Outcome(id, outcome) => {
                assert!(self.open_proposals.remove(id), "{id:?} ends twice");
                if matches!(outcome, Outcome::Committed(_)) {
                    self.milestones.insert(Milestone::Committed);
                }
            }
            Effect::ReadReady(id) => {
                self.milestones.insert(Milestone::ServedRead);
                self.end_read(*id);
            }
            Effect::ReadFailed(id) => self.end_read(*id),
            Effect::Event(Event::Removed { .. }) => {
                self.milestones.insert(Milestone::Removed);
            }
            _ => {}
        }
    }

    fn end_read(&mut self, id: raft_core::ReadId) {
        assert!(self.open_reads.remove(&id), "{id:?} ends twice");
    }

    fn check(&mut self) {
        let status = self.raft.status();
        if status.role == RoleName::Leader {
            self.milestones.insert(Milestone::Led);
        }
        assert!(self.raft.ticks_until_deadline() >= 1, "a driver would spin");
        assert!(status.applied <= status.commit && status.commit <= status.last.index);
        assert!(status.open_reads <= 2 * config().reads_max);
    }

    /// Lets the receiver of the oldest message respond to it.
    fn respond_to_oldest_message(&mut self, granted: bool) {
        let Some(request) = self.sent_messages.pop_front() else {
            return;
        };
        let message = match request.message {
            Message::PreVote { id, .. } => Message::PreVoteResponse { id, granted },
            Message::RequestVote { id, .. } => Message::RequestVoteResponse { id, granted },
            Message::AppendEntries { id, prev, .. } if !granted => Message::AppendEntriesResponse {
                id,
                result: AppendResult::Conflict {
                    prev: prev.index,
                    hint: LogId::ZERO,
                    has_claim: false,
                },
            },
            Message::AppendEntries {
                id, prev, entries, ..
            } => Message::AppendEntriesResponse {
                id,
                result: AppendResult::Matched(
                    entries.last().map_or(prev.index, |entry| entry.id.index),
                ),
            },
            Message::InstallSnapshot { id, snapshot } => Message::AppendEntriesResponse {
                id,
                result: AppendResult::Matched(snapshot.last.index),
            },
            Message::Heartbeat { id, commit } => Message::HeartbeatResponse {
                id,
                match_index: if granted { commit } else { Index::ZERO },
                full: false,
                unusable: false,
                stalls: raft_core::health::Stalls::default(),
                delays: raft_core::health::Delays::default(),
            },
            Message::SurveyRequest { id } => {
                // A rejection says that the attacked node has forgotten an entry.
                let index = self.raft.last().index.next();
                let last = if granted {
                    LogId::ZERO
                } else {
                    LogId {
                        index,
                        term: request.term,
                    }
                };
                let report = raft_core::LogReport {
                    last,
                    committed: last,
                    acknowledged: last.index,
                    leader: Some(request.to.node),
                };
                Message::SurveyResponse {
                    id,
                    report: Box::new(report),
                }
            }
            Message::ReadIndex { id } => Message::ReadIndexResponse {
                id,
                index: granted.then(|| self.raft.status().commit),
            },
            _ => return,
        };
        let from = Sender {
            member: request.to,
            boot: Boot(1),
        };
        let response = Envelope {
            from,
            to: request.from.member,
            message,
            ..request
        };
        let _ = self.raft.receive(response);
    }

    /// Reports impossible results. The core must reject them, or ignore them.
    fn report_unrequested_results(&mut self, number: u64) {
        let raft = &mut self.raft;
        let unknown_number = number.max(100_000);
        assert!(
            raft.persisted(JobId(unknown_number)).is_err(),
            "no such job"
        );
        assert!(raft.persisted(JobId(0)).is_err(), "no such job");
        // An invented snapshot may have any index.
        assert!(
            raft.applied(Index(unknown_number)).is_err() || raft.commit() >= Index(unknown_number),
            "not handed out"
        );
        // No invented snapshot has this term, so the core cannot have asked for this one.
        let unknown_snapshot = LogId::new(unknown_number, 12_345);
        assert!(
            raft.snapshot_taken(unknown_snapshot).is_err(),
            "not asked for"
        );
        assert!(
            raft.snapshot_failed(unknown_snapshot).is_err(),
            "not asked for"
        );
        assert!(
            raft.snapshot_installed(unknown_snapshot).is_err(),
            "not asked for"
        );
        let former = RequestId {
            boot: Boot(self.boot + 1),
            number,
        };
        raft.snapshot_transfer_ended(former, number.is_multiple_of(2));
        raft.fetched(FetchId(unknown_number), Vec::new());
    }

    /// Restarts from the disk. This must always work, because only the core has written to it.
    fn restart(&mut self, kept: usize) {
        let kept = kept.min(self.jobs.len());
        for job in self.jobs.drain(..kept) {
            self.disk.write(job);
        }
        if self.disk.is_empty() {
            return; // The bootstrap was not durable yet, so it is repeated.
        }
        self.boot += 1;
        self.disk.last_job = JobId(0);
        self.handed_out = self.disk.snapshot_index();
        self.raft = self
            .disk
            .recover(config(), identity(self.boot))
            .expect("what a core wrote");
        self.jobs.clear();
        self.applying.clear();
        self.fetches.clear();
        self.taking = None;
        self.installing.clear();
        self.sending.clear();
        self.open_proposals.clear();
        self.open_reads.clear();
        self.milestones.insert(Milestone::Restarted);
    }
}
