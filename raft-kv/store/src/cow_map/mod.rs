//! A copy-on-write ordered map. Its clones are cheap, so a snapshot can be written from a clone
//! while the map changes.
//!
//! The items are in chunks of up to 64, which the map shares with its clones. A write to a shared
//! chunk copies the pointers to its items. The items themselves stay shared.
//!
//! The map knows the length of each chunk, so it counts the keys of a range without visiting all of
//! them. The reply to every range read contains that exact number, even if it returns ten keys out
//! of millions.

mod sorted_vec;
#[cfg(test)]
mod tests;

use std::hint::black_box;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::item::Item;
use sorted_vec::SortedVec;

pub(super) use sorted_vec::Keyed;

/// The most keys in a chunk. A larger chunk is split. With a higher limit, clones would be cheaper,
/// but the first write to a shared chunk and all searches would be slower. Cloning a map with a
/// million keys takes about a millisecond.
pub(super) const CHUNK_KEYS_MAX: usize = 64;

/// Two neighbouring chunks are merged if they have at most this number of keys together. It is far
/// below the limit of one chunk, so that the next insertion does not split it again.
const JOINED_KEYS_MAX: usize = CHUNK_KEYS_MAX / 2;

/// A copy-on-write ordered map.
#[derive(Clone)]
pub(super) struct CowMap<T> {
    /// In ascending order. A chunk holds the keys from its start to the start of the next chunk.
    /// The first chunk also holds all smaller keys.
    chunks: SortedVec<Chunk<T>>,
    len: usize,
}

impl<T> Default for CowMap<T> {
    fn default() -> Self {
        Self {
            chunks: SortedVec::default(),
            len: 0,
        }
    }
}

/// A chunk, with its start and length. Keeping the length here avoids a memory access for each
/// chunk when keys are counted.
#[derive(Clone)]
struct Chunk<T> {
    start: Bytes,
    len: usize,
    items: Arc<SortedVec<T>>,
}

impl Keyed for Item {
    fn key(&self) -> &[u8] {
        self.key()
    }
}

impl<T> Keyed for Chunk<T> {
    fn key(&self) -> &[u8] {
        &self.start
    }
}

impl<T: Keyed + Clone> Chunk<T> {
    /// Returns none if there are no items.
    fn of(items: SortedVec<T>) -> Option<Self> {
        Some(Self {
            start: Bytes::copy_from_slice(items.first()?.key()),
            len: items.len(),
            items: Arc::new(items),
        })
    }

    /// Changes the items. Copies them first if they are shared.
    fn change<R>(&mut self, change: impl FnOnce(&mut SortedVec<T>) -> R) -> R {
        let items = Arc::make_mut(&mut self.items);
        let result = change(items);
        self.len = items.len();
        result
    }

    /// The items with keys in `from..to`.
    fn range(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator + use<'_, T> {
        self.items.slice(self.items.positions(from, to))
    }
}

