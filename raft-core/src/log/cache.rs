//! The newest log entries, in memory.
//!
//! The entries are stored in shared chunks. The `AppendEntries` requests to all peers, the disk
//! write and the state machine can then use the same memory. Entries that were appended one by one
//! become a chunk when they are first needed.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::fmt;
use core::hash::{Hash, Hasher};

use crate::log::entries::Entries;
use crate::log::entry::Entry;
use crate::types::Index;

/// The maximum size of a chunk of individually appended entries. It equals the default size limit
/// of an `AppendEntries` request, so that one chunk is enough for each request.
///
/// Memory is freed in whole chunks, so the cache can exceed its limit by this much.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// The number of newest chunks that a lookup scans linearly, before it uses binary search.
const LINEAR_SEARCH_CHUNKS: usize = 8;

/// A non-empty run of cached entries that share one allocation.
#[derive(Clone)]
struct Chunk {
    first: Index,
    entries: Entries,
    bytes: usize,
}

/// The newest entries of the log, in chunks that can be shared without copying.
#[derive(Clone, Default)]
pub(crate) struct LogCache {
    chunks: VecDeque<Chunk>,
    /// The entries after the chunks, which will become the next chunk.
    open_chunk: Vec<Entry>,
    open_chunk_bytes: usize,
    /// The total size of all cached entries.
    bytes: usize,
}

fn total_bytes(entries: &[Entry]) -> usize {
    entries.iter().map(Entry::len_bytes).sum()
}

impl Chunk {
    /// The number of the chunk's entries before `index`.
    fn count_entries_before(&self, index: Index) -> usize {
        let count = usize::try_from(index.0.saturating_sub(self.first.0));
        count.map_or(self.entries.count(), |count| {
            count.min(self.entries.count())
        })
    }

    /// The index after the chunk's last entry.
    fn end_index(&self) -> Index {
        Index(self.first.0 + self.entries.count() as u64)
    }

    /// Whether the chunk starts at `from`, and neither exceeds `to` nor `bytes_max`.
    #[inline]
    fn starts_at_and_fits_in(&self, from: Index, to: Index, bytes_max: usize) -> bool {
        self.first == from && self.end_index().0 <= to.0 + 1 && self.bytes <= bytes_max
    }

    /// Removes the chunk's first `count` entries, and returns their size.
    fn remove_first(&mut self, count: usize) -> usize {
        let removed = total_bytes(self.entries.get(..count).unwrap_or_default());
        self.first = Index(self.first.0 + count as u64);
        self.entries = core::mem::take(&mut self.entries).skip(count);
        self.bytes -= removed;
        removed
    }
}

impl LogCache {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds an entry at the end.
    pub(crate) fn push(&mut self, entry: Entry) {
        let bytes = entry.len_bytes();
        // Larger chunks would stay in memory for longer than necessary.
        if self.open_chunk_bytes + bytes > CHUNK_BYTES_MAX {
            self.seal_open_chunk();
        }

        self.bytes += bytes;
        self.open_chunk_bytes += bytes;
        self.open_chunk.push(entry);
    }

    /// Appends the entries as a separate chunk.
    pub(crate) fn extend(&mut self, entries: Entries) {
        self.seal_open_chunk();
        let Some(first) = entries.first() else {
            return;
        };

        let first = first.id.index;
        let bytes = total_bytes(&entries);
        self.bytes += bytes;
        self.chunks.push_back(Chunk {
            first,
            entries,
            bytes,
        });
    }

    /// Turns the individually appended entries into a chunk, if there are any.
    #[inline]
    fn seal_open_chunk(&mut self) {
        if !self.open_chunk.is_empty() {
            self.seal_nonempty_chunk();
        }
    }

    #[inline(never)]
    fn seal_nonempty_chunk(&mut self) {
        let Some(first) = self.open_chunk.first().map(|first| first.id.index) else {
            return;
        };

        // A single entry can be stored without a list.
        let single = self.open_chunk.pop_if(|last| last.id.index == first);
        let entries = match single {
            Some(entry) => Entries::one(entry),
            None => self.open_chunk.drain(..).collect(),
        };

        self.chunks.push_back(Chunk {
            first,
            entries,
            bytes: core::mem::take(&mut self.open_chunk_bytes),
        });
    }

