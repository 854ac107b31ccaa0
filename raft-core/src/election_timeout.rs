//! The election timeout (paper §5.2): when a node that hears no leader starts an election.

use crate::raft::Raft;
use crate::role::Role;

/// The most election timeouts that a voter adds because other voters have higher priorities.
const PRIORITY_DELAYS_MAX: u32 = 3;

/// The election timeouts that a voter adds while its disk has stalled. It comes after all
/// priorities.
const STALL_DELAYS: u32 = PRIORITY_DELAYS_MAX + 1;

impl Raft {
    /// Draws the time of the next election from [T, 2T), where T is the configured timeout (paper
    /// §5.2). A lower priority, a full or stalled disk, and clients that cannot connect add
    /// multiples of T.
    pub(crate) fn draw_election_timeout(&mut self) {
        let timeout = u64::from(self.config.election_timeout_ticks);
        self.election_at = self.now + timeout + self.draw_delay();
    }

    /// When this node starts an election, unless it hears a leader before.
    pub(crate) fn next_election_at(&self) -> u64 {
        // The timeout gives a leader or another candidate time to be heard. If this node is the
        // only voter, there is none.
        let is_alone = self.leader.is_none() && self.membership().is_only_voter(self.me());
        match self.role {
            Role::Follower if is_alone && self.claim.is_none() => self.now,
            _ => self.election_at,
        }
    }

    /// Draws from [0, T), and adds T for each reason to let other voters go first.
    pub(crate) fn draw_delay(&mut self) -> u64 {
        self.added_timeouts() + u64::from(self.rng.below(self.config.election_timeout_ticks))
    }

    /// How many ticks this node waits longer than the preferred voters.
    pub(crate) fn added_timeouts(&self) -> u64 {
        u64::from(self.config.election_timeout_ticks) * u64::from(self.election_delays())
    }

    /// How many timeouts this node waits longer than the preferred voters.
    fn election_delays(&self) -> u32 {
        // The delay is limited, because this voter may be the only one whose log is up to date.
        let by_priority = self
            .membership()
            .outranked_by(self.me())
            .min(PRIORITY_DELAYS_MAX);

        // As the leader, this node could not serve all requests. Another voter may.
        let by_stall = STALL_DELAYS * u32::from(self.is_driver_stalled());

        by_priority + by_stall + u32::from(self.full) + u32::from(self.unusable)
    }

    /// Starts an election soon, because the driver has lost its connection to the leader.
    ///
    /// Until then, this node still refuses votes to others, because only its own connection may
    /// have failed.
    pub(crate) fn on_leader_presumed_dead(&mut self, least_ticks: u32) {
        // A leader is not waiting for anyone, and a candidate's election is already running.
        if matches!(self.role, Role::Leader(_) | Role::Candidate(_)) {
            return;
        }

        // All followers notice a dead leader at the same time. A random part of T/4 is enough to
        // separate their elections. If they collide, the pre-vote of the last one wins, because the
        // others no longer hear the leader by then.
        let quarter = (self.config.election_timeout_ticks / 4).max(1);
        let wait = least_ticks
            .saturating_add(quarter * self.election_delays())
            .saturating_add(1 + self.rng.below(quarter));
        self.election_at = self.election_at.min(self.now + u64::from(wait));
    }

    /// No leader was heard for an election timeout.
    pub(crate) fn on_election_timeout(&mut self) {
        // The last term and vote are not on disk yet. Requests of a new campaign would have to wait
        // for them too. If this is a vote for another candidate, give it time to win afterwards.
        if self.pending_writes.state_job().is_some() {
            self.draw_election_timeout();
            return;
        }

        self.has_just_voted = false;
        if self.repeat_vote_requests() {
            return;
        }

        // Without its state machine, a leader could not answer clients. Another voter is faster.
        if self.snapshots.replaces_state() {
            self.draw_election_timeout();
            return;
        }

        // Ask first: if the others still hear the leader, only this node's connection has failed.
        if self.may_campaign() {
            self.become_pre_candidate();
            return;
        }

        self.draw_election_timeout();
        // Learners also stop sending clients and reads to a silent leader.
        self.leader = None;
        // This node may have been removed while it was disconnected. Then no leader contacts it.
        if self.may_be_member() {
            self.ask_whether_removed();
        }
    }
}
