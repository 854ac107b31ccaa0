//! Elections (paper §5.2, §5.4.1) with pre-votes (thesis §9.6).
//!
//! Voters ignore candidates while they hear a leader (thesis §4.2.3).
//! [`Raft::draw_election_timeout`] decides when an election starts.

pub(crate) mod timeout;
pub(crate) mod transfer;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::fmt;

use crate::effect::{Effect, Event, Outcome, ProposalId, ReadId};
use crate::log::entry::{Entry, Payload};
use crate::membership::change::OpenChange;
use crate::membership::quorum::{self, Tally};
use crate::message::{Message, RequestId};
use crate::raft::Raft;
use crate::read::read_index::Reads;
use crate::role::{Campaign, Leadership, Role};
use crate::types::{Index, JobId, LogId, MemberId, Term};
use crate::util::small_map::SmallMap;

/// How far a message can raise this node's term above the one that is on its disk.
///
/// Terms end at 2^62, and a node that reaches the end can never campaign again. With this limit, a
/// faulty peer needs 2^42 messages to get it there, and each waits for a disk write. A node that
/// was away for more terms catches up with one step for each message.
const TERM_JUMP_MAX: u64 = 1 << 20;

/// Why a node denies a vote or a pre-vote. See [`Event::VoteRejected`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum VoteRejection {
    /// This node has not received a membership yet.
    NoMembership,
    /// The candidate's term is older than this node's (paper §5.1).
    StaleTerm,
    /// The candidate's term is too far ahead to enter in one step.
    TermTooFarAhead,
    /// This node leads, or still hears from a leader (thesis §4.2.3).
    LeaderAlive,
    /// This node has just voted for another candidate, and gives it time to win.
    ElectionInProgress,
    /// This node has voted for another candidate in this term, or may have before its restart.
    AlreadyVoted,
    /// The candidate's log is less up-to-date than this node's (paper §5.4.1).
    LogBehind,
    /// The candidate lacks entries that this node has [lost](crate::HardState::claim).
    BehindLostEntries,
    /// This node has restarted, and waits for responses to its [survey](crate#rollbacks).
    SurveyPending,
    /// The candidate lacks entries that another voter has reported in the survey.
    BehindSurvey,
}

impl fmt::Display for VoteRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoMembership => "this node has no membership yet",
            Self::StaleTerm => "the candidate's term is outdated",
            Self::TermTooFarAhead => "the candidate's term is too far ahead to enter at once",
            Self::LeaderAlive => "this node still has a leader",
            Self::ElectionInProgress => "this node has just voted for another candidate",
            Self::AlreadyVoted => "this node has no vote left in this term",
            Self::LogBehind => "the candidate's log is behind this node's",
            Self::BehindLostEntries => "the candidate lacks entries that this node has lost",
            Self::SurveyPending => "this node has restarted, and waits for the other voters",
            Self::BehindSurvey => "the candidate lacks entries that another voter has",
        })
    }
}

impl Raft {
    // ---- campaigns ----

    /// Asks the voters whether they would elect this node in the next term, without entering that
    /// term (thesis §9.6). A node that cannot win therefore disturbs nobody.
    pub(crate) fn become_pre_candidate(&mut self) {
        // No write to wait for: a pre-vote promises nothing.
        let number = self.start_campaign(Role::PreCandidate, None);
        let last = self.log.last();
        self.ask_voters(&Message::PreVoteRequest {
            id: self.request_id(number),
            last,
        });

        // A single voter has won already.
        self.count_votes();
    }

    /// Enters the next term and asks for votes (paper §5.2). The requests are sent when the new
    /// term and this node's own vote are on disk.
    pub(crate) fn become_candidate(&mut self, transfer: bool) {
        // Each node has one vote per term, so a new attempt needs a new term.
        self.enter_term(self.term.next());

        // A candidate votes for itself, so it cannot vote for another one in this term (paper
        // §5.2).
        self.voted_for = Some(self.me());
        self.pending_writes.state_changed();

        let number = self.start_campaign(Role::Candidate, self.pending_writes.state_job());
        self.request_votes(number, transfer);
    }

    fn request_votes(&mut self, number: u64, transfer: bool) {
        let last = self.log.last();
        self.ask_voters(&Message::VoteRequest {
            id: self.request_id(number),
            last,
            transfer,
        });
    }