    /// The position of the chunk that contains `index`.
    fn chunk_position(&self, index: Index) -> Option<usize> {
        // Fast path: the index is usually in one of the newest chunks.
        let count = self.chunks.len();
        for at in (count.saturating_sub(LINEAR_SEARCH_CHUNKS)..count).rev() {
            let chunk = self.chunks.get(at)?;
            if chunk.first <= index {
                return (index < chunk.end_index()).then_some(at);
            }
        }

        let after = self.chunks.partition_point(|chunk| chunk.first <= index);
        after.checked_sub(1)
    }

    /// Returns the entries from `from` to `to`, as [`Log::slice`](crate::log::Log::slice)
    /// describes. If one chunk has all the entries, nothing is copied.
    #[inline]
    pub(crate) fn slice(
        &mut self,
        from: Index,
        to: Index,
        bytes_max: usize,
    ) -> Option<(Entries, usize)> {
        self.seal_open_chunk();

        // Fast path: the slice is usually the newest chunk.
        let newest = self.chunks.back()?;
        if newest.starts_at_and_fits_in(from, to, bytes_max) {
            return Some((newest.entries.clone(), newest.bytes));
        }

        self.slice_from_older_chunks(from, to, bytes_max)
    }

    #[inline(never)]
    fn slice_from_older_chunks(
        &self,
        from: Index,
        to: Index,
        bytes_max: usize,
    ) -> Option<(Entries, usize)> {
        // The slice is often the second newest chunk: each `AppendEntries` tells a follower that
        // the entries of the previous one are committed.
        let before = self.chunks.get(self.chunks.len().wrapping_sub(2));
        if let Some(before) = before
            && before.end_index() > to
            && before.starts_at_and_fits_in(from, to, bytes_max)
        {
            return Some((before.entries.clone(), before.bytes));
        }

        let combined;
        let chunk = match self.chunk_equal_to_slice(from, to, bytes_max) {
            Some(chunk) => chunk,
            None => {
                combined = self.combine_chunks(from, to, bytes_max)?;
                &combined
            }
        };
        Some((chunk.entries.clone(), chunk.bytes))
    }

    /// The chunk that is exactly the requested slice, unless it is the newest one.
    #[inline(never)]
    fn chunk_equal_to_slice(&self, from: Index, to: Index, bytes_max: usize) -> Option<&Chunk> {
        let at = self.chunk_position(from)?;
        let chunk = self.chunks.get(at)?;
        if !chunk.starts_at_and_fits_in(from, to, bytes_max) {
            return None;
        }

        // The chunk ends with `to`, so it is the whole slice.
        if chunk.end_index() > to {
            return Some(chunk);
        }

        // If the next entry fits too, the slice has to contain it.
        let next = self.chunks.get(at + 1)?.entries.first()?;
        (chunk.bytes + next.len_bytes() > bytes_max).then_some(chunk)
    }

    /// Creates a slice from parts of one or more chunks.
    #[inline(never)]
    fn combine_chunks(&self, from: Index, to: Index, bytes_max: usize) -> Option<Chunk> {
        if from > to {
            return None;
        }
        let at = self.chunk_position(from)?;
        let chunk = self.chunks.get(at)?;

        let mut bytes = 0;
        let mut fits = |entry: &&Entry| {
            let sum = bytes + entry.len_bytes();
            let fits = entry.id.index <= to && (sum <= bytes_max || entry.id.index == from);
            if fits {
                bytes = sum;
            }
            fits
        };

        let skip = chunk.count_entries_before(from);
        let matching = chunk.entries.iter().skip(skip).take_while(&mut fits);
        let count = matching.count();
        let part = chunk.entries.clone().skip(skip).take(count);

        // The slice ends within this chunk, so it can share the chunk's memory.
        if skip + count < chunk.entries.len() {
            return Some(Chunk {
                first: from,
                entries: part,
                bytes,
            });
        }

        let mut after = self
            .chunks
            .range(at + 1..)
            .flat_map(|chunk| &chunk.entries)
            .take_while(&mut fits)
            .cloned()
            .peekable();
        let entries = match after.peek() {
            None => part,
            Some(_) => part.into_iter().chain(after).collect::<Vec<Entry>>().into(),
        };
        Some(Chunk {
            first: from,
            entries,
            bytes,
        })
    }

    pub(crate) fn get(&self, index: Index) -> Option<&Entry> {
        if let Some(at) = self.chunk_position(index) {
            let chunk = self.chunks.get(at)?;
            return chunk.entries.get(chunk.count_entries_before(index));
        }

        // The entry may not belong to a chunk yet.
        let nth = index.0.checked_sub(self.open_chunk.first()?.id.index.0)?;
        self.open_chunk.get(usize::try_from(nth).ok()?)
    }

