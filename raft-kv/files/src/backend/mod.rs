//! The store as the backend of a replica. It decides what to do with its files, without I/O.
//!
//! The [`HistoryKeeper`] manages the history files, `checkpoints.rs` the data files, and
//! `evicted_values.rs` the values that are only on disk. `checkpoint_transfer.rs` fetches the items
//! of another member's checkpoint.

mod checkpoints;
mod transfer;
mod value_repair;
mod values;

use std::borrow::Borrow;
use std::task::Poll;
use std::{io, iter, mem};

use bytes::Bytes;
use raft_core::{Entry, Index, LogId, Payload, Term};
use raft_kv_api::Revision;
use raft_kv_store::{Store, verified_backup};
use raft_node_disk::is_full;
use raft_node_machine::{EntryReply, Sessions, StateSnapshot, creation_time};
use raft_node_protocol::FileKind;
use raft_node_protocol::release::Release;
use raft_node_protocol::wire::operation_in;
use raft_node_replica::fetch::Download;
use raft_node_replica::ticks::tick_times;
use raft_node_replica::{
    Applied, Backend, BackendReport, BackendStatus, Fatal, HashEvent, IncomingSnapshot, Lane,
    Notice, ObjectToRead, Priority, SnapshotRequest, StateOfSnapshot, WithSessions, apply_entry,
};

use crate::data::{Catalog, DataConfig};
use crate::history::{Archive, HistoryConfig, HistoryResult, Keeper};
use crate::objects::StoreObject;
use crate::verify::found_damage;
use crate::{HoldsStore, ItemsStored, StoreImage, StoreJob, StoreObjectToRead, StoreResult};
use checkpoints::Checkpoints;
use transfer::ItemTransfer;
use values::Values;

/// The number of entries whose keys are prefetched into the CPU caches together.
const PREFETCHED: usize = 32;
/// The interval between two checks for data files to remove or replace, in ticks.
const TIDY_TICKS: u64 = 10;
/// The limit on the entries that a node applies during a checkpoint, in multiples of a data file's
/// size. Otherwise, new values could fill the memory faster than checkpoints evict them.
const UNSAVED_FILES_MAX: u64 = 2;
/// The snapshot interval is multiplied by the number of keys divided by this, rounded up.
const KEYS_PER_INTERVAL: usize = 1 << 19;

type Context<'a, M> = raft_node_replica::Context<'a, StoreBackend<M>>;

/// The key-value store with its files, as a replica's backend. `M` is the state machine that
/// contains the store.
pub struct StoreBackend<M = Sessions<Store>> {
    pub machine: M,
    history: Keeper,
    history_config: HistoryConfig,
    pub(crate) data_config: DataConfig,
    checkpoints: Checkpoints,
    values: Values,
    transfer: Option<ItemTransfer>,
    /// While a snapshot is taken: the size of the entries that were applied since.
    unsaved_bytes: Option<u64>,
    waiting: Option<WaitingSnapshot>,
    /// The last entry whose keys were prefetched in this round.
    prepared: Index,
    /// When to check the data files for garbage and corruption again, in ticks since the start.
    tidy_at: u64,
    /// The number of received snapshots that had failed on a full disk, at the last poll of the
    /// history.
    failed_receives: u64,
}

/// A snapshot whose write is delayed until the history before the revision `before` is in files.
struct WaitingSnapshot {
    before: Revision,
    request: SnapshotRequest,
    image: StoreImage,
}

impl<M: HoldsStore> StoreBackend<M> {
    /// Creates the backend. It knows no data files until they are
    /// [attached](raft_node_disk::BackendFiles::attach).
    #[must_use]
    pub fn new(mut machine: M, history: HistoryConfig, data: DataConfig) -> Self {
        // The store keeps its changes until they are in files.
        machine.store_mut().keep_history();
        Self {
            machine,
            history: Keeper::new(history),
            history_config: history,
            data_config: data,
            checkpoints: Checkpoints::default(),
            values: Values::default(),
            transfer: None,
            unsaved_bytes: None,
            waiting: None,
            prepared: Index::ZERO,
            tidy_at: 0,
            failed_receives: 0,
        }
    }