impl<T: Keyed + Clone> CowMap<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&T> {
        let items = &self.chunks.get(self.chunk_at(key))?.items;
        items.get(items.find(key).ok()?)
    }

    /// The number of chunks that were written since one of the maps was cloned from the other.
    #[cfg(test)]
    pub(super) fn unshared_chunks(&self, other: &Self) -> usize {
        let is_shared = |a: &&Chunk<T>| {
            let mut others = other.chunks.iter();
            others.any(|b| Arc::ptr_eq(&a.items, &b.items))
        };
        self.chunks.len() - self.chunks.iter().filter(is_shared).count()
    }

    pub(super) fn last(&self) -> Option<&T> {
        self.chunks.last()?.items.last()
    }

    /// All items in ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flat_map(|chunk| chunk.items.iter())
    }

    /// The items with keys in `from..to`, in ascending order. Without `to`, up to the last key.
    pub(super) fn range(
        &self,
        from: Bytes,
        to: Option<Bytes>,
    ) -> impl DoubleEndedIterator<Item = &T> + use<'_, T> {
        self.chunks
            .slice(self.reach(&from, to.as_deref()))
            .flat_map(move |chunk| chunk.range(&from, to.as_deref()))
    }

    /// The number of keys in `from..to`. Without `to`, up to the last key.
    pub(super) fn count(&self, from: &[u8], to: Option<&[u8]>) -> usize {
        let mut chunks = self.chunks.slice(self.reach(from, to));
        // All chunks between the first and the last are completely inside the range.
        let last = chunks
            .next_back()
            .map_or(0, |chunk| chunk.range(from, to).len());
        let first = chunks.next().map_or(0, |chunk| chunk.range(from, to).len());
        first + chunks.map(|chunk| chunk.len).sum::<usize>() + last
    }

    /// The number of chunks that the keys in `from..to` belong to.
    pub(super) fn chunks(&self, from: &[u8], to: Option<&[u8]>) -> usize {
        self.reach(from, to).len()
    }

    /// The position of the chunk that a key belongs to.
    fn chunk_at(&self, key: &[u8]) -> usize {
        let found = self.chunks.find(key);
        found.unwrap_or_else(|next| next.saturating_sub(1))
    }

    /// The positions of the chunks that the keys in `from..to` belong to.
    fn reach(&self, from: &[u8], to: Option<&[u8]>) -> Range<usize> {
        let begin = self.chunk_at(from);
        let end = to.map_or(self.chunks.len(), |to| {
            self.chunks.find(to).unwrap_or_else(|at| at)
        });
        // At least one chunk if there is any, because the first one also has the keys before its
        // start.
        begin..end.max(begin + 1).min(self.chunks.len()).max(begin)
    }

    /// Replaces the item of an existing key and returns the old one. Returns none if the key does
    /// not exist. `next` must return an item with the same key.
    pub(super) fn replace(&mut self, key: &[u8], next: impl FnOnce(&T) -> T) -> Option<T> {
        let at = self.chunk_at(key);
        let chunk = self.chunks.get_mut(at)?;
        let position = chunk.items.find(key).ok()?;
        // Copies the chunk if a snapshot still shares it.
        let item = Arc::make_mut(&mut chunk.items).get_mut(position)?;
        let next = next(item);
        Some(std::mem::replace(item, next))
    }

    /// Inserts an item. Its key must not exist yet.
    pub(super) fn insert(&mut self, item: T) {
        self.len += 1;
        let at = self.chunk_at(item.key());
        let Some(chunk) = self.chunks.get_mut(at) else {
            let mut first = SortedVec::default();
            first.insert(item);
            if let Some(first) = Chunk::of(first) {
                self.chunks.insert(first);
            }
            return;
        };

        let rest = chunk.change(|items| {
            let at_end = items.insert(item);
            let is_too_long = items.len() > CHUNK_KEYS_MAX;
            // If keys are inserted in ascending order, leave full chunks behind.
            is_too_long.then(|| {
                items.split_off(if at_end {
                    CHUNK_KEYS_MAX
                } else {
                    CHUNK_KEYS_MAX / 2
                })
            })
        });

        if let Some(rest) = rest.and_then(Chunk::of) {
            self.start_first();
            self.chunks.insert(rest);
            // After a split at the end, the new chunk has only one key, and the chunk after it may
            // be small.
            self.join_next(at + 1);
        }
    }

    /// Like `insert`, but faster, for an item whose key is higher than all others.
    pub(super) fn push(&mut self, item: T) {
        let last = self.chunks.get_mut(self.chunks.len().saturating_sub(1));
        match last.filter(|chunk| chunk.len < CHUNK_KEYS_MAX) {
            Some(chunk) => {
                chunk.change(|items| items.insert_at(items.len(), item));
                self.len += 1;
            }
            None => self.insert(item),
        }
    }

    /// Updates the start of the first chunk, which may hold smaller keys by now. The starts must
    /// stay in ascending order.
    fn start_first(&mut self) {
        if let Some(first) = self.chunks.first()
            && let Some(key) = first.items.first().map(T::key)
            && *first.start > *key
        {
            let start = Bytes::copy_from_slice(key);
            let first = first.clone();
            self.chunks.replace_first(Chunk { start, ..first });
        }
    }

    /// Removes the item of a key, and returns it.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<T> {
        let next = [key, &[0]].concat();
        let mut removed = None;
        self.extract(key, Some(&next), |item| removed = Some(item));
        removed
    }

    /// Removes the items with keys in `from..to`, and passes them to `each` in ascending order.
    /// Without `to`, up to the last key.
    pub(super) fn extract(&mut self, from: &[u8], to: Option<&[u8]>, mut each: impl FnMut(T)) {
        let reach = self.reach(from, to);
        let begin = reach.start;

        let mut empty = Vec::new();
        for at in reach {
            let Some(chunk) = self.chunks.get_mut(at) else {
                continue;
            };
            let within = chunk.items.positions(from, to);
            if within.is_empty() {
                continue;
            }
            self.len -= within.len();
            for item in chunk.change(|items| items.take(within)) {
                each(item);
            }
            if chunk.len == 0 {
                empty.push(at);
            }
        }

        // Chunks that are inside the range become empty, so the empty ones are adjacent.
        if let (Some(&first), Some(&last)) = (empty.first(), empty.last()) {
            self.chunks.take(first..last + 1);
        }

        // The chunks at both ends of the removed range may be small now, or have new neighbours.
        for at in (begin.saturating_sub(1)..begin + 2).rev() {
            self.join_next(at);
        }
    }

    /// Merges a chunk with the next one if both are small.
    fn join_next(&mut self, at: usize) {
        let length = |at| self.chunks.get(at).map(|chunk| chunk.len);
        let (Some(this), Some(next)) = (length(at), length(at + 1)) else {
            return;
        };

        if this + next <= JOINED_KEYS_MAX {
            let next = self.chunks.take(at + 1..at + 2).pop();
            if let (Some(this), Some(next)) = (self.chunks.get_mut(at), next) {
                // The items are copied only if a clone of the map still shares them.
                this.change(|items| items.append(Arc::unwrap_or_clone(next.items)));
            }
        }
    }
}

impl CowMap<Item> {
    /// Like `iter`, but faster for a caller who reads each item.
    pub(super) fn iter_prefetching(&self) -> impl Iterator<Item = &Item> {
        self.chunks.iter().flat_map(|chunk| {
            Item::prefetch(chunk.items.iter());
            chunk.items.iter()
        })
    }

    /// Loads the data that looking up these keys needs into the processor's caches. A lookup spends
    /// most of its time waiting for memory, at several places that depend on each other. This does
    /// each step for all keys before the next step, so the processor waits for many keys at the
    /// same time.
    pub(super) fn prefetch(&self, keys: &[&[u8]]) {
        let mut chunks = Vec::with_capacity(keys.len());
        chunks.extend(keys.iter().filter_map(|key| {
            let chunk = self.chunks.get(self.chunk_at(key))?;
            Some((*key, &*chunk.items))
        }));
        // The results do not matter. This only keeps the compiler from removing the reads.
        black_box(chunks.iter().map(|(_, items)| items.len()).sum::<usize>());

        let mut items = Vec::with_capacity(keys.len());
        items.extend(chunks.iter().filter_map(|(key, chunk)| chunk.near(key)));
        black_box(items.iter().map(|item| item.place()).sum::<usize>());
        black_box(
            items
                .iter()
                .map(|item| item.read())
                .fold(0, u64::wrapping_add),
        );
    }
}
