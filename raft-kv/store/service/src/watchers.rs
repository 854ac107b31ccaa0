//! Delivers the store's changes to the watchers of a node. This is synchronous code between the
//! store's history and the connections.
//!
//! A watcher is *synced* if it has received everything up to the newest revision. It then receives
//! changes as they are applied. A watcher is *unsynced* if it starts at an older revision, or if
//! its client reads too slowly. It reads the history in chunks, at the speed of the client, until
//! it is synced. `background_reads` serves those that need files: for old changes, or evicted
//! values.
//!
//! A compaction does not end a watch that keeps up, because the node keeps the changes that its
//! watchers [still need](Watchers::oldest_needed_revision) in memory for a moment. A watcher that
//! is slower, or that reads from files, ends with an error when its next revision is compacted.
//!
//! `progress` sends progress notifications to idle watchers.
//!
//! When the access document changes, the watches that are no longer allowed end, before anything
//! that happened later is sent.
//!
//! Otherwise every watcher receives all changes of its keys, from the requested revision on, once
//! and in order.

mod background_reads;
mod flow_control;
mod index;
mod messages;
mod progress;

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_api::access::Caller;
use raft_kv_api::range_ends::{ExclusiveEnd, is_prefix, range_ends};
use raft_kv_api::{
    Change, CreateRevisions, KeyRange, KvError, RequestError, Revision, Watch, WatchReply,
};
use raft_kv_files::history::Archive;
use raft_kv_state::Store;
use raft_kv_state::access::{UserCounts, required_permissions};
use raft_kv_state::history::{FoundChanges, History};

use crate::config::WATCH_PROGRESS_INTERVAL_MS;
pub use background_reads::BackgroundRead;
use background_reads::BackgroundReadQueue;
use flow_control::FlowControl;
pub use flow_control::WatchId;
use index::WatcherIndex;
use messages::{MESSAGE_BYTES_MAX, split_into_messages};
use progress::ProgressSchedule;

/// The maximum number of watchers on a node.
const WATCHERS_MAX: usize = 50_000;
/// The maximum number of range watchers, because each change is compared with all of them.
const RANGE_WATCHERS_MAX: usize = 2000;
/// The longest prefix that is indexed as a prefix; longer ones count as ranges. Each changed key is
/// looked up once for each prefix length.
const INDEXED_PREFIX_BYTES_MAX: usize = 128;
/// The flow control window: the limit on the bytes in flight to one connection, though one revision
/// is always allowed.
const FLOW_CONTROL_WINDOW_BYTES: u64 = 1 << 20;
/// The limit on the bytes in flight to all connections together. When it is reached, each
/// connection receives one revision at a time.
const IN_FLIGHT_BYTES_MAX: u64 = 256 << 20;
/// About how much memory a message takes in addition to its content.
const MESSAGE_OVERHEAD_BYTES: u64 = 512;
/// The maximum size of the changes that an unsynced watcher receives at once.
const CATCH_UP_CHUNK_BYTES: u64 = 128 << 10;
/// The budget of one round, in scanned changes of the history. Synced watchers, unsynced watchers
/// and progress notifications each have this budget, and together take about 5 ms.
const SCANNED_CHANGES_PER_ROUND_MAX: usize = 10_000;
/// A watcher receives a revision in chunks if its events have more bytes than this. A client that
/// pauses within a revision discards what is in flight.
const WHOLE_REVISION_BYTES_MAX: u64 = 8 << 20;
/// The estimated cost of one message to a watcher, as a number of scanned changes.
const MESSAGE_COST_IN_CHANGES: usize = 20;
/// How often to let the history free the changes that watchers have received, in milliseconds.
/// After a compaction, an unsynced watcher has one to two of these intervals to read the compacted
/// changes.
const HISTORY_RELEASE_INTERVAL_MS: u64 = 1000;

