//! Connects the files of the store to the replica. It decides what to do with them, without I/O.
//!
//! The [`Keeper`] has the history files, `checkpoints.rs` the data files, and `values.rs` the
//! values that are only there.

mod checkpoints;
mod value_repair;
mod values;

use std::fmt;

use bytes::Bytes;
use raft_core::{Entry, Index};
use raft_kv_api::Revision;
use raft_kv_store::Store;
use raft_node_machine::Sessions;
use raft_node_replica::fetch::Download;
use raft_node_replica::ticks::tick_times;
use raft_node_replica::wire::BlockId;
use raft_node_replica::{ObjectToRead, Storage, Turn, WorkerJob};

use crate::data::{Catalog, DataConfig};
use crate::history::{Archive, HistoryConfig, Keeper};
use crate::objects::StoreObject;
use crate::{HoldsStore, StoreImage, StoreJob, StoreObjectToRead, StoreResult};
use checkpoints::Checkpoints;
use values::Values;

/// While a checkpoint is taken, a node applies at most the size of this many files. Otherwise, new
/// values could fill the memory faster than checkpoints evict them.
const UNSAVED_FILES_MAX: u64 = 2;
/// The interval between snapshots grows by the configured one for each this many keys.
const KEYS_PER_INTERVAL: usize = 1 << 19;

type Context<'a, M> = raft_node_replica::Context<'a, StoreStorage<M>>;

/// The storage of the key-value store. `M` is the state that contains it.
pub struct StoreStorage<M: HoldsStore = Sessions<Store>> {
    history: Keeper,
    history_config: HistoryConfig,
    data_config: DataConfig,
    checkpoints: Checkpoints,
    values: Values,
    /// While a snapshot is taken: the size of the entries that were applied since.
    unsaved_bytes: Option<u64>,
    /// The job that takes a snapshot, while the history before this revision is not yet in files.
    waiting: Option<(Revision, WorkerJob<Self>)>,
}

impl<M: HoldsStore> fmt::Debug for StoreStorage<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreStorage")
            .field("history", &self.history)
            .field("checkpoints", &self.checkpoints)
            .field("values", &self.values)
            .finish_non_exhaustive()
    }
}

impl<M: HoldsStore> StoreStorage<M> {
    /// Creates it. It knows no data files until they are
    /// [attached](raft_node_disk::StorageFiles::attach).
    #[must_use]
    pub fn new(history: HistoryConfig, data: DataConfig) -> Self {
        Self {
            history: Keeper::new(history),
            history_config: history,
            data_config: data,
            checkpoints: Checkpoints::default(),
            values: Values::default(),
            unsaved_bytes: None,
            waiting: None,
        }
    }

    /// The keeper of the history files.
    pub fn history(&self) -> &Keeper {
        &self.history
    }

    /// The history files, to answer a client.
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

    /// Whether requests depend on the thread that writes history files: many changes wait for it,
    /// or old revisions cannot be read until it has stored them.
    pub(crate) fn waits_for_history(&self, store: &Store) -> bool {
        self.history.has_backlog() || self.archive().is_fetching(store.history())
    }

    /// Whether so much was applied during a checkpoint that the next entry waits for its end.
    pub(crate) fn apply_waits_for_checkpoint(&self) -> bool {
        let unsaved_max = UNSAVED_FILES_MAX * self.data_config.file_bytes;
        // A checkpoint may wait for the history for minutes, after many keys were deleted.
        self.waiting.is_none()
            && self.values.may_have_evicted
            && self.unsaved_bytes.is_some_and(|bytes| bytes > unsaved_max)
    }
}

impl<M: HoldsStore> Storage for StoreStorage<M> {
    type Machine = M;
    type Output = M::Output;
    type Image = StoreImage;
    type Job = StoreJob;
    type JobResult = StoreResult;
    type Object = StoreObjectToRead;
    type Base = Box<Store>;

    fn has_files(_: &M) -> bool {
        true
    }

    fn adopt(&mut self, machine: &mut M) {
        // The store keeps its changes until they are in files.
        machine.store_mut().keep_history();
        self.values.forget();
    }

    fn on_result(&mut self, result: StoreResult, context: &mut Context<'_, M>) {
        match result {
            StoreResult::History(result) => self.history.on_result(result),
            StoreResult::ValuesLoaded(loaded) => self.values.on_loaded(loaded, context),
            StoreResult::LacksValues(lost) => self.values.fetch(lost.items, context),
        }
    }

    fn set_log_full(&mut self, is_full: bool) {
        self.history.set_log_full(is_full);
    }

    fn is_behind(&self) -> bool {
        self.history.is_behind()
    }

    fn is_blocked(&self) -> bool {
        self.values.blocking().is_some()
    }

    fn has_losses(&self) -> bool {
        self.values.has_lost()
    }

    fn refusal_of(&self, command: &Bytes, machine: &M) -> Option<String> {
        let lost = self.values.lost_for(command, machine.store())?;
        Some(lost.to_string())
    }

    fn problem(&self, machine: &M, applied: Index) -> Option<String> {
        self.values.problem(machine.store(), applied)
    }

    fn delays_apply(&self, ticks: u64) -> bool {
        self.values.delays_apply(ticks) || self.apply_waits_for_checkpoint()
    }

    /// Values can be evicted although the state fits into the memory, because the newest history
    /// needs some of it.
    fn prepare_entries(&mut self) {
        self.values.may_have_evicted =
            self.values.may_have_evicted || self.catalog().may_have_evicted();
    }

