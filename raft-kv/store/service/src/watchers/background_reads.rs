//! Background reads for unsynced watchers whose next changes are only in files, have evicted
//! values, or are too many to be sent at once. A thread reads for one watcher at a time, so the
//! memory does not depend on their number. It serves users round-robin, and likewise the watchers
//! of each user.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use raft_kv_api::{Change, KeyRange, Revision, WatchReply};
use raft_kv_files::history::{
    Archive, EVENT_OVERHEAD_BYTES, Position, Unavailable, WatchChunk, WatchRead,
};
use raft_kv_state::history::{History, KeyChange};
use raft_kv_state::large_value::read_loading_evicted;
use raft_kv_state::{Item, Store};

use super::{
    Notifications, SCANNED_CHANGES_PER_ROUND_MAX, WHOLE_REVISION_BYTES_MAX, WatchId, Watcher,
    Watchers,
};

/// The retry interval of watchers whose changes the node still has to fetch, in milliseconds.
const STALLED_WATCHER_RETRY_MS: u64 = 500;

/// A read of a watcher's next changes, which runs on a background thread.
#[derive(Debug)]
pub enum BackgroundRead {
    /// The changes are in history files.
    FromFiles(WatchRead),
    /// The changes are in memory, but some of their values may be evicted.
    FromMemory {
        changes: Vec<(Revision, KeyChange)>,
        want_previous: bool,
        next: Position,
    },
}

impl BackgroundRead {
    /// Takes the next changes for a watcher from memory, up to the revision `last`.
    fn from_memory(
        watcher: &Watcher,
        history: &History,
        last: Revision,
        bytes_max: u64,
        scanned_max: usize,
    ) -> Self {
        let want_previous = watcher.watch.want_previous;
        let mut changes = Vec::new();
        let mut bytes = 0;
        let mut scanned = 0;
        let mut next = watcher.position();

        if let Some(key) = watcher.pending_resume_key() {
            let keys = KeyRange::Key(key.clone());
            if let Some(visit) = history.search(Some(&keys), next.revision).next()
                && visit.revision == next.revision
                && let Some(offset) = (visit.changes.iter())
                    .position(|change| change.key().is_some_and(|changed| *changed == key))
            {
                next.change_index = visit.first_change_index + offset;
            }
        }

        'all: for visit in history.search(Some(&watcher.keys), next.revision) {
            let revision = visit.revision;
            if revision > last || scanned >= scanned_max || bytes > bytes_max {
                break;
            }
            scanned += visit.work;

            let passed = next.change_index.saturating_sub(visit.first_change_index);
            for (offset, change) in visit.changes.iter().enumerate().skip(passed) {
                let Some(event_bytes) = watcher.event_bytes(change) else {
                    continue;
                };

                // Stop at the size limit even within a revision, because one revision may be larger
                // than the memory.
                if bytes > bytes_max {
                    next = Position {
                        revision,
                        change_index: visit.first_change_index + offset,
                    };
                    break 'all;
                }

                bytes += event_bytes;
                changes.push((revision, change.clone()));
            }

            next = Position {
                revision: visit.next_revision.min(last + 1),
                change_index: 0,
            };
        }

        Self::FromMemory {
            changes,
            want_previous,
            next,
        }
    }

    /// Reads the changes. Blocks on disk I/O.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn run(&self) -> io::Result<WatchChunk> {
        let (changes, want_previous, next) = match self {
            Self::FromFiles(read) => return read.run(),
            Self::FromMemory {
                changes,
                want_previous,
                next,
            } => (changes, *want_previous, *next),
        };

        read_loading_evicted(usize::MAX, |fetch| {
            let revisions = changes
                .chunk_by(|a, b| a.0 == b.0)
                .filter_map(|revision_changes| {
                    let events = revision_changes
                        .iter()
                        .filter_map(|(_, change)| change.to_event(want_previous, fetch));
                    let revision = revision_changes.first()?.0;
                    let events = events.collect();
                    Some(Change { revision, events })
                });
            let changes = revisions.collect();
            WatchChunk { changes, next }
        })
    }
}

