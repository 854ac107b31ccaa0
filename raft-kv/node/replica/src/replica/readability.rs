//! When a node shows its own state to clients, without asking the leader.
//!
//! A node starts from its last snapshot, or from nothing. So it shows its state only when:
//!
//! - it has caught up with a leader, once since its start; or
//! - it reaches no leader, and has applied all that it knows as committed. Its disk has a commit
//!   index from the last write to the log, so the state may lack the last changes.
//!
//! A removed node receives no more changes. It shows nothing until it is added again.

use raft_core::{Index, NodeId, Raft, RoleName};

use super::{NotDone, Replica};
use crate::Storage;
use crate::api::Readability;

/// For how many election timeouts a node waits for a leader, before it shows what it has. That is
/// enough for an election, and for a removed node to learn of its removal.
const LEADER_TIMEOUTS: u32 = 2;

/// What has happened since the start, as far as it matters for [`Readability`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// The commit index of the first leader that this node has heard.
    target: Option<Index>,
    has_caught_up: bool,
    /// Whether the node has started without some of its entries. Then it may also have lost the
    /// knowledge of which ones are committed.
    was_damaged: bool,
    is_removed: bool,
}

impl Progress {
    pub(super) fn after_start(was_damaged: bool) -> Self {
        Self {
            was_damaged,
            ..Self::default()
        }
    }
}

impl<S: Storage, W, R> Replica<S, W, R> {
    /// Whether the node shows its own state to clients.
    #[must_use]
    pub fn readability(&self) -> Readability {
        if self.progress.is_removed {
            return Readability::Removed;
        }

        // A new node is not in its own log until it has all entries from before its addition.
        let me = self.identity.member;
        let Some(raft) = self.raft().filter(|raft| raft.membership().contains(me)) else {
            return Readability::CatchingUp;
        };
        if self.progress.has_caught_up {
            return Readability::Readable;
        }

        let has_replayed = !self.progress.was_damaged && self.applied >= raft.commit();
        if has_replayed && self.is_leaderless_for(LEADER_TIMEOUTS) {
            Readability::Readable
        } else {
            Readability::CatchingUp
        }
    }

    /// Why the node does not show its own state to clients now, if so. They ask another node then.
    pub fn reason_not_to_show(&self) -> Option<NotDone> {
        let why = match self.readability() {
            Readability::Readable => return None,
            Readability::CatchingUp => "this node has not caught up yet; try again soon",
            Readability::Removed => "this node was removed from the cluster; ask a member",
        };
        let not_formed = self.waits_for().map(NotDone::NotFormed);
        Some(not_formed.unwrap_or_else(|| NotDone::NotNow(why.into())))
    }

    /// Whether the node has applied all that was committed when it first heard a leader.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        self.progress.has_caught_up
    }

    /// The node has learned of its removal, now or before its start. Its log may never show that.
    pub fn note_removal(&mut self) {
        self.progress = Progress {
            is_removed: true,
            ..Progress::after_start(self.progress.was_damaged)
        };
    }

    /// The core has received a message with this commit index, or rejected it.
    pub(super) fn note_leaders_commit(&mut self, from: NodeId, commit: Index) {
        if self.progress.target.is_none() && self.raft().and_then(Raft::leader) == Some(from) {
            self.progress.target = Some(commit);
        }
    }

    /// Notices that the node has caught up, or was added again.
    pub(super) fn update_progress(&mut self) {
        if self.progress.has_caught_up {
            return;
        }
        let Some(raft) = self.raft().filter(|raft| raft.leader().is_some()) else {
            return;
        };

        // Leaders send nothing to removed nodes. But a leader may have removed itself.
        if self.progress.is_removed && !raft.membership().contains(self.identity.member) {
            return;
        }

        // A new leader knows what was committed before its term only when it has committed an
        // entry of its own (thesis §6.4).
        let has_target = self.progress.target.is_some_and(|at| self.applied >= at);
        let has_caught_up =
            self.applied_term == raft.term() && (has_target || raft.role() == RoleName::Leader);
        self.progress.has_caught_up = has_caught_up;
        self.progress.is_removed = false;
    }
}