    fn prepare_entry(
        &mut self,
        entry: &Entry,
        machine: &mut M,
        context: &mut Context<'_, M>,
    ) -> Turn<M::Output> {
        let store = machine.store();
        if self
            .values
            .prepare_entry(entry, store, self.data_config, context)
        {
            Turn::Apply
        } else {
            Turn::Wait
        }
    }

    fn set_proposer(machine: &mut M, is_proposer: bool) {
        machine.store_mut().set_proposer(is_proposer);
    }

    fn finish_entry(&mut self, entry: &Entry) {
        if let Some(bytes) = &mut self.unsaved_bytes {
            *bytes += entry.len_bytes() as u64;
        }
        self.values.finish_entry();
    }

    fn image(machine: &M) -> StoreImage {
        machine.store_image()
    }

    fn begin_snapshot(
        &mut self,
        job: WorkerJob<Self>,
        machine: &mut M,
        context: &mut Context<'_, M>,
    ) {
        self.unsaved_bytes = Some(0);
        self.checkpoints.on_snapshot_begun(context);

        // The snapshot lacks the older changes, and the log that has them is compacted after it.
        let before = machine.store().history().replicated();
        if let Some((_, earlier)) = self.waiting.replace((before, job)) {
            context.start_job(earlier);
        }
    }

    fn end_snapshot(&mut self) {
        self.unsaved_bytes = None;
        self.checkpoints.on_snapshot_ended();
    }

    /// A checkpoint is small, but visits all keys.
    fn snapshot_interval_factor(machine: &M) -> u64 {
        machine.store().key_count().div_ceil(KEYS_PER_INTERVAL) as u64
    }

    fn has_freed_space(&self, at: Index, machine: &M) -> bool {
        let retired_at = self.catalog().oldest_retirement();
        retired_at.is_none_or(|retired_at| retired_at > at)
            && self.history.has_freed_compacted(machine.store().history())
    }

    fn base(machine: &M) -> Option<Box<Store>> {
        Some(Box::new(machine.store().clone()))
    }

    fn parts_object(is_repair: bool) -> Bytes {
        let object = StoreObject::Items {
            in_memory_too: is_repair,
        };
        object.name()
    }

    fn describe_part(block: BlockId) -> String {
        format!("a key that was written at revision {}", block.major)
    }

    fn on_receive_failed(&mut self, is_disk_full: bool) {
        self.history.note_full(is_disk_full);
    }

    fn object_to_read(
        &mut self,
        name: &[u8],
        machine: &M,
    ) -> Option<ObjectToRead<StoreObjectToRead>> {
        let object = match StoreObject::with_name(name) {
            Some(StoreObject::Items { in_memory_too }) => StoreObjectToRead::Items {
                store: in_memory_too.then(|| Box::new(machine.store().clone())),
            },
            Some(StoreObject::History { compacted }) => StoreObjectToRead::History {
                archive: self.history.listed_files()?.clone(),
                compacted,
            },
            None => return Some(ObjectToRead::Unknown),
        };
        Some(ObjectToRead::Storage(object))
    }

    /// Values come first, because a command may wait for them.
    fn downloads(
        &mut self,
    ) -> (
        impl Iterator<Item = &mut Download>,
        impl Iterator<Item = &mut Download>,
    ) {
        (self.values.download().into_iter(), self.history.downloads())
    }

    fn collect_garbage(&mut self, machine: &mut M, context: &mut Context<'_, M>) {
        let store = machine.store();
        if self.unsaved_bytes.is_none() {
            self.checkpoints
                .collect_garbage(store, self.data_config, context);
        }
        self.checkpoints.remove_staged(store, context);
    }

    fn replace_files(&mut self, context: &mut Context<'_, M>) {
        let retired_at = self.catalog().oldest_retirement();
        let has_damage = self.catalog().damage().is_some();
        // A checkpoint has replaced the file, so the value is no longer needed.
        if !has_damage {
            self.values.forget_lost();
        }
        if retired_at.is_none() && !has_damage {
            return;
        }

        // After a crash, the node starts from the snapshot that the log refers to.
        let Some(recorded) = context.raft().map(|raft| raft.status().snapshot) else {
            return;
        };
        if retired_at.is_some_and(|at| at <= recorded.index) {
            self.checkpoints.remove_retired(recorded.index, context);
        }
        self.checkpoints.replace_damaged(recorded, context);
    }

    /// Starts the keeper's tasks, and the snapshot that has waited for it.
    fn poll(&mut self, machine: &mut M, context: &mut Context<'_, M>) {
        let store = machine.store_mut();

        // Without a leader, this node may be partitioned. It must not conclude from unanswered
        // requests that no member has a revision.
        let sources = || context.sources_with_leader();
        let now_ms = u64::try_from(tick_times(context.ticks()).as_millis()).unwrap_or(u64::MAX);
        for task in self.history.poll(store, context.cluster(), sources, now_ms) {
            context.start_job(WorkerJob::Storage(StoreJob::History(task)));
        }

        // A snapshot lets the log be compacted. It waits for the files, or a crash could lose
        // changes that are only in memory. But only a snapshot evicts new values, so it cannot wait
        // while they fill the memory.
        let unsaved_max = self.history_config.unsaved_bytes_max;
        let is_overdue = self.unsaved_bytes.is_some_and(|bytes| bytes > unsaved_max);
        let ready = self
            .waiting
            .take_if(|(before, _)| is_overdue || self.history.has_saved(store.history(), *before));
        if let Some((_, job)) = ready {
            context.start_job(job);
        }
    }

    fn poll_downloads(&mut self, context: &mut Context<'_, M>) {
        self.values.poll_repair(context);
    }
}
