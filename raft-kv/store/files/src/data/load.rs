//! Loads the items of a checkpoint.

use std::io;
use std::sync::Arc;

use raft_kv_state::{Item, ItemId, ItemIds};
use raft_log::Files;

use super::file::{DataFile, Record, item_bytes};
use super::{DataFiles, galloping_partition_point, take_from_budget};

/// The data files lack items of a checkpoint.
#[derive(Debug, thiserror::Error)]
#[error(
    "the data files lack {count} of the snapshot's keys: {}",
    .corruption.as_deref().unwrap_or("a file `data-…` is missing")
)]
pub struct MissingItems {
    count: usize,
    /// A description of the corruption. None if no file is corrupt.
    pub corruption: Option<String>,
}

impl MissingItems {
    /// Returns the `MissingItems` inside an I/O error, if that is its cause.
    pub fn from_io_error(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

/// Evicted values that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub struct LostValues {
    /// The items with unreadable values, in the order of their ids. The list may be incomplete.
    pub items: Vec<Item>,
    /// A description of the first corruption that was found.
    pub why: String,
}

impl<F: Files> DataFiles<F> {
    /// Finds the `items` whose values cannot be read, after `error` has occurred for one of them.
    pub(crate) fn lost_values(&self, items: &[Item], error: &io::Error) -> LostValues {
        // Limit the list, because fetched copies stay in memory until a checkpoint has written
        // them. Values that no node had have their own limit, or they could hide all later ones.
        let mut new_bytes_left = 2 * self.config.file_bytes;
        let mut known_bytes_left = new_bytes_left;
        let lost = items.iter().filter(|item| {
            let bytes_left = match item.lost_value() {
                Some(_) => &mut known_bytes_left,
                None => &mut new_bytes_left,
            };
            let is_listed = *bytes_left > 0 && item.read_value().is_err();
            if is_listed {
                *bytes_left = bytes_left.saturating_sub(item_bytes(item));
            }
            is_listed
        });

        let mut items: Vec<Item> = lost.cloned().collect();
        items.sort_unstable_by_key(Item::id);
        items.dedup_by_key(|item| item.id());
        let why = error.to_string();
        LostValues { items, why }
    }

    /// Loads the items with these ids from the data files. Of the large values, only the newest are
    /// loaded. Some values may be corrupt, because a running node can fetch them, or do without
    /// them.
    ///
    /// # Errors
    /// [`MissingItems`], or the work was cancelled.
    pub fn load(&self, ids: &ItemIds, is_cancelled: &dyn Fn() -> bool) -> io::Result<Vec<Item>> {
        let ids: Vec<ItemId> = ids.iter().collect();
        let files = self.catalog.files_in_lookup_order();
        let count_corrupt = || files.iter().filter(|file| file.is_corrupt()).count();

        loop {
            let mut slots = vec![None; ids.len()];
            let corrupt_count = count_corrupt();
            read_items_into_slots(&files, &ids, &mut slots, true, is_cancelled)?;

            let marked = self.catalog.lists().marked_corrupt.clone();
            let mut corrupt_files = files.clone();
            corrupt_files.retain(|file| file.is_corrupt() && !marked.contains(&file.blocks.path));
            read_items_into_slots(&corrupt_files, &ids, &mut slots, false, is_cancelled)?;

            let items = require_all_items(slots, self.catalog.corruption())?;
            self.load_newest_values(&items, is_cancelled);
            // If another file has turned out to be corrupt, values were taken from it without a
            // check, so start again.
            if count_corrupt() == corrupt_count {
                return Ok(items);
            }
        }
    }

    /// Loads the newest large values until their memory budget is full. `items` are in the order of
    /// their ids.
    fn load_newest_values(&self, items: &[Item], is_cancelled: &dyn Fn() -> bool) {
        let mut bytes_left = self.config.value_memory;
        let large = items
            .iter()
            .rev()
            .filter(|item| item.value_digest().is_some());
        let fits = |item: &&Item| take_from_budget(&mut bytes_left, item_bytes(item));
        let newest: Vec<&Item> = large.clone().take_while(fits).collect();
        self.catalog.lists().has_evicted |= newest.len() < large.count();

        // Load the oldest value first, so that the files are read sequentially.
        for item in newest.into_iter().rev().take_while(|_| !is_cancelled()) {
            // Ignore the error, because a failed load marks the file as corrupt.
            let _ = item.load_value();
        }
    }
}

/// Reads items from `files` into the empty `slots`, of which there is one for each id.
fn read_items_into_slots(
    files: &[Arc<DataFile>],
    ids: &[ItemId],
    slots: &mut [Option<Item>],
    needs_values: bool,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<()> {
    for file in files {
        // The records of a file are sorted by id, so the search continues from the last match.
        let mut position = 0;
        for &(block, _) in &file.record_blocks {
            if is_cancelled() {
                return Err(io::Error::other("the node is stopping"));
            }
            let add = |record: Record<'_>| {
                position +=
                    galloping_partition_point(ids.get(position..).unwrap_or_default(), |id| {
                        *id < record.id()
                    });
                if let Some(slot @ None) = slots
                    .get_mut(position)
                    .filter(|_| ids.get(position) == Some(&record.id()))
                {
                    let is_usable = |item: &Item| {
                        !needs_values || !file.is_corrupt() || item.read_value().is_ok()
                    };
                    *slot = Some(record.to_item(file)).filter(is_usable);
                }
            };
            // Ignore a read error: nothing is lost if the block has only garbage, or other files
            // have its items.
            let _ = file.read_records(block, add);
        }
    }
    Ok(())
}

fn require_all_items(
    slots: Vec<Option<Item>>,
    corruption: Option<String>,
) -> io::Result<Vec<Item>> {
    match slots.iter().filter(|item| item.is_none()).count() {
        0 => Ok(slots.into_iter().flatten().collect()),
        count => Err(io::Error::other(MissingItems { count, corruption })),
    }
}
