//! Dispatches ticks and messages to the handlers, by term (paper §5.1) and role.

use crate::effect::{Effect, Event};
use crate::error::Rejected;
use crate::extensions::health::peer_health::HealthReport;
use crate::log::entry::{Entry, Payload};
use crate::message::{AppendResult, Envelope, Message, RequestId};
use crate::raft::Raft;
use crate::role::Role;
use crate::snapshot::Snapshot;
use crate::types::{Boot, ClusterId, Index, LogId, MemberId, Term};

/// Upper limit for terms and indexes in messages. No cluster reaches it by counting, and arithmetic
/// with numbers below it cannot overflow.
const TERM_AND_INDEX_MAX: u64 = 1 << 62;

impl Raft {
    pub(crate) fn on_tick(&mut self) {
        self.remember_disk_stall();
        // Reads on a follower have deadlines of their own.
        self.on_forwarded_reads_tick();
        if self.is_forked() {
            return;
        }

        self.on_survey_tick();
        match &self.role {
            Role::Leader(_) => self.on_leader_tick(),
            // Heartbeats reset the election timeout, so it only expires when the leader is silent.
            _ if self.now >= self.next_election_at() => self.on_election_timeout(),
            _ => {}
        }
    }

    /// Handles a message, or rejects it without any change. Moves entries out of the envelope,
    /// because copying them would be expensive.
    pub(crate) fn on_envelope(&mut self, envelope: &mut Envelope) -> Result<(), Rejected> {
        // The checks run from cheap to expensive: first the address, then the content.
        self.check_envelope_for_fork(envelope)?;
        if self.is_forked() {
            return Ok(());
        }
        let sender = self.classify_sender(envelope.from.member);
        if let Err(rejection) = self.check_consistency(envelope, sender) {
            return self.on_inconsistent_envelope(envelope, rejection);
        }

        if let SenderKind::OtherIncarnation(member) = sender {
            self.report_replaced_peer(member, envelope.from.member);
        }
        self.record_survey_contact(envelope.from.member);
        self.dispatch(envelope, sender);
        Ok(())
    }

    /// Rejects an envelope that contradicts this node's state, unless the envelope proves a fork.
    fn on_inconsistent_envelope(
        &mut self,
        envelope: &Envelope,
        why: Rejected,
    ) -> Result<(), Rejected> {
        // Emit an event for contradictions between nodes, which an operator should see. A malformed
        // envelope is only returned as an error.
        if why != Rejected::Malformed {
            let member = envelope.from.member;
            self.outbox
                .push(Effect::Event(Event::ProtocolViolation { member, why }));
        }

        if let Rejected::CommittedConflict(index) = why
            && self.dispute_if_forked(envelope, index)
        {
            return Ok(());
        }
        Err(why)
    }

    /// Reports that a message was ignored, because its sender may have a different committed
    /// history.
    pub(crate) fn report_contradiction(&mut self, member: MemberId) {
        let why = Rejected::CommittedConflict(self.commit);
        self.outbox
            .push(Effect::Event(Event::ProtocolViolation { member, why }));
    }

    /// Handles a message that has passed all checks.
    #[inline]
    fn dispatch(&mut self, envelope: &mut Envelope, sender: SenderKind) {
        let from = envelope.from.member;
        let term = envelope.term;
        match &mut envelope.message {
            &mut Message::PreVote { id, last } => {
                // Tell the candidate if it was removed from the cluster, which it may have missed.
                self.notify_if_removed(from, id);
                self.on_pre_vote(from, term, id, last);
            }
            &mut Message::RequestVote { id, last, transfer } => {
                self.notify_if_removed(from, id);
                self.on_request_vote(from, term, id, last, transfer);
            }
            // The leader has chosen this node as its successor (thesis §3.10).
            &mut Message::TimeoutNow { id, slow } => self.on_timeout_now(from, term, id, slow),
            &mut Message::SurveyRequest { id } => self.on_survey_request(from, id),
            &mut Message::ReadIndex { id } => self.on_read_index(from, term, id),
            &mut Message::AppendEntries {
                id,
                prev,
                ref mut entries,
                commit,
            } => {
                // Never append entries of a former leader: the current one may have replaced them.
                if term < self.term {
                    self.reject_former_leader(from, id, prev.index);
                } else if self.accept_leader(from, term, id) {
                    self.on_append_entries(from, id, prev, core::mem::take(entries), commit);
                }
            }
            &mut Message::InstallSnapshot { id, ref snapshot } => {
                // Never install a snapshot of a former leader either.
                if term < self.term {
                    self.reject_former_leader(from, id, snapshot.last.index);
                } else if self.accept_leader(from, term, id) {
                    self.on_install_snapshot(from, id, snapshot.clone());
                }
            }
            &mut Message::Heartbeat { id, commit } => {
                if term < self.term {
                    // The response carries this node's term, which makes the former leader step
                    // down.
                    let message = self.heartbeat_response(id, Index::ZERO);
                    self.send(from, message, None);
                } else if self.accept_leader(from, term, id) {
                    self.on_heartbeat(from, id, commit);
                }
            }
            // Accept `NotAMember` only from a member and for this boot. An older one may be stale:
            // this node may be a member again.
            &mut Message::NotAMember { id, at } if self.is_response_valid(sender, id) => {
                self.on_not_a_member(from, at);
            }
            // Responses need further checks, because their requests may be outdated.
            response => self.on_response(from, sender, term, response),
        }
    }