/// Limits for watchers. The simulator uses lower ones than a node, so that small changes reach
/// them.
#[derive(Clone, Copy, Debug)]
pub struct WatchLimits {
    /// The flow control window: the limit on the bytes in flight to one connection, though one
    /// revision is always allowed.
    pub window_bytes: u64,
    /// The limit on the bytes in flight to all connections together.
    pub in_flight_bytes_max: u64,
    /// The maximum size of the changes that an unsynced watcher receives at once.
    pub chunk_bytes: u64,
    /// The maximum size of the events in a message, though one event is always allowed.
    pub message_bytes_max: u64,
    /// The budget of one round, in scanned changes of the history. Synced watchers, unsynced
    /// watchers and progress notifications each have this budget.
    pub work_max: usize,
    /// The interval between progress notifications to an idle watcher, in milliseconds.
    pub progress_every_ms: u64,
}

impl Default for WatchLimits {
    fn default() -> Self {
        Self {
            window_bytes: FLOW_CONTROL_WINDOW_BYTES,
            in_flight_bytes_max: IN_FLIGHT_BYTES_MAX,
            chunk_bytes: CATCH_UP_CHUNK_BYTES,
            message_bytes_max: MESSAGE_BYTES_MAX,
            work_max: SCANNED_CHANGES_PER_ROUND_MAX,
            progress_every_ms: WATCH_PROGRESS_INTERVAL_MS,
        }
    }
}

/// A message to a watcher.
#[derive(Debug, PartialEq, Eq)]
pub struct Notification {
    /// A reply, or the error that has ended the watch.
    pub body: Result<WatchReply, RequestError>,
    /// The size that the message counts for flow control, until it is passed to
    /// [`Watchers::on_message_sent`].
    pub bytes: u64,
}

/// The messages of one round, each with the watch that receives it.
pub type Notifications<C> = Vec<(WatchId<C>, Notification)>;

/// The changes that each synced watcher is about to receive in this round.
type PendingBatches<C> = BTreeMap<WatchId<C>, Vec<Change>>;

#[derive(Debug)]
struct Watcher {
    caller: Caller,
    /// The watch request. The permissions for its keys are checked again when the access document
    /// changes.
    watch: Watch,
    /// The watched keys, in the form that the index finds fastest.
    keys: KeyRange,
    /// The keys that the client cares about, if not all of them.
    filter: Option<CreateRevisions>,
    /// The last key of the watch's first revision that the client has from an earlier watch.
    resume_key: Option<Bytes>,
    /// The first revision that the watcher has not received. It may be in the future.
    next_revision: Revision,
    /// How many changes of `next_revision` the watcher has already passed. Only background reads
    /// stop within a revision.
    next_change_index: usize,
    /// The watcher's latest position in the queue for background reads.
    queue_ticket: u64,
    is_synced: bool,
    /// Whether the watch's first revision was already compacted when the watch started.
    started_at_compacted_revision: bool,
    /// Whether the watcher has received changes since the last progress message.
    had_recent_changes: bool,
    /// The revision at which the client wants a progress notification. 0 if it has not asked.
    requested_progress_revision: Revision,
}

impl Watcher {
    /// Whether the watcher is synced at `synced_revision`, and does not start at a future revision.
    fn is_synced_up_to(&self, synced_revision: Revision) -> bool {
        self.is_synced && self.next_revision <= synced_revision + 1
    }

    /// Drops the revisions that the client does not care about. `changes` must be whole revisions.
    fn apply_filter(&self, changes: &mut Vec<Change>) {
        if let Some(filter) = self.filter {
            changes.retain(|change| change.events.iter().any(|event| filter.concern(event)));
        }
    }

    /// Whether the watcher's next changes are in memory, and were not compacted before it started.
    fn can_catch_up_from_memory(&self, history: &History) -> bool {
        !self.started_at_compacted_revision && self.next_revision >= history.first_in_memory()
    }
}