    /// The key-value store inside the state machine.
    pub fn store(&self) -> &Store {
        self.machine.store()
    }

    /// The store and its history files, to serve a read. The store is mutable because a read may
    /// change state that is not replicated.
    pub fn for_reading(&mut self) -> (&mut Store, &Archive) {
        (self.machine.store_mut(), self.history.archive())
    }

    /// The keeper of the history files.
    pub fn history(&self) -> &Keeper {
        &self.history
    }

    /// Keeps the changes from revision `from` on in memory. See
    /// [`HistoryKeeper::keep_for_watchers`].
    pub fn keep_history_for_watchers(&mut self, from: u64) {
        self.history.keep_for_watchers(from);
    }

    /// The history files, to serve reads and watches of old revisions.
    pub fn archive(&self) -> &Archive {
        self.history.archive()
    }

    /// The list of the data files.
    pub fn catalog(&self) -> &Catalog {
        &self.checkpoints.catalog
    }

    pub(crate) fn set_catalog(&mut self, catalog: Catalog) {
        self.checkpoints.catalog = catalog;
    }

    fn awaited_lanes(&self) -> Vec<Lane> {
        let mut lanes = Vec::new();
        if self.apply_waits_for_checkpoint() {
            lanes.push(Lane::Take);
        }
        // Many changes wait for the history writer, or old revisions cannot be read until it has
        // stored them.
        if self.history.has_backlog() || self.archive().is_fetching(self.store().history()) {
            lanes.push(Lane::StateWrite);
        }
        lanes
    }

    /// Whether so much was applied during a checkpoint that the next entry must wait until the
    /// checkpoint ends.
    fn apply_waits_for_checkpoint(&self) -> bool {
        let unsaved_max = UNSAVED_FILES_MAX * self.data_config.file_bytes;
        // A checkpoint may wait for the history for minutes, after many keys were deleted.
        self.waiting.is_none()
            && self.values.may_have_evicted
            && self.unsaved_bytes.is_some_and(|bytes| bytes > unsaved_max)
    }

    /// Prefetches the keys of the next entries, and checks once for all of them whether values may
    /// be evicted.
    fn prepare(&mut self, first: &Entry, following: &[Entry]) {
        // Values can be evicted although the state fits into the memory, because the newest history
        // needs some of it.
        self.values.may_have_evicted =
            self.values.may_have_evicted || self.catalog().may_have_evicted();

        let following = following.iter().take(PREFETCHED - 1);
        self.prepared = first.id.index.plus(following.len() as u64);
        let entries = iter::once(first).chain(following);
        let operations = entries.filter_map(|entry| match &entry.payload {
            Payload::Command(command) => operation_in(command),
            Payload::Noop | Payload::Membership(_) => None,
        });
        self.store().prefetch(operations);
    }

    fn on_history_result(&mut self, result: HistoryResult, context: &mut Context<'_, M>) {
        match &result {
            HistoryResult::Opened(Ok(_))
            | HistoryResult::Written(Ok(_))
            | HistoryResult::Compacted(Ok(_))
            | HistoryResult::Received(Ok(Some(_))) => context.notify(Notice::StateSaved),
            HistoryResult::Opened(Err(error))
            | HistoryResult::Written(Err(error))
            | HistoryResult::Compacted(Err(error))
            | HistoryResult::Received(Err(error)) => {
                let why = format!("cannot save the history: {error}");
                context.notify(Notice::StateNotSaved { why });
            }
            HistoryResult::Received(Ok(None)) | HistoryResult::Removed => {}
        }
        self.history.on_result(result);
    }