    /// Rejects an `AppendEntries` or `InstallSnapshot` of an older term. Its sender steps down when
    /// it sees the term in the response (paper §5.1).
    fn reject_former_leader(&mut self, from: MemberId, id: RequestId, prev: Index) {
        let result = AppendResult::Conflict {
            prev,
            hint: LogId::ZERO,
            has_claim: self.claim.is_active(),
        };
        self.send(from, Message::AppendEntriesResponse { id, result }, None);
    }

    /// Rejects a message that contradicts this node's state: a second leader in a term, a different
    /// committed entry, or a response to something that was never requested or sent.
    fn check_consistency(&self, envelope: &Envelope, sender: SenderKind) -> Result<(), Rejected> {
        let from = envelope.from.member;
        let term = envelope.term;
        match &envelope.message {
            // These requests assert nothing about committed entries or the leader.
            Message::PreVote { .. }
            | Message::RequestVote { .. }
            | Message::TimeoutNow { .. }
            | Message::SurveyRequest { .. }
            | Message::ReadIndex { .. } => Ok(()),
            // A former leader may be wrong about the log. Its entries are not used.
            Message::AppendEntries { .. }
            | Message::InstallSnapshot { .. }
            | Message::Heartbeat { .. }
                if term < self.term =>
            {
                Ok(())
            }
            // `AppendEntries` must neither come from a second leader nor change committed entries.
            Message::AppendEntries { prev, entries, .. } => {
                self.check_leader(from, term)?;
                self.check_append(*prev, entries)
            }
            Message::InstallSnapshot { snapshot, .. } => {
                self.check_leader(from, term)?;
                self.check_snapshot(snapshot)
            }
            Message::Heartbeat { .. } => self.check_leader(from, term),
            &Message::PreVoteResponse { id, .. }
            | &Message::RequestVoteResponse { id, .. }
            | &Message::ReadIndexResponse { id, .. }
            | &Message::SurveyResponse { id, .. }
            | &Message::NotAMember { id, .. } => self.check_request_exists(id),
            &Message::AppendEntriesResponse { id, result } => {
                self.check_request_exists(id)?;
                match result {
                    AppendResult::Matched(index) | AppendResult::Full(index) => {
                        self.check_acknowledged_index(envelope, sender, id, index)
                    }
                    // A conflict acknowledges nothing.
                    AppendResult::Conflict { .. } => Ok(()),
                }
            }
            &Message::HeartbeatResponse {
                id, match_index, ..
            } => {
                self.check_request_exists(id)?;
                self.check_acknowledged_index(envelope, sender, id, match_index)
            }
        }
    }

    /// Rejects a second leader in the same term (Election Safety, paper fig. 3).
    fn check_leader(&self, from: MemberId, term: Term) -> Result<(), Rejected> {
        if term == self.term && self.leader.is_some_and(|leader| leader != from) {
            return Err(Rejected::TwoLeadersSameTerm(term));
        }
        Ok(())
    }

    /// Rejects a response to a request that this boot has not sent yet.
    fn check_request_exists(&self, id: RequestId) -> Result<(), Rejected> {
        if id.boot == self.identity.boot && id.number > self.last_sequence_number {
            return Err(Rejected::Malformed);
        }
        Ok(())
    }

    /// Rejects the acknowledgement of an entry that this leader never had.
    fn check_acknowledged_index(
        &self,
        envelope: &Envelope,
        sender: SenderKind,
        id: RequestId,
        index: Index,
    ) -> Result<(), Rejected> {
        // In an earlier term, this node may have had more entries than now. So only a valid
        // response in the current term is checked.
        if matches!(self.role, Role::Leader(_))
            && index > self.log.last().index
            && envelope.term == self.term
            && self.is_response_valid(sender, id)
        {
            return Err(Rejected::AckBeyondLog(index));
        }
        Ok(())
    }

    /// Whether a response belongs to a request of this boot, and comes from a member.
    fn is_response_valid(&self, sender: SenderKind, id: RequestId) -> bool {
        id.boot == self.identity.boot && sender.is_member()
    }

