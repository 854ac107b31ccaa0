//! Connects the [`Keeper`] of the history files to the replica. Only the key-value store has them.

use super::fetch::sources;
use super::{Action, Phase, Replica};
use crate::node::ReplicaState;
use crate::node::history::{Archive, Keeper};
use crate::node::ticks::tick_times;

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

        // Without a leader, this node may be partitioned. It must not conclude from unanswered
        // requests that no member has a revision.
        let core = &member.core;
        let sources = || {
            Some(sources(
                self.identity.member,
                core.membership(),
                Some(core.leader()?),
            ))
        };
        let now_ms = u64::try_from(tick_times(self.ticks).as_millis()).unwrap_or(u64::MAX);
        let tasks = (self.history).poll(store, self.identity.cluster, sources, now_ms);
        self.actions.extend(tasks.into_iter().map(Action::History));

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
}