    fn on_items_stored(
        &mut self,
        number: u64,
        stored: io::Result<ItemsStored>,
        context: &mut Context<'_, M>,
    ) {
        if let Err(error) = &stored {
            self.history.note_full(is_full(error));
            if let Some(snapshot) = context.receiving()
                && snapshot.transfer == number
            {
                let last = snapshot.file.last;
                let why = error.to_string();
                context.notify(Notice::SnapshotNotStored { last, why });
            }
        }

        if let Some(transfer) = &mut self.transfer
            && transfer.number == number
        {
            transfer.on_stored(stored);
        }
    }

    /// Ends the transfer of items if the replica no longer fetches their snapshot.
    fn end_obsolete_transfer(&mut self, context: &mut Context<'_, M>) {
        let current = context.receiving().map(|snapshot| snapshot.transfer);
        if let Some(transfer) = &self.transfer
            && Some(transfer.number) != current
        {
            self.transfer = None;
            StoreJob::SaveItems.start(context);
        }
    }

    /// Requests the checkpoints and removals that free space in the data files, or replace corrupt
    /// files.
    fn tidy_data_files(&mut self, context: &mut Context<'_, M>) {
        let store = self.machine.store();
        if !context.is_taking_snapshot() {
            self.checkpoints
                .collect_garbage(store, self.data_config, context);
        }
        self.checkpoints.remove_staged(store, context);
        self.replace_files(context);
    }

    /// Removes retired data files, and requests a checkpoint that replaces corrupt ones.
    fn replace_files(&mut self, context: &mut Context<'_, M>) {
        let retired_at = self.catalog().oldest_retirement();
        let has_damage = self.catalog().damage().is_some();
        // A checkpoint has replaced the corrupt files, so their lost values are no longer needed.
        if !has_damage {
            self.values.forget_lost();
        }
        if retired_at.is_none() && !has_damage {
            return;
        }

        // After a crash, the node starts from the snapshot that the log refers to.
        let Some(recorded) = context.recorded_snapshot() else {
            return;
        };
        if retired_at.is_some_and(|at| at <= recorded.index) {
            self.checkpoints.remove_retired(recorded.index, context);
        }
        self.checkpoints.replace_damaged(recorded, context);
    }

    fn poll_history(&mut self, context: &mut Context<'_, M>) {
        let space = context.disk_space();
        self.history.set_log_full(space.is_log_full);
        self.history
            .note_full(space.failed_receives > self.failed_receives);
        self.failed_receives = space.failed_receives;

        // Without a leader, this node may be partitioned. It must not conclude from requests
        // without a response that no member has a revision.
        let sources = || context.sources_with_leader();
        let now_ms = u64::try_from(tick_times(context.ticks()).as_millis()).unwrap_or(u64::MAX);
        let store = self.machine.store_mut();
        for task in self.history.poll(store, context.cluster(), sources, now_ms) {
            StoreJob::History(task).start(context);
        }
        if let Some(warning) = self.history.take_warning() {
            context.notify(Notice::Warning(warning));
        }
    }

    /// Writes the waiting snapshot once the history files have caught up. The log is compacted
    /// after a snapshot, so a crash could otherwise lose changes that are only in memory. But only
    /// a snapshot evicts new values, so it stops waiting when they fill the memory.
    fn poll_waiting_snapshot(&mut self, context: &mut Context<'_, M>) {
        let Some(WaitingSnapshot { before, .. }) = self.waiting else {
            return;
        };

        let unsaved_max = self.history_config.unsaved_bytes_max;
        let is_overdue = self.unsaved_bytes.is_some_and(|bytes| bytes > unsaved_max);
        if is_overdue || self.history.has_saved(self.store().history(), before) {
            self.write_waiting_snapshot(context);
        }
    }

    fn write_waiting_snapshot(&mut self, context: &mut Context<'_, M>) {
        if let Some(waiting) = self.waiting.take() {
            context.write_snapshot(waiting.request, waiting.image);
        }
    }

