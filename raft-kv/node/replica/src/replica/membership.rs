//! Changes the membership and transfers leadership: for an operator, or to replace a dead voter.

use raft_core::{
    ChangeError, Index, LogId, MemberId, MembershipChange, NodeId, ProposalId, RoleName, Status,
    TransferError,
};
use raft_node_protocol::Problem;

use super::Replica;
use crate::components::Outbox;
use crate::components::standby::{
    AutomaticChange, ReplacementContext, are_replacements_paused, members_to_ping,
};
use crate::components::version_upgrade::is_membership_settled;
use crate::unstarted_members::change_to_bind_incarnation;
use crate::{
    Action, Backend, MemberCommand, MemberCommandProgress, NodeProcess, NotApplied, Notice,
    VoterHealth,
};

/// After how many election timeouts of silence a member may be replaced without force.
const UNREACHABLE_AFTER_TIMEOUTS: u64 = 2;

impl<B: Backend, W, R> Replica<B, W, R> {
    /// Plans an operator's command on the current membership, and proposes the change.
    /// `own_process` is the process that runs this replica. A command that is not forced may first
    /// need a test write, so the state machine must have sessions.
    ///
    /// # Errors
    /// Why the command was rejected. Then it never takes effect.
    pub fn run_member_command(
        &mut self,
        command: &MemberCommand,
        own_process: NodeProcess,
    ) -> Result<MemberCommandProgress, NotApplied> {
        // Record a new member's release, so that the cluster version is not upgraded beyond it.
        if let MemberCommand::Add { node, .. } = command {
            self.record_peer_release(node.member, node.boot, node.release.clone());
        }

        if let Some(reason) = self.request_rejection() {
            return Err(reason);
        }
        let status = self.local.core().status();
        let Some(health) = self.voter_health(&status) else {
            return Err(self.not_leader_error());
        };
        // Every member must support a pending upgrade, so no member may be added meanwhile.
        if !is_membership_settled(&status) || self.is_version_upgrade_pending() {
            return Ok(MemberCommandProgress::Deferred(
                "another membership change or version upgrade is in progress",
            ));
        }

        let process_of = |node| {
            if node == self.local.me().node {
                return Some(own_process);
            }
            let mut connections = self.connections.iter();
            Some(connections.find(|to| to.member.node == node)?.process)
        };
        let silence_ticks = self.local.timeouts_to_ticks(UNREACHABLE_AFTER_TIMEOUTS);
        let plan = |health| command.plan(&status, silence_ticks, health, process_of);
        let Some(change) = plan(&health)? else {
            return Ok(MemberCommandProgress::Unchanged);
        };

        // Count only on the voters that have just stored an entry. Most commands count on none.
        let test_write = self.log_ends.recent_test_write(&self.local);
        let tested = self.judge_voters(&status, test_write.unwrap_or(Index(u64::MAX)));
        if plan(&tested).is_err() {
            if test_write.is_none() {
                self.log_ends.propose_test_write(&mut self.local);
            }
            return Ok(MemberCommandProgress::Deferred(
                "the remaining voters have not stored a test write yet",
            ));
        }

        let id = self.change_membership(change, status.membership_at)?;
        Ok(MemberCommandProgress::Proposed(id))
    }

    /// Proposes a membership change, if the current membership is still that of the entry `expect`.
    /// The outcome comes as one [`Action::MembershipChangeEnded`] with the returned id.
    ///
    /// # Errors
    /// If the change was not proposed. Then it never takes effect.
    pub fn change_membership(
        &mut self,
        change: MembershipChange,
        expect: LogId,
    ) -> Result<ProposalId, NotApplied> {
        // Build this error first, because the core is mutably borrowed where it is needed.
        let not_leader = self.not_leader_error();

        if let Some(reason) = self.request_rejection() {
            return Err(reason);
        }
        if let Some(reason) =
            self.upgrade
                .rejection_of_new_members(&change, self.format_versions(), &self.local)
        {
            return Err(reason);
        }

        match self.local.core_mut().change_membership(change, expect) {
            Ok(id) => {
                // Commands and membership changes share the proposal ids, so remember this id as a
                // change.
                self.pending_membership_changes.insert(id);
                Ok(id)
            }
            Err(ChangeError::NotLeader { .. }) => Err(not_leader),
            // These errors are transient, so the operator may try again.
            Err(
                error @ (ChangeError::NotReady
                | ChangeError::Transferring
                | ChangeError::UnderWay { .. }
                | ChangeError::Stale { .. }),
            ) => Err(NotApplied::NotNow(error.to_string().into())),
            Err(error) => Err(NotApplied::Rejected(error.to_string())),
        }
    }

    /// On the leader: binds each unstarted member to the node that now responds at its address.
    pub(super) fn bind_unstarted_members(&mut self) {
        let started = self.unstarted.find_started_nodes(
            &mut self.connections,
            &self.local,
            &mut self.actions,
        );

        self.unstarted.rejection = None;
        for node in started {
            self.record_peer_release(node.member, node.boot, node.release);
            // Report only a rejection. All other errors are transient, and the next tick retries.
            if let Err(NotApplied::Rejected(reason)) = self.bind_unstarted_member(node.member) {
                self.unstarted.rejection = Some(reason);
            }
        }
    }

