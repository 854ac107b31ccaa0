//! The store as the backend of a replica. It decides what to do with its files, without I/O.
//!
//! The [`HistoryKeeper`] manages the history files, `checkpoints.rs` the data files, and
//! `evicted_values.rs` the values that are only on disk. `checkpoint_transfer.rs` fetches the items
//! of another member's checkpoint.

mod checkpoint_transfer;
mod checkpoints;
mod evicted_values;
mod value_repair;

use std::borrow::Borrow;
use std::task::Poll;
use std::{io, iter, mem};

use bytes::Bytes;
use raft_core::{Entry, Index, LogId, Payload, Term};
use raft_kv_api::Revision;
use raft_kv_state::{Store, verified_backup};
use raft_node_disk::is_disk_full;
use raft_node_machine::{EntryReply, Sessions, StateSnapshot, cluster_creation_time};
use raft_node_protocol::FileKind;
use raft_node_protocol::release::Release;
use raft_node_protocol::wire::peek_operation;
use raft_node_replica::fetch::Download;
use raft_node_replica::ticks::ticks_to_duration;
use raft_node_replica::{
    Applied, Backend, BackendReport, BackendStatus, DownloadPriority, Fatal, HashEvent,
    IncomingSnapshot, Lane, Notice, ObjectToRead, SessionBackend, SnapshotRequest,
    SnapshotStateStatus, apply_entry,
};

use crate::data::{Catalog, DataConfig};
use crate::fetch_objects::StoreObject;
use crate::history::{Archive, HistoryConfig, HistoryKeeper, HistoryResult};
use crate::verify::corruption_reports;
use crate::{HoldsStore, ItemsStored, StoreImage, StoreJob, StoreObjectToRead, StoreResult};
use checkpoint_transfer::ItemTransfer;
use checkpoints::CheckpointScheduler;
use evicted_values::EvictedValues;

/// The number of entries whose keys are prefetched into the CPU caches together.
const PREFETCH_ENTRIES: usize = 32;
/// The interval between two checks for data files to remove or replace, in ticks.
const CLEANUP_INTERVAL_TICKS: u64 = 10;
/// The limit on the entries that a node applies during a checkpoint, in multiples of a data file's
/// size. Otherwise, new values could fill the memory faster than checkpoints evict them.
const CHECKPOINT_BACKLOG_FILES_MAX: u64 = 2;
/// The number of keys for each multiple of the snapshot interval: a store with up to twice as many
/// keys takes snapshots half as often.
const KEYS_PER_SNAPSHOT_INTERVAL: usize = 1 << 19;

type Context<'a, M> = raft_node_replica::Context<'a, StoreBackend<M>>;