/// All watchers of a node. `C` identifies a connection.
#[derive(Debug)]
pub struct Watchers<C> {
    watchers: BTreeMap<WatchId<C>, Watcher>,
    /// The number of watchers of each user.
    watchers_per_user: UserCounts,
    /// The number of range watchers of each user.
    range_watchers_per_user: UserCounts,
    /// The synced watchers, indexed by their keys.
    index: WatcherIndex<WatchId<C>>,
    /// Flow control for all connections, and the fair queue of the unsynced watchers.
    flow_control: FlowControl<C>,
    background: BackgroundReadQueue<C>,
    /// Synced watchers have received everything up to this revision.
    synced_revision: Revision,
    /// The oldest revision that must stay in memory for the watchers, even if it is compacted.
    oldest_needed_revision: Revision,
    /// When to advance `oldest_needed_revision` again, in milliseconds.
    release_at_ms: u64,
    /// The store's compacted revision at the time when `oldest_needed_revision` last advanced.
    compacted_at_release: Revision,
    progress: ProgressSchedule<C>,
    /// The version of the access document that all watches are checked against.
    access_version: u64,
    limits: WatchLimits,
}

impl<C> Default for Watchers<C> {
    fn default() -> Self {
        Self::new(WatchLimits::default())
    }
}

impl<C> Watchers<C> {
    /// Creates an empty set of watchers with these limits.
    pub fn new(limits: WatchLimits) -> Self {
        Self {
            limits,
            watchers: BTreeMap::new(),
            watchers_per_user: UserCounts::default(),
            range_watchers_per_user: UserCounts::default(),
            index: WatcherIndex::default(),
            flow_control: FlowControl::new(limits),
            background: BackgroundReadQueue::default(),
            synced_revision: 0,
            oldest_needed_revision: 0,
            release_at_ms: 0,
            compacted_at_release: 0,
            progress: ProgressSchedule::default(),
            access_version: 0,
        }
    }
}

impl<C: Ord + Copy> Watchers<C> {
    /// The number of watchers.
    pub fn count(&self) -> usize {
        self.watchers.len()
    }

    /// The first revision that should stay in memory until the next [`poll`](Self::poll), even if
    /// it is compacted.
    pub fn oldest_needed_revision(&self) -> Revision {
        self.oldest_needed_revision
    }

    /// Starts the watch of a user.
    ///
    /// # Errors
    /// There are too many watches, or the user may not read all of these keys.
    pub fn start_watch(
        &mut self,
        id: WatchId<C>,
        caller: &Caller,
        watch: Watch,
        store: &Store,
    ) -> Result<(), RequestError> {
        let user = &caller.user;
        let keys = keys_for_index(&watch.keys);
        // Range watchers have a lower limit, because each event is compared with every range.
        let is_range = matches!(keys, KeyRange::Range(..));
        if !self.watchers_per_user.has_capacity_for(user, WATCHERS_MAX)
            || is_range
                && !self
                    .range_watchers_per_user
                    .has_capacity_for(user, RANGE_WATCHERS_MAX)
        {
            return Err(RequestError::App(KvError::TooManyWatches));
        }
        authorize(caller, &watch, store)?;

        // End any earlier watch with this id, because the client may reuse ids.
        self.end_watch(id);
        // Without synced watchers, skip to the newest revision, because none waits for the earlier
        // changes.
        if self.index.is_empty() {
            self.synced_revision = store.revision();
        }

        let next_revision = match watch.from {
            0 => store.revision() + 1,
            from => from,
        };
        let watcher = Watcher {
            caller: caller.clone(),
            // A watch may last for days, so do not keep the received frame in memory.
            watch: Watch {
                keys: watch.keys.copied(),
                ..watch
            },
            keys,
            filter: None,
            resume_key: None,
            next_revision,
            next_change_index: 0,
            queue_ticket: 0,
            is_synced: false,
            started_at_compacted_revision: next_revision < store.history().compacted_revision(),
            had_recent_changes: true,
            requested_progress_revision: 0,
        };

        if watcher.can_catch_up_from_memory(store.history()) {
            self.oldest_needed_revision = self.oldest_needed_revision.min(next_revision);
        }
        self.watchers_per_user.add(user);
        if is_range {
            self.range_watchers_per_user.add(user);
        }
        self.watchers.insert(id, watcher);
        self.flow_control.add_unsynced_watcher(id, user);
        self.mark_synced_if_caught_up(id);
        Ok(())
    }

