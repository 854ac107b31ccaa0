//! Stores the items of a checkpoint that this node fetches.
//!
//! The items go to *staged* files, whose names end with `.received`. No checkpoint relies on such a
//! file, and only the thread that receives snapshots changes the list of them. When all items have
//! arrived, the files lose that suffix, and become ordinary data files.
//!
//! After an interruption, the staged files stay, so that the next transfer needs only the rest. If
//! that is for a newer checkpoint, it first removes the items that were overwritten meanwhile. So
//! broken transfers never take much more space than a complete one.

use std::io;
use std::sync::Arc;

use raft_kv_api::Revision;
use raft_kv_state::{Item, ItemId, ItemIds, Store};
use raft_log::Files;
use raft_node_replica::fetch::Block;

use super::file::{DataFile, item_bytes};
use super::item_transfer::{decode_item, find_items_in_store};
use super::{Catalog, DataFiles, FileState, STAGED_SUFFIX, for_each_with_id};

/// A staged file is rewritten if its garbage exceeds its size divided by this.
const STAGED_GARBAGE_SHARE_DIVISOR: u64 = 8;

impl Catalog {
    pub(super) fn staged_files(&self) -> Vec<Arc<DataFile>> {
        self.lists().staged.clone()
    }

    /// The revision of the newest staged item. None if there are no staged files.
    pub fn staged_revision(&self) -> Option<Revision> {
        let newest = |file: &Arc<DataFile>| file.ids.last().map_or(0, |id| id.revision);
        self.lists().staged.iter().map(newest).max()
    }
}

impl<F: Files> DataFiles<F> {
    /// Removes all staged files.
    pub(crate) fn remove_staged(&self) {
        for file in self.catalog.staged_files() {
            self.unstage(&file);
            self.remove(&file.blocks.path);
        }
    }

    fn unstage(&self, file: &Arc<DataFile>) {
        (self.catalog.lists().staged).retain(|staged| !Arc::ptr_eq(staged, file));
    }

    /// Renames the staged files to ordinary data files, and syncs the directory.
    fn promote_staged_files(&self) -> io::Result<()> {
        let mut promoted = Vec::new();
        let renamed = self
            .catalog
            .staged_files()
            .into_iter()
            .try_for_each(|file| {
                promoted.push(self.rename_staged_file(file)?);
                Ok(())
            });
        if promoted.is_empty() {
            return renamed;
        }

        // Sync the directory first, because a checkpoint may rely on a file only when its name is
        // durable.
        let synced = self.files.sync_dir(&self.dir);
        if synced.is_ok() {
            self.catalog.lists().in_use.append(&mut promoted);
        }

        // After a failed sync, the renamed files are in no list, so nothing else would remove them.
        for file in promoted {
            self.remove(&file.blocks.path);
        }
        synced.and(renamed)
    }

    fn rename_staged_file(&self, file: Arc<DataFile>) -> io::Result<Arc<DataFile>> {
        let staged_path = &file.blocks.path;
        let name = staged_path
            .file_name()
            .and_then(|name| name.to_str())
            .and_then(|name| name.strip_suffix(STAGED_SUFFIX))
            .expect("the name of a staged file has the staged suffix");

        let handle = self.files.open_read(staged_path)?;
        let renamed = self.open_data_file(name, FileState::InUse, file.blocks.bytes, handle);
        if let Some(reason) = renamed.blocks.corruption.get() {
            // Mark the staged file as corrupt, so that the next transfer replaces it.
            return Err(file.blocks.mark_corrupt(reason));
        }

        self.files.rename(staged_path, &renamed.blocks.path)?;
        self.unstage(&file);
        Ok(renamed)
    }
}

/// Receives the items of a checkpoint that no data file has.
pub(crate) struct ItemReceiver {
    /// The number of items that have not arrived.
    missing_count: usize,
    /// The items for the next staged file. `unsaved_bytes` is their size.
    unsaved: Vec<Item>,
    unsaved_bytes: u64,
}

