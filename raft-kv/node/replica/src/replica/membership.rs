//! Changes the membership and transfers leadership: for an operator, or to replace a dead voter.

use raft_core::{
    ChangeError, LogId, MemberId, MembershipChange, NodeId, ProposalId, RoleName, Status,
    TransferError,
};
use raft_node_protocol::Problem;

use super::Replica;
use crate::components::Outbox;
use crate::components::standby::{
    AutomaticChange, ReplacementContext, are_replacements_paused, members_to_ping,
};
use crate::unstarted_members::change_to_bind_incarnation;
use crate::{Action, Backend, NotApplied, Notice};

impl<B: Backend, W, R> Replica<B, W, R> {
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

    /// Binds an unstarted member to the node that has responded with its id. Record the release of
    /// that node first. Does nothing for any other node.
    ///
    /// # Errors
    /// The errors of [`change_membership`](Self::change_membership).
    pub fn bind_unstarted_member(&mut self, started: MemberId) -> Result<(), NotApplied> {
        let Some(status) = self.local.status() else {
            return Ok(());
        };
        let Some(change) = change_to_bind_incarnation(&status.membership, started) else {
            return Ok(());
        };

        self.change_membership(change, status.membership_at)?;
        let notice = Notice::MemberStarted { member: started };
        self.actions.notify(notice);
        Ok(())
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
        let wiped = self.wiped.readmission_candidates(&self.local);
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
