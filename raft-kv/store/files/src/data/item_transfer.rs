//! Encodes and decodes items for transfer between members, as the blocks of an
//! [object](crate::fetch_objects::StoreObject::Items).

use std::collections::BTreeMap;
use std::sync::Arc;

use raft_kv_state::{Item, ItemId, Store};
use raft_node_replica::fetch::Block;

use super::Catalog;
use super::file::{DataFile, Record, Value};
use crate::fetch_objects::item_id_of_block;

/// Data files that stay readable when checkpoints remove them.
pub struct HeldFiles(Vec<Arc<DataFile>>);

impl Catalog {
    pub(crate) fn keep_files_readable(&self) -> HeldFiles {
        HeldFiles(self.files_in_lookup_order())
    }
}

/// Reads the items that one fetch request of a peer asks for.
pub(crate) struct ItemReader<'a> {
    files: Vec<Arc<DataFile>>,
    /// The ids of the requested items, in ascending order.
    wanted: Vec<ItemId>,
    /// Requested items that were read ahead, because they share a block with an earlier item.
    read_ahead: BTreeMap<ItemId, Item>,
    /// The fallback for items that no file has. None once it has been searched.
    store: Option<&'a Store>,
    /// The wanted items that the store has.
    in_store: Vec<Item>,
}

impl<'a> ItemReader<'a> {
    /// Creates a reader for the `wanted` items. Items that no file has are taken from `store`.
    pub(crate) fn new<'h>(
        catalog: &Catalog,
        held: impl Iterator<Item = &'h HeldFiles>,
        store: Option<&'a Store>,
        wanted: impl Iterator<Item = ItemId>,
    ) -> Self {
        let mut files = catalog.files_in_lookup_order();
        files.extend(catalog.staged_files());
        files.extend(held.flat_map(|held| held.0.iter().cloned()));

        let mut wanted: Vec<ItemId> = wanted.collect();
        wanted.sort_unstable();
        Self {
            files,
            wanted,
            read_ahead: BTreeMap::new(),
            store,
            in_store: Vec::new(),
        }
    }

    /// Appends an item's encoded block to `out`. Returns whether this node has an intact copy.
    pub(crate) fn read(&mut self, id: ItemId, out: &mut Vec<u8>) -> bool {
        let mut take = |ahead: &mut BTreeMap<ItemId, Item>| {
            ahead
                .remove(&id)
                .is_some_and(|item| encode_item(&item, out))
        };
        if take(&mut self.read_ahead) {
            return true;
        }

        for file in &self.files {
            let Some(block) = file.block_with_item(id) else {
                continue;
            };
            // The block probably has the next items too. If it is corrupt, another file may have a
            // copy.
            let _ = file.read_records(block, |record| {
                if self.wanted.binary_search(&record.id()).is_ok() {
                    self.read_ahead.insert(record.id(), record.to_item(file));
                }
            });
            if take(&mut self.read_ahead) {
                return true;
            }
        }

        if let Some(store) = self.store.take() {
            self.in_store = find_items_in_store(store, &self.wanted);
        }
        let nth = self.in_store.binary_search_by_key(&id, Item::id);
        let item = nth.ok().and_then(|nth| self.in_store.get(nth));
        item.is_some_and(|item| encode_item(item, out))
    }
}

/// Finds the items with these ids by scanning all keys of a store. `ids` and the result are in
/// ascending order.
pub(super) fn find_items_in_store(store: &Store, ids: &[ItemId]) -> Vec<Item> {
    let is_wanted = |item: &&Item| ids.binary_search(&item.id()).is_ok();
    let mut items: Vec<Item> = store
        .checkpoint_items()
        .filter(is_wanted)
        .cloned()
        .collect();
    items.sort_unstable_by_key(Item::id);
    items
}

/// Appends an item with its value to `out`. Returns false, and appends nothing, if the value cannot
/// be read.
fn encode_item(item: &Item, out: &mut Vec<u8>) -> bool {
    let Ok(value) = item.read_value() else {
        return false;
    };
    postcard::to_extend(&Record::from_item(item, Value::Inline(&value)), out).is_ok()
}

/// Decodes the item in a fetched block. None if the content is invalid, or does not match the
/// block's id.
pub(crate) fn decode_item(block: &Block) -> Option<Item> {
    let (record, rest) = postcard::take_from_bytes::<Record<'_>>(&block.content).ok()?;
    let is_valid = rest.is_empty() && record.id() == item_id_of_block(block.id);
    record.to_inline_item().filter(|_| is_valid)
}
