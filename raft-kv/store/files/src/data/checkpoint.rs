//! Takes a checkpoint: writes the new items, collects garbage, and evicts values.
//!
//! Each checkpoint recomputes from the keys which items of each file are still needed. So no usage
//! counter can be wrong after a crash or a transfer.

use std::io;
use std::sync::Arc;

use raft_core::Index;
use raft_kv_api::Revision;
use raft_kv_state::large_value::ValueLocation;
use raft_kv_state::{Item, ItemId, ItemIds, Store};
use raft_log::Files;
use raft_node_disk::is_disk_full;
use raft_node_replica::GarbagePolicy;

use super::file::{DataFile, item_bytes};
use super::{Catalog, DataConfig, DataFiles, RetiredFile, for_each_with_id, take_from_budget};
use crate::block_file::is_corruption;

/// The limit on space amplification: the files may take this many times the size of the live items.
/// With less, a checkpoint would have to copy more items to free the same space.
const SPACE_AMPLIFICATION_MAX: u64 = 2;
/// A checkpoint copies at most the size of this many files, so that it ends soon. If it has more
/// new items, it may copy as much as these, or the garbage would grow faster than it is collected.
const FILES_COPIED_PER_CHECKPOINT_MAX: u64 = 2;
/// Small files are merged when there are more than this many, because each needs a file descriptor.
/// A file is small if it has less than a quarter of the usual size.
const SMALL_FILES_MAX: usize = 16;

/// How a snapshot stores the items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotForm {
    /// The snapshot contains the items.
    Whole,
    /// The snapshot lists only the ids of the items, which are in data files.
    Checkpoint,
}

/// The items that a checkpoint writes and evicts, and the files that it retires. A plan does not
/// keep the store's map of keys in memory.
pub(crate) struct CheckpointPlan {
    /// The ids of all live items.
    pub(crate) ids: ItemIds,
    /// The items that no file has, in the order of their ids.
    new_items: Vec<Item>,
    /// The live items of the retired files, in the order of their ids.
    copied_items: Vec<Item>,
    /// The files that are no longer needed after the checkpoint.
    retired: Vec<FileUsage>,
    /// The items whose values exceed the memory for values.
    evicted: Vec<Item>,
}

/// An item that the checkpoint lists, and where it is stored.
struct LiveItem<'a> {
    id: ItemId,
    item: &'a Item,
    bytes: u64,
    location: Option<ValueLocation>,
    /// The position of the item's file among the files in use, newest first. None if no file has
    /// it.
    file_position: Option<u32>,
}

/// A data file in use, and how much of it is live.
struct FileUsage {
    file: Arc<DataFile>,
    /// The size of the live items in this file that no newer file has.
    needed_bytes: u64,
    /// The number of live items in this file that no newer file has.
    needed_items: usize,
    is_retired: bool,
}

impl Catalog {
    /// Records a snapshot that was taken or restored.
    pub(crate) fn record_snapshot(&self, at: Index, form: SnapshotForm) {
        let newest = &mut self.lists().newest_snapshot;
        if newest.is_none_or(|(newest, _)| newest <= at) {
            *newest = Some((at, form));
        }
    }

    /// The form that a snapshot at index `at` must have, if it replaces a corrupt one. The log
    /// refers to the checksum of that file, which may come from a node that chose another form.
    pub(crate) fn required_snapshot_form(&self, at: Index) -> Option<SnapshotForm> {
        let (newest, form) = self.lists().newest_snapshot?;
        (newest == at).then_some(form)
    }

    /// Whether the files are clearly larger than a checkpoint of this store would leave them.
    pub(crate) fn has_excess_garbage(&self, store: &Store, config: DataConfig) -> bool {
        let history = store.history();
        // Overestimate the needed space, so that a checkpoint can always get below the threshold.
        let needed =
            store.state_bytes() + history.size_bytes(history.first_replicated(), Revision::MAX);
        let lists = self.lists();
        let bytes: u64 = lists.in_use.iter().map(|file| file.blocks.bytes).sum();
        bytes > SPACE_AMPLIFICATION_MAX * needed + 2 * config.file_bytes
    }
}

