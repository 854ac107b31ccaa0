//! A Raft node: its state, and the public methods for inputs, completions and effects.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use bytes::Bytes;

use crate::config::Config;
use crate::effect::{Effect, Event, FetchId, ProposalId, ProposalIds, ReadId};
use crate::election::timeout::ElectionTimer;
use crate::election::transfer::TransferAttempts;
use crate::error::{CompletionError, ProposeError, ReadError, Rejected};
use crate::extensions::health::disk_full::DiskFull;
use crate::extensions::health::disk_stall::DiskStall;
use crate::extensions::health::replication_stall::StepDowns;
use crate::extensions::health::slow_leader_succession::SlowLeaderSuccession;
use crate::extensions::health::slow_members::OwnDelays;
use crate::extensions::health::unreachable_by_clients::ClientReachability;
use crate::extensions::rollback::fork::ForkState;
use crate::extensions::rollback::lost_entry_claim::Claim;
use crate::extensions::rollback::restart_survey::Survey;
use crate::invariants::{self, CheckedState};
use crate::log::Log;
use crate::log::entry::{Entry, Payload};
use crate::membership::Membership;
use crate::membership::log::MembershipLog;
use crate::membership::removed_members::RemovalReports;
use crate::message::{Envelope, RequestId};
use crate::persistence::outbox::Outbox;
use crate::persistence::pending_writes::PendingWrites;
use crate::read::follower_read::ForwardedReads;
use crate::read::read_index::ReadOrigin;
use crate::repair;
use crate::replication::apply::ApplyState;
use crate::replication::commit::needs_commit_broadcast;
use crate::replication::outcomes::CommittedProposals;
use crate::role::{Leadership, PendingProposal, Role, RoleName};
use crate::snapshot::Snapshots;
use crate::types::{HardState, Identity, Incarnation, Index, JobId, LogId, MemberId, NodeId, Term};
use crate::util::rng::Rng;

/// A Raft node without I/O. The [crate documentation](crate) explains how to drive it.
///
/// Two equal nodes behave the same for all inputs.
#[doc(alias = "RawNode")]
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Raft {
    // Persistent state on all servers (paper fig. 2).
    /// `currentTerm`: the latest term that this node has seen.
    pub(crate) term: Term,
    /// `votedFor`: the candidate that this node has voted for in the current term.
    pub(crate) voted_for: Option<MemberId>,
    /// `log[]`: the terms of all entries, and the newest entries themselves.
    pub(crate) log: Log,

    // Volatile state on all servers (paper fig. 2).
    /// `commitIndex`: the highest index that is known to be committed.
    pub(crate) commit: Index,
    /// `lastApplied`, and the entries that the driver is applying.
    pub(crate) apply: ApplyState,
    /// Follower, candidate or leader (paper fig. 4). The volatile state on leaders, `nextIndex[]`
    /// and `matchIndex[]`, lives in the leader's role: see [`Leadership::peers`].
    pub(crate) role: Role,

    // Leader election (paper §5.2) and leadership transfer (thesis §3.10).
    /// The leader of the current term, if this node knows it.
    pub(crate) leader: Option<MemberId>,
    pub(crate) election_timer: ElectionTimer,
    /// The number of the newest request received from this term's leader. A `TimeoutNow` with a
    /// lower number is stale.
    pub(crate) leader_request_number: u64,
    pub(crate) transfer_attempts: TransferAttempts,

    // Log replication (paper §5.3), and writes to stable storage.
    /// The highest index at which this log is known to match the log of the current term's leader.
    pub(crate) verified_index: Index,
    pub(crate) pending_writes: PendingWrites,
    pub(crate) committed_proposals: CommittedProposals,
    /// The commit index that the newest write to stable storage contains.
    pub(crate) stored_commit: Index,

    // Membership changes (paper §6).
    pub(crate) memberships: MembershipLog,
    pub(crate) removal_reports: RemovalReports,

    // Snapshots (paper §7).
    pub(crate) snapshots: Snapshots,

    // Linearizable reads (paper §8). A leader's reads live in its role.
    /// The follower reads: reads that arrived here while another node was the leader.
    pub(crate) forwarded_reads: ForwardedReads,

    // The node's settings, and its substitutes for a clock, randomness and I/O.
    pub(crate) config: Config,
    pub(crate) identity: Identity,
    /// The current time in ticks. A pause of the process counts as one heartbeat interval at most.
    pub(crate) now: u64,
    pub(crate) rng: Rng,
    /// The last sequence number given to a request, read or fetch. It is unique within a boot.
    pub(crate) last_sequence_number: u64,
    pub(crate) outbox: Outbox,

    // Earlier values, which events and assertions compare with the current ones.
    /// The content of the last [`Event::RoleChanged`].
    pub(crate) reported_role: ReportedRole,
    /// The log entry of the membership that was in force at the last check for a role change.
    pub(crate) reported_membership_at: LogId,
    /// For each node id, the last unexpected incarnation that [`Event::PeerReplaced`] has reported.
    pub(crate) reported_incarnations: BTreeMap<NodeId, Incarnation>,
    /// The state at the last check of the safety properties.
    pub(crate) last_checked: CheckedState,

    // Our extensions for disks that lose data. Only its own module sees the fields of each.
    pub(crate) claim: Claim,
    pub(crate) survey: Survey,
    pub(crate) fork_state: ForkState,

    // Our extensions for nodes that are alive but impaired. Their fields are private too.
    pub(crate) disk_full: DiskFull,
    pub(crate) disk_stall: DiskStall,
    pub(crate) step_downs: StepDowns,
    pub(crate) own_delays: OwnDelays,
    pub(crate) succession: SlowLeaderSuccession,
    pub(crate) usability: ClientReachability,
}