    /// Handles a response: ignores it if it is stale, adopts a later term, and calls its handler.
    fn on_response(&mut self, from: MemberId, sender: SenderKind, term: Term, response: &Message) {
        let (Message::PreVoteResponse { id, .. }
        | Message::RequestVoteResponse { id, .. }
        | Message::AppendEntriesResponse { id, .. }
        | Message::ReadIndexResponse { id, .. }
        | Message::SurveyResponse { id, .. }
        | Message::HeartbeatResponse { id, .. }) = *response
        else {
            return;
        };

        // Ignore a response to a request of an earlier boot, or from a node that is no longer a
        // member.
        if !self.is_response_valid(sender, id) {
            return;
        }
        if term > self.term {
            // A later term ends the leadership or the campaign that sent the request (paper §5.1).
            self.become_follower(self.limit_term_jump(term), None);
        }

        match *response {
            // The response's term was too far ahead to enter in one step.
            _ if term > self.term => {}
            Message::SurveyResponse { id, ref report } => {
                self.record_member_history(from, **report);
                if !self.is_forked() {
                    self.on_survey_response(from, id, **report);
                }
            }
            // A pre-vote does not raise the voter's term, so its response may have an earlier one.
            Message::PreVoteResponse { id, granted } => {
                self.on_pre_vote_response(from, id, granted);
            }
            // All other responses count only in the term of their request.
            _ if term < self.term => {}
            Message::RequestVoteResponse { id, granted } => {
                self.on_request_vote_response(from, id, granted);
            }
            Message::ReadIndexResponse { id, index } => {
                self.on_read_index_response(from, id, index);
            }
            Message::AppendEntriesResponse { id, result } => {
                self.on_append_entries_response(from, id, result);
            }
            Message::HeartbeatResponse {
                id,
                match_index,
                full,
                unusable,
                stalls,
                delays,
            } => {
                let health = HealthReport {
                    full,
                    unusable,
                    stalls,
                    delays,
                };
                self.on_heartbeat_response(from, id, match_index, health);
            }
            _ => {}
        }
    }

    /// Follows the leader of `term`, which is at least this node's term. Returns false if the node
    /// must not follow it, or not yet.
    fn accept_leader(&mut self, from: MemberId, term: Term, id: RequestId) -> bool {
        // Follow no leader until the other voters have responded after a restart. A vote that this
        // node's disk has forgotten may have deposed the sender.
        if self.survey.is_awaiting_responses() {
            return false;
        }
        if self.reject_if_disputed(from, term) {
            return false;
        }

        let next_term = self.limit_term_jump(term);
        if next_term < term {
            self.become_follower(next_term, None);
            return false;
        }

        // A candidate that hears from the winner of its term returns to follower (paper §5.2).
        if term > self.term || self.leader != Some(from) {
            self.become_follower(term, Some(from));
            self.transfer_attempts.forget_target(from);
            // Leaders send nothing to removed nodes, so any reports of this node's removal are
            // wrong or outdated.
            self.removal_reports.clear();
        }

        // The leader is alive. This also makes the node ignore candidates for a while (thesis
        // §4.2.3).
        self.election_timer.leader_heard_at = self.now;
        self.election_timer.is_leader_disconnected = false;
        // Remember the leader's newest request number, so that `on_timeout_now` ignores an older
        // `TimeoutNow`.
        self.leader_request_number = self.leader_request_number.max(id.number);
        self.draw_election_timeout();
        true
    }

    /// Rejects an envelope that is misaddressed or malformed, and every envelope after a fork.
    #[inline]
    pub(crate) fn check_envelope(&self, envelope: &Envelope) -> Result<(), Rejected> {
        if self.is_forked() {
            return Err(Rejected::Forked);
        }
        self.check_addressing(envelope)?;
        check_fields(envelope)
    }

    /// Rejects an envelope that is not for this member of this cluster.
    fn check_addressing(&self, envelope: &Envelope) -> Result<(), Rejected> {
        // Entries of another cluster would corrupt the log. This happens when an address is reused.
        if envelope.cluster != self.identity.cluster || envelope.cluster == ClusterId::UNKNOWN {
            return Err(Rejected::OtherCluster(envelope.cluster));
        }

        // Reject an envelope for another node, as happens if two nodes were given the same address.
        if envelope.to.node != self.me().node {
            return Err(Rejected::OtherNode(envelope.to.node));
        }

        // The envelope is for an earlier incarnation of this node, whose disk is lost.
        if envelope.to != self.me() {
            return Err(Rejected::OtherIncarnation(envelope.to.incarnation));
        }

        // Two processes with the same id must not vote for each other.
        if envelope.from.member.node == self.me().node {
            return Err(Rejected::FromSelf);
        }

        Ok(())
    }

