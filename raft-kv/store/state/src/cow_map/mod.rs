//! A copy-on-write ordered map. A clone takes constant time, so a snapshot or a long read can use a
//! clone while the map changes.
//!
//! The map is a B+ tree, which shares its nodes with its clones. A write copies the shared nodes on
//! the path to its key. The items themselves stay shared.
//!
//! The tree knows the number of items below each node, so it counts the keys of a range in
//! logarithmic time. The reply to every range read contains that exact number, even if it returns
//! ten keys out of millions. The persistent maps on crates.io cannot do that.

mod node;
mod sorted_vec;
#[cfg(test)]
mod tests;

use std::hint::black_box;
use std::ops::Range;
use std::slice;

use super::item::Item;
use node::{Child, InsertPosition, Node};

pub(super) use sorted_vec::Keyed;

/// A copy-on-write ordered map.
#[derive(Clone)]
pub(super) struct CowMap<T> {
    root: Node<T>,
    len: usize,
}

impl<T> Default for CowMap<T> {
    fn default() -> Self {
        Self {
            root: Node::default(),
            len: 0,
        }
    }
}

impl Keyed for Item {
    fn key(&self) -> &[u8] {
        self.key()
    }
}

impl<T: Keyed + Clone> CowMap<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&T> {
        let items = self.root.leaf_for_key(key);
        items.get(items.find(key).ok()?)
    }

    pub(super) fn last(&self) -> Option<&T> {
        self.root.last()
    }

    /// All items in ascending order.
    pub(super) fn iter(&self) -> Iter<'_, T> {
        self.iter_positions(0..self.len)
    }

    /// The items with keys in `from..to`, in ascending order. Without `to`, up to the last key.
    pub(super) fn range(&self, from: &[u8], to: Option<&[u8]>) -> Iter<'_, T> {
        self.iter_positions(self.positions(from, to))
    }

    /// The item of a key, as a range. It takes one search instead of one for each end.
    pub(super) fn range_of_key(&self, key: &[u8]) -> Iter<'_, T> {
        Iter {
            front: self.get(key).map(slice::from_ref).unwrap_or_default(),
            ..self.iter_positions(0..0)
        }
    }

    /// The items at these positions in the order of the keys.
    pub(super) fn iter_positions(&self, positions: Range<usize>) -> Iter<'_, T> {
        Iter {
            root: &self.root,
            front: &[],
            unvisited: positions,
            back: &[],
        }
    }

    /// The positions of the keys in `from..to`.
    fn positions(&self, from: &[u8], to: Option<&[u8]>) -> Range<usize> {
        let start = self.root.count_items_before(from);
        let end = to.map_or(self.len, |to| self.root.count_items_before(to));
        start..end.max(start)
    }

    /// Replaces the item of an existing key and returns the old one. Returns none if the key does
    /// not exist. `make_item` must return an item with the same key.
    pub(super) fn replace(&mut self, key: &[u8], make_item: impl FnOnce(&T) -> T) -> Option<T> {
        let item = self.root.get_mut(key)?;
        let new_item = make_item(item);
        Some(std::mem::replace(item, new_item))
    }

    /// Inserts an item. Its key must not exist yet.
    pub(super) fn insert(&mut self, item: T) {
        self.insert_at(item, InsertPosition::ByKey);
    }

    /// Like `insert`, but faster, for an item whose key is higher than all others.
    pub(super) fn push(&mut self, item: T) {
        self.insert_at(item, InsertPosition::Last);
    }

    fn insert_at(&mut self, item: T, position: InsertPosition) {
        self.len += 1;
        if let Some(split_off) = self.root.insert(item, position) {
            let first = Child::from_node(std::mem::take(&mut self.root));
            self.root = Node::new_root(first, split_off);
        }
    }

    /// Removes the item of a key, and returns it.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<T> {
        self.get(key)?;
        let position = self.root.count_items_before(key);

        let mut removed = None;
        self.remove_positions(position..position + 1, |item| removed = Some(item));
        removed
    }

    /// Removes the items with keys in `from..to`, and passes them to `on_removed` in ascending
    /// order. Without `to`, up to the last key.
    pub(super) fn remove_range(
        &mut self,
        from: &[u8],
        to: Option<&[u8]>,
        on_removed: impl FnMut(T),
    ) {
        self.remove_positions(self.positions(from, to), on_removed);
    }

    fn remove_positions(&mut self, positions: Range<usize>, mut on_removed: impl FnMut(T)) {
        if positions.is_empty() {
            return;
        }

        self.len -= positions.len();
        self.root.remove_positions(positions, &mut on_removed);
        self.root.collapse_root();
    }

    /// The number of leaves that were written since one of the maps was cloned from the other.
    #[cfg(test)]
    pub(super) fn unshared_leaves(&self, other: &Self) -> usize {
        let shared: Vec<_> = other.iter().leaves().map(<[T]>::as_ptr).collect();
        let leaves = self.iter().leaves();
        leaves
            .filter(|leaf| !shared.contains(&leaf.as_ptr()))
            .count()
    }
}