/// The content of an [`Event::RoleChanged`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ReportedRole {
    pub(crate) term: Term,
    pub(crate) role: RoleName,
    pub(crate) leader: Option<NodeId>,
}

impl Raft {
    // ---- inputs ----

    /// Tells the node that `elapsed_ticks` have passed since the last call.
    ///
    /// A tick has no fixed length. With the default settings, use 10 ms.
    ///
    /// In each call, at most one heartbeat interval counts towards the election timeout. After a
    /// process pause, the node therefore has time to hear from its leader. Pass all waiting
    /// envelopes to [`Raft::receive`] before this call.
    pub fn tick(&mut self, elapsed_ticks: u32) {
        self.step(|raft| {
            // A driver that sleeps for a heartbeat interval always wakes up slightly late. Only
            // more than twice the interval counts as a pause of the process.
            if elapsed_ticks > raft.config.heartbeat_ticks.saturating_mul(2) {
                raft.outbox
                    .push(Effect::Event(Event::Paused { elapsed_ticks }));
            }

            raft.now += u64::from(elapsed_ticks.min(raft.config.heartbeat_ticks));
            raft.count_slow_ticks(elapsed_ticks);
            raft.on_tick();
        });
    }

    /// How many ticks a driver may sleep if no input arrives: from 1 to
    /// [`Config::heartbeat_ticks`].
    ///
    /// A tick after that time lets the next heartbeat, `ReadIndex` round or election start on time,
    /// and tells the followers a new commit index. Other deadlines are checked at each tick, and
    /// are late by less than a heartbeat interval. Call this after taking all effects.
    #[must_use]
    pub fn ticks_until_deadline(&self) -> u32 {
        if self.has_reads_for_next_tick() || needs_commit_broadcast(self) {
            return 1;
        }

        // A leader has no election timeout, and other nodes send no heartbeats.
        let at = match &self.role {
            Role::Leader(leadership) => leadership.next_heartbeat_at,
            _ => self.next_election_at(),
        };
        let at = self
            .survey
            .resend_requests_at()
            .map_or(at, |repeat| repeat.min(at));
        u32::try_from(at.saturating_sub(self.now))
            .unwrap_or(u32::MAX)
            .clamp(1, self.config.heartbeat_ticks)
    }

