//! Decides when a node serves stale reads, which use its own state without asking the leader.
//!
//! A node starts from its last snapshot, or from nothing. So it serves stale reads only when:
//!
//! - it has caught up with a leader, once since its start; or
//! - it reaches no leader, and has applied all that it knows as committed. Its disk has a commit
//!   index from the last write to the log, so after a crash the state may lack the last changes.
//!
//! A removed node receives no more changes. It serves no reads until it is added again.

use raft_core::{Index, NodeId, Raft, RoleName, repair};
use raft_node_protocol::ReadAvailability;

use super::LocalNode;

/// For how many election timeouts a node waits for a leader, before it serves stale reads anyway.
/// That is enough for an election, and for a removed node to learn of its removal.
const LEADER_WAIT_TIMEOUTS: u32 = 2;

/// Tracks whether the node has caught up since its start, which determines its
/// [`ReadAvailability`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CatchUpState {
    /// The commit index of the first leader that this node has heard from. The node must apply up
    /// to this index to catch up.
    target_index: Option<Index>,
    has_caught_up: bool,
    /// Whether the node has lost entries to corruption before its start. It may then also have
    /// forgotten which entries are committed.
    was_corrupt: bool,
    is_removed: bool,
}

impl CatchUpState {
    pub(crate) fn after_start(was_corrupt: bool) -> Self {
        Self {
            was_corrupt,
            ..Self::default()
        }
    }

    /// Whether the node may serve reads from its own state, and if not, why.
    pub(crate) fn readability(&self, local: &LocalNode) -> ReadAvailability {
        if self.is_removed {
            return ReadAvailability::Removed;
        }

        // A node that is not in its own membership is still catching up: a new node appears there
        // only once it has the entry that added it.
        let me = local.me();
        let Some(raft) = local.raft().filter(|raft| raft.membership().contains(me)) else {
            return ReadAvailability::CatchingUp;
        };
        if self.has_caught_up {
            return ReadAvailability::Readable;
        }

        let is_log_intact = !self.was_corrupt && repair::claim(raft).is_none();
        let has_replayed = is_log_intact && local.applied >= raft.commit();
        if has_replayed && local.is_leaderless_for(LEADER_WAIT_TIMEOUTS) {
            ReadAvailability::Readable
        } else {
            ReadAvailability::CatchingUp
        }
    }

    /// Whether the node has applied all entries that were committed when it first heard from a
    /// leader.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    /// Records that this node was removed, now or before its start. Its log may never show the
    /// removal.
    pub(crate) fn record_removal(&mut self) {
        *self = Self {
            is_removed: true,
            ..Self::after_start(self.was_corrupt)
        };
    }

    /// Takes the commit index in the first message from a leader as the catch-up target. Call this
    /// after the core has accepted or rejected the message.
    pub(crate) fn record_leader_commit(&mut self, from: NodeId, commit: Index, local: &LocalNode) {
        if self.target_index.is_none() && local.raft().and_then(Raft::leader) == Some(from) {
            self.target_index = Some(commit);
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

        // A removed node stays removed until its membership contains it again. Having a leader is
        // no proof, because a leader may have removed itself.
        if self.is_removed && !raft.membership().contains(local.me()) {
            return;
        }

        // Require an applied entry of the current term: only then does a new leader know what was
        // committed before its term (thesis §6.4).
        let has_reached_target = self.target_index.is_some_and(|at| local.applied >= at);
        let has_caught_up = local.applied_term == raft.term()
            && (has_reached_target || raft.role() == RoleName::Leader);
        self.has_caught_up = has_caught_up;
        self.is_removed = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::testing::{Cluster, ELECTION_TIMEOUT_TICKS, advance_ticks, node};

    #[test]
    fn follower_is_readable_after_applying_up_to_the_leaders_commit_index() {
        let mut cluster = Cluster::new();
        let local = cluster.follower();
        let mut catch_up = CatchUpState::default();

        catch_up.record_leader_commit(NodeId(3), Index::ZERO, local);
        catch_up.record_leader_commit(NodeId(1), local.applied.next(), local);
        catch_up.update(local);
        assert_eq!(catch_up.readability(local), ReadAvailability::CatchingUp);

        local.applied = local.applied.next();
        catch_up.update(local);
        assert_eq!(catch_up.readability(local), ReadAvailability::Readable);

        catch_up.record_removal();
        assert_eq!(catch_up.readability(local), ReadAvailability::Removed);
    }

    #[test]
    fn leaderless_node_serves_stale_reads_unless_its_log_was_corrupt() {
        let mut local = node(1);
        local.applied = local.raft().unwrap().commit();
        assert_eq!(
            CatchUpState::default().readability(&local),
            ReadAvailability::CatchingUp
        );

        advance_ticks(&mut local, LEADER_WAIT_TIMEOUTS * ELECTION_TIMEOUT_TICKS);
        assert_eq!(
            CatchUpState::default().readability(&local),
            ReadAvailability::Readable
        );
        assert_eq!(
            CatchUpState::after_start(true).readability(&local),
            ReadAvailability::CatchingUp
        );
    }
}
