//! The commit rule (paper §5.3, §5.4.2), and how followers learn the commit index.

use crate::membership::quorum;
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Index, NodeId};

/// Whether this node is the leader, and a follower that was sent the whole log has not been
/// sent the current commit index. See
/// [`tuning::broadcast_commit`](crate::tuning::broadcast_commit).
#[must_use]
pub fn needs_commit_broadcast(raft: &Raft) -> bool {
    let Role::Leader(leadership) = &raft.role else {
        return false;
    };

    // A follower that lacks entries learns the commit index with the next `AppendEntries`.
    let last = raft.log.last().index;
    let mut peers = leadership.peers.values();
    peers.any(|peer| peer.sent_commit < raft.commit && peer.was_sent_up_to(last))
}

/// Sends the commit index to all followers now, if
/// [`tuning::needs_commit_broadcast`](crate::tuning::needs_commit_broadcast) is true.
///
/// Without this call, followers learn it from the next `AppendEntries`, or at the next tick. Call
/// this only if clients wait on followers, and after a short delay. Otherwise it costs an
/// additional round of messages for each write.
pub fn broadcast_commit(raft: &mut Raft) {
    // Send heartbeats only if a follower would not learn the commit index from another message.
    if needs_commit_broadcast(raft) {
        raft.step(Raft::send_heartbeats);
    }
}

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
            self.record_committed_proposals();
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
}