impl Watcher {
    /// Whether the watcher's part of its next revision is too large for the node loop.
    pub(super) fn needs_next_revision_in_chunks(&self, history: &History) -> bool {
        let revision = self.next_revision;
        if history.change_count_at(revision) <= SCANNED_CHANGES_PER_ROUND_MAX
            && history.size_bytes(revision, revision + 1) <= WHOLE_REVISION_BYTES_MAX
        {
            return false;
        }

        let visit = history.search(Some(&self.keys), revision).next();
        let changes = visit.map_or(&[][..], |visit| visit.changes);
        let sizes = changes.iter().filter_map(|change| self.event_bytes(change));
        changes.len() > SCANNED_CHANGES_PER_ROUND_MAX
            || sizes.sum::<u64>() > WHOLE_REVISION_BYTES_MAX
    }

    /// About how much memory the event of a change takes. None if its key is not watched.
    fn event_bytes(&self, change: &KeyChange) -> Option<u64> {
        let key = change.key().filter(|key| self.keys.contains(key))?;
        let before = change.before.iter().filter(|_| self.watch.want_previous);
        let values: usize = before.chain(&change.after).map(Item::value_len).sum();
        Some(EVENT_OVERHEAD_BYTES + (key.len() + values) as u64)
    }

    /// The key at which the watch resumes, if it has received nothing yet.
    fn pending_resume_key(&self) -> Option<Bytes> {
        if self.next_revision == self.watch.from && self.next_change_index == 0 {
            self.resume_key.clone()
        } else {
            None
        }
    }

    /// The position in the history of the next change that the watcher must receive or skip.
    fn position(&self) -> Position {
        let revision = self.next_revision;
        let change_index = self.next_change_index;
        Position {
            revision,
            change_index,
        }
    }
}

/// The watchers that wait for a background read, and the read in progress.
#[derive(Debug)]
pub(super) struct BackgroundReadQueue<C> {
    /// The waiting watchers, ordered by user and ticket. An id of None only appears in search keys.
    queue: BTreeSet<(Bytes, u64, Option<WatchId<C>>)>,
    last_ticket: u64,
    last_user: Bytes,
    /// The watchers whose changes cannot be read at present.
    stalled: BTreeSet<WatchId<C>>,
    retry_at_ms: u64,
    /// The stalled watchers that are due for a retry.
    retrying: BTreeSet<WatchId<C>>,
    /// The watcher whose read is in progress, with its ticket.
    in_progress: Option<(WatchId<C>, u64)>,
    prepared_read: Option<BackgroundRead>,
    read_result: Option<io::Result<WatchChunk>>,
}

impl<C> Default for BackgroundReadQueue<C> {
    fn default() -> Self {
        Self {
            queue: BTreeSet::new(),
            last_ticket: 0,
            last_user: Bytes::new(),
            stalled: BTreeSet::new(),
            retry_at_ms: 0,
            retrying: BTreeSet::new(),
            in_progress: None,
            prepared_read: None,
            read_result: None,
        }
    }
}

impl<C: Ord + Copy> BackgroundReadQueue<C> {
    pub(super) fn add(&mut self, id: WatchId<C>, watcher: &mut Watcher) {
        self.last_ticket += 1;
        watcher.queue_ticket = self.last_ticket;
        let user = watcher.caller.user.clone();
        self.queue.insert((user, watcher.queue_ticket, Some(id)));
    }

    pub(super) fn remove(&mut self, id: WatchId<C>, watcher: &Watcher) {
        let user = watcher.caller.user.clone();
        self.queue.remove(&(user, watcher.queue_ticket, Some(id)));
        self.stalled.remove(&id);
        self.retrying.remove(&id);
    }

    /// Whether a read can start, or watchers are due for a retry, so that another round is needed.
    pub(super) fn has_work(&self) -> bool {
        self.can_start_read() || !self.retrying.is_empty()
    }

    /// Whether a watcher is queued, and no read is in progress.
    fn can_start_read(&self) -> bool {
        self.in_progress.is_none() && !self.queue.is_empty()
    }

    /// Dequeues the oldest watcher of the next user, in round-robin order.
    fn pop(&mut self) -> Option<WatchId<C>> {
        let after_last = (self.last_user.clone(), u64::MAX, None);
        let of_later_user = self.queue.range(after_last..).next();
        let next = of_later_user.or(self.queue.first())?.clone();
        self.queue.remove(&next);
        self.last_user = next.0;
        next.2
    }
}

impl<C: Ord + Copy> Watchers<C> {
    /// Takes the background read that the last [`poll`](Self::poll) has prepared, if any. Run it on
    /// another thread, and pass its result to [`finish_background_read`](Self::finish_background_read).
    pub fn take_background_read(&mut self) -> Option<BackgroundRead> {
        self.background.prepared_read.take()
    }