    /// Classifies the sender as a member, another incarnation of a member, or a non-member.
    fn classify_sender(&self, from: MemberId) -> SenderKind {
        match self.membership().member(from.node) {
            Some(member) if member.incarnation == from.incarnation => SenderKind::Member,
            // The sender has another disk than the member, so it lacks its votes and entries.
            Some(member) => SenderKind::OtherIncarnation(MemberId {
                node: from.node,
                incarnation: member.incarnation,
            }),
            // A non-member may be the leader of a cluster that this node has just joined, or a
            // removed node.
            None => SenderKind::NonMember,
        }
    }

    /// Reports, once per incarnation, a node that has the id of `member` but another data
    /// directory.
    fn report_replaced_peer(&mut self, member: MemberId, from: MemberId) {
        let reported = &mut self.reported_incarnations;
        if reported.insert(from.node, from.incarnation) != Some(from.incarnation) {
            self.outbox
                .push(Effect::Event(Event::PeerReplaced { member, now: from }));
        }
    }
}

/// How the sender of a message relates to the current membership.
#[derive(Clone, Copy)]
enum SenderKind {
    Member,
    /// The sender uses the id of this member with another data directory.
    OtherIncarnation(MemberId),
    NonMember,
}

impl SenderKind {
    /// Whether the sender is a member. A node that lost its disk is not, because it has forgotten
    /// its votes and entries.
    fn is_member(self) -> bool {
        matches!(self, Self::Member)
    }
}

/// Checks that the fields of an envelope are consistent. The handlers rely on this.
pub(crate) fn check_fields(envelope: &Envelope) -> Result<(), Rejected> {
    // No entry is newer than its sender's term, and index 0 belongs to term 0.
    let valid_id = |id: LogId| {
        id.index.0 < TERM_AND_INDEX_MAX
            && id.term <= envelope.term
            && (id.index.0 == 0) == (id.term.0 == 0)
    };
    let valid_index = |index: Index| index.0 < TERM_AND_INDEX_MAX;

    if envelope.term.0 >= TERM_AND_INDEX_MAX || envelope.from.boot > Boot::MAX {
        return Err(Rejected::Malformed);
    }

    let valid = match &envelope.message {
        Message::PreVote { last, .. } | Message::RequestVote { last, .. } => valid_id(*last),
        // Require the sender's own boot in the id, because a `TimeoutNow` is never forwarded.
        Message::TimeoutNow { id, .. } => id.boot == envelope.from.boot,
        Message::AppendEntries {
            prev,
            entries,
            commit,
            ..
        } => valid_id(*prev) && are_contiguous(*prev, entries, valid_id) && valid_index(*commit),
        // Require that a snapshot covers at least one entry, and that its membership has voters.
        Message::InstallSnapshot { snapshot, .. } => {
            let Snapshot {
                last,
                membership_at: at,
                ..
            } = snapshot;
            valid_id(*last) && valid_id(*at) && last.index > Index::ZERO && snapshot.is_valid()
        }
        Message::NotAMember { at, .. } => valid_id(*at) && at.index > Index::ZERO,
        Message::Heartbeat { commit, .. } => valid_index(*commit),
        Message::HeartbeatResponse { match_index, .. } => valid_index(*match_index),
        Message::ReadIndexResponse { index, .. } => index.is_none_or(valid_index),
        Message::ReadIndex { .. } | Message::SurveyRequest { .. } => true,
        Message::SurveyResponse { report, .. } => {
            valid_id(report.last)
                && valid_id(report.committed)
                && report.committed <= report.last
                && report.acknowledged <= report.committed.index
        }
        Message::AppendEntriesResponse {
            result: AppendResult::Matched(index) | AppendResult::Full(index),
            ..
        } => valid_index(*index),
        Message::AppendEntriesResponse {
            result: AppendResult::Conflict { prev, hint, .. },
            ..
        } => valid_index(*prev) && valid_id(*hint),
        Message::PreVoteResponse { .. } | Message::RequestVoteResponse { .. } => true,
    };

    if valid {
        Ok(())
    } else {
        Err(Rejected::Malformed)
    }
}

/// Whether `entries` follow `prev` without gaps, with terms that never decrease.
pub(crate) fn are_contiguous(
    prev: LogId,
    entries: &[Entry],
    valid_id: impl Fn(LogId) -> bool,
) -> bool {
    let mut before = prev;
    entries.iter().all(|entry| {
        let follows = entry.id.index.0 == before.index.0 + 1 && entry.id.term >= before.term;
        // Without voters, the cluster could never decide anything again.
        let has_voters = match &entry.payload {
            Payload::Membership(membership) => !membership.voters().is_empty(),
            Payload::Command(_) | Payload::Noop => true,
        };
        before = entry.id;
        follows && has_voters && valid_id(entry.id)
    })
}