    /// Lets a watch leave out the revisions that concern none of these keys.
    pub fn set_filter(&mut self, id: WatchId<C>, filter: Option<CreateRevisions>) {
        if let Some(watcher) = self.watchers.get_mut(&id) {
            watcher.filter = filter;
        }
    }

    /// Lets a watch leave out the events of its first revision before the event of this key.
    pub fn set_resume_key(&mut self, id: WatchId<C>, key: &[u8]) {
        if let Some(watcher) = self.watchers.get_mut(&id) {
            watcher.resume_key = Some(Bytes::copy_from_slice(key));
        }
    }

    /// Makes a watcher synced if it has received everything that the synced watchers have. Returns
    /// whether it is synced now.
    fn mark_synced_if_caught_up(&mut self, id: WatchId<C>) -> bool {
        let candidate = self.watchers.get_mut(&id);
        let is_current = |watcher: &&mut Watcher| {
            watcher.next_revision > self.synced_revision && !watcher.started_at_compacted_revision
        };
        let Some(watcher) = candidate.filter(is_current) else {
            return false;
        };
        watcher.is_synced = true;
        self.index.insert(id, &watcher.keys);
        self.flow_control.remove_unsynced_watcher(id);

        // A request for progress has waited for this moment.
        if watcher.requested_progress_revision != 0 {
            let request = (watcher.requested_progress_revision, id);
            self.progress.requests.insert(request);
        }
        true
    }

    /// Ends a watch. Returns whether it existed.
    pub fn end_watch(&mut self, id: WatchId<C>) -> bool {
        let Some(watcher) = self.watchers.remove(&id) else {
            return false;
        };

        self.background.remove(id, &watcher);
        let Watcher { caller, keys, .. } = watcher;
        self.progress
            .requests
            .remove(&(watcher.requested_progress_revision, id));
        self.watchers_per_user.remove(&caller.user);
        if matches!(keys, KeyRange::Range(..)) {
            self.range_watchers_per_user.remove(&caller.user);
        }

        self.index.remove(id, &keys);
        self.flow_control.remove_unsynced_watcher(id);
        true
    }

    /// Ends the watches of a connection.
    pub fn end_connection(&mut self, connection: C) {
        let of_connection = (connection, 0)..=(connection, u64::MAX);
        let watchers = self.watchers.range(of_connection);
        let ids: Vec<WatchId<C>> = watchers.map(|(&id, _)| id).collect();
        for id in ids {
            self.end_watch(id);
        }
    }

    /// Ends all watches, and returns them.
    pub fn end_all_watches(&mut self) -> Vec<WatchId<C>> {
        let ids: Vec<WatchId<C>> = self.watchers.keys().copied().collect();
        for &id in &ids {
            self.end_watch(id);
        }
        ids
    }

    /// Records that a message of `bytes` is no longer in flight. Returns whether to call
    /// [`poll`](Self::poll) soon, because changes were waiting for that capacity.
    pub fn on_message_sent(&mut self, connection: C, bytes: u64) -> bool {
        self.flow_control.on_message_sent(connection, bytes)
    }

    /// Returns the messages to send now, and whether to poll again at once. `now_ms` must not
    /// decrease.
    pub fn poll(
        &mut self,
        store: &Store,
        archive: &Archive,
        now_ms: u64,
    ) -> (Notifications<C>, bool) {
        let mut notifications = Vec::new();
        if self.watchers.is_empty() {
            self.synced_revision = store.revision();
            self.oldest_needed_revision = self.synced_revision + 1;
            return (notifications, false);
        }

        // Check permissions first, so that a watcher receives no change that follows their
        // revocation.
        self.end_forbidden_watches(store, &mut notifications);
        self.notify_synced_watchers(store, &mut notifications);
        self.deliver_background_read(now_ms, &mut notifications);
        self.notify_unsynced_watchers(store, &mut notifications);
        self.prepare_background_read(store, archive, &mut notifications);

        let has_more_progress = self.notify_progress(store, now_ms, &mut notifications);

        if now_ms >= self.release_at_ms {
            self.release_at_ms = now_ms + HISTORY_RELEASE_INTERVAL_MS;
            self.release_history(store.history());
        }

        let has_more_work = has_more_progress
            || self.synced_revision < store.revision()
            || self.flow_control.has_ready_watcher()
            || self.background.has_work();
        (notifications, has_more_work)
    }

