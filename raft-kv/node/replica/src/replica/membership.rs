//! Changes the membership and transfers leadership: for an operator, or to replace a dead voter.

use raft_core::{
    ChangeError, LogId, MemberId, MembershipChange, NodeId, ProposalId, RoleName, Status,
    TransferError,
};
use raft_node_protocol::Problem;

use super::Replica;
use crate::parts::Outbox;
use crate::parts::standby::{Change, Situation, is_paused, to_ping};
use crate::unstarted::binding;
use crate::{Action, Backend, NotApplied, Notice};

impl<B: Backend, W, R> Replica<B, W, R> {
    /// Changes the membership, if the one in force is still that of the entry `expect`. The outcome
    /// comes as one [`Action::MembershipChangeEnded`] with the returned id.
    ///
    /// # Errors
    /// If the change was not proposed. Then it never takes effect.
    pub fn change_membership(
        &mut self,
        change: MembershipChange,
        expect: LogId,
    ) -> Result<ProposalId, NotApplied> {
        // Build this error first, because the core is mutably borrowed where it is needed.
        let not_leader = self.not_leader();

        if let Some(why) = self.refusal() {
            return Err(why);
        }
        if let Some(why) =
            self.upgrade
                .reason_not_to_add(&change, self.format_versions(), &self.local)
        {
            return Err(why);
        }

        match self.local.core_mut().change_membership(change, expect) {
            Ok(id) => {
                // Commands and membership changes share the proposal ids, so remember this id as a
                // change.
                self.changes.insert(id);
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
            Err(error) => Err(NotApplied::Refused(error.to_string())),
        }
    }

    /// Binds an unstarted member to the node that has responded with its id. Record the release of
    /// that node first. Does nothing for any other node.
    ///
    /// # Errors
    /// The errors of [`change_membership`](Self::change_membership).
    pub fn bind_member(&mut self, found: MemberId) -> Result<(), NotApplied> {
        let Some(status) = self.local.status() else {
            return Ok(());
        };
        let Some(change) = binding(&status.membership, found) else {
            return Ok(());
        };

        self.change_membership(change, status.membership_at)?;
        let notice = Notice::MemberStarted { member: found };
        self.actions.notify(notice);
        Ok(())
    }

    /// Begins to transfer leadership to `to`, or else to the most suitable voter. Returns the
    /// target. If the transfer fails, this node continues to lead.
    ///
    /// # Errors
    /// Why the transfer did not begin.
    pub fn transfer_leadership(&mut self, to: Option<NodeId>) -> Result<NodeId, NotApplied> {
        let not_leader = self.not_leader();
        let Some(core) = self.local.raft_mut() else {
            return Err(not_leader);
        };
        core.transfer_leadership(to).map_err(|error| match error {
            TransferError::NotLeader { .. } => not_leader,
            TransferError::NoTarget
            | TransferError::LacksQuorum(_)
            | TransferError::UnderWay { .. } => NotApplied::NotNow(error.to_string().into()),
            error => NotApplied::Refused(error.to_string()),
        })
    }

    /// Sends the pings that are due. A leader then makes the transfer or the change that is due.
    pub(super) fn tick_membership(&mut self, elapsed_ticks: u32) {
        if !self.pings.tick(elapsed_ticks, &self.local) {
            return;
        }
        let Some(status) = self.status() else { return };

        // Followers run this too, so that a new leader does not count the time before its election.
        let is_paused = is_paused(&status.membership);
        if let Some(to) = self.preferred_leader.due_transfer(is_paused, &self.local)
            && self.transfer_leadership(Some(to)).is_ok()
        {
            self.actions.notify(Notice::ReturningLeadership { to });
        }

        let pinged = to_ping(&self.local, &status);
        self.pings
            .send(&pinged, status.last.index, &self.local, &mut self.actions);
        if status.role != RoleName::Leader {
            return;
        }

        let situation = Situation {
            local: &self.local,
            status: &status,
            pings: &self.pings,
            upgrade: &self.upgrade,
            is_raising: self.is_raising(),
        };
        let wiped = self.wiped.candidates(&self.local);
        let due = self
            .standbys
            .due_changes(&pinged, &wiped, &situation, &mut self.actions);

        // Only one change runs at a time. A change that the core rejects is due again after the
        // next pings.
        for Change { steps, notice } in due {
            let change = MembershipChange { steps };
            if self.change_membership(change, status.membership_at).is_ok() {
                self.actions.extend(notice.map(Action::Notice));
                return;
            }
        }
    }

    fn situation<'a>(&'a self, status: &'a Status) -> Situation<'a> {
        Situation {
            local: &self.local,
            status,
            pings: &self.pings,
            upgrade: &self.upgrade,
            is_raising: self.is_raising(),
        }
    }

    /// Status messages about voter replacement, on the leader: one for a pause, and one for each
    /// silent member that affects replacements.
    #[must_use]
    pub fn replacement_notes(&self, status: &Status) -> Vec<Problem> {
        self.standbys.replacement_notes(&self.situation(status))
    }

    /// On the leader: the number of standbys that could replace a voter now.
    #[must_use]
    pub fn ready_standbys(&self) -> Option<usize> {
        self.standbys
            .ready_standbys(&self.situation(&self.status()?))
    }
}