    /// Asks for votes again in the same term, if no voter has refused. Returns whether it did.
    ///
    /// The voters may need long to write their votes. In a new term, they would have to start
    /// again, so with slow disks no term might ever get a leader.
    pub(crate) fn repeat_vote_requests(&mut self) -> bool {
        let Role::Candidate(campaign) = &self.role else {
            return false;
        };
        if !campaign.answers.values().all(|granted| *granted) {
            return false;
        }

        let number = campaign.number;
        self.draw_election_timeout();
        self.request_votes(number, false);
        true
    }

    fn start_campaign(&mut self, role: fn(Campaign) -> Role, own_vote_job: Option<JobId>) -> u64 {
        assert!(
            !matches!(self.role, Role::Leader(_)),
            "a leader does not campaign"
        );

        let number = self.next_number();
        self.leader = None;
        // If this campaign fails, the next one starts after another timeout (paper §5.2).
        self.draw_election_timeout();

        let mut answers = BTreeMap::new();
        // A pre-vote changes nothing, so this node's own one needs no disk write.
        if own_vote_job.is_none() && self.membership().contains(self.me()) {
            answers.insert(self.me().node, true);
        }

        self.role = role(Campaign {
            number,
            answers,
            own_vote_job,
        });
        number
    }

    pub(crate) fn ask_voters(&mut self, request: &Message) {
        let voters: Vec<MemberId> = self.other_voters().collect();
        for voter in voters {
            self.send(voter, request.clone(), None);
        }
    }

    /// The voters except this node. In a joint membership, those of both halves.
    pub(crate) fn other_voters(&self) -> impl Iterator<Item = MemberId> {
        self.other_members()
            .filter(|&id| self.membership().is_voter(id))
    }

    /// The voters and learners except this node.
    pub(crate) fn other_members(&self) -> impl Iterator<Item = MemberId> {
        let members = self.membership().members().map(|(id, _)| id);
        members.filter(|&id| id != self.me())
    }

    /// Counts the candidate's vote for itself, now that writes up to `job` are on disk.
    pub(crate) fn count_own_vote(&mut self, job: JobId) {
        let me = self.me();
        let membership = self.memberships.current();
        if let Role::Candidate(campaign) = &mut self.role
            // The vote of an earlier campaign must not count for this one.
            && campaign.own_vote_job.is_some_and(|own| own <= job)
        {
            campaign.own_vote_job = None;
            // A node that is being removed may still have to lead, but its vote does not count
            // (thesis §4.2.2).
            if membership.contains(me) {
                campaign.answers.insert(me.node, true);
            }

            // The requests are sent only now, so the voters get a whole timeout from here on.
            self.draw_election_timeout();
            self.count_votes();
        }
    }

    fn count_votes(&mut self) {
        let (campaign, pre_vote) = match &self.role {
            Role::PreCandidate(campaign) => (campaign, true),
            // Until its term and vote are on disk, a candidate could forget them in a crash. It
            // must not lead before that.
            Role::Candidate(campaign) if campaign.own_vote_job.is_none() => (campaign, false),
            Role::Candidate(_) | Role::Follower | Role::Leader(_) => return,
        };

        let answer = |node| campaign.answers.get(&node).copied();
        match quorum::tally(self.membership(), answer) {
            // This node's own vote follows the same rules as its vote for another candidate.
            Tally::Won if pre_vote && !self.is_up_to_date(self.log.last()) => {}
            // A majority would vote for this node, so a real election is worth the disturbance.
            Tally::Won if pre_vote => self.become_candidate(false),
            // At most one candidate can get a majority in a term (paper §5.2).
            Tally::Won => self.become_leader(),
            // Stay a pre-candidate. Voters that still hear the old leader refuse now, and may grant
            // a repeated request soon.
            Tally::Lost if pre_vote => {}
            // Another candidate has the majority, or the vote is split. A follower can vote for the
            // next one.
            Tally::Lost => self.become_follower(self.term, None),
            // More votes are needed, and may still arrive.
            Tally::Open => {}
        }
    }

    pub(crate) fn on_pre_vote_response(&mut self, from: MemberId, id: RequestId, granted: bool) {
        // Responses to an earlier campaign do not count: the voter may have changed its mind.
        if let Role::PreCandidate(campaign) = &mut self.role
            && campaign.number == id.number
        {
            campaign.answers.insert(from.node, granted);
            self.count_votes();
        }
    }