    /// Advances `oldest_needed_revision` to the next revision of the slowest watcher that keeps up.
    fn release_history(&mut self, history: &History) {
        // Keep no history for a watcher that is still behind the compacted revision of the last
        // interval. It is stuck, or too slow.
        let compacted =
            std::mem::replace(&mut self.compacted_at_release, history.compacted_revision());
        let keeps_up = |watcher: &&Watcher| {
            watcher.can_catch_up_from_memory(history) && watcher.next_revision >= compacted
        };

        let unsynced = self.watchers.values().filter(|watcher| !watcher.is_synced);
        let needed = unsynced
            .filter(keeps_up)
            .map(|watcher| watcher.next_revision);
        self.oldest_needed_revision = needed.fold(self.synced_revision + 1, Revision::min);
    }

    /// Appends a message to `notifications`, and counts it as in flight to its connection.
    fn push_message(
        &mut self,
        id: WatchId<C>,
        body: Result<WatchReply, RequestError>,
        content_bytes: u64,
        notifications: &mut Notifications<C>,
    ) {
        let bytes = content_bytes + MESSAGE_OVERHEAD_BYTES;
        self.flow_control.on_message_queued(id.0, bytes);
        notifications.push((id, Notification { body, bytes }));
    }

    /// Ends the watches that a change of the access document has forbidden.
    fn end_forbidden_watches(&mut self, store: &Store, notifications: &mut Notifications<C>) {
        let version = store.rules().version();
        if version == std::mem::replace(&mut self.access_version, version) {
            return;
        }

        let denial = |watcher: &Watcher| authorize(&watcher.caller, &watcher.watch, store).err();
        let forbidden: Vec<(WatchId<C>, RequestError)> = self
            .watchers
            .iter()
            .filter_map(|(&id, watcher)| Some((id, denial(watcher)?)))
            .collect();

        for (id, error) in forbidden {
            self.end_watch(id);
            self.push_message(id, Err(error), 0, notifications);
        }
    }

    /// Creates messages with new changes for the synced watchers.
    fn notify_synced_watchers(&mut self, store: &Store, notifications: &mut Notifications<C>) {
        // Without synced watchers, skip the new changes. Unsynced watchers read them from the
        // history.
        if self.index.is_empty() {
            self.synced_revision = store.revision();
            return;
        }

        let chunk_bytes = self.limits.chunk_bytes;
        let mut work_left = self.limits.work_max;
        let found =
            store
                .history()
                .changes(self.synced_revision + 1, None, true, chunk_bytes, work_left);
        let Ok(FoundChanges {
            changes,
            next_revision,
            revisions_with_evicted_values,
            ..
        }) = found
        else {
            // The next changes are not in the history, because a snapshot was restored. Mark all
            // watchers as unsynced.
            return self.mark_all_unsynced(store);
        };

        self.synced_revision = next_revision - 1;
        let mut batches = PendingBatches::new();
        for change in changes {
            let events = change.events.iter();
            let work: usize = events.map(|event| self.index.fan_out_cost(event)).sum();
            let is_complete = !revisions_with_evicted_values.contains(&change.revision);
            let bytes = store
                .history()
                .size_bytes(change.revision, change.revision + 1);
            if is_complete && work <= work_left && bytes <= WHOLE_REVISION_BYTES_MAX {
                work_left -= work;
                self.add_to_batches(&change, &mut batches);
            } else {
                // The change is too expensive for this round, or has evicted values. Its watchers
                // read it from the history, with fair queueing.
                self.unsync_watchers_of_change(&change, &mut batches);
            }
        }

        for (id, mut batch) in batches {
            let has_capacity = self.flow_control.has_capacity(id.0);
            let Some(watcher) = self.watchers.get_mut(&id) else {
                continue;
            };

            // Drop the changes before the watcher's next revision, because a watch may start in the
            // future.
            batch.retain(|change| change.revision >= watcher.next_revision);
            watcher.apply_filter(&mut batch);
            let Some(first) = batch.first() else { continue };

            if has_capacity {
                watcher.next_revision = next_revision;
                self.push_changes(id, batch, false, notifications);
            } else {
                // The client reads too slowly. The watcher continues from the history later.
                self.mark_unsynced(id, first.revision);
            }
        }
    }