    fn on_snapshot_ended(&mut self) {
        if self.unsaved_bytes.take().is_some() {
            self.checkpoints.on_snapshot_ended();
        }
    }
}

impl<M: HoldsStore> Backend for StoreBackend<M> {
    type Output = M::Output;
    type Image = StoreImage;
    type State = M;
    type Job = StoreJob;
    type JobResult = StoreResult;
    type Object = StoreObjectToRead;
    type FileList = Archive;

    fn release(&self) -> Release {
        self.machine.release()
    }

    #[inline]
    fn status(&self) -> BackendStatus {
        BackendStatus {
            versions: self.machine.format_versions(),
            is_waiting: self.values.delays_apply() || self.apply_waits_for_checkpoint(),
            is_applying: false,
            applies_on_thread: false,
            is_behind: self.history.is_behind(),
            is_blocked: self.values.is_blocked(),
            // A value that blocks this node is lost on the others too.
            is_unusable: false,
            reuses_state: true,
            copied_at: Index::ZERO,
        }
    }

    fn report(&self) -> BackendReport {
        let store = self.store();
        let data = found_damage(FileKind::Data, self.catalog().unrepaired_files());
        let history = found_damage(FileKind::History, self.history.damaged_files());
        let garbage_since = if self.history.has_freed_compacted(store.history()) {
            self.catalog().oldest_retirement()
        } else {
            // Compacted history is still on disk. It does not depend on snapshots, so it counts as
            // garbage for every snapshot.
            Some(Index::ZERO)
        };

        BackendReport {
            problems: self
                .values
                .problem(store)
                .into_iter()
                .chain(self.history.missing_changes())
                .collect(),
            damaged_files: data.chain(history).collect(),
            knows_its_files: self.history.listed_files().is_some(),
            awaited_lanes: self.awaited_lanes(),
            garbage_since,
            // A checkpoint is small, but visits all keys.
            snapshot_interval_factor: store.key_count().div_ceil(KEYS_PER_INTERVAL) as u64,
            // Only the version in force decides what a command does, so all releases are compared.
            hash_format: 0,
            defers_snapshots: false,
        }
    }

    fn state_hash(&self) -> Option<u64> {
        self.machine.state_hash()
    }

    fn check_command(&self, command: &Bytes) -> Result<(), String> {
        match self.values.lost_for(command, self.store()) {
            Some(lost) => Err(lost.to_string()),
            None => Ok(()),
        }
    }

    fn apply(
        &mut self,
        entry: &Entry,
        following: &[Entry],
        context: &mut Context<'_, M>,
    ) -> Poll<Result<Applied<M::Output>, Fatal>> {
        if entry.id.index > self.prepared {
            self.prepare(entry, following);
        }
        let store = self.machine.store_mut();
        if !self
            .values
            .prepare_entry(entry, store, self.data_config, context)
        {
            return Poll::Pending;
        }

        store.set_proposer(context.has_proposed(entry.id));
        let output = apply_entry(&mut self.machine, entry)?;
        let applied = Applied::hashed(output, &self.machine);

        if let Some(bytes) = &mut self.unsaved_bytes {
            *bytes += entry.len_bytes() as u64;
        }
        self.values.finish_entry();
        Poll::Ready(Ok(applied))
    }

    fn tick(&mut self, leading: Option<Term>, elapsed_ms: u32) -> Vec<Bytes> {
        self.machine.tick(leading, elapsed_ms)
    }

    fn upgrade_command(&self, version: u16) -> Option<Bytes> {
        self.machine.upgrade_command(version)
    }

