//! A list of entries that the log cache, `AppendEntries` requests, the disk write and the state
//! machine can share.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use core::ops::Deref;

use crate::log::entry::Entry;

/// A shared list of entries. Cloning it, or taking a part of it, neither copies entries nor
/// allocates memory.
///
/// It dereferences to a slice. Iterating by value clones each entry, but shares the payloads.
// The type is only two words large, because every envelope contains it.
#[derive(Clone)]
pub struct Entries {
    shared: Option<Arc<SharedEntries>>,
    /// The range of the shared entries that belongs to this list.
    range: PackedRange,
}

/// The start and the end of a range, packed into one word. That keeps `Entries` at two words, which
/// are passed in registers. With three, it would go through memory, which was measurably slower.
#[derive(Clone, Copy)]
struct PackedRange(u64);

impl PackedRange {
    const NONE: Self = Self::new(0, 0);

    const fn new(start: u32, end: u32) -> Self {
        Self((end as u64) << 32 | start as u64)
    }

    const fn start(self) -> u32 {
        self.0 as u32
    }

    const fn end(self) -> u32 {
        (self.0 >> 32) as u32
    }
}

/// The entries that several lists share. A single entry, the most common case, needs no separate
/// allocation.
enum SharedEntries {
    One(Entry),
    Many(Box<[Entry]>),
}

impl SharedEntries {
    fn entries(&self) -> &[Entry] {
        match self {
            Self::One(entry) => core::slice::from_ref(entry),
            Self::Many(entries) => entries,
        }
    }
}

impl Entries {
    /// The empty list.
    pub const NONE: Self = Self {
        shared: None,
        range: PackedRange::NONE,
    };

    /// Removes the first `count` entries.
    #[must_use]
    pub fn skip(mut self, count: usize) -> Self {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let start = self.range.start();
        let end = self.range.end();
        self.range = PackedRange::new(end.min(start.saturating_add(count)), end);
        self
    }

    /// Keeps the first `count` entries, or all if there are fewer.
    #[must_use]
    pub fn take(mut self, count: usize) -> Self {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let start = self.range.start();
        let end = self.range.end();
        self.range = PackedRange::new(start, end.min(start.saturating_add(count)));
        self
    }

    pub(crate) fn one(entry: Entry) -> Self {
        Self {
            shared: Some(Arc::new(SharedEntries::One(entry))),
            range: PackedRange::new(0, 1),
        }
    }

    /// Returns the number of entries like `len`, but without looking at the entries.
    #[inline]
    pub(crate) fn count(&self) -> usize {
        self.range.end().saturating_sub(self.range.start()) as usize
    }

    fn from_vec(mut entries: Vec<Entry>) -> Self {
        // A single entry does not need a list.
        if entries.len() <= 1 {
            return entries.pop().map_or(Self::NONE, Self::one);
        }

        // 2^32 entries would need more than 200 GB of memory.
        let end = u32::try_from(entries.len()).expect("fewer than 2^32 entries");
        Self {
            shared: Some(Arc::new(SharedEntries::Many(entries.into_boxed_slice()))),
            range: PackedRange::new(0, end),
        }
    }
}

impl Deref for Entries {
    type Target = [Entry];

    #[inline]
    fn deref(&self) -> &[Entry] {
        let range = self.range.start() as usize..self.range.end() as usize;
        match &self.shared {
            Some(shared) => shared.entries().get(range).unwrap_or_default(),
            None => &[],
        }
    }
}

impl Default for Entries {
    fn default() -> Self {
        Self::NONE
    }
}

impl From<Vec<Entry>> for Entries {
    fn from(entries: Vec<Entry>) -> Self {
        Self::from_vec(entries)
    }
}

impl FromIterator<Entry> for Entries {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Self {
        Self::from_vec(entries.into_iter().collect())
    }
}

impl<'a> IntoIterator for &'a Entries {
    type Item = &'a Entry;
    type IntoIter = core::slice::Iter<'a, Entry>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl IntoIterator for Entries {
    type Item = Entry;
    type IntoIter = EntriesIntoIter;

    fn into_iter(self) -> EntriesIntoIter {
        EntriesIntoIter(self)
    }
}

/// Iterator over [`Entries`] by value.
#[derive(Clone, Debug)]
pub struct EntriesIntoIter(Entries);

impl Iterator for EntriesIntoIter {
    type Item = Entry;

    fn next(&mut self) -> Option<Entry> {
        let entry = self.0.first().cloned()?;
        let range = self.0.range;
        self.0.range = PackedRange::new(range.start() + 1, range.end());
        Some(entry)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.0.len(), Some(self.0.len()))
    }
}

impl ExactSizeIterator for EntriesIntoIter {}

impl PartialEq for Entries {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Entries {}

impl core::hash::Hash for Entries {
    fn hash<H: core::hash::Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}