/// The key-value store with its files, as a replica's backend. `M` is the state machine that
/// contains the store.
pub struct StoreBackend<M = Sessions<Store>> {
    pub machine: M,
    /// See [`BackendReport::compacts_after_upgrade`]. Only the simulator sets it, because every
    /// release of the store reads all older entries.
    pub compacts_after_upgrade: bool,
    history: HistoryKeeper,
    history_config: HistoryConfig,
    pub(crate) data_config: DataConfig,
    checkpoints: CheckpointScheduler,
    evicted_values: EvictedValues,
    transfer: Option<ItemTransfer>,
    /// While a snapshot is taken: the size of the entries that were applied since.
    unsaved_bytes: Option<u64>,
    waiting_snapshot: Option<WaitingSnapshot>,
    /// The last entry whose keys were prefetched in this round.
    prefetched_up_to: Index,
    /// When to check the data files for garbage and corruption again, in ticks since the start.
    cleanup_at: u64,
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
        machine.store_mut().retain_history();
        Self {
            machine,
            compacts_after_upgrade: false,
            history: HistoryKeeper::new(history),
            history_config: history,
            data_config: data,
            checkpoints: CheckpointScheduler::default(),
            evicted_values: EvictedValues::default(),
            transfer: None,
            unsaved_bytes: None,
            waiting_snapshot: None,
            prefetched_up_to: Index::ZERO,
            cleanup_at: 0,
            failed_receives: 0,
        }
    }

    /// The key-value store inside the state machine.
    pub fn store(&self) -> &Store {
        self.machine.store()
    }

    /// The store and its history files, to serve a read. The store is mutable because a read may
    /// change state that is not replicated.
    pub fn store_and_archive(&mut self) -> (&mut Store, &Archive) {
        (self.machine.store_mut(), self.history.archive())
    }

    /// The keeper of the history files.
    pub fn history(&self) -> &HistoryKeeper {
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
            lanes.push(Lane::SnapshotTake);
        }
        // Await the history writer if many changes are queued for it, or if old revisions cannot be
        // read until it has stored them.
        if self.history.has_backlog() || self.archive().is_fetching(self.store().history()) {
            lanes.push(Lane::StateWrite);
        }
        lanes
    }

    /// Whether so much was applied during a checkpoint that the next entry must wait until the
    /// checkpoint ends.
    fn apply_waits_for_checkpoint(&self) -> bool {
        let unsaved_max = CHECKPOINT_BACKLOG_FILES_MAX * self.data_config.file_bytes;
        // Keep applying while the checkpoint itself waits for the history files, which may take
        // minutes after many keys were deleted.
        self.waiting_snapshot.is_none()
            && self.evicted_values.may_have_evicted
            && self.unsaved_bytes.is_some_and(|bytes| bytes > unsaved_max)
    }

    /// Prefetches the keys of the next entries, and checks once for all of them whether values may
    /// be evicted.
    fn prefetch_entries(&mut self, first: &Entry, following: &[Entry]) {
        // Ask the catalog too: values can be evicted although the state fits into the memory,
        // because the newest history needs some of it.
        self.evicted_values.may_have_evicted =
            self.evicted_values.may_have_evicted || self.catalog().may_have_evicted();

        let following = following.iter().take(PREFETCH_ENTRIES - 1);
        self.prefetched_up_to = first.id.index.plus(following.len() as u64);
        let entries = iter::once(first).chain(following);
        let operations = entries.filter_map(|entry| match &entry.payload {
            Payload::Command(command) => peek_operation(command),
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
                let reason = format!("cannot save the history: {error}");
                context.notify(Notice::StateNotSaved { reason });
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
            self.history.record_full_disk(is_disk_full(error));
            if let Some(snapshot) = context.incoming_snapshot()
                && snapshot.transfer_id == number
            {
                let last = snapshot.file.last;
                let reason = error.to_string();
                context.notify(Notice::SnapshotNotStored { last, reason });
            }
        }

        if let Some(transfer) = &mut self.transfer
            && transfer.number == number
        {
            transfer.on_store_job_result(stored);
        }
    }

    /// Ends the transfer of items if the replica no longer fetches their snapshot.
    fn end_obsolete_transfer(&mut self, context: &mut Context<'_, M>) {
        let current = context
            .incoming_snapshot()
            .map(|snapshot| snapshot.transfer_id);
        if let Some(transfer) = &self.transfer
            && Some(transfer.number) != current
        {
            self.transfer = None;
            StoreJob::StageFetchedItems.start(context);
        }
    }

    /// Requests the checkpoints and removals that free space in the data files, or replace corrupt
    /// files.
    fn clean_up_data_files(&mut self, context: &mut Context<'_, M>) {
        let store = self.machine.store();
        if !context.is_taking_snapshot() {
            self.checkpoints
                .collect_garbage(store, self.data_config, context);
        }
        self.checkpoints.remove_staged_files(store, context);
        self.remove_retired_and_replace_corrupt(context);
    }

    /// Removes retired data files, and requests a checkpoint that replaces corrupt ones.
    fn remove_retired_and_replace_corrupt(&mut self, context: &mut Context<'_, M>) {
        let retired_at = self.catalog().oldest_retirement();
        let has_corruption = self.catalog().corruption().is_some();
        // A checkpoint has replaced the corrupt files, so their lost values are no longer needed.
        if !has_corruption {
            self.evicted_values.forget_lost_values();
        }
        if retired_at.is_none() && !has_corruption {
            return;
        }

        // Decide by the snapshot that the log refers to, because the node starts from that one
        // after a crash.
        let Some(recorded) = context.recorded_snapshot() else {
            return;
        };
        if retired_at.is_some_and(|at| at <= recorded.index) {
            self.checkpoints
                .remove_retired_files(recorded.index, context);
        }
        self.checkpoints.replace_corrupt_files(recorded, context);
    }

    fn poll_history(&mut self, context: &mut Context<'_, M>) {
        let space = context.disk_space();
        self.history.set_log_full(space.is_log_full);
        self.history
            .record_full_disk(space.failed_snapshot_receives > self.failed_receives);
        self.failed_receives = space.failed_snapshot_receives;

        // Without a leader, this node may be partitioned. It must not conclude from requests
        // without a response that no member has a revision.
        let sources = || context.fetch_sources_if_leader_known();
        let now_ms =
            u64::try_from(ticks_to_duration(context.ticks()).as_millis()).unwrap_or(u64::MAX);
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
        let Some(WaitingSnapshot { before, .. }) = self.waiting_snapshot else {
            return;
        };

        let unsaved_max = self.history_config.unsaved_bytes_max;
        let is_overdue = self.unsaved_bytes.is_some_and(|bytes| bytes > unsaved_max);
        if is_overdue || self.history.has_saved(self.store().history(), before) {
            self.write_waiting_snapshot(context);
        }
    }

    fn write_waiting_snapshot(&mut self, context: &mut Context<'_, M>) {
        if let Some(waiting) = self.waiting_snapshot.take() {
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

    const HAS_EXACT_STATE_HASH: bool = true;

    fn release(&self) -> Release {
        self.machine.release()
    }

    #[inline]
    fn status(&self) -> BackendStatus {
        BackendStatus {
            versions: self.machine.format_versions(),
            is_waiting_for_job: self.evicted_values.delays_apply()
                || self.apply_waits_for_checkpoint(),
            is_applying: false,
            applies_on_thread: false,
            has_write_backlog: self.history.is_behind(),
            is_blocked: self.evicted_values.is_blocked(),
            // A lost value does not make this node unusable, because the other nodes lack it too.
            is_unusable: false,
            reuses_state: true,
            copied_at: Index::ZERO,
        }
    }

    fn report(&self) -> BackendReport {
        let store = self.store();
        let data = corruption_reports(FileKind::Data, self.catalog().unrepaired_files());
        let history = corruption_reports(FileKind::History, self.history.corrupt_files());
        let garbage_since = if self.history.has_freed_compacted(store.history()) {
            self.catalog().oldest_retirement()
        } else {
            // Compacted history is still on disk. It does not depend on snapshots, so it counts as
            // garbage for every snapshot.
            Some(Index::ZERO)
        };

        BackendReport {
            problems: self
                .evicted_values
                .lost_value_problem(store)
                .into_iter()
                .chain(self.history.lost_history_problem())
                .collect(),
            corrupt_files: data.chain(history).collect(),
            is_file_list_complete: self.history.listed_files().is_some(),
            awaited_lanes: self.awaited_lanes(),
            garbage_since,
            // Take snapshots less often with many keys: a checkpoint is small, but visits all keys.
            snapshot_interval_factor: store.key_count().div_ceil(KEYS_PER_SNAPSHOT_INTERVAL) as u64,
            // All releases share one hash format, because only the cluster's active format version
            // decides what a command does.
            hash_format: 0,
            defers_snapshots: false,
            compacts_after_upgrade: self.compacts_after_upgrade,
        }
    }

    fn state_hash(&self) -> Option<u64> {
        self.machine.state_hash()
    }

    fn check_command(&self, command: &Bytes) -> Result<(), String> {
        match self
            .evicted_values
            .lost_value_read_by(command, self.store())
        {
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
        if entry.id.index > self.prefetched_up_to {
            self.prefetch_entries(entry, following);
        }
        let store = self.machine.store_mut();
        if !self
            .evicted_values
            .load_values_for_entry(entry, store, self.data_config, context)
        {
            return Poll::Pending;
        }

        store.set_proposer(context.has_proposed(entry.id));
        let output = apply_entry(&mut self.machine, entry)?;
        let applied = Applied::with_hash(output, &self.machine);

        if let Some(bytes) = &mut self.unsaved_bytes {
            *bytes += entry.len_bytes() as u64;
        }
        self.evicted_values.evict_loaded_values();
        Poll::Ready(Ok(applied))
    }

    fn tick(&mut self, leading: Option<Term>, elapsed_ms: u32) -> Vec<Bytes> {
        self.machine.tick(leading, elapsed_ms)
    }

    fn upgrade_command(&self, version: u16) -> Option<Bytes> {
        self.machine.upgrade_command(version)
    }

    fn take_snapshot(&mut self, request: SnapshotRequest, context: &mut Context<'_, M>) {
        // Write the first snapshot of a restored cluster at once, because it has no history files
        // to wait for. Its members, and so its creation time, are known only now.
        if context.recorded_snapshot().is_none() {
            let store = self.machine.store_mut();
            let time =
                cluster_creation_time::cluster_created_micros(&request.head.initial_membership);
            store.skip_to_revision(cluster_creation_time::time_to_revision(
                time,
                store.revision(),
            ));
            store.retain_history();
            return context.write_snapshot(request, self.machine.store_image());
        }
        let image = self.machine.store_image();

        // Finish the bookkeeping of the previous snapshot, which may have ended in this round.
        self.on_snapshot_ended();
        self.unsaved_bytes = Some(0);
        self.checkpoints.on_snapshot_begun(context);

        // Delay the write until the older changes are in history files: the snapshot lacks them,
        // and the log that has them is compacted after it.
        let before = self.store().history().first_replicated();
        assert!(self.waiting_snapshot.is_none(), "snapshots do not overlap");
        self.waiting_snapshot = Some(WaitingSnapshot {
            before,
            request,
            image,
        });
    }

    fn fetch_state(
        &mut self,
        snapshot: &IncomingSnapshot,
        context: &mut Context<'_, M>,
    ) -> SnapshotStateStatus {
        // A snapshot without a list of item ids contains its items, so nothing has to be fetched.
        let Some(list) = &snapshot.parts else {
            return SnapshotStateStatus::Present;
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
        machine.store_mut().retain_history();
        self.evicted_values.reset();
        mem::replace(&mut self.machine, machine)
    }

    fn object_to_read(&mut self, name: &[u8]) -> Option<ObjectToRead<StoreObjectToRead>> {
        let object = match StoreObject::from_name(name) {
            Some(StoreObject::Items { includes_memory }) => StoreObjectToRead::Items {
                store: includes_memory.then(|| Box::new(self.store().clone())),
            },
            Some(StoreObject::History { compacted }) => StoreObjectToRead::History {
                archive: self.history.listed_files()?.clone(),
                compacted,
            },
            None => return Some(ObjectToRead::Unknown),
        };
        Some(ObjectToRead::Backend(object))
    }

    fn downloads(&mut self, priority: DownloadPriority) -> impl Iterator<Item = &mut Download> {
        let (first, history) = match priority {
            DownloadPriority::High => (self.evicted_values.repair_download(), None),
            DownloadPriority::Low => (
                self.transfer
                    .as_mut()
                    .and_then(ItemTransfer::download_in_progress),
                Some(self.history.downloads()),
            ),
        };
        first.into_iter().chain(history.into_iter().flatten())
    }

    fn file_list(&self) -> Archive {
        self.archive().clone()
    }

    fn on_job_result(
        &mut self,
        result: StoreResult,
        context: &mut Context<'_, M>,
    ) -> Option<HashEvent<Self::Job>> {
        match result {
            StoreResult::History(result) => self.on_history_result(result, context),
            StoreResult::ValuesLoaded(loaded) => {
                self.evicted_values.on_values_loaded(loaded, context);
            }
            StoreResult::SnapshotLacksValues(lost) => {
                self.evicted_values.start_repair(lost.items, context);
            }
            StoreResult::ItemsStored(transfer, stored) => {
                self.on_items_stored(transfer, stored, context);
            }
        }
        // There is no hash event to report: the store's hash needs no scan, and no job replaces the
        // store.
        None
    }

    fn poll(&mut self, context: &mut Context<'_, M>) {
        // Make the next round prefetch and check for evictions again, because worker threads may
        // evict values before then.
        self.prefetched_up_to = Index::ZERO;
        if !context.is_taking_snapshot() {
            self.on_snapshot_ended();
        }
        self.end_obsolete_transfer(context);

        if context.ticks() >= self.cleanup_at {
            self.cleanup_at = context.ticks() + CLEANUP_INTERVAL_TICKS;
            self.clean_up_data_files(context);
        }
        self.poll_history(context);
        self.poll_waiting_snapshot(context);
        self.evicted_values.poll(context);
    }
}

impl<M> SessionBackend for StoreBackend<M>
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
