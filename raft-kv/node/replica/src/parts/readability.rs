//! Decides when a node serves stale reads, which use its own state without asking the leader.
//!
//! A node starts from its last snapshot, or from nothing. So it serves stale reads only when:
//!
//! - it has caught up with a leader, once since its start; or
//! - it reaches no leader, and has applied all that it knows as committed. Its disk has a commit
//!   index from the last write to the log, so after a crash the state may lack the last changes.
//!
//! A removed node receives no more changes. It serves no reads until it is added again.

use raft_core::{Index, NodeId, Raft, RoleName};
use raft_node_protocol::Readability;

use super::LocalNode;

/// For how many election timeouts a node waits for a leader, before it serves stale reads anyway.
/// That is enough for an election, and for a removed node to learn of its removal.
const LEADER_TIMEOUTS: u32 = 2;

/// Tracks whether the node has caught up since its start, which determines its [`Readability`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// The commit index of the first leader that this node has heard from. The node must apply up
    /// to this index to catch up.
    target: Option<Index>,
    has_caught_up: bool,
    /// Whether the node has lost entries to corruption before its start. It may then also have
    /// forgotten which entries are committed.
    was_damaged: bool,
    is_removed: bool,
}

impl Progress {
    pub(crate) fn after_start(was_damaged: bool) -> Self {
        Self {
            was_damaged,
            ..Self::default()
        }
    }

    /// Whether the node may serve reads from its own state, and if not, why.
    pub(crate) fn readability(&self, local: &LocalNode) -> Readability {
        if self.is_removed {
            return Readability::Removed;
        }

        // A new node is not in its own log until it has all entries from before its addition.
        let me = local.me();
        let Some(raft) = local.raft().filter(|raft| raft.membership().contains(me)) else {
            return Readability::CatchingUp;
        };
        if self.has_caught_up {
            return Readability::Readable;
        }

        let is_whole = !self.was_damaged && raft.claim().is_none();
        let has_replayed = is_whole && local.applied >= raft.commit();
        if has_replayed && local.is_leaderless_for(LEADER_TIMEOUTS) {
            Readability::Readable
        } else {
            Readability::CatchingUp
        }
    }

    /// Whether the node has applied all entries that were committed when it first heard from a
    /// leader.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    /// Records that this node was removed, now or before its start. Its log may never show the
    /// removal.
    pub(crate) fn note_removal(&mut self) {
        *self = Self {
            is_removed: true,
            ..Self::after_start(self.was_damaged)
        };
    }

    /// Takes the commit index in the first message from a leader as the catch-up target. Call this
    /// after the core has accepted or rejected the message.
    pub(crate) fn note_leaders_commit(&mut self, from: NodeId, commit: Index, local: &LocalNode) {
        if self.target.is_none() && local.raft().and_then(Raft::leader) == Some(from) {
            self.target = Some(commit);
        }
    }

    /// Checks whether the node has caught up, or was added again after its removal.
    pub(crate) fn update(&mut self, local: &LocalNode) {
        if self.has_caught_up {
            return;
        }
        let Some(raft) = local.raft().filter(|raft| raft.leader().is_some()) else {
            return;
        };

        // Leaders send nothing to removed nodes. But a leader may have removed itself.
        if self.is_removed && !raft.membership().contains(local.me()) {
            return;
        }

        // A new leader knows what was committed before its term only when it has committed an
        // entry of its own (thesis §6.4).
        let has_target = self.target.is_some_and(|at| local.applied >= at);
        let has_caught_up =
            local.applied_term == raft.term() && (has_target || raft.role() == RoleName::Leader);
        self.has_caught_up = has_caught_up;
        self.is_removed = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parts::testing::{Cluster, TIMEOUT, node, pass_time};

    #[test]
    fn a_follower_is_readable_once_it_has_applied_what_its_leader_had_committed() {
        let mut cluster = Cluster::new();
        let local = cluster.follower();
        let mut progress = Progress::default();

        progress.note_leaders_commit(NodeId(3), Index::ZERO, local);
        progress.note_leaders_commit(NodeId(1), local.applied.next(), local);
        progress.update(local);
        assert_eq!(progress.readability(local), Readability::CatchingUp);

        local.applied = local.applied.next();
        progress.update(local);
        assert_eq!(progress.readability(local), Readability::Readable);

        progress.note_removal();
        assert_eq!(progress.readability(local), Readability::Removed);
    }

    #[test]
    fn a_node_without_a_leader_shows_what_it_has_unless_it_was_damaged() {
        let mut local = node(1);
        local.applied = local.raft().unwrap().commit();
        assert_eq!(
            Progress::default().readability(&local),
            Readability::CatchingUp
        );

        pass_time(&mut local, LEADER_TIMEOUTS * TIMEOUT);
        assert_eq!(
            Progress::default().readability(&local),
            Readability::Readable
        );
        assert_eq!(
            Progress::after_start(true).readability(&local),
            Readability::CatchingUp
        );
    }
}