    fn bind_unstarted_member(&mut self, started: MemberId) -> Result<(), NotApplied> {
        let status = self.local.core().status();
        let Some(change) = change_to_bind_incarnation(&status.membership, started) else {
            return Ok(());
        };

        self.change_membership(change, status.membership_at)?;
        let notice = Notice::MemberStarted { member: started };
        self.actions.notify(notice);
        Ok(())
    }

    /// On the leader: why the node at the address of an unstarted member cannot become that member.
    #[must_use]
    pub fn join_rejection(&self) -> Option<&str> {
        self.unstarted.rejection.as_deref()
    }

    /// Which voters this node can count on. `status` is its own. None unless it is the leader.
    #[must_use]
    pub fn voter_health(&self, status: &Status) -> Option<VoterHealth> {
        if status.role != RoleName::Leader {
            return None;
        }
        Some(self.judge_voters(status, self.log_ends.due_index(status.last.index)))
    }

    fn judge_voters(&self, status: &Status, due_index: Index) -> VoterHealth {
        VoterHealth::new(
            status,
            due_index,
            &self.connections,
            &self.pings,
            &self.local,
        )
    }

    /// The pairs of voters without a usable link, with the lower id first. A follower knows only
    /// of its own links. `status` is this node's.
    #[must_use]
    pub fn broken_links(&self, status: &Status) -> Vec<(NodeId, NodeId)> {
        if let Some(health) = self.voter_health(status) {
            return health.broken_links().collect();
        }

        let me = self.local.me();
        let mut voters = members_to_ping(&self.local, status);
        voters.retain(|&member| {
            status.membership.is_voter(member)
                && !self.pings.is_link_usable(me, member, &self.local)
        });
        let link = |voter: &MemberId| (me.node.min(voter.node), me.node.max(voter.node));
        voters.iter().map(link).collect()
    }

    /// Describes this node's links that are too slow, or that lose large packets.
    #[must_use]
    pub fn link_problems(&self) -> Vec<Problem> {
        self.pings.link_problems(&self.local)
    }

    /// Begins to transfer leadership to `to`, or else to the most suitable voter. Returns the
    /// target. If the transfer fails, this node continues to lead.
    ///
    /// # Errors
    /// Why the transfer did not begin.
    pub fn transfer_leadership(&mut self, to: Option<NodeId>) -> Result<NodeId, NotApplied> {
        let not_leader = self.not_leader_error();
        let Some(core) = self.local.raft_mut() else {
            return Err(not_leader);
        };
        core.transfer_leadership(to).map_err(|error| match error {
            TransferError::NotLeader { .. } => not_leader,
            TransferError::NoTarget
            | TransferError::LacksQuorum(_)
            | TransferError::UnderWay { .. } => NotApplied::NotNow(error.to_string().into()),
            error => NotApplied::Rejected(error.to_string()),
        })
    }

    /// Sends the pings that are due. A leader then starts any due leadership transfer or automatic
    /// membership change.
    pub(super) fn tick_membership(&mut self, elapsed_ticks: u32) {
        if !self.pings.tick(elapsed_ticks, &self.local) {
            return;
        }
        let Some(status) = self.status() else { return };
        self.log_ends.record(status.last.index, &self.local);

        // Track preferred leaders on followers too, so that a new leader does not count the time
        // before its election.
        let is_paused = are_replacements_paused(&status.membership);
        if let Some(to) = self
            .preferred_leader
            .due_transfer_target(is_paused, &self.local)
            && self.transfer_leadership(Some(to)).is_ok()
        {
            self.actions.notify(Notice::ReturningLeadership { to });
        }

        let pinged = members_to_ping(&self.local, &status);
        self.pings
            .send_pings(&pinged, status.last.index, &self.local, &mut self.actions);
        if status.role != RoleName::Leader {
            return;
        }

        let situation = ReplacementContext {
            local: &self.local,
            status: &status,
            pings: &self.pings,
            upgrade: &self.upgrade,
            is_upgrade_pending: self.is_version_upgrade_pending(),
        };
        let wiped = self
            .wiped
            .readmission_candidates(&self.connections, &self.local);
        let due =
            self.standbys
                .due_membership_changes(&pinged, &wiped, &situation, &mut self.actions);

        // Only one change runs at a time. A change that the core rejects is due again after the
        // next pings.
        for AutomaticChange { steps, notice } in due {
            let change = MembershipChange { steps };
            if self.change_membership(change, status.membership_at).is_ok() {
                self.actions.extend(notice.map(Action::Notice));
                return;
            }
        }
    }

    fn replacement_context<'a>(&'a self, status: &'a Status) -> ReplacementContext<'a> {
        ReplacementContext {
            local: &self.local,
            status,
            pings: &self.pings,
            upgrade: &self.upgrade,
            is_upgrade_pending: self.is_version_upgrade_pending(),
        }
    }

    /// Status messages about voter replacement, on the leader: one for a pause, and one for each
    /// silent member that affects replacements.
    #[must_use]
    pub fn replacement_problems(&self, status: &Status) -> Vec<Problem> {
        self.standbys
            .replacement_problems(&self.replacement_context(status))
    }

    /// On the leader: the number of standbys that could replace a voter now.
    #[must_use]
    pub fn ready_standby_count(&self) -> Option<usize> {
        self.standbys
            .ready_standby_count(&self.replacement_context(&self.status()?))
    }
}