    pub(crate) fn on_vote_response(&mut self, from: MemberId, id: RequestId, granted: bool) {
        // The election may be over, or this may be a response to an earlier one.
        if let Role::Candidate(campaign) = &mut self.role
            && campaign.number == id.number
        {
            campaign.answers.insert(from.node, granted);
            if !granted {
                // The vote is probably split, so this term gets no leader. The paper waits for a
                // whole timeout (§5.2). Its random part is enough to separate the next campaigns.
                //
                // If other votes are still on their way, a short delay may lose them. That is rare
                // when the timeout is much longer than a round trip, and costs one more campaign.
                // It deposes no leader, because a campaign starts with pre-votes.
                self.election_at = self.now + 1 + self.draw_delay();
            }

            self.count_votes();
        }
    }

    // ---- voting ----

    /// Whether this node has heard from a leader other than `candidate` within the shortest
    /// election timeout, and is still connected to it. Then it ignores the candidate, which has only
    /// lost its own connection (thesis §4.2.3).
    fn hears_leader_other_than(&self, candidate: MemberId) -> bool {
        match self.role {
            // A leader without a majority steps down by itself, so until then it counts as alive.
            Role::Leader(_) => true,
            _ => {
                self.leader.is_some_and(|leader| leader != candidate)
                    && !self.is_leader_disconnected
                    && self.now - self.leader_heard_at
                        < u64::from(self.config.election_timeout_ticks)
            }
        }
    }

    /// Whether this node has just voted for another candidate, and gives it time to win. Two
    /// candidates that both get pre-votes depose each other, again and again if writing a vote
    /// takes long.
    fn waits_for_other_than(&self, candidate: MemberId) -> bool {
        // This node may wait longer before it campaigns itself. Others must not wait for that.
        let is_recent = self.now + self.added_timeouts() < self.election_at;
        self.has_just_voted
            && self.voted_for != Some(candidate)
            && (is_recent || self.pending_writes.state_job().is_some())
    }

    /// The election restriction (paper §5.4.1): whether a log that ends at `last` is at least as
    /// up-to-date as this one.
    pub(crate) fn is_up_to_date(&self, last: LogId) -> bool {
        self.check_up_to_date(last).is_ok()
    }

    fn check_up_to_date(&self, last: LogId) -> Result<(), VoteRejection> {
        let covers_log = last >= self.log.last();
        if !covers_log {
            return Err(VoteRejection::LogBehind);
        }

        // This node may have helped to commit the entries that it has lost or forgotten.
        let covers_claim = self.claim.is_none_or(|claim| last >= claim);
        if !covers_claim {
            return Err(VoteRejection::BehindLostEntries);
        }

        if self.survey.accepts(last) {
            Ok(())
        } else if self.survey.is_asking() {
            Err(VoteRejection::SurveyPending)
        } else {
            Err(VoteRejection::BehindSurvey)
        }
    }

    fn check_pre_vote(&self, from: MemberId, term: Term, last: LogId) -> Result<(), VoteRejection> {
        if !self.may_vote() {
            return Err(VoteRejection::NoMembership);
        }
        if term < self.term {
            return Err(VoteRejection::StaleTerm);
        }
        // While this node hears a leader, the candidate has probably only lost its own connection.
        if self.hears_leader_other_than(from) {
            return Err(VoteRejection::LeaderAlive);
        }
        if self.waits_for_other_than(from) {
            return Err(VoteRejection::ElectionInProgress);
        }
        self.check_up_to_date(last)
    }

    /// One vote per term, for the first candidate with an up-to-date log (paper §5.2, §5.4.1).
    fn check_vote(&self, from: MemberId, term: Term, last: LogId) -> Result<(), VoteRejection> {
        if !self.may_vote() {
            return Err(VoteRejection::NoMembership);
        }
        if term < self.term {
            return Err(VoteRejection::StaleTerm);
        }
        if term > self.term {
            return Err(VoteRejection::TermTooFarAhead);
        }
        // A leader of this term already exists. A late candidate could not win.
        if self.leader.is_some() {
            return Err(VoteRejection::LeaderAlive);
        }

        let is_vote_free = match self.voted_for {
            Some(vote) => vote == from,
            // Before its restart, this node may have cast a vote that it has forgotten.
            None => term > self.survey.term,
        };
        if !is_vote_free || matches!(self.role, Role::Candidate(_)) {
            return Err(VoteRejection::AlreadyVoted);
        }
        self.check_up_to_date(last)
    }