impl CowMap<Item> {
    /// Like `iter`, but prefetches the items of each leaf, which is faster if the caller reads
    /// every item.
    pub(super) fn iter_prefetching(&self) -> impl Iterator<Item = &Item> {
        self.iter().leaves().flat_map(|items| {
            Item::prefetch(items.iter());
            items
        })
    }

    /// Prefetches the data that lookups of these keys need into the CPU caches. A lookup spends
    /// most of its time on a chain of dependent cache misses. This function does each step for all
    /// keys before the next step, so the CPU overlaps the misses of many keys.
    pub(super) fn prefetch(&self, keys: &[&[u8]]) {
        let leaves: Vec<_> = keys.iter().map(|key| self.root.leaf_for_key(key)).collect();
        // The sums do not matter. `black_box` only keeps the compiler from removing the reads.
        black_box(leaves.iter().map(|items| items.len()).sum::<usize>());

        let mut items = Vec::with_capacity(keys.len());
        let searches = leaves.iter().zip(keys);
        items.extend(searches.filter_map(|(leaf, key)| leaf.guess_by_cached_key_bytes(key)));
        black_box(
            items
                .iter()
                .map(|item| item.memory_address())
                .sum::<usize>(),
        );
        black_box(
            items
                .iter()
                .map(|item| item.touch_cache_lines())
                .fold(0, u64::wrapping_add),
        );
    }
}

/// An iterator over consecutive items of a map. It descends from the root once for each leaf, so it
/// needs no stack.
pub(super) struct Iter<'a, T> {
    root: &'a Node<T>,
    /// The remaining items of the leaf at the front of the range.
    front: &'a [T],
    /// The positions of the items that are in neither `front` nor `back`.
    unvisited: Range<usize>,
    /// The remaining items of the leaf at the back of the range.
    back: &'a [T],
}

impl<'a, T: Keyed + Clone> Iter<'a, T> {
    /// Takes the remaining items of the first leaf that has any.
    fn next_leaf(&mut self) -> &'a [T] {
        if !self.front.is_empty() {
            return std::mem::take(&mut self.front);
        }
        if self.unvisited.is_empty() {
            return std::mem::take(&mut self.back);
        }

        let items = self
            .root
            .leaf_items_at(self.unvisited.start, &self.unvisited);
        self.unvisited.start += items.len();
        items
    }

    /// Takes the remaining items of the last leaf that has any.
    fn next_leaf_back(&mut self) -> &'a [T] {
        if self.unvisited.is_empty() {
            return std::mem::take(&mut self.front);
        }

        let items = self
            .root
            .leaf_items_at(self.unvisited.end - 1, &self.unvisited);
        self.unvisited.end -= items.len();
        items
    }

    /// The items of this iterator, grouped by their leaves.
    fn leaves(mut self) -> impl Iterator<Item = &'a [T]> {
        std::iter::repeat_with(move || self.next_leaf()).take_while(|items| !items.is_empty())
    }
}

impl<'a, T: Keyed + Clone> Iterator for Iter<'a, T> {
    type Item = &'a T;

    fn next(&mut self) -> Option<&'a T> {
        if self.front.is_empty() {
            self.front = self.next_leaf();
        }
        self.front.split_off_first()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let len = self.front.len() + self.unvisited.len() + self.back.len();
        (len, Some(len))
    }
}

impl<T: Keyed + Clone> DoubleEndedIterator for Iter<'_, T> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.back.is_empty() {
            self.back = self.next_leaf_back();
        }
        self.back.split_off_last()
    }
}

impl<T: Keyed + Clone> ExactSizeIterator for Iter<'_, T> {}