    /// Shortens the election timeout, because the leader is presumably dead. Use this when the
    /// connection to the leader has ended or fallen silent, or when this process has just started.
    ///
    /// The followers start elections after `least_ticks`, one heartbeat interval apart, in the
    /// order of their priorities and ids. A node without a leader adds a random time instead, of up
    /// to a quarter of an election timeout. Choose `least_ticks` so that a live leader can
    /// reconnect and send a heartbeat first. That cancels the election.
    ///
    /// A wrong guess by a minority does little harm. The election starts with `PreVote` requests,
    /// which the other nodes reject while they hear from the leader (thesis §9.6).
    #[doc(alias = "campaign")]
    pub fn leader_presumed_dead(&mut self, least_ticks: u32) {
        self.step(|raft| raft.on_leader_presumed_dead(least_ticks));
    }

    /// Handles an envelope from another node.
    ///
    /// # Errors
    /// If the envelope is not for this node, or contradicts itself or the protocol. Then nothing
    /// has changed, and the driver may close the connection. No envelope causes a panic.
    #[doc(alias = "step")]
    pub fn receive(&mut self, mut envelope: Envelope) -> Result<(), Rejected> {
        self.step(|raft| raft.on_envelope(&mut envelope))
    }

    /// Appends commands to the log. Only the leader accepts them. Exactly one [`Effect::Outcome`]
    /// follows for each command: [`Outcome::Committed`](crate::Outcome::Committed) comes after the
    /// [`Effect::Apply`] that has its entry.
    ///
    /// A batch costs hardly more than a single command.
    ///
    /// # Errors
    /// If nothing was appended. [`ProposeError`] says why, and whether to try again.
    pub fn propose(&mut self, batch: Vec<Bytes>) -> Result<ProposalIds, ProposeError> {
        let leader = self.leader_node();
        let Role::Leader(leadership) = &mut self.role else {
            return Err(ProposeError::NotLeader { leader });
        };

        // Reject proposals during a leadership transfer, so that the log does not grow while the
        // target catches up (thesis §3.10).
        if leadership.transfer.is_some() {
            return Err(ProposeError::Transferring);
        }

        let silence_ticks = self.config.election_timeout_ticks;
        let membership = self.memberships.current();
        // Without disk space on a quorum, commands could not be committed, and their clients would
        // only wait.
        if self.disk_full.is_full()
            || !leadership.majority_has_space(membership, self.now, silence_ticks)
        {
            return Err(ProposeError::Full);
        }

        let bytes = check_batch(&batch, &self.config)?;
        let bytes_max = self.config.uncommitted_bytes_max;
        let mut waiting_bytes = leadership.pending_proposal_bytes;
        // Followers can commit entries without this node's disk. The entries stay in memory until
        // they are durable here too, so they count towards the limit. Fast path: usually everything
        // in memory is below the limit.
        if self.log.cache_bytes() + bytes > bytes_max {
            let durable = self.pending_writes.durable_index(self.log.last().index);
            waiting_bytes = waiting_bytes.max(self.log.bytes_after(durable));
        }

        // A single command is always accepted if no other is pending. Otherwise a large command
        // might never be accepted.
        let is_only_proposal = waiting_bytes == 0 && batch.len() == 1;
        if !is_only_proposal && waiting_bytes + bytes > bytes_max {
            return Err(ProposeError::Busy);
        }

        let first = LogId {
            index: self.log.last().index.next(),
            term: self.term,
        };
        let count = batch.len() as u64;
        self.pending_writes.log_changed(first.index);

        for command in batch {
            let id = LogId {
                index: self.log.last().index.next(),
                term: self.term,
            };
            let entry = Entry {
                id,
                payload: Payload::Command(command),
            };

            let bytes = entry.len_bytes();
            leadership.pending_proposals.push_back(PendingProposal {
                id: ProposalId { entry: id },
                bytes,
                proposed_at: self.now,
            });
            leadership.pending_proposal_bytes += bytes;
            self.log.append(entry);
        }
        invariants::check_after_propose(self);

        Ok(ProposalIds {
            first: ProposalId { entry: first },
            count,
        })
    }