    /// Appends each event of a change to the batches of the synced watchers of its key.
    fn add_to_batches(&self, change: &Change, batches: &mut PendingBatches<C>) {
        let revision = change.revision;
        for event in &change.events {
            self.index.for_each_match(event, |id| {
                let batch = batches.entry(id).or_default();
                // All events of a revision form one change.
                match batch.last_mut() {
                    Some(last) if last.revision == revision => last.events.push(event.clone()),
                    _ => batch.push(Change {
                        revision,
                        events: vec![event.clone()],
                    }),
                }
            });
        }
    }

    /// Marks every watcher that may match `change` as unsynced. Each resumes from the history, at
    /// its first undelivered revision.
    fn unsync_watchers_of_change(&mut self, change: &Change, batches: &mut PendingBatches<C>) {
        for event in &change.events {
            for id in self.index.candidate_watchers(event) {
                let batch = batches.remove(&id).unwrap_or_default();
                let first = batch.first().unwrap_or(change);
                self.mark_unsynced(id, first.revision);
            }
        }
    }

    /// Marks a watcher as unsynced. It resumes from the history at `from`, or at its next revision
    /// if that is later.
    fn mark_unsynced(&mut self, id: WatchId<C>, from: Revision) {
        if let Some(watcher) = self.watchers.get_mut(&id) {
            watcher.next_revision = watcher.next_revision.max(from);
            watcher.is_synced = false;
            self.index.remove(id, &watcher.keys);
            self.flow_control
                .add_unsynced_watcher(id, &watcher.caller.user);
        }
    }

    /// Creates messages with older changes for the unsynced watchers.
    fn notify_unsynced_watchers(&mut self, store: &Store, notifications: &mut Notifications<C>) {
        let mut work_left = self.limits.work_max;
        while work_left > 0
            && let Some((user, id)) = self.flow_control.next_watcher()
        {
            let scanned = self.catch_up(id, store, work_left, notifications);
            let work = scanned + MESSAGE_COST_IN_CHANGES;
            self.flow_control.charge_user(&user, work);
            work_left = work_left.saturating_sub(work);
        }
    }

    /// Creates messages with the next changes for an unsynced watcher. Scans at most about
    /// `scanned_max` changes, and returns how many it has scanned.
    fn catch_up(
        &mut self,
        id: WatchId<C>,
        store: &Store,
        scanned_max: usize,
        notifications: &mut Notifications<C>,
    ) -> usize {
        if self.mark_synced_if_caught_up(id) {
            return 0;
        }
        let chunk_bytes = self.chunk_bytes();
        let Some(watcher) = self.watchers.get_mut(&id) else {
            self.flow_control.remove_unsynced_watcher(id);
            return 0;
        };

        let first = watcher.next_revision;
        let keys = Some(&watcher.keys);
        let history = store.history();
        let want_previous = watcher.watch.want_previous;
        // A background thread reads a large revision in chunks. Otherwise, each watcher would block
        // the node loop for the whole revision, and need memory for all of it.
        let mut found = None;
        let mut scanned = 0;
        if watcher.next_change_index == 0 && watcher.can_catch_up_from_memory(history) {
            if watcher.needs_next_revision_in_chunks(history) {
                // That check may have visited as many changes.
                scanned = history.change_count_at(first).min(scanned_max);
            } else {
                let changes = history.changes(first, keys, want_previous, chunk_bytes, scanned_max);
                found = changes.ok();
                scanned = found.as_ref().map_or(0, |found| found.work);
            }
        }

        let Some(FoundChanges {
            changes,
            next_revision: next_unscanned,
            revisions_with_evicted_values,
            ..
        }) = found.filter(|found| !found.revisions_with_evicted_values.contains(&first))
        else {
            // Hand the watcher to a background read: its next changes are too many, or they or
            // their values are no longer in memory.
            self.flow_control.remove_unsynced_watcher(id);
            self.background.add(id, watcher);
            return scanned;
        };

        let last = revisions_with_evicted_values
            .first()
            .map_or(self.synced_revision, |revision| {
                self.synced_revision.min(revision - 1)
            });
        // Stop at the revision of the synced watchers, and receive later ones together with them.
        let (mut changes, next_revision) = drop_changes_after(changes, next_unscanned, last);
        watcher.apply_filter(&mut changes);
        watcher.next_revision = next_revision;
        self.push_changes(id, changes, false, notifications);
        self.mark_synced_if_caught_up(id);
        scanned
    }

