//! Elections on a voter: grants or rejects `RequestVote` (paper §5.2, §5.4.1) and `PreVote` (thesis
//! §9.6).
//!
//! Voters ignore candidates while they hear a leader (thesis §4.2.3).

use core::fmt;

use crate::effect::{Effect, Event};
use crate::message::{Message, RequestId};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{LogId, MemberId, Term};

/// Why a node rejects a vote or a pre-vote. See [`Event::VoteRejected`].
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
    /// Whether this node has heard from a leader other than `candidate` within the shortest
    /// election timeout, and is still connected to it. Then it ignores the candidate, which has
    /// only lost its own connection (thesis §4.2.3).
    fn has_live_leader_other_than(&self, candidate: MemberId) -> bool {
        match self.role {
            // A leader without a majority steps down by itself, so until then it counts as alive.
            Role::Leader(_) => true,
            _ => {
                self.leader.is_some_and(|leader| leader != candidate)
                    && !self.election_timer.is_leader_disconnected
                    && self.now - self.election_timer.leader_heard_at
                        < u64::from(self.config.election_timeout_ticks)
            }
        }
    }

    /// Whether this node has just voted for another candidate, and gives it time to win. Two
    /// candidates that both get pre-votes depose each other, again and again if writing a vote
    /// takes long.
    fn awaits_candidate_other_than(&self, candidate: MemberId) -> bool {
        // Leave out an impaired node's penalty when checking its election deadline, so that the
        // penalty does not delay other candidates.
        let is_recent = self.now + self.election_penalty_ticks() < self.election_timer.deadline;
        self.election_timer.has_just_voted
            && self.voted_for != Some(candidate)
            && (is_recent || self.pending_writes.hard_state_job().is_some())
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

        // Reject a candidate that lacks entries which this node's disk has lost, because this node
        // may have helped to commit them.
        if !self.claim.allows_vote_for(last) {
            return Err(VoteRejection::BehindLostEntries);
        }

        if self.survey.allows_vote_for(last) {
            Ok(())
        } else if self.survey.is_awaiting_responses() {
            Err(VoteRejection::SurveyPending)
        } else {
            Err(VoteRejection::BehindSurvey)
        }
    }

    /// Decides a `PreVote` request (thesis §9.6). Returns the first rule that rejects it.
    fn check_pre_vote(&self, from: MemberId, term: Term, last: LogId) -> Result<(), VoteRejection> {
        if !self.may_vote() {
            return Err(VoteRejection::NoMembership);
        }
        if term < self.term {
            return Err(VoteRejection::StaleTerm);
        }
        // While this node hears a leader, the candidate has probably only lost its own connection.
        if self.has_live_leader_other_than(from) {
            return Err(VoteRejection::LeaderAlive);
        }
        if self.awaits_candidate_other_than(from) {
            return Err(VoteRejection::ElectionInProgress);
        }
        self.check_up_to_date(last)
    }

    /// Decides a `RequestVote`: one vote per term, for the first candidate with an up-to-date log
    /// (paper §5.2, §5.4.1).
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
            // Treat the vote as used if this node may have voted in this term before a restart, and
            // its disk has forgotten that.
            None => !self.survey.may_have_voted_in(term),
        };
        if !is_vote_free || matches!(self.role, Role::Candidate(_)) {
            return Err(VoteRejection::AlreadyVoted);
        }
        self.check_up_to_date(last)
    }

    fn report_vote_rejection(&mut self, candidate: MemberId, reason: VoteRejection) {
        self.outbox
            .push(Effect::Event(Event::VoteRejected { candidate, reason }));
    }

    /// Whether this node may vote, which requires that it knows a membership. Every such node votes
    /// for any candidate, even if neither is a voter in its own membership. That membership may be
    /// outdated, and the candidate's decides whose votes count (thesis §4.2.2).
    fn may_vote(&self) -> bool {
        // A node that has lost entries votes even without a membership, because the corruption may
        // have destroyed all its membership entries.
        !self.membership().voters().is_empty() || self.claim.is_active()
    }

    /// Tells a candidate whether this node would vote for it in the term after `term`. Changes
    /// neither the term nor the vote, and postpones no election (thesis §9.6).
    pub(crate) fn on_pre_vote(&mut self, from: MemberId, term: Term, id: RequestId, last: LogId) {
        let decision = self.check_pre_vote(from, term, last);
        if let Err(reason) = decision {
            self.report_vote_rejection(from, reason);
        }
        let granted = decision.is_ok();

        self.send(from, Message::PreVoteResponse { id, granted }, None);
        self.repeat_pre_vote_request(from, last);
        self.campaign_soon_if_ahead_of(from, last);
        if granted {
            self.yield_to_earlier_candidate(from);
        }
    }

    /// Gives up the first campaign after the connection to the leader was lost, if `rival`
    /// campaigns too and comes earlier in the order of candidates. With a long round trip, the two
    /// would otherwise split the vote.
    fn yield_to_earlier_candidate(&mut self, rival: MemberId) {
        if self.election_timer.is_leader_disconnected
            && matches!(self.role, Role::PreCandidate(_))
            && self.membership().is_voter(rival)
            && self.campaigns_after(rival.node)
        {
            // Clear the flag, so that this node yields only once: the rival may be unable to win.
            self.election_timer.is_leader_disconnected = false;
            self.become_follower(self.term, None);
        }
    }

    /// Shortens the election timeout, if a voter whose log ends at `last` looks for a leader, and
    /// this node has a better log.
    ///
    /// After a rollback, this may be the only log with all committed entries. The survey waits only
    /// a limited time for this node's election, and a full disk or an old term could use up that
    /// time.
    fn campaign_soon_if_ahead_of(&mut self, voter: MemberId, last: LogId) {
        if matches!(self.role, Role::Follower)
            && last < self.log.last()
            && self.membership().is_voter(voter)
            && !self.has_live_leader_other_than(voter)
            && !self.election_timer.has_just_voted
        {
            self.campaign_soon(0, Some(voter.node));
        }
    }

    /// Repeats this node's `PreVote` request to `voter`, which has just sent its own. `last` is the
    /// end of the voter's log.
    ///
    /// The first node that notices a dead leader is rejected by voters that heard the leader a
    /// moment ago. A voter that campaigns itself no longer hears it. If its log is older than this
    /// one, it cannot win, so this node should not have to wait for its next timeout.
    fn repeat_pre_vote_request(&mut self, voter: MemberId, last: LogId) {
        if let Role::PreCandidate(campaign) = &self.role
            && last < self.log.last()
            && self.membership().is_voter(voter)
        {
            let id = self.request_id(campaign.request_number);
            let last = self.log.last();
            self.send(voter, Message::PreVote { id, last }, None);
        }
    }

    /// Votes for the first up-to-date candidate of a term (paper §5.2, §5.4.1). [`Raft::send`]
    /// holds the response until the vote is on disk.
    pub(crate) fn on_request_vote(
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
            if !transfer && self.has_live_leader_other_than(from) {
                return self.report_vote_rejection(from, VoteRejection::LeaderAlive);
            }
            self.become_follower(self.limit_term_jump(term), None);
        }

        let decision = self.check_vote(from, term, last);
        if let Err(reason) = decision {
            self.report_vote_rejection(from, reason);
        }
        let granted = decision.is_ok();

        // A repeated request gets the same response, and needs no second write. It does not
        // postpone the next election either: the responses to this candidate may be lost each time.
        if granted && self.voted_for != Some(from) {
            self.voted_for = Some(from);
            self.pending_writes.hard_state_changed();
            // The candidate gets a full timeout to win before this node campaigns.
            self.become_follower(term, None);
            self.draw_election_timeout();
            self.election_timer.has_just_voted = true;
        }

        self.send(from, Message::RequestVoteResponse { id, granted }, None);
    }
}