    /// Requests a linearizable read (ReadIndex, thesis §6.4).
    ///
    /// [`Effect::ReadReady`] follows when the state machine can serve the read, and
    /// [`Effect::ReadFailed`] otherwise. A follower asks the leader for the read index, and fails
    /// the read after at most two election timeouts. On the leader, a read fails if no quorum
    /// confirms the leadership within two election timeouts, or if the state machine then applies
    /// nothing for an election timeout.
    ///
    /// # Errors
    /// If this node knows no leader, or if too many reads are pending.
    #[doc(alias = "ReadIndex", alias = "read_index")]
    pub fn read(&mut self) -> Result<ReadId, ReadError> {
        self.step(|raft| {
            let leader = raft.leader_node();
            let number = raft.last_sequence_number + 1;
            let max = raft.config.reads_max;
            let deadline = raft.read_deadline();

            match &mut raft.role {
                Role::Leader(leadership) if leadership.reads.count() < max => {
                    leadership.reads.push(ReadOrigin::Local(number), deadline);
                }
                // Reject reads beyond the limit, or they would fill the memory while a majority is
                // unreachable.
                Role::Leader(_) => return Err(ReadError::Busy),
                // Without a leader, no node can provide a read index.
                _ if leader.is_none() => return Err(ReadError::NotLeader { leader }),
                _ if raft.forwarded_reads.count() >= max => return Err(ReadError::Busy),
                _ => raft.forwarded_reads.push(number),
            }

            raft.last_sequence_number = number;
            Ok(ReadId {
                boot: raft.identity.boot,
                number: raft.last_sequence_number,
            })
        })
    }

    // ---- completions ----

    /// Reports that all jobs up to `job` are durable. If a disk completes them out of order, the
    /// driver has to wait for the earlier ones.
    ///
    /// # Errors
    /// If this job is not pending. This is a bug in the driver, and nothing has changed.
    pub fn persisted(&mut self, job: JobId) -> Result<(), CompletionError> {
        // Reject a job that is not pending, because such a driver may also have reported writes
        // that are not durable.
        if !self.pending_writes.complete(job, self.now) {
            return Err(CompletionError::UnknownJob(job));
        }

        self.on_persisted(job);
        self.report_role_if_changed();
        invariants::check_after_persisted(self);
        Ok(())
    }

    /// Reports that the state machine has applied everything up to `index`.
    ///
    /// # Errors
    /// If no [`Effect::Apply`] has contained that entry, or an earlier call reported a later index.
    /// This is a bug in the driver, and nothing has changed.
    pub fn applied(&mut self, index: Index) -> Result<(), CompletionError> {
        let was_handed_out = self.apply.record_applied(index);
        invariants::check_after_applied(self);
        if was_handed_out {
            Ok(())
        } else {
            Err(CompletionError::UnknownApply(index))
        }
    }

    /// Passes the core the entries that a [`FetchJob`](crate::FetchJob) asked for. They must be
    /// consecutive, and start at the job's first index.
    ///
    /// Pass no entries if the log does not contain the first one any more. The core asks again
    /// after a heartbeat interval, if it still needs them. Never hide an error in this way: a
    /// driver that cannot read its log must end, because the state machine would make no progress.
    ///
    /// Entries that the log no longer contains are ignored.
    pub fn fetched(&mut self, id: FetchId, entries: Vec<Entry>) {
        self.step(|raft| raft.on_fetched(id, entries));
    }

    /// Reports that the snapshot that ends at `last` was taken, and that its file is durable. A
    /// following [`PersistJob`](crate::PersistJob) records it in the log.
    ///
    /// # Errors
    /// If this snapshot was not requested. This is a bug in the driver, and nothing has changed.
    pub fn snapshot_taken(&mut self, last: LogId) -> Result<(), CompletionError> {
        self.step(|raft| raft.on_snapshot_taken(last))
    }

