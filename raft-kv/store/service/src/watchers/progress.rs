//! Progress notifications, which tell a client up to which revision its idle watches have had no
//! changes. The client can resume a watch from there on another node, even if the earlier history
//! is compacted.
//!
//! All synced watchers have reached the same revision, so one message serves a whole connection. A
//! connection has at most one regular progress message in flight.

use std::collections::BTreeSet;
use std::ops::Bound;

use raft_kv_api::{Revision, WatchReply};
use raft_kv_state::Store;

use super::{MESSAGE_COST_IN_CHANGES, Notifications, WatchId, Watchers};

/// The schedule of regular progress notifications, and the clients' explicit requests for one.
#[derive(Debug)]
pub(super) struct ProgressSchedule<C> {
    /// When the next regular pass over all connections begins, in milliseconds.
    due_at_ms: u64,
    /// The watch at which the current pass over all connections continues. None between passes.
    pass_cursor: Option<Bound<WatchId<C>>>,
    /// The revision that the last pass has reported, or a lower revision.
    reported_revision: Revision,
    /// The watchers whose clients have asked for progress, by the revision that they want.
    pub(super) requests: BTreeSet<(Revision, WatchId<C>)>,
}

impl<C> Default for ProgressSchedule<C> {
    fn default() -> Self {
        Self {
            due_at_ms: 0,
            pass_cursor: None,
            reported_revision: 0,
            requests: BTreeSet::new(),
        }
    }
}

impl<C: Ord + Copy> Watchers<C> {
    /// Reports the progress of a watch as soon as this node has applied `revision`, and the
    /// watcher is synced. Replaces an earlier request for the same watch.
    pub fn request_progress(&mut self, id: WatchId<C>, revision: Revision) {
        if let Some(watcher) = self.watchers.get_mut(&id) {
            let earlier = std::mem::replace(&mut watcher.requested_progress_revision, revision);
            self.progress.requests.remove(&(earlier, id));
            self.progress.requests.insert((revision, id));
        }
    }

    /// Creates the progress messages that are due. Returns whether any are left for the next round.
    pub(super) fn notify_progress(
        &mut self,
        store: &Store,
        now_ms: u64,
        notifications: &mut Notifications<C>,
    ) -> bool {
        if self.progress.pass_cursor.is_none() && self.is_progress_pass_due(store, now_ms) {
            self.progress.due_at_ms = now_ms + self.limits.progress_every_ms;
            self.progress.reported_revision = self.synced_revision;
            self.progress.pass_cursor = Some(Bound::Unbounded);
        }
        self.continue_progress_pass(notifications);

        self.serve_progress_requests(notifications) || self.progress.pass_cursor.is_some()
    }

    /// Whether to start the next pass of progress notifications. Passes start at regular intervals,
    /// and earlier if there are many writes. So an idle watcher can resume on another node: at most
    /// half of the history is discarded between two messages.
    fn is_progress_pass_due(&self, store: &Store, now_ms: u64) -> bool {
        let ProgressSchedule {
            due_at_ms,
            reported_revision,
            ..
        } = self.progress;
        let every_ms = self.limits.progress_every_ms;

        let kept_revisions = self.synced_revision.saturating_sub(store.oldest_revision());
        let revisions_since_report = self.synced_revision.saturating_sub(reported_revision);
        let since_last_ms = (now_ms + every_ms).saturating_sub(due_at_ms);
        let may_be_early = since_last_ms >= every_ms / 100;
        now_ms >= due_at_ms || may_be_early && revisions_since_report > kept_revisions / 4
    }

    /// Reports progress to the next connections, until the round's work budget is used up.
    fn continue_progress_pass(&mut self, notifications: &mut Notifications<C>) {
        let mut work_left = self.limits.work_max;
        while work_left > 0
            && let Some(from) = self.progress.pass_cursor.take()
            && let Some((&(connection, _), _)) =
                self.watchers.range((from, Bound::Unbounded)).next()
        {
            self.progress.pass_cursor = Some(Bound::Excluded((connection, u64::MAX)));
            work_left = work_left.saturating_sub(MESSAGE_COST_IN_CHANGES);
            if self.flow_control.has_progress_in_flight(connection) {
                continue;
            }

            let mut idle = Vec::new();
            let of_connection = (connection, 0)..=(connection, u64::MAX);
            for (&(_, request_id), watcher) in self.watchers.range_mut(of_connection) {
                // Report progress only to idle watchers. The changes that a busy watcher has
                // received show its progress.
                if !watcher.had_recent_changes && watcher.is_synced_up_to(self.synced_revision) {
                    idle.push(request_id);
                }
                watcher.had_recent_changes = false;
                work_left = work_left.saturating_sub(1);
            }

            if !idle.is_empty() {
                self.push_progress(connection, idle, notifications);
                self.flow_control.on_progress_queued(connection);
            }
        }
    }

    /// Reports progress to the clients that have asked for it. Returns whether some are left.
    fn serve_progress_requests(&mut self, notifications: &mut Notifications<C>) -> bool {
        let is_due = |progress: &ProgressSchedule<C>, synced_revision| {
            let first = progress.requests.first();
            first.is_some_and(|(wanted, _)| *wanted <= synced_revision)
        };

        let mut work_left = self.limits.work_max;
        while work_left > 0
            && is_due(&self.progress, self.synced_revision)
            && let Some((_, id)) = self.progress.requests.pop_first()
        {
            work_left = work_left.saturating_sub(MESSAGE_COST_IN_CHANGES);

            // Skip unsynced watchers, because a progress message promises that all changes up to
            // its revision were sent. Their requests return when they are synced.
            if let Some(watcher) = self.watchers.get_mut(&id)
                && watcher.is_synced_up_to(self.synced_revision)
                && !self.flow_control.is_client_too_slow(id.0)
            {
                watcher.requested_progress_revision = 0;
                self.push_progress(id.0, vec![id.1], notifications);
            }
        }

        is_due(&self.progress, self.synced_revision)
    }

    /// Appends one progress message that covers these watches of a connection.
    fn push_progress(
        &mut self,
        connection: C,
        watches: Vec<u64>,
        notifications: &mut Notifications<C>,
    ) {
        let revision = self.synced_revision;
        let bytes = size_of_val(watches.as_slice()) as u64;
        let (first, reply) = match *watches {
            [] => return,
            [only] => (only, WatchReply::Progress { revision }),
            [first, ..] => (first, WatchReply::SharedProgress { revision, watches }),
        };
        self.push_message((connection, first), Ok(reply), bytes, notifications);
    }
}