    /// The size limit on the next chunk for an unsynced watcher. When clients that do not read fill
    /// the memory, the others receive smaller chunks.
    fn chunk_bytes(&self) -> u64 {
        let bytes_max = self.limits.chunk_bytes;
        self.flow_control
            .window_bytes()
            .clamp(bytes_max / 8, bytes_max)
    }

    /// Creates the messages with these changes for a watcher. `is_unfinished` tells whether more
    /// changes of the last revision follow.
    fn push_changes(
        &mut self,
        id: WatchId<C>,
        changes: Vec<Change>,
        is_unfinished: bool,
        notifications: &mut Notifications<C>,
    ) {
        let Some(watcher) = self.watchers.get_mut(&id) else {
            return;
        };
        watcher.had_recent_changes |= !changes.is_empty();
        let want_previous = watcher.watch.want_previous;
        for (reply, bytes) in split_into_messages(
            changes,
            want_previous,
            self.limits.message_bytes_max,
            is_unfinished,
        ) {
            self.push_message(id, Ok(reply), bytes, notifications);
        }
    }

    fn mark_all_unsynced(&mut self, store: &Store) {
        for (&id, watcher) in &mut self.watchers {
            if watcher.is_synced {
                watcher.is_synced = false;
                // A synced watcher has received everything up to `synced_revision`.
                watcher.next_revision = watcher.next_revision.max(self.synced_revision + 1);
                self.flow_control
                    .add_unsynced_watcher(id, &watcher.caller.user);
            }
        }

        self.index = WatcherIndex::default();
        self.synced_revision = store.revision();
    }
}

/// Normalizes watched keys for the index, which finds the watchers of a prefix faster than those of
/// a range. etcd's clients request a prefix as a range, and all keys as the range from the first
/// possible key.
fn keys_for_index(keys: &KeyRange) -> KeyRange {
    match (keys, range_ends(keys)) {
        (KeyRange::Range(from, None), _) if **from == [0] => KeyRange::Prefix(Bytes::new()),
        (KeyRange::Range(from, to), _)
            if from.len() <= INDEXED_PREFIX_BYTES_MAX && is_prefix(from, to.as_deref()) =>
        {
            KeyRange::Prefix(from.clone()).copied()
        }
        (KeyRange::Prefix(prefix), Some(ends)) if prefix.len() > INDEXED_PREFIX_BYTES_MAX => {
            KeyRange::Range(prefix.clone(), ends.to.map(ExclusiveEnd::to_bytes)).copied()
        }
        _ => keys.copied(),
    }
}

/// Checks whether a user may watch these keys.
fn authorize(caller: &Caller, watch: &Watch, store: &Store) -> Result<(), RequestError> {
    store.rules().check_credentials(caller)?;
    if !store.rules().has_no_access_control() {
        store.authorize(&caller.user, |check| {
            required_permissions::of_watch(watch, check)
        })?;
    }
    Ok(())
}

/// Drops the changes after revision `last`, and adjusts the revision to continue from.
fn drop_changes_after(
    mut changes: Vec<Change>,
    next: Revision,
    last: Revision,
) -> (Vec<Change>, Revision) {
    changes.retain(|change| change.revision <= last);
    (changes, next.min(last + 1))
}