    /// The size of the entries after `index`.
    pub(crate) fn bytes_after(&self, index: Index) -> usize {
        let mut bytes = 0;
        for chunk in self.chunks.iter().rev() {
            if chunk.first <= index {
                let after = chunk
                    .entries
                    .get(chunk.count_entries_before(index.next())..);
                bytes += total_bytes(after.unwrap_or_default());
                break;
            }
            bytes += chunk.bytes;
        }

        let open = self
            .open_chunk
            .iter()
            .filter(|entry| entry.id.index > index);
        bytes + open.map(Entry::len_bytes).sum::<usize>()
    }

    /// Removes the entries from `from` on.
    pub(crate) fn truncate(&mut self, from: Index) {
        self.seal_open_chunk();

        // First remove the chunks that lie completely after the index.
        while let Some(chunk) = self.chunks.back()
            && chunk.first >= from
        {
            self.bytes -= chunk.bytes;
            self.chunks.pop_back();
        }

        // The index may be in the middle of the last remaining chunk.
        if let Some(chunk) = self.chunks.back_mut() {
            let kept = chunk.count_entries_before(from);
            let removed = total_bytes(chunk.entries.get(kept..).unwrap_or_default());
            chunk.entries = core::mem::take(&mut chunk.entries).take(kept);
            chunk.bytes -= removed;
            self.bytes -= removed;
        }
    }

    /// Removes the entries up to `up_to`.
    pub(crate) fn compact(&mut self, up_to: Index) {
        self.evict(up_to, 0);
    }

    /// Evicts the oldest entries until the rest has at most `bytes_max` bytes. Keeps everything
    /// after `up_to`.
    pub(crate) fn evict(&mut self, up_to: Index, bytes_max: usize) {
        if self.bytes <= bytes_max {
            return;
        }

        self.seal_open_chunk();
        while self.bytes > bytes_max
            && let Some(oldest) = self.chunks.front_mut()
            && oldest.first <= up_to
        {
            // Dropping a whole chunk is cheaper than counting its entries.
            let drops_all = self.bytes - oldest.bytes >= bytes_max || oldest.entries.count() == 1;
            if drops_all && oldest.end_index() <= up_to.next() {
                self.bytes -= oldest.bytes;
                self.chunks.pop_front();
                continue;
            }

            // Only a part of this chunk has to be evicted.
            let mut excess = self.bytes - bytes_max;
            let removed = oldest.entries.iter().take_while(|entry| {
                let remove = excess > 0 && entry.id.index <= up_to;
                excess = excess.saturating_sub(entry.len_bytes());
                remove
            });
            let count = removed.count();
            self.bytes -= oldest.remove_first(count);

            // The rest of this chunk has to stay, and so do all later ones.
            if !oldest.entries.is_empty() {
                return;
            }
            self.chunks.pop_front();
        }
    }

    fn iter(&self) -> impl Iterator<Item = &Entry> {
        let closed = self.chunks.iter().flat_map(|chunk| &chunk.entries);
        closed.chain(&self.open_chunk)
    }
}

/// Compares the entries, not how they are divided into chunks.
impl PartialEq for LogCache {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for LogCache {}

impl Hash for LogCache {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.iter().for_each(|entry| entry.hash(state));
    }
}

