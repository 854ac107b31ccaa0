//! Connects the [`Keeper`] of the history files to the replica. Only the key-value store has them.

use raft_core::{MemberId, Raft};

use super::{Action, Phase, Replica};
use crate::node::ReplicaState;
use crate::node::config::tick_times;
use crate::node::history::{Archive, Keeper};
use crate::node::unstarted::started_members;
use crate::wire::HistoryMessage;

impl<S: ReplicaState, W, R> Replica<S, W, R> {
    /// The keeper of the history files.
    #[doc(hidden)]
    pub fn history(&self) -> &Keeper {
        &self.history
    }

    /// The state machine and its history files, to answer a client.
    pub(crate) fn machine_with_archive(&mut self) -> (&mut S, &Archive) {
        (&mut self.machine, self.history.archive())
    }

    /// Whether requests depend on the thread that writes history files: many changes wait for it,
    /// or old revisions cannot be read until it has stored them.
    pub(crate) fn waits_for_history(&mut self) -> bool {
        let archive = self.history.archive();
        let store = self.machine.store_mut();
        self.history.has_backlog() || store.is_some_and(|it| archive.is_fetching(it.history()))
    }

    /// See [`Keeper::take_damage`].
    pub(crate) fn take_history_damage(&mut self) -> Option<String> {
        self.history.take_damage()
    }

    /// Lets a new state machine keep its changes until they are in files.
    pub(super) fn keep_history(&mut self) {
        if let Some(store) = self.machine.store_mut() {
            store.keep_history();
        }
    }

    /// Adds the keeper's actions, and begins the snapshot that has waited for it. Returns whether
    /// there are actions now.
    pub(super) fn poll_history(&mut self) -> bool {
        let (Phase::Formed(member), false) = (&self.phase, self.stopped) else {
            return false;
        };
        let Some(store) = self.machine.store_mut() else {
            return false;
        };
        let me = self.identity.member.node;
        let members = started_members(member.core.membership()).map(|id| id.node);
        // Without a leader, this node may be partitioned. It must not conclude from unanswered
        // requests that no member has a revision.
        let others = member
            .core
            .leader()
            .map(|_| members.filter(|node| *node != me));
        let now_ms = u64::try_from(tick_times(self.ticks).as_millis()).unwrap_or(u64::MAX);
        let actions = self
            .history
            .poll(store, self.identity.cluster, others, now_ms);
        self.actions
            .extend(actions.into_iter().map(Action::History));
        // A snapshot lets the log be compacted. It waits for the files, or a crash could lose
        // changes that are only in memory. But only a snapshot evicts new values, so it cannot wait
        // while they fill the memory.
        let is_overdue = self.data.unsaved_bytes > Some(self.config.history.unsaved_bytes_max);
        let ready = self
            .snapshots
            .waiting
            .take_if(|(before, _)| is_overdue || self.history.has_saved(store.history(), *before));
        if let Some((_, job)) = ready {
            self.start_job(job);
        }
        !self.actions.is_empty()
    }

    /// Passes a message about a history file. `from` is the node that the handshake of the
    /// connection named.
    pub(super) fn receive_history(&mut self, from: MemberId, message: HistoryMessage) {
        // A removed node must not read the data, or supply any.
        let is_member = |raft: &Raft| raft.membership().contains(from);
        if self.raft().is_some_and(is_member) && self.listens_to(from.node) {
            self.history.on_message(from.node, message);
        }
    }
}
