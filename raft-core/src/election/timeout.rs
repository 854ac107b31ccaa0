//! The election timeout (paper §5.2): when a node that hears no leader starts an election.

use core::cmp::Reverse;

use crate::raft::Raft;
use crate::role::Role;
use crate::types::NodeId;

/// How many extra election timeouts a voter waits before it campaigns, if its disk or its
/// replication has stalled. It then campaigns after all voters with lesser problems.
const STALL_PENALTY_TIMEOUTS: u32 = 4;

/// The election timer: when this node starts an election, and until when it ignores other
/// candidates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ElectionTimer {
    /// The tick at which the election timeout expires. Each message of the leader postpones it.
    pub(crate) deadline: u64,
    /// The tick at which this node last heard from the leader.
    pub(crate) leader_heard_at: u64,
    /// Whether the driver has presumed the leader dead since `leader_heard_at`.
    pub(crate) is_leader_disconnected: bool,
    /// Whether this node has voted for another candidate, and since then neither heard a leader nor
    /// reached its own election timeout.
    pub(crate) has_just_voted: bool,
}

impl Raft {
    /// Draws the time of the next election from [T, 2T), where T is the configured timeout (paper
    /// §5.2). A node that could not serve all requests as the leader adds multiples of T.
    pub(crate) fn draw_election_timeout(&mut self) {
        let timeout = u64::from(self.config.election_timeout_ticks);
        self.election_timer.deadline = self.now + timeout + self.draw_election_delay();
    }

    /// The tick at which this node starts an election, unless it hears from a leader first.
    pub(crate) fn next_election_at(&self) -> u64 {
        // The timeout gives a leader or another candidate time to be heard. A sole voter has
        // neither, so it campaigns at once.
        let is_alone = self.leader.is_none() && self.membership().is_only_voter(self.me());
        match self.role {
            Role::Follower if is_alone && !self.claim.is_active() => self.now,
            _ => self.election_timer.deadline,
        }
    }

    /// Draws the random part of the election timeout from [0, T), and adds the penalty of an
    /// impaired node.
    pub(crate) fn draw_election_delay(&mut self) -> u64 {
        self.election_penalty_ticks()
            + self.draw_delay_by_priority(self.config.election_timeout_ticks)
    }

    /// Draws a random delay from [0, `span`) ticks. Each priority has its own part of that range,
    /// and higher ones come first. So priorities order the candidates without making the longest
    /// wait any longer.
    fn draw_delay_by_priority(&mut self, span: u32) -> u64 {
        let random = u64::from(self.rng.below(span));
        // Fast path: each message of a leader gets here, and usually there are no priorities.
        let membership = self.membership();
        if !membership.has_priorities() {
            return random;
        }

        let own = membership.priority(self.me().node);
        let priorities = || self.rival_voters().map(|node| membership.priority(node));
        let higher = priorities().filter(|&other| other > own).count() as u64;
        let equal = 1 + priorities().filter(|&other| other == own).count() as u64;
        let all = 1 + priorities().count() as u64;
        (higher * u64::from(span) + equal * random) / all
    }

    /// The other voters that may campaign when the leader fails.
    fn rival_voters(&self) -> impl Iterator<Item = NodeId> {
        let voters = self.membership().voters().iter().copied();
        voters.filter(|&node| node != self.me().node && Some(node) != self.leader_node())
    }

    /// How many ticks longer than a healthy voter this node waits before it campaigns.
    pub(crate) fn election_penalty_ticks(&self) -> u64 {
        u64::from(self.config.election_timeout_ticks) * u64::from(self.election_penalty_timeouts())
    }

    /// How many election timeouts longer than a healthy voter this node waits before it campaigns.
    fn election_penalty_timeouts(&self) -> u32 {
        // Add a penalty for each problem that would keep this node from serving some requests as
        // the leader.
        let has_stalled = self.is_driver_stalled() || self.has_just_failed_to_replicate();
        let stall_penalty = STALL_PENALTY_TIMEOUTS * u32::from(has_stalled);
        stall_penalty
            + u32::from(self.disk_full.is_full())
            + u32::from(self.usability.is_unusable())
    }

    /// Starts an election soon, because the driver presumes that the leader is dead.
    ///
    /// Until it hears the leader again, this node also grants pre-votes. Only a quorum that
    /// presumes the same can depose the leader in this way.
    pub(crate) fn on_leader_presumed_dead(&mut self, least_ticks: u32) {
        if matches!(self.role, Role::Follower) && self.leader.is_some() {
            self.election_timer.is_leader_disconnected = true;
        }
        self.campaign_soon(least_ticks, None);
    }

    /// Shortens the election timeout to slightly more than `least_ticks`. `behind` is a voter with
    /// an older log, for whose campaign this node does not wait.
    pub(crate) fn campaign_soon(&mut self, least_ticks: u32, behind: Option<NodeId>) {
        // Keep the timer of a leader, which waits for nobody, and of a candidate, whose election is
        // already running.
        if matches!(self.role, Role::Leader(_) | Role::Candidate(_)) {
            return;
        }

        let quarter = (self.config.election_timeout_ticks / 4).max(1);
        let slot_ticks = if self.leader.is_some() && self.election_timer.is_leader_disconnected {
            // All followers notice the disconnect at the same time. They campaign one heartbeat
            // interval apart, in an order that they all know, so that the vote is not split.
            let is_earlier = |&node: &NodeId| self.campaigns_after(node) && Some(node) != behind;
            self.rival_voters().filter(is_earlier).count() as u64
                * u64::from(self.config.heartbeat_ticks)
        } else {
            self.draw_delay_by_priority(quarter)
        };

        // Add a delay for an impaired voter, so that it campaigns after the next healthy voter in
        // the order.
        let delay = quarter.max(2 * self.config.heartbeat_ticks);
        let impairment = u64::from(delay) * u64::from(self.election_penalty_timeouts());
        let wait = u64::from(least_ticks) + 1 + slot_ticks + impairment;
        self.election_timer.deadline = self.election_timer.deadline.min(self.now + wait);
    }

    /// Whether `rival` comes before this node in the order of candidates after a disconnect.
    pub(crate) fn campaigns_after(&self, rival: NodeId) -> bool {
        let order = |node| (Reverse(self.membership().priority(node)), node);
        order(rival) < order(self.me().node)
    }

    /// Handles the expiry of the election timeout: starts a campaign, if this node may.
    pub(crate) fn on_election_timeout(&mut self) {
        // Postpone the election while the term and vote are not on disk, because new requests would
        // have to wait for them too. If the vote is for another candidate, that gives it time to
        // win.
        if self.pending_writes.hard_state_job().is_some() {
            self.draw_election_timeout();
            return;
        }

        self.election_timer.has_just_voted = false;
        if self.repeat_vote_requests() {
            return;
        }

        // Without its state machine, a leader could not serve clients, so leave the election to
        // another voter.
        if self.snapshots.is_replacing_state() {
            self.draw_election_timeout();
            return;
        }

        // Begin with `PreVote`: if the other voters still hear from the leader, only this node's
        // connection has failed.
        if self.may_campaign() {
            self.become_pre_candidate();
            return;
        }

        self.draw_election_timeout();
        // Learners also stop sending clients and reads to a silent leader.
        self.leader = None;
        // Ask the voters whether this node was removed while it was disconnected, because no leader
        // contacts a removed node.
        if self.may_be_member() {
            self.ask_whether_removed();
        }
    }
}
