//! Requests of operators: membership changes and leadership transfers. Also keeps track of members
//! that came back with a new data directory.

use raft_core::{
    ChangeError, LogId, MemberId, MembershipChange, NodeId, ProposalId, TransferError,
};

use super::{Action, NotDone, Notice, Replica};
use crate::Storage;
use crate::unstarted::{UNSTARTED, binding};

impl<S: Storage, W, R> Replica<S, W, R> {
    /// Changes the membership, if the one in force is still that of the entry `expect`. The outcome
    /// comes as one [`Action::Changed`] with the returned number.
    ///
    /// # Errors
    /// Why nothing was changed. Then nothing will be.
    pub fn change_membership(
        &mut self,
        change: MembershipChange,
        expect: LogId,
    ) -> Result<ProposalId, NotDone> {
        // Computed first, because the core is borrowed where it is needed.
        let not_leader = self.not_leader();
        if let Some(why) = self.refusal() {
            return Err(why);
        }
        if let Some(why) = self.reason_not_to_add(&change) {
            return Err(why);
        }
        let Some(core) = self.raft_mut() else {
            return Err(NotDone::Stopping);
        };
        match core.change_membership(change, expect) {
            Ok(id) => {
                // Commands and changes share the ids of proposals. This tells the outcome apart.
                self.changes.insert(id);
                Ok(id)
            }
            Err(ChangeError::NotLeader { .. }) => Err(not_leader),
            // These pass, so the operator may try again.
            Err(
                error @ (ChangeError::NotReady
                | ChangeError::Transferring
                | ChangeError::UnderWay { .. }
                | ChangeError::Stale { .. }),
            ) => Err(NotDone::NotNow(error.to_string())),
            Err(error) => Err(NotDone::Refused(error.to_string())),
        }
    }

    /// Binds an unstarted member to the node that has answered with its id. Pass the release of
    /// that node before. Does nothing for any other node.
    ///
    /// # Errors
    /// Those of [`change_membership`](Self::change_membership).
    pub fn bind_member(&mut self, found: MemberId) -> Result<(), NotDone> {
        let Some(status) = self.status() else {
            return Ok(());
        };
        let Some(change) = binding(&status.membership, found) else {
            return Ok(());
        };

        self.change_membership(change, status.membership_at)?;
        let notice = Notice::MemberStarted { member: found };
        self.actions.push_back(Action::Notice(notice));
        Ok(())
    }

    /// Begins to transfer leadership to this node, or to the most suitable one. Returns the node.
    /// If the transfer fails, this node continues to lead.
    ///
    /// # Errors
    /// Why the transfer did not begin.
    pub fn transfer_leadership(&mut self, to: Option<NodeId>) -> Result<NodeId, NotDone> {
        let not_leader = self.not_leader();
        let Some(core) = self.raft_mut() else {
            return Err(not_leader);
        };
        core.transfer_leadership(to).map_err(|error| match error {
            TransferError::NotLeader { .. } => not_leader,
            TransferError::NoTarget | TransferError::UnderWay { .. } => {
                NotDone::NotNow(error.to_string())
            }
            error => NotDone::Refused(error.to_string()),
        })
    }

    /// Members that came back with another data directory than the membership has, as they are now.
    pub fn wiped(&self) -> impl Iterator<Item = MemberId> {
        let known = |node| {
            let member = self.raft()?.membership().member(node)?;
            Some(member.incarnation).filter(|known| *known != UNSTARTED)
        };
        self.new_data_directories
            .iter()
            .filter(move |(node, now)| known(**node).is_some_and(|known| known != **now))
            // A second node with the id of a running member is another problem.
            .filter(|(node, _)| !self.duplicate_ids.contains(node))
            .map(|(node, now)| MemberId {
                node: *node,
                incarnation: *now,
            })
    }

    /// `now` has the id of a member, but another data directory. Returns whether that is new.
    pub(super) fn on_wiped(&mut self, now: MemberId) -> bool {
        self.duplicate_ids.remove(&now.node);
        self.new_data_directories.insert(now.node, now.incarnation) != Some(now.incarnation)
    }

    /// A member that was heard has not lost its data. If a node with its id and another data
    /// directory was seen, that is a second node.
    pub(super) fn on_heard(&mut self, from: MemberId) {
        let wiped = self.new_data_directories.get(&from.node);
        if wiped.is_some_and(|now| *now != from.incarnation)
            && let Some(raft) = self.raft()
            && raft.membership().contains(from)
        {
            self.duplicate_ids.insert(from.node);
        }
    }
}