impl ItemReceiver {
    /// Starts a transfer with the items that this node already has: in data files, in staged files,
    /// or in its store. Returns the ids of the missing items, in ascending order.
    pub(crate) fn begin<F: Files>(
        ids: &ItemIds,
        data: &DataFiles<F>,
        store: &Store,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<(Self, Vec<ItemId>)> {
        let mut missing: Vec<ItemId> = ids.iter().collect();
        let newest = missing.last().copied().unwrap_or_default();
        let mut receiver = Self {
            missing_count: 0,
            unsaved: Vec::new(),
            unsaved_bytes: 0,
        };

        // Do not fetch the items that the files in use have. If a checkpoint retires one of these
        // files meanwhile, it copies the items that are still needed.
        remove_ids_in_files(&mut missing, &data.catalog.files_in_use());

        // Remove the staged files without needed items first, because rewriting the others may need
        // their space.
        let mut staged = data.catalog.staged_files();
        let is_needed = |id: &ItemId| *id > newest || missing.binary_search(id).is_ok();
        staged.sort_by_cached_key(|file| file.ids.iter().any(is_needed));
        for file in staged {
            receiver.collect_garbage(file, is_needed, data, is_cancelled)?;
        }
        remove_ids_in_files(&mut missing, &data.catalog.staged_files());
        remove_ids_of_items(&mut missing, &receiver.unsaved);

        // Items that the node has applied since its last checkpoint are only in its store.
        let mut applied = find_items_in_store(store, &missing);
        applied.retain(|item| {
            item.value_location()
                .is_none_or(|location| location.is_in_memory)
        });
        remove_ids_of_items(&mut missing, &applied);
        for item in applied {
            receiver.buffer_item(item, data, is_cancelled)?;
        }

        receiver.missing_count = missing.len();
        Ok((receiver, missing))
    }

    /// Replaces a staged file by its needed items if it has much garbage, or is small or corrupt.
    fn collect_garbage<F: Files>(
        &mut self,
        file: Arc<DataFile>,
        is_needed: impl Fn(&ItemId) -> bool,
        data: &DataFiles<F>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let is_small = file.blocks.bytes < data.config.file_bytes / 4;

        // Reading the records also finds corruption. The regular scrub skips staged files.
        let mut needed = Vec::new();
        let mut garbage_bytes = 0;
        for &(block, _) in &file.record_blocks {
            // Ignore a read error, because the items of a corrupt block are fetched again.
            let _ = file.read_records(block, |record| {
                let item = record.to_item(&file);
                if is_needed(&record.id()) {
                    needed.push(item);
                } else {
                    garbage_bytes += item_bytes(&item);
                }
            });
        }
        if !is_small
            && !file.is_corrupt()
            && garbage_bytes <= file.blocks.bytes / STAGED_GARBAGE_SHARE_DIVISOR
        {
            return Ok(());
        }

        // Copy the needed items into memory, and remove the file before rewriting them, so that
        // this works on a full disk. A crash only makes the node fetch the items again.
        let needed: Vec<Item> = needed.iter().filter_map(copy_into_memory).collect();
        data.unstage(&file);
        data.remove(&file.blocks.path);
        drop(file);

        for item in needed {
            self.buffer_item(item, data, is_cancelled)?;
        }
        Ok(())
    }

    /// Stores fetched items, up to the first block with invalid content. Returns how many it has
    /// stored.
    pub(crate) fn add_fetched_blocks<F: Files>(
        &mut self,
        blocks: &[Block],
        data: &DataFiles<F>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<usize> {
        let mut count = 0;
        for item in blocks.iter().map_while(decode_item) {
            self.buffer_item(item, data, is_cancelled)?;
            count += 1;
        }

        self.missing_count -= count;
        Ok(count)
    }

    fn buffer_item<F: Files>(
        &mut self,
        item: Item,
        data: &DataFiles<F>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        self.unsaved_bytes += item_bytes(&item);
        self.unsaved.push(item);

        if self.unsaved_bytes >= data.config.file_bytes {
            self.write_staged_file(data, is_cancelled)?;
        }
        Ok(())
    }

    /// Writes the items that are only in memory to a staged file.
    pub(crate) fn write_staged_file<F: Files>(
        &mut self,
        data: &DataFiles<F>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let mut items = std::mem::take(&mut self.unsaved);
        self.unsaved_bytes = 0;

        items.sort_by_key(Item::id);
        items.dedup_by_key(|item| item.id());
        data.write_items_in_state(FileState::Staged, &items, is_cancelled)
    }

    /// Whether all items have arrived.
    pub(crate) fn is_complete(&self) -> bool {
        self.missing_count == 0
    }

    /// Makes all items durable, in data files.
    pub(crate) fn finish<F: Files>(
        mut self,
        data: &DataFiles<F>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        self.write_staged_file(data, is_cancelled)?;
        data.promote_staged_files()
    }
}

/// A copy of an item that does not keep its file open. None if its value cannot be read.
fn copy_into_memory(item: &Item) -> Option<Item> {
    let value = item.read_value().ok()?;
    Some(Item::new(item.key(), &value, item.owner(), item.metadata()))
}

/// Removes the ids of the items that can be read from these files.
fn remove_ids_in_files(ids: &mut Vec<ItemId>, files: &[Arc<DataFile>]) {
    let mut marked: Vec<(ItemId, bool)> = ids.iter().map(|&id| (id, false)).collect();
    for file in files {
        let readable = file.is_corrupt().then(|| file.readable_item_ids());
        let stored = readable.as_ref().unwrap_or(&file.ids);
        for_each_with_id(
            stored,
            &mut marked,
            |(id, _)| *id,
            |(_, is_stored)| *is_stored = true,
        );
    }

    let missing = marked.into_iter().filter(|(_, is_stored)| !is_stored);
    *ids = missing.map(|(id, _)| id).collect();
}

fn remove_ids_of_items(ids: &mut Vec<ItemId>, items: &[Item]) {
    let mut removed: Vec<ItemId> = items.iter().map(Item::id).collect();
    removed.sort_unstable();
    ids.retain(|id| removed.binary_search(id).is_err());
}