    fn report_rejection(&mut self, candidate: MemberId, reason: VoteRejection) {
        self.outbox
            .push(Effect::Event(Event::VoteRejected { candidate, reason }));
    }

    /// A node that knows no membership does not vote. Every other node votes for any candidate,
    /// even if neither is a voter in its own membership. That membership may be outdated, and the
    /// candidate's decides whose votes count (thesis §4.2.2).
    fn may_vote(&self) -> bool {
        // Damage may have destroyed all memberships of a member.
        !self.membership().voters().is_empty() || self.claim.is_some()
    }

    /// Tells a candidate whether this node would vote for it in the term after `term`. Changes
    /// neither the term nor the vote, and postpones no election (thesis §9.6).
    pub(crate) fn on_pre_vote_request(
        &mut self,
        from: MemberId,
        term: Term,
        id: RequestId,
        last: LogId,
    ) {
        let decision = self.check_pre_vote(from, term, last);
        if let Err(reason) = decision {
            self.report_rejection(from, reason);
        }
        let granted = decision.is_ok();

        self.send(from, Message::PreVoteResponse { id, granted }, None);
        self.repeat_pre_vote_request(from, last);
        self.campaign_soon_if_ahead_of(from, last);
        if granted {
            self.yield_to_earlier_candidate(from);
        }
    }

    /// Gives up the first campaign after a disconnect, if it overlaps with that of a `rival` whose
    /// turn came first. With a long round trip, the two would otherwise split the vote.
    fn yield_to_earlier_candidate(&mut self, rival: MemberId) {
        if self.is_leader_disconnected
            && matches!(self.role, Role::PreCandidate(_))
            && self.membership().is_voter(rival)
            && self.campaigns_after(rival.node)
        {
            // Only once, because the rival may be unable to win.
            self.is_leader_disconnected = false;
            self.become_follower(self.term, None);
        }
    }

    /// Shortens the election timeout, if a voter whose log ends at `last` looks for a leader, and
    /// this node has a better log.
    ///
    /// After a rollback, this may be the only log with all committed entries. The survey waits only
    /// so long for its election, and a full disk or an old term could use up that time.
    fn campaign_soon_if_ahead_of(&mut self, voter: MemberId, last: LogId) {
        if matches!(self.role, Role::Follower)
            && last < self.log.last()
            && self.membership().is_voter(voter)
            && !self.hears_leader_other_than(voter)
            && !self.has_just_voted
        {
            self.campaign_soon(0, Some(voter.node));
        }
    }

    /// Repeats this node's pre-vote request to `voter`, which has just sent its own. `last` is the
    /// end of the voter's log.
    ///
    /// The first node that notices a dead leader is refused by voters that heard the leader a
    /// moment ago. A voter that campaigns itself no longer hears it. If its log is older than this
    /// one, it cannot win, so this node should not have to wait for its next timeout.
    fn repeat_pre_vote_request(&mut self, voter: MemberId, last: LogId) {
        if let Role::PreCandidate(campaign) = &self.role
            && last < self.log.last()
            && self.membership().is_voter(voter)
        {
            let id = self.request_id(campaign.number);
            let last = self.log.last();
            self.send(voter, Message::PreVoteRequest { id, last }, None);
        }
    }

    /// Votes for the first up-to-date candidate of a term (paper §5.2, §5.4.1). [`Raft::send`]
    /// holds the response until the vote is on disk.
    pub(crate) fn on_vote_request(
        &mut self,
        from: MemberId,
        term: Term,
        id: RequestId,
        last: LogId,
        transfer: bool,
    ) {
        if term > self.term {
            // Even a higher term must not depose a working leader, unless that leader asked for the
            // election (thesis §4.2.3, §3.10).
            if !transfer && self.hears_leader_other_than(from) {
                return self.report_rejection(from, VoteRejection::LeaderAlive);
            }
            self.become_follower(self.limit_term_jump(term), None);
        }

        let decision = self.check_vote(from, term, last);
        if let Err(reason) = decision {
            self.report_rejection(from, reason);
        }
        let granted = decision.is_ok();

        // A repeated request gets the same answer, and needs no second write. It does not postpone
        // the next election either: the answers to this candidate may be lost each time.
        if granted && self.voted_for != Some(from) {
            self.voted_for = Some(from);
            self.pending_writes.state_changed();
            // The candidate gets a full timeout to win before this node campaigns.
            self.become_follower(term, None);
            self.draw_election_timeout();
            self.has_just_voted = true;
        }

        self.send(from, Message::VoteResponse { id, granted }, None);
    }

