//! The current keys with their values, in byte order.

use raft_kv_api::KeyRange;
use raft_node_machine::hash::HashSum;

use super::cow_map::{CowMap, Iter};
use super::item::Item;
use crate::storage_quota::DataBytes;

/// The approximate size of a key-value in a reply without its key and value, in bytes.
pub(super) const KEY_VALUE_OVERHEAD_BYTES: usize = 48;

/// The items of all current keys, with their total hash and size. Clones share nearly all memory.
#[derive(Clone, Default)]
pub(super) struct Keys {
    map: CowMap<Item>,
    hash: HashSum,
    bytes: DataBytes,
}

impl Keys {
    pub(super) fn len(&self) -> usize {
        self.map.len()
    }

    pub(super) fn hash(&self) -> u64 {
        self.hash.value()
    }

    /// The approximate size of all keys and values, in total and by user.
    pub(super) fn bytes(&self) -> &DataBytes {
        &self.bytes
    }

    /// All keys in ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Item> {
        self.map.iter_prefetching()
    }

    /// Computes the hash again from all keys.
    #[cfg(test)]
    pub(super) fn recomputed_hash(&self) -> u64 {
        let mut sum = HashSum::default();
        for item in self.iter() {
            let value = item.read_value().unwrap();
            sum.add(Item::new(item.key(), &value, item.owner(), item.metadata()).hash());
        }
        sum.value()
    }

    /// Whether no key was written since `self` or `other` was cloned from the other one.
    #[cfg(test)]
    pub(super) fn shares_all_leaves(&self, other: &Self) -> bool {
        self.len() == other.len() && self.map.unshared_leaves(&other.map) == 0
    }

    pub(super) fn item(&self, key: &[u8]) -> Option<&Item> {
        self.map.get(key)
    }

    /// Prefetches the data that lookups of these keys need into the CPU caches.
    pub(super) fn prefetch(&self, keys: &[&[u8]]) {
        self.map.prefetch(keys);
    }

    /// The keys of a range in ascending order.
    pub(super) fn range(&self, keys: &KeyRange) -> Iter<'_, Item> {
        if let KeyRange::Key(key) = keys {
            return self.map.range_of_key(key);
        }
        match keys.bounds() {
            Some((from, to)) => self.map.range(&from, to.as_deref()),
            None => self.map.iter_positions(0..0),
        }
    }

    /// The number of keys in a range. Takes the time of two lookups.
    pub(super) fn count(&self, keys: &KeyRange) -> usize {
        self.range(keys).len()
    }

    /// Sets a key to the item that `make_item` returns for its current one. `make_item` must return
    /// an item with the same key. Returns the previous and the new item.
    pub(super) fn put(
        &mut self,
        key: &[u8],
        make_item: impl Fn(Option<&Item>) -> Item,
    ) -> (Option<Item>, Item) {
        // For a key that exists, one search both finds and replaces the item.
        let mut after = None;
        let before = self
            .map
            .replace(key, |before| after.insert(make_item(Some(before))).clone());
        let after = after.unwrap_or_else(|| {
            let item = make_item(None);
            self.map.insert(item.clone());
            item
        });

        // The hash is a sum over all items, so one item can be exchanged without visiting the
        // others.
        self.hash.add(after.hash());
        self.bytes.add(&after);
        if let Some(before) = &before {
            self.hash.remove(before.hash());
            self.bytes.remove(before);
        }
        (before, after)
    }

    /// Adds the next item of a snapshot. Returns false if its key is not higher than all others.
    #[must_use]
    pub(super) fn push_if_ascending(&mut self, item: Item) -> bool {
        if self.map.last().is_some_and(|last| last.key() >= item.key()) {
            return false;
        }
        self.hash.add(item.hash());
        self.bytes.add(&item);
        self.map.push(item);
        true
    }

    /// Deletes a range, and passes the deleted items to `on_deleted` in ascending order.
    pub(super) fn delete(&mut self, keys: &KeyRange, mut on_deleted: impl FnMut(Item)) {
        if let Some((from, to)) = keys.bounds() {
            self.map.remove_range(&from, to.as_deref(), |item| {
                self.hash.remove(item.hash());
                self.bytes.remove(&item);
                on_deleted(item);
            });
        }
    }
}