impl<F: Files> DataFiles<F> {
    /// Decides what the checkpoint of a store writes. None if its snapshot should contain the keys:
    /// a small state is written faster than the log between two snapshots.
    ///
    /// # Errors
    /// Two items have the same id, which only a forged backup can cause.
    pub(crate) fn plan_checkpoint(
        &self,
        store: &Store,
        garbage: GarbagePolicy,
        form: Option<SnapshotForm>,
    ) -> io::Result<Option<CheckpointPlan>> {
        let files = self.catalog.files_in_use();
        let config = self.config;
        // A small store needs no checkpoint, unless it has data files: only checkpoints remove
        // them.
        let is_small = store.state_bytes() <= config.file_bytes.min(config.value_memory);
        if files.is_empty() && is_small && form != Some(SnapshotForm::Checkpoint) {
            return Ok(None);
        }

        let mut live_items = collect_live_items(store);
        if !live_items.is_sorted_by(|a, b| a.id < b.id) {
            return Err(io::Error::other("two keys have the same id"));
        }

        let mut usages = assign_items_to_files(&mut live_items, files);
        let new = || {
            live_items
                .iter()
                .filter(|live| live.file_position.is_none())
        };
        let new_bytes: u64 = new().map(|live| live.bytes).sum();
        let copied_max = new_bytes.max(FILES_COPIED_PER_CHECKPOINT_MAX * config.file_bytes);
        choose_files_to_retire(
            &mut usages,
            store.revision(),
            config.file_bytes,
            copied_max,
            garbage,
        );

        let is_retired = |file: u32| {
            usages
                .get(file as usize)
                .is_some_and(|usage| usage.is_retired)
        };
        let copied_items = live_items
            .iter()
            .filter(|live| live.file_position.is_some_and(is_retired))
            .map(|live| live.item.clone())
            .collect();
        usages.retain(|usage| usage.is_retired);

        let evicted = items_to_evict(&live_items, config.value_memory);
        // Set the flag before any value is evicted, so that the node loop checks for evicted values
        // in time.
        self.catalog.lists().has_evicted |= !evicted.is_empty();

        Ok(Some(CheckpointPlan {
            ids: live_items.iter().map(|live| live.id).collect(),
            new_items: new().map(|live| live.item.clone()).collect(),
            copied_items,
            retired: usages,
            evicted,
        }))
    }