    /// Stores the result of a background read, which the next [`poll`](Self::poll) delivers.
    pub fn finish_background_read(&mut self, result: io::Result<WatchChunk>) {
        self.background.read_result = Some(result);
    }

    /// Retries stalled watchers, and creates the messages for a finished background read. The
    /// permissions must have been checked in this round.
    pub(super) fn deliver_background_read(
        &mut self,
        now_ms: u64,
        notifications: &mut Notifications<C>,
    ) {
        if now_ms >= self.background.retry_at_ms && self.background.retrying.is_empty() {
            self.background.retry_at_ms = now_ms + STALLED_WATCHER_RETRY_MS;
            self.background.retrying = std::mem::take(&mut self.background.stalled);
        }

        // Retry only a limited number of stalled watchers in one round, because all of them may be
        // stalled.
        for _ in 0..self
            .limits
            .work_max
            .div_ceil(super::MESSAGE_COST_IN_CHANGES)
        {
            let Some(id) = self.background.retrying.pop_first() else {
                break;
            };
            self.mark_unsynced(id, 0);
        }

        let Some(result) = self.background.read_result.take() else {
            return;
        };
        let Some((id, ticket)) = self.background.in_progress.take() else {
            return;
        };
        // Discard the result if the watch has ended. The ticket tells it from a new watch with the
        // same id.
        let Some(watcher) = self
            .watchers
            .get_mut(&id)
            .filter(|watcher| watcher.queue_ticket == ticket)
        else {
            return;
        };

        // After a read error, retry the watcher later. By then, the node fetches the history file
        // again, or knows that it is gone.
        let Ok(WatchChunk { changes, next }) = result else {
            self.background.stalled.insert(id);
            return;
        };

        watcher.next_revision = next.revision;
        watcher.next_change_index = next.change_index;
        if changes.is_empty() {
            // Report progress, or the client would take the long silence for a failure, and switch
            // nodes.
            let revision = next.revision - 1;
            self.push_message(id, Ok(WatchReply::Progress { revision }), 0, notifications);
        }
        self.push_changes(id, changes, next.change_index > 0, notifications);
        self.mark_unsynced(id, 0);
    }

    fn background_read_for(
        &self,
        watcher: &Watcher,
        history: &History,
        archive: &Archive,
    ) -> BackgroundRead {
        let bytes_max = self.chunk_bytes();
        if watcher.next_revision >= history.first_in_memory() {
            return BackgroundRead::from_memory(
                watcher,
                history,
                self.synced_revision,
                bytes_max,
                self.limits.work_max,
            );
        }

        BackgroundRead::FromFiles(WatchRead {
            archive: archive.clone(),
            keys: watcher.keys.clone(),
            want_previous: watcher.watch.want_previous,
            compacted: history.compacted_revision(),
            from: watcher.position(),
            resume_key: watcher.pending_resume_key(),
            last: history.first_in_memory() - 1,
            bytes_max,
        })
    }

    /// Prepares the background read for the next queued watcher, unless a read is in progress.
    pub(super) fn prepare_background_read(
        &mut self,
        store: &Store,
        archive: &Archive,
        notifications: &mut Notifications<C>,
    ) {
        for _ in 0..self
            .limits
            .work_max
            .div_ceil(super::MESSAGE_COST_IN_CHANGES)
        {
            let next = self
                .background
                .can_start_read()
                .then(|| self.background.pop())
                .flatten();
            let Some((id, watcher)) = next.and_then(|id| Some((id, self.watchers.get(&id)?)))
            else {
                return;
            };

            let available = if watcher.can_catch_up_from_memory(store.history()) {
                Ok(())
            } else {
                archive.check_available(store.history(), watcher.next_revision)
            };
            match available {
                // Requeue the watcher as unsynced if other watchers have filled its connection's
                // window meanwhile.
                Ok(()) if !self.flow_control.has_capacity(id.0) => self.mark_unsynced(id, 0),
                Ok(()) => {
                    self.background.in_progress = Some((id, watcher.queue_ticket));
                    self.background.prepared_read =
                        Some(self.background_read_for(watcher, store.history(), archive));
                }
                Err(Unavailable::StillFetching) => {
                    self.background.stalled.insert(id);
                }
                Err(gone) => {
                    self.end_watch(id);
                    self.push_message(id, Err(gone.into()), 0, notifications);
                }
            }
        }
    }
}
