//! Elections on a candidate (paper §5.2): asks for pre-votes (thesis §9.6) and votes, and counts
//! them.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::membership::quorum::{self, Tally};
use crate::message::{Message, RequestId};
use crate::raft::Raft;
use crate::role::{Campaign, Role};
use crate::types::{JobId, MemberId};

impl Raft {
    /// Asks the voters whether they would elect this node in the next term, without entering that
    /// term (thesis §9.6). A node that cannot win therefore disturbs nobody.
    pub(crate) fn become_pre_candidate(&mut self) {
        // A pre-vote promises nothing, so the campaign waits for no disk write.
        let number = self.start_campaign(Role::PreCandidate, None);
        let last = self.log.last();
        self.send_to_voters(&Message::PreVote {
            id: self.request_id(number),
            last,
        });

        // A sole voter wins with its own pre-vote.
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
        self.pending_writes.hard_state_changed();

        let number = self.start_campaign(Role::Candidate, self.pending_writes.hard_state_job());
        self.request_votes(number, transfer);
    }

    fn request_votes(&mut self, number: u64, transfer: bool) {
        let last = self.log.last();
        self.send_to_voters(&Message::RequestVote {
            id: self.request_id(number),
            last,
            transfer,
        });
    }

    /// Repeats `RequestVote` in the same term, if no voter has rejected it. Returns whether it did.
    ///
    /// The voters may need long to write their votes. In a new term, they would have to start
    /// again, so with slow disks no term might ever get a leader.
    pub(crate) fn repeat_vote_requests(&mut self) -> bool {
        let Role::Candidate(campaign) = &self.role else {
            return false;
        };
        if !campaign.votes.values().all(|granted| *granted) {
            return false;
        }

        let number = campaign.request_number;
        self.draw_election_timeout();
        self.request_votes(number, false);
        true
    }

    /// Enters the candidate or pre-candidate `role`, and returns the campaign's request number.
    fn start_campaign(&mut self, role: fn(Campaign) -> Role, own_vote_job: Option<JobId>) -> u64 {
        assert!(
            !matches!(self.role, Role::Leader(_)),
            "a leader does not campaign"
        );

        let request_number = self.next_sequence_number();
        self.leader = None;
        // If this campaign fails, the next one starts after another timeout (paper §5.2).
        self.draw_election_timeout();

        let mut votes = BTreeMap::new();
        // A pre-vote changes nothing, so this node's own pre-vote needs no disk write.
        if own_vote_job.is_none() && self.membership().contains(self.me()) {
            votes.insert(self.me().node, true);
        }

        self.role = role(Campaign {
            request_number,
            votes,
            own_vote_job,
        });
        request_number
    }

    pub(crate) fn send_to_voters(&mut self, request: &Message) {
        let voters: Vec<MemberId> = self.other_voters().collect();
        for voter in voters {
            self.send(voter, request.clone(), None);
        }
    }

    /// The voters except this node. In a joint configuration, those of both the old and the new
    /// configuration.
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
            // Count this node's vote only if it is a member. A node that is being removed may still
            // have to lead, but its vote does not count (thesis §4.2.2).
            if membership.contains(me) {
                campaign.votes.insert(me.node, true);
            }

            // Restart the election timeout, because the `RequestVote` messages are sent only now.
            self.draw_election_timeout();
            self.count_votes();
        }
    }

    /// Tallies the campaign, and changes the role if it is decided.
    fn count_votes(&mut self) {
        let (campaign, pre_vote) = match &self.role {
            Role::PreCandidate(campaign) => (campaign, true),
            // Until its term and vote are on disk, a candidate could forget them in a crash. It
            // must not lead before that.
            Role::Candidate(campaign) if campaign.own_vote_job.is_none() => (campaign, false),
            Role::Candidate(_) | Role::Follower | Role::Leader(_) => return,
        };

        let vote_of = |node| campaign.votes.get(&node).copied();
        match quorum::tally(self.membership(), vote_of) {
            // Start no election if this node would deny a vote to its own log, because it has lost
            // entries.
            Tally::Won if pre_vote && !self.is_up_to_date(self.log.last()) => {}
            // A majority would vote for this node, so a real election is worth the new term.
            Tally::Won if pre_vote => self.become_candidate(false),
            // At most one candidate can get a majority in a term (paper §5.2).
            Tally::Won => self.become_leader(),
            // Stay a pre-candidate. Voters that still hear the old leader reject now, and may grant
            // a repeated request soon.
            Tally::Lost if pre_vote => {}
            // Another candidate has the majority, or the vote is split. As a follower, this node
            // can vote for the next candidate.
            Tally::Lost => self.become_follower(self.term, None),
            // More votes are needed, and may still arrive.
            Tally::Undecided => {}
        }
    }

    pub(crate) fn on_pre_vote_response(&mut self, from: MemberId, id: RequestId, granted: bool) {
        // Responses to an earlier campaign do not count: the voter may have changed its mind.
        if let Role::PreCandidate(campaign) = &mut self.role
            && campaign.request_number == id.number
        {
            campaign.votes.insert(from.node, granted);
            self.count_votes();
        }
    }

    pub(crate) fn on_request_vote_response(
        &mut self,
        from: MemberId,
        id: RequestId,
        granted: bool,
    ) {
        // The election may be over, or this may be a response to an earlier one.
        if let Role::Candidate(campaign) = &mut self.role
            && campaign.request_number == id.number
        {
            campaign.votes.insert(from.node, granted);
            if !granted {
                // Campaign again soon after a rejection, because the vote is probably split. The
                // paper waits for a whole timeout (§5.2). The timeout's random part is enough to
                // separate the next campaigns.
                //
                // If other votes are still on their way, a short delay may lose them. That is rare
                // when the timeout is much longer than a round trip, and costs one more campaign.
                // It deposes no leader, because a campaign starts with pre-votes.
                self.election_timer.deadline = self.now + 1 + self.draw_election_delay();
            }

            self.count_votes();
        }
    }
}
