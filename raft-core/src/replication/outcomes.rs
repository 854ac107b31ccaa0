//! Reports the outcome of each committed command, after its entry was handed to the state machine.
//!
//! A driver may reply to a client at [`Outcome::Committed`], so that effect must follow the
//! [`Effect::Apply`]. The node may lose its leadership in between, which cannot undo a commit.

use alloc::collections::VecDeque;

use crate::effect::{Effect, Outcome, ProposalId, ProposalIds};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::Index;
use crate::util::dequeue_if::Dequeue;

/// This node's committed proposals that the state machine has not received yet, in log order.
///
/// Consecutive proposals share one element, so a slow state machine does not fill the memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct CommittedProposals(VecDeque<ProposalIds>);

impl CommittedProposals {
    fn push(&mut self, id: ProposalId) {
        if let Some(run) = self.0.back_mut()
            && run.first.entry.term == id.entry.term
            && run.first.entry.index.plus(run.count) == id.entry.index
        {
            run.count += 1;
        } else {
            self.0.push_back(ProposalIds {
                first: id,
                count: 1,
            });
        }
    }

    /// Removes the oldest proposal, unless its entry is after `last`.
    fn pop_up_to(&mut self, last: Index) -> Option<ProposalId> {
        let run = self.0.front_mut()?;
        let id = run.first;
        if id.entry.index > last {
            return None;
        }

        run.first.entry.index = id.entry.index.next();
        run.count -= 1;
        if run.count == 0 {
            self.0.pop_front();
        }
        Some(id)
    }
}

impl Raft {
    /// Takes the newly committed proposals from the leader's pending ones.
    pub(crate) fn record_committed_proposals(&mut self) {
        let commit = self.commit;
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };

        // Proposals are in log order, so the committed ones come first.
        while let Some(proposal) = leadership
            .pending_proposals
            .dequeue_if(|proposal| proposal.id.entry.index <= commit)
        {
            leadership.pending_proposal_bytes -= proposal.bytes;
            self.committed_proposals.push(proposal.id);
        }
    }

    /// Reports the proposals up to `last`, whose entries an [`Effect::Apply`] has just contained.
    pub(crate) fn report_handed_out_proposals(&mut self, last: Index) {
        while let Some(id) = self.committed_proposals.pop_up_to(last) {
            let outcome = Outcome::Committed(id.entry);
            self.outbox.push(Effect::Outcome(id, outcome));
        }
    }

    /// Reports the proposals up to `last`, whose entries a snapshot skips. This node never applies
    /// them, so it has no reply for their clients.
    pub(crate) fn report_skipped_proposals(&mut self, last: Index) {
        while let Some(id) = self.committed_proposals.pop_up_to(last) {
            self.outbox.push(Effect::Outcome(id, Outcome::Unknown));
        }
    }
}