    // ---- changes of term and role ----

    /// The highest term up to `term` that this node may enter now. See [`TERM_JUMP_MAX`].
    pub(crate) fn limit_term_jump(&self, term: Term) -> Term {
        let (durable, _) = self.pending_writes.durable_state;
        let limit = Term(durable.0.saturating_add(TERM_JUMP_MAX));
        term.min(limit).max(self.term)
    }

    /// Becomes a follower in `term`, which must not be lower than the current term. `leader` is
    /// none until the node hears from the leader of that term.
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<MemberId>) {
        if term > self.term {
            self.enter_term(term);
        }

        self.has_just_voted = false;
        let role = core::mem::replace(&mut self.role, Role::Follower);
        // Clients of a former leader must not wait for answers that never come.
        if let Role::Leader(leadership) = role {
            // A leader has no election timeout, so the old one may have passed long ago.
            self.draw_election_timeout();
            self.end_leadership(*leadership);
        }

        self.leader = leader;
    }

    /// Answers everything that clients are waiting for. The next leader may still commit the open
    /// proposals, so their outcome is unknown.
    fn end_leadership(&mut self, leadership: Leadership) {
        let boot = self.identity.boot;
        self.note_transfer_ended(&leadership);

        // The next leader completes a change whose entry is on a majority, and may truncate it
        // otherwise.
        if let Some(OpenChange { number, .. }) = leadership.change {
            let id = ProposalId { boot, number };
            self.outbox.push(Effect::Outcome(id, Outcome::Unknown));
        }

        for proposal in leadership.open {
            let id = ProposalId {
                boot,
                number: proposal.number,
            };
            self.outbox.push(Effect::Outcome(id, Outcome::Unknown));
        }

        for number in leadership.reads.into_unanswered() {
            self.outbox
                .push(Effect::ReadFailed(ReadId { boot, number }));
        }
    }

    /// Enters a later term, in which this node has not voted yet.
    fn enter_term(&mut self, term: Term) {
        assert!(term > self.term, "term {term} is not after {}", self.term);

        self.term = term;
        // Each term is a new election, with one vote for each node (paper §5.2).
        self.voted_for = None;
        self.leader = None;
        self.leader_number = 0;
        self.rejected_append = None;

        // Even committed entries have to be compared. Leader Completeness (paper §5.4.3) holds only
        // while no disk forgets.
        self.verified = Index::ZERO;

        self.pending_writes.state_changed();
        // Messages that still wait for the disk belong to the old term. Like any message, they may
        // be lost.
        self.outbox.drop_held();
    }

    fn become_leader(&mut self) {
        assert!(
            matches!(self.role, Role::Candidate(_)),
            "only a candidate becomes leader"
        );

        let last = self.log.last().index;
        let me = self.me();
        self.leader = Some(me);
        self.is_leader_disconnected = false;
        // A majority takes this node for a member.
        self.removal_reports.clear();

        self.role = Role::Leader(Box::new(Leadership {
            peers: SmallMap::default(),
            term_start: last.next(),
            heartbeat_at: self.now + u64::from(self.config.heartbeat_ticks),
            open: VecDeque::new(),
            open_bytes: 0,
            reads: Reads::new(self.now),
            change: None,
            catching_up: BTreeMap::new(),
            transfer: None,
            slow: BTreeMap::new(),
        }));

        // The leader does not know yet how far the other logs match its own (nextIndex and
        // matchIndex, paper fig. 2).
        self.adopt_membership();

        // A leader can only commit entries of earlier terms together with one of its own term. The
        // no-op is that entry (paper §5.4.2, §8). Sending it also announces the new leader.
        let id = LogId {
            index: last.next(),
            term: self.term,
        };
        self.append(Entry {
            id,
            payload: Payload::Noop,
        });
    }
}
