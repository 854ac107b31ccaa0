//! Copies the items of a checkpoint to a node that lacks them.
//!
//! Whatever has arrived stays in the node's files. So after an interruption, any node can
//! continue, also with a newer checkpoint.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raft_log::Files;

use super::file::{DataFile, Record, Value, item_bytes};
use super::{Catalog, DataFiles, find_all};
use crate::store::{Item, ItemId, Store};
use crate::wire::ItemIds;

/// The most ids in a request.
pub(crate) const WANTED_MAX: usize = 4096;

/// Reads items for other nodes. It keeps all files open, because later checkpoints may remove them.
pub(crate) struct ItemSender(Vec<Arc<DataFile>>);

impl ItemSender {
    pub(crate) fn new(catalog: &Catalog) -> Self {
        Self(catalog.for_reading())
    }

    /// Encodes items with their values, from the first one on, until they have this size, or one
    /// cannot be read.
    ///
    /// # Errors
    /// The first one cannot be read.
    pub(crate) fn read(&self, ids: &ItemIds, bytes_max: usize) -> io::Result<Bytes> {
        let ids: Vec<ItemId> = ids.iter().take(WANTED_MAX).collect();
        let (mut out, mut ahead) = (Vec::new(), BTreeMap::<_, Item>::new());
        for id in &ids {
            let mut added =
                (ahead.remove(id).ok_or_else(gone)).and_then(|it| encode(&it, &mut out));
            for file in &self.0 {
                if added.is_ok() {
                    break;
                }
                let Some(block) = file.block_with(*id) else {
                    continue;
                };
                // The block probably has the next items too.
                let read = file.read_records(block, |record| {
                    if ids.binary_search(&record.id()).is_ok() {
                        ahead.insert(record.id(), record.item(file));
                    }
                });
                added = read.and_then(|_| encode(&ahead.remove(id).ok_or_else(gone)?, &mut out));
            }
            match added {
                Err(error) if out.is_empty() => return Err(error),
                Ok(()) if out.len() < bytes_max => {}
                _ => break,
            }
        }
        Ok(out.into())
    }
}

fn gone() -> io::Error {
    io::Error::other("a newer snapshot has replaced a key that the other node wants")
}

/// Like [`ItemSender::read`], for items that may be only in memory. Visits all keys. Returns
/// nothing if the store lacks the first one.
pub(crate) fn read_from_store(store: &Store, ids: &ItemIds, bytes_max: usize) -> Bytes {
    let ids: Vec<ItemId> = ids.iter().take(WANTED_MAX).collect();
    let mut out = Vec::new();
    for (item, id) in items_in(store, &ids).iter().zip(ids) {
        if item.id() != id || out.len() >= bytes_max || encode(item, &mut out).is_err() {
            break;
        }
    }
    out.into()
}

/// The items of a store that have these ids. Both ascend.
fn items_in(store: &Store, ids: &[ItemId]) -> Vec<Item> {
    let is_wanted = |item: &&Item| ids.binary_search(&item.id()).is_ok();
    let mut items: Vec<_> = store
        .checkpoint_items()
        .filter(is_wanted)
        .cloned()
        .collect();
    items.sort_unstable_by_key(Item::id);
    items
}

fn encode(item: &Item, out: &mut Vec<u8>) -> io::Result<()> {
    let value = item.read_value()?;
    let encoded = postcard::to_io(&Record::of(item, Value::Here(&value)), out);
    encoded.map(drop).map_err(io::Error::other)
}

/// Takes the first item from what [`ItemSender::read`] has returned.
pub(crate) fn take_item(bytes: &mut &[u8]) -> Option<Item> {
    let (record, rest) = postcard::take_from_bytes::<Record<'_>>(bytes).ok()?;
    *bytes = rest;
    record.whole_item()
}

/// Receives the items of a checkpoint that no data file has.
pub(crate) struct ItemReceiver {
    /// In ascending order.
    missing: VecDeque<ItemId>,
    /// The items for the next file, and their size.
    unsaved: Vec<Item>,
    unsaved_bytes: u64,
}

impl ItemReceiver {
    /// Finds out which items the files lack, and writes those that this node's store has.
    pub(crate) fn new<F: Files>(
        ids: &ItemIds,
        data: &DataFiles<F>,
        store: Option<&Store>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<Self> {
        let mut all: Vec<(ItemId, bool)> = ids.iter().map(|id| (id, false)).collect();
        // A checkpoint may retire one of these files meanwhile. It then copies the items that are
        // still needed.
        for file in data.catalog.in_use().iter().take_while(|_| !is_cancelled()) {
            let readable = file.is_damaged().then(|| file.readable_ids());
            let ids = readable.as_ref().unwrap_or(&file.ids);
            find_all(ids, &mut all, |it| it.0, |it| it.1 = true);
        }
        let missing = all.into_iter().filter(|(_, is_here)| !is_here);
        let mut missing: Vec<ItemId> = missing.map(|(id, _)| id).collect();
        // The node has applied them since its last checkpoint.
        let mut applied = store.map_or_else(Vec::new, |store| items_in(store, &missing));
        applied.retain(|item| item.value_location().is_none_or(|it| it.is_in_memory));
        data.write(&applied, is_cancelled)?;
        missing.retain(|id| applied.binary_search_by_key(id, Item::id).is_err());
        Ok(Self {
            missing: missing.into(),
            unsaved: Vec::new(),
            unsaved_bytes: 0,
        })
    }

    /// The number of missing items, and the first ones. None if all have arrived.
    pub(crate) fn wanted(&self) -> Option<(u64, ItemIds)> {
        let first = self.missing.iter().take(WANTED_MAX).copied();
        (!self.missing.is_empty()).then(|| (self.missing.len() as u64, first.collect()))
    }

    /// Adds what [`ItemSender::read`] has returned. After the last item, all are durable.
    pub(crate) fn add<F: Files>(
        &mut self,
        mut bytes: &[u8],
        data: &DataFiles<F>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        loop {
            let item = take_item(&mut bytes).filter(|it| self.missing.front() == Some(&it.id()));
            let item = item.ok_or_else(|| io::Error::other("the sender has sent another key"))?;
            self.missing.pop_front();
            self.unsaved_bytes += item_bytes(&item);
            self.unsaved.push(item);
            if self.missing.is_empty() || self.unsaved_bytes >= data.config.file_bytes {
                self.save(data, is_cancelled)?;
            }
            if bytes.is_empty() {
                return Ok(());
            }
        }
    }

    /// Writes the items that have arrived to a file.
    pub(crate) fn save<F: Files>(
        &mut self,
        data: &DataFiles<F>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        self.unsaved_bytes = 0;
        data.write(&std::mem::take(&mut self.unsaved), is_cancelled)
    }
}