    /// Executes a plan: makes all items of the checkpoint at index `retired_at` durable, and then
    /// calls `finish`, which makes the checkpoint itself durable.
    ///
    /// # Errors
    /// [`LostValues`](super::LostValues), or an error of the file system.
    pub(crate) fn execute_plan<T>(
        &self,
        mut plan: CheckpointPlan,
        retired_at: Index,
        finish: impl FnOnce() -> io::Result<T>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<T> {
        let save = |items: &[Item]| {
            let written = self.write_items(items, is_cancelled);
            written.map_err(|error| {
                if is_corruption(&error) {
                    self.on_lost_value(items, &error, is_cancelled)
                } else {
                    error
                }
            })
        };

        // Write the new items before the copies from retired files: on a full disk, the checkpoint
        // can do without the copies.
        let finished = save(&plan.new_items).and_then(|()| match save(&plan.copied_items) {
            Err(error) if is_disk_full(&error) => {
                // Files without live items are still removed, which frees space for the next
                // checkpoint.
                plan.retired.retain(|usage| usage.needed_bytes == 0);
                finish()
            }
            copied => copied.and_then(|()| finish()),
        });

        // Evict the planned values. Those that were not written to a file stay in memory.
        plan.evicted.iter().for_each(Item::evict_value);

        let lists = &mut *self.catalog.lists();
        if finished.is_ok() {
            let is_retired = |file: &mut _| {
                plan.retired
                    .iter()
                    .any(|usage| Arc::ptr_eq(&usage.file, file))
            };
            // Retired files are removed only when the log no longer refers to an earlier
            // checkpoint.
            let retired = lists.in_use.extract_if(.., is_retired);
            lists.retired.extend(retired.map(|file| RetiredFile {
                retired_at,
                was_corrupt: file.is_corrupt(),
                file,
            }));
        }
        finished
    }

    /// Writes the new large values of a checkpoint that has failed on a corrupt old value.
    /// Otherwise they could fill the memory before another node supplies the old value.
    fn on_lost_value(
        &self,
        items: &[Item],
        error: &io::Error,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Error {
        let is_unsaved = |item: &&Item| {
            item.value_location()
                .is_some_and(|location| location.is_unsaved())
        };
        let unsaved: Vec<Item> = items.iter().filter(is_unsaved).cloned().collect();
        // Ignore a write error: the next checkpoint tries again, and reports the error if it lasts.
        let _ = self.write_items(&unsaved, is_cancelled);
        io::Error::other(self.lost_values(items, error))
    }
}

/// All items of a store, in the order of their ids.
fn collect_live_items(store: &Store) -> Vec<LiveItem<'_>> {
    // Reserve extra capacity for the items that only the history has.
    let mut all = Vec::with_capacity(store.key_count() + (1 << 16));
    // Copy the needed fields in one pass, because each visit to an item is likely a cache miss.
    all.extend(store.checkpoint_items().map(|item| LiveItem {
        id: item.id(),
        item,
        bytes: item_bytes(item),
        location: item.value_location(),
        file_position: None,
    }));
    all.sort_unstable_by_key(|live| u128::from(live.id.revision) << 32 | u128::from(live.id.step));
    all
}

/// Finds the newest file for each item that is in one.
fn assign_items_to_files(
    live_items: &mut [LiveItem<'_>],
    files: Vec<Arc<DataFile>>,
) -> Vec<FileUsage> {
    let usage = |(number, file): (u32, Arc<DataFile>)| {
        let mut needed_bytes = 0;
        let mut needed_items = 0;
        let assign = |live: &mut LiveItem<'_>| {
            // A large value counts as stored in this file only if its address points there, or it
            // could not be evicted. It lacks the address if the log was applied again after the
            // file was written.
            if live.file_position.is_none()
                && live
                    .location
                    .is_none_or(|location| location.is_in_file(&*file))
            {
                live.file_position = Some(number);
                needed_bytes += live.bytes;
                needed_items += 1;
            }
        };

        for_each_with_id(&file.ids, live_items, |live| live.id, assign);
        FileUsage {
            file,
            needed_bytes,
            needed_items,
            is_retired: false,
        }
    };
    (0..).zip(files.into_iter().rev()).map(usage).collect()
}

/// Chooses the files to retire, those with the most garbage first.
fn choose_files_to_retire(
    usages: &mut [FileUsage],
    revision: Revision,
    file_bytes: u64,
    mut copied_max: u64,
    garbage: GarbagePolicy,
) {
    let allowed_bytes = SPACE_AMPLIFICATION_MAX
        * usages.iter().map(|usage| usage.needed_bytes).sum::<u64>()
        + file_bytes;
    // Never retire a file with newer items: they were received for a later checkpoint, which may be
    // installed any moment.
    let has_newer = |file: &DataFile| file.ids.last().is_some_and(|id| id.revision > revision);
    let mut candidates: Vec<_> = usages
        .iter_mut()
        .filter(|usage| !has_newer(&usage.file))
        .collect();
    candidates.sort_by_key(|usage| usage.needed_bytes * 1000 / usage.file.blocks.bytes.max(1));

    let is_small = |usage: &FileUsage| usage.file.blocks.bytes < file_bytes / 4;
    let merges_small_files =
        candidates.iter().filter(|usage| is_small(usage)).count() > SMALL_FILES_MAX;
    let mut bytes: u64 = candidates.iter().map(|usage| usage.file.blocks.bytes).sum();

    for usage in candidates {
        let is_wanted = usage.needed_bytes == 0
            || bytes > allowed_bytes
            || merges_small_files && is_small(usage);
        let has_garbage = usage.needed_items < usage.file.ids.len();
        let must_retire =
            usage.file.is_corrupt() || garbage == GarbagePolicy::RemoveAll && has_garbage;
        if must_retire || is_wanted && usage.needed_bytes <= copied_max {
            usage.is_retired = true;
            copied_max = copied_max.saturating_sub(usage.needed_bytes);
            bytes -= usage.file.blocks.bytes.saturating_sub(usage.needed_bytes);
        }
    }
}

/// The items whose values to evict: the large values in memory, except for the newest ones that fit
/// into `budget_bytes`.
fn items_to_evict(live_items: &[LiveItem<'_>], mut budget_bytes: u64) -> Vec<Item> {
    live_items
        .iter()
        .rev()
        .filter(|live| live.location.is_some())
        .skip_while(|live| take_from_budget(&mut budget_bytes, live.bytes))
        .filter(|live| live.location.is_some_and(|location| location.is_in_memory))
        .map(|live| live.item.clone())
        .collect()
}