    fn take_snapshot(&mut self, request: SnapshotRequest, context: &mut Context<'_, M>) {
        // The first snapshot of a restored cluster. Its members are known only now, and it has no
        // history files to wait for.
        if context.recorded_snapshot().is_none() {
            let store = self.machine.store_mut();
            let time = creation_time::of_cluster(&request.head.initial_membership);
            store.skip_to(creation_time::to_revision(time, store.revision()));
            store.keep_history();
            return context.write_snapshot(request, self.machine.store_image());
        }
        let image = self.machine.store_image();

        // The previous snapshot may have ended in this round.
        self.on_snapshot_ended();
        self.unsaved_bytes = Some(0);
        self.checkpoints.on_snapshot_begun(context);

        // The snapshot lacks the older changes, and the log that has them is compacted after it.
        let before = self.store().history().replicated();
        assert!(self.waiting.is_none(), "snapshots do not overlap");
        self.waiting = Some(WaitingSnapshot {
            before,
            request,
            image,
        });
    }

    fn fetch_state(
        &mut self,
        snapshot: &IncomingSnapshot,
        context: &mut Context<'_, M>,
    ) -> StateOfSnapshot {
        // The snapshot of a small store contains its items.
        let Some(list) = &snapshot.parts else {
            return StateOfSnapshot::Present;
        };

        self.end_obsolete_transfer(context);
        let store = self.machine.store();
        let begin = || ItemTransfer::begin(snapshot, list.clone(), store, context);
        let transfer = self.transfer.get_or_insert_with(begin);
        transfer.poll(snapshot, context)
    }

    fn empty_state(&self) -> M {
        self.machine.empty()
    }

    fn install(&mut self, mut machine: M) -> M {
        machine.store_mut().keep_history();
        self.values.forget();
        mem::replace(&mut self.machine, machine)
    }

    fn object(&mut self, name: &[u8]) -> Option<ObjectToRead<StoreObjectToRead>> {
        let object = match StoreObject::with_name(name) {
            Some(StoreObject::Items { in_memory_too }) => StoreObjectToRead::Items {
                store: in_memory_too.then(|| Box::new(self.store().clone())),
            },
            Some(StoreObject::History { compacted }) => StoreObjectToRead::History {
                archive: self.history.listed_files()?.clone(),
                compacted,
            },
            None => return Some(ObjectToRead::Unknown),
        };
        Some(ObjectToRead::Backend(object))
    }

    fn downloads(&mut self, priority: Priority) -> impl Iterator<Item = &mut Download> {
        let (first, history) = match priority {
            Priority::High => (self.values.download(), None),
            Priority::Low => (
                self.transfer.as_mut().and_then(ItemTransfer::download),
                Some(self.history.downloads()),
            ),
        };
        first.into_iter().chain(history.into_iter().flatten())
    }

    fn file_list(&self) -> Archive {
        self.archive().clone()
    }

    fn on_result(
        &mut self,
        result: StoreResult,
        context: &mut Context<'_, M>,
    ) -> Option<HashEvent<Self::Job>> {
        match result {
            StoreResult::History(result) => self.on_history_result(result, context),
            StoreResult::ValuesLoaded(loaded) => self.values.on_loaded(loaded, context),
            StoreResult::LacksValues(lost) => self.values.fetch(lost.items, context),
            StoreResult::Items(transfer, stored) => self.on_items_stored(transfer, stored, context),
        }
        // The store needs no scans, and no job replaces it.
        None
    }

    fn poll(&mut self, context: &mut Context<'_, M>) {
        // Threads may evict values before the next round.
        self.prepared = Index::ZERO;
        if !context.is_taking_snapshot() {
            self.on_snapshot_ended();
        }
        self.end_obsolete_transfer(context);

        if context.ticks() >= self.tidy_at {
            self.tidy_at = context.ticks() + TIDY_TICKS;
            self.tidy_data_files(context);
        }
        self.poll_history(context);
        self.poll_waiting_snapshot(context);
        self.values.poll(context);
    }
}

impl<M> WithSessions for StoreBackend<M>
where
    M: HoldsStore<Output = EntryReply> + Borrow<Sessions<Store>>,
{
    fn session_count(&self) -> usize {
        self.machine.borrow().session_count()
    }

    fn backup(&self, _: LogId) -> StateSnapshot {
        verified_backup(self.machine.borrow())
    }
}
