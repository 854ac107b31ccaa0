//! The commit rule (paper §5.3, §5.4.2), and how followers learn the commit index.

use crate::effect::{Effect, Outcome, ProposalId};
use crate::membership::quorum;
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Index, LogId, NodeId};
use crate::util::dequeue_if::Dequeue;

impl Raft {
    /// Commits all entries up to the newest one of the current term that a majority has on disk.
    ///
    /// Entries of earlier terms are only committed together with one of the current term. A
    /// majority of copies is not enough for them, because a later leader could still overwrite them
    /// (paper §5.4.2, fig. 8).
    pub(crate) fn advance_commit(&mut self) {
        let Role::Leader(leadership) = &self.role else {
            return;
        };

        // The leader counts itself like any other voter: when the entry is on its disk (thesis
        // §10.2.1).
        let own = self.durable_index();
        let me = self.me().node;
        let match_index = |node: NodeId| match leadership.peers.get(&node) {
            Some(peer) => peer.match_index.0,
            None if node == me => own.0,
            None => 0,
        };

        let on_majority = Index(quorum::majority_value(self.membership(), match_index));
        let has_own_term = self.log.term_at(on_majority) == Some(self.term);
        if on_majority > self.commit && has_own_term {
            self.commit_to(on_majority);
            self.report_outcomes();
            // A committed joint configuration can now be left.
            self.continue_membership_change();
        }
    }

    /// Raises the commit index to `commit`, unless it is there already.
    pub(crate) fn commit_to(&mut self, commit: Index) {
        // The commit index never decreases. A late message may contain an older one.
        if commit <= self.commit {
            return;
        }

        let last = self.log.last().index;
        assert!(
            commit <= last,
            "{commit} cannot be committed in a log that ends at {last}"
        );

        let before = core::mem::replace(&mut self.commit, commit);
        // Report newly committed memberships. Only these tell a node that it was removed.
        self.report_committed_memberships(before);
    }

    /// Reports the proposals that have been committed.
    fn report_outcomes(&mut self) {
        let boot = self.identity.boot;
        let commit = self.commit;
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };

        // Proposals are in log order, so the committed ones come first.
        while let Some(proposal) = leadership
            .pending_proposals
            .dequeue_if(|proposal| proposal.index <= commit)
        {
            leadership.pending_proposal_bytes -= proposal.bytes;
            let at = LogId {
                index: proposal.index,
                term: self.term,
            };
            let id = ProposalId {
                boot,
                number: proposal.number,
            };
            self.outbox
                .push(Effect::Outcome(id, Outcome::Committed(at)));
        }
    }

    /// Whether this node is the leader, and a follower that was sent the whole log has not been
    /// sent the current commit index. See [`Raft::broadcast_commit`].
    #[must_use]
    pub fn needs_commit_broadcast(&self) -> bool {
        let Role::Leader(leadership) = &self.role else {
            return false;
        };

        // A follower that lacks entries learns the commit index with the next `AppendEntries`.
        let last = self.log.last().index;
        let mut peers = leadership.peers.values();
        peers.any(|peer| peer.sent_commit < self.commit && peer.was_sent_up_to(last))
    }

    /// Sends the commit index to all followers now, if [`Raft::needs_commit_broadcast`] is true.
    ///
    /// Without this call, followers learn it from the next `AppendEntries` or heartbeat. After the
    /// last write before a pause, that takes up to a heartbeat interval. Call this only if clients
    /// wait on followers, and after a short delay. Otherwise it costs an additional round of
    /// messages for each write.
    pub fn broadcast_commit(&mut self) {
        // Send heartbeats only if a follower would not learn the commit index from another message.
        if self.needs_commit_broadcast() {
            self.step(Self::send_heartbeats);
        }
    }
}