impl fmt::Debug for LogCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::entry::Payload;
    use crate::types::LogId;
    use alloc::vec;
    use bytes::Bytes;
    use proptest::prelude::*;

    /// An entry of 1 to 3 bytes.
    fn entry(index: u64) -> Entry {
        let bytes = Bytes::from(vec![index as u8; 1 + index as usize % 3]);
        Entry {
            id: LogId::new(index, 1),
            payload: Payload::Command(bytes),
        }
    }

    /// A slice of one chunk shares its memory. A slice of several chunks is a copy.
    #[test]
    fn slices_of_one_chunk_share_its_memory() {
        let mut cache = LogCache::default();
        (1..=3).for_each(|index| cache.push(entry(index)));
        let (chunk, _) = cache.slice(Index(1), Index(3), usize::MAX).unwrap();
        let (again, _) = cache.slice(Index(1), Index(9), usize::MAX).unwrap();
        let (part, _) = cache.slice(Index(2), Index(3), usize::MAX).unwrap();
        assert_eq!(chunk.as_ptr(), again.as_ptr());
        assert_eq!(chunk.get(1..).unwrap().as_ptr(), part.as_ptr());
        cache.push(entry(4));
        let (all, _) = cache.slice(Index(1), Index(4), usize::MAX).unwrap();
        assert_eq!(all.len(), 4);
        assert_ne!(all.as_ptr(), chunk.as_ptr());
    }

    #[test]
    fn open_chunk_is_sealed_at_the_size_limit() {
        let mut cache = LogCache::default();
        let large = |index| Entry {
            id: LogId::new(index, 1),
            payload: Payload::Command(Bytes::from(vec![0; CHUNK_BYTES_MAX / 2])),
        };
        (1..=3).for_each(|index| cache.push(large(index)));
        assert_eq!(cache.chunks.len(), 2);
        let (first, bytes) = cache.slice(Index(1), Index(3), CHUNK_BYTES_MAX).unwrap();
        assert_eq!((first.len(), bytes), (1, CHUNK_BYTES_MAX / 2 + 32));
    }

    #[derive(Clone, Debug)]
    enum CacheOp {
        Push,
        Extend(usize),
        Truncate(u64),
        Compact(u64),
        Evict(u64, usize),
        Slice(u64, u64, usize),
    }

    fn step() -> impl Strategy<Value = CacheOp> {
        prop_oneof![
            4 => Just(CacheOp::Push),
            4 => (0usize..20).prop_map(CacheOp::Extend),
            1 => (1u64..60).prop_map(CacheOp::Truncate),
            1 => (0u64..60).prop_map(CacheOp::Compact),
            2 => (0u64..60, 0usize..2000).prop_map(|(up_to, bytes)| CacheOp::Evict(up_to, bytes)),
            6 => (0u64..60, 0u64..60, 0usize..1000)
                .prop_map(|(from, to, bytes)| CacheOp::Slice(from, to, bytes)),
        ]
    }

    proptest! {
        /// Compares the cache with a plain list.
        #[test]
        #[ignore = "slow; use cargo xtask test"]
        fn cache_behaves_like_a_list_of_entries(steps in prop::collection::vec(step(), 0..60)) {
            let mut cache = LogCache::default();
            let mut list: Vec<Entry> = Vec::new();
            let mut next = 1;
            for step in steps {
                match step {
                    CacheOp::Push => {
                        list.push(entry(next));
                        cache.push(entry(next));
                        next += 1;
                    }
                    CacheOp::Extend(count) => {
                        let more: Vec<Entry> = (next..).take(count).map(entry).collect();
                        list.extend(more.iter().cloned());
                        cache.extend(more.into());
                        next += count as u64;
                    }
                    CacheOp::Truncate(from) => {
                        // Truncating entries that were already trimmed would leave a gap.
                        let from = from.max(list.first().map_or(next, |first| first.id.index.0));
                        list.retain(|entry| entry.id.index.0 < from);
                        cache.truncate(Index(from));
                        next = next.min(from);
                    }
                    CacheOp::Compact(up_to) => {
                        list.retain(|entry| entry.id.index.0 > up_to);
                        cache.compact(Index(up_to));
                    }
                    CacheOp::Evict(up_to, bytes_max) => {
                        while total_bytes(&list) > bytes_max
                            && list.first().is_some_and(|first| first.id.index.0 <= up_to)
                        {
                            list.remove(0);
                        }
                        cache.evict(Index(up_to), bytes_max);
                    }
                    CacheOp::Slice(from, to, bytes_max) => {
                        let mut bytes = 0;
                        let expected: Vec<Entry> = list.iter().skip_while(|entry| entry.id.index.0 < from)
                            .take_while(|entry| {
                                bytes += entry.len_bytes();
                                entry.id.index.0 <= to && (bytes <= bytes_max || entry.id.index.0 == from)
                            })
                            .cloned().collect();
                        let held = list.first().is_some_and(|first| first.id.index.0 <= from);
                        let expected = (held && !expected.is_empty()).then(|| {
                            let bytes = total_bytes(&expected);
                            (Entries::from(expected), bytes)
                        });
                        prop_assert_eq!(cache.slice(Index(from), Index(to), bytes_max), expected);
                    }
                }
                prop_assert!(cache.iter().eq(&list));
                prop_assert_eq!(cache.bytes(), total_bytes(&list));
                for index in 0..next + 2 {
                    let expected = list.iter().find(|entry| entry.id.index.0 == index);
                    prop_assert_eq!(cache.get(Index(index)), expected);
                    let after = list.iter().filter(|entry| entry.id.index.0 > index);
                    let after: usize = after.map(Entry::len_bytes).sum();
                    prop_assert_eq!(cache.bytes_after(Index(index)), after);
                }
            }
        }
    }
}