    /// Reports that the snapshot that ends at `last` could not be taken. The core requests another
    /// one later.
    ///
    /// # Errors
    /// If this snapshot was not requested. This is a bug in the driver, and nothing has changed.
    pub fn snapshot_failed(&mut self, last: LogId) -> Result<(), CompletionError> {
        self.step(|raft| raft.on_snapshot_failed(last))
    }

    /// Requests an [`Effect::TakeSnapshot`] as soon as an entry after the newest snapshot is
    /// applied. A snapshot that is already in progress satisfies the request. This needs
    /// [`Config::snapshots`].
    ///
    /// Use this if a snapshot would free much space, for example because the state has shrunk.
    pub fn request_snapshot(&mut self) {
        self.step(|raft| raft.snapshots.is_wanted = true);
    }

    /// Reports that the transfer `id` of an [`Effect::SendSnapshot`] has ended. `delivered` is true
    /// if the peer has received the snapshot and its envelope.
    ///
    /// If the peer has been silent for long, report a failure. Until this call, the peer receives
    /// no entries, and the log after the snapshot is kept for it.
    ///
    /// Transfers of an earlier leadership are ignored.
    pub fn snapshot_transfer_ended(&mut self, id: RequestId, delivered: bool) {
        self.step(|raft| raft.on_snapshot_transfer_ended(id, delivered));
    }

    /// Reports that the state machine contains the snapshot that ends at `last`.
    ///
    /// # Errors
    /// If the core did not request this installation. This is a bug in the driver, and nothing has
    /// changed.
    pub fn snapshot_installed(&mut self, last: LogId) -> Result<(), CompletionError> {
        self.step(|raft| raft.on_snapshot_installed(last))
    }

    // ---- outputs ----

    /// Returns the next task for the driver, if there is one.
    ///
    /// Call this until it returns `None`, after each input or preferably after each batch of
    /// inputs. All inputs of a batch share one disk write, one `AppendEntries` request per peer and
    /// one `ReadIndex` round. The driver may report completions between two calls.
    pub fn next_effect(&mut self) -> Option<Effect> {
        if self.outbox.is_drained() {
            // Fast path: usually, all effects of the last input were taken already.
            if !self.may_need_flush() {
                debug_assert!(self.is_flushed(), "`may_need_flush` has missed work");
                return None;
            }
            self.generate_effects();
        }

        // Effects are large, so returning them from this one place avoids a copy.
        self.outbox.pop()
    }

    /// Creates the effects of all inputs since the last flush.
    #[inline(never)]
    fn generate_effects(&mut self) {
        self.flush();
        self.report_role_if_changed();
        // Without effects, the new state is not visible outside, so its check can wait for the next
        // input.
        if !self.outbox.is_drained() {
            invariants::check_after_flush(self);
        }
    }

    /// The current role. This is cheaper than [`Raft::status`], which returns the whole state.
    #[must_use]
    pub fn role(&self) -> RoleName {
        self.role_name()
    }

    /// The current term.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// The leader, if this node knows one.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.leader_node()
    }

    /// The commit index: the highest index that this node knows to be committed.
    #[doc(alias = "commitIndex")]
    #[must_use]
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// The last entry of the log, durable or not.
    #[must_use]
    pub fn last(&self) -> LogId {
        self.log.last()
    }

    /// The term of the entry at `index`. Returns `None` if the index is after the end of the log,
    /// or if the entry was compacted. The term of the snapshot's last entry remains available.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.term_at(index)
    }

    /// The current membership: the newest one in the log, committed or not (thesis §4.1).
    #[must_use]
    pub fn membership(&self) -> &Membership {
        self.memberships.current()
    }

    // ---- helpers ----

    /// Handles an input, then checks the safety properties.
    pub(crate) fn step<T>(&mut self, input: impl FnOnce(&mut Self) -> T) -> T {
        let output = input(self);
        self.report_role_if_changed();
        invariants::check_all(self);
        output
    }

    pub(crate) fn me(&self) -> MemberId {
        self.identity.member
    }

    pub(crate) fn leader_node(&self) -> Option<NodeId> {
        self.leader.map(|member| member.node)
    }

    pub(crate) fn durable_index(&self) -> Index {
        self.pending_writes.durable_index(self.log.last().index)
    }

    pub(crate) fn last_committed(&self) -> LogId {
        let term = self.log.term_at(self.commit);
        LogId {
            index: self.commit,
            term: term.expect("only committed entries are compacted"),
        }
    }

    pub(crate) fn hard_state(&self) -> HardState {
        HardState {
            term: self.term,
            voted_for: self.voted_for,
            commit: self.commit,
            claim: repair::claim(self),
        }
    }

    pub(crate) fn role_name(&self) -> RoleName {
        match &self.role {
            // Followers and learners behave alike, except that learners neither vote nor campaign.
            Role::Follower if self.membership().is_voter(self.me()) => RoleName::Follower,
            Role::Follower => RoleName::Learner,
            Role::PreCandidate(_) => RoleName::PreCandidate,
            Role::Candidate(_) => RoleName::Candidate,
            Role::Leader(_) => RoleName::Leader,
        }
    }

    /// The leader's state, or `None` if this node is not the leader.
    pub(crate) fn leadership_mut(&mut self) -> Option<&mut Leadership> {
        match &mut self.role {
            Role::Leader(leadership) => Some(leadership),
            _ => None,
        }
    }

    /// Allocates the sequence number of a new request or fetch.
    pub(crate) fn next_sequence_number(&mut self) -> u64 {
        self.last_sequence_number += 1;
        self.last_sequence_number
    }

    pub(crate) fn request_id(&self, number: u64) -> RequestId {
        RequestId {
            boot: self.identity.boot,
            number,
        }
    }

    /// Emits [`Event::RoleChanged`] if the role, the term or the leader has changed.
    #[inline]
    fn report_role_if_changed(&mut self) {
        // Fast path: usually the role, the term and the leader are unchanged.
        let ReportedRole { term, role, leader } = self.reported_role;
        let same_role = match self.role {
            Role::Leader(_) => role == RoleName::Leader,
            // A new membership can turn a follower into a learner, or back.
            Role::Follower => {
                matches!(role, RoleName::Follower | RoleName::Learner)
                    && self.reported_membership_at == self.memberships.current_log_id()
            }
            Role::PreCandidate(_) | Role::Candidate(_) => false,
        };

        if !same_role || term != self.term || leader != self.leader_node() {
            self.emit_role_change();
        }
    }

    #[inline(never)]
    fn emit_role_change(&mut self) {
        self.reported_membership_at = self.memberships.current_log_id();
        let current = self.role_to_report();
        if current == self.reported_role {
            return;
        }
        self.reported_role = current;

        // Fail the follower reads that wait for a read index, because the node that was asked may
        // no longer lead.
        self.fail_unconfirmed_reads();

        let ReportedRole { term, role, leader } = current;
        self.outbox
            .push(Effect::Event(Event::RoleChanged { term, role, leader }));
    }

    pub(crate) fn role_to_report(&self) -> ReportedRole {
        ReportedRole {
            term: self.term,
            role: self.role_name(),
            leader: self.leader_node(),
        }
    }
}

/// Checks a batch of proposals. Returns its size in the log, in bytes.
fn check_batch(batch: &[Bytes], config: &Config) -> Result<usize, ProposeError> {
    let too_large = |command: &Bytes| command.len() > config.command_bytes_max;
    if batch.is_empty() || batch.iter().any(too_large) {
        return Err(ProposeError::BadBatch);
    }

    let bytes = batch
        .iter()
        .map(|command| command.len() + Entry::OVERHEAD_BYTES)
        .sum();

    // This batch would exceed the limit even if no other proposal were pending.
    if batch.len() > 1 && bytes > config.uncommitted_bytes_max {
        return Err(ProposeError::BadBatch);
    }
    Ok(bytes)
}
