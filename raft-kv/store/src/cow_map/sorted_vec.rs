//! A sorted vector with an index for fast searches.

use std::cmp::Ordering;
use std::ops::Range;

/// An element that has a key.
pub(crate) trait Keyed {
    fn key(&self) -> &[u8];
}

/// Elements in ascending order of their keys. Keys are unique.
#[derive(Clone)]
pub(super) struct SortedVec<T> {
    /// The length of a prefix that all keys share, in bytes. It may be shorter than the longest
    /// such prefix.
    common: usize,
    /// For each key, the four bytes after that prefix. Most comparisons are decided by these words
    /// alone, so a search rarely reads the keys, which are elsewhere in memory.
    words: Vec<u32>,
    things: Vec<T>,
}

impl<T> Default for SortedVec<T> {
    fn default() -> Self {
        Self {
            common: 0,
            words: Vec::new(),
            things: Vec::new(),
        }
    }
}

impl<T: Keyed> SortedVec<T> {
    pub(super) fn len(&self) -> usize {
        self.things.len()
    }

    pub(super) fn get(&self, at: usize) -> Option<&T> {
        self.things.get(at)
    }

    /// For changes that keep the key.
    pub(super) fn get_mut(&mut self, at: usize) -> Option<&mut T> {
        self.things.get_mut(at)
    }

    pub(super) fn first(&self) -> Option<&T> {
        self.get(0)
    }

    pub(super) fn last(&self) -> Option<&T> {
        self.things.last()
    }

    /// The elements at these positions. Empty if the positions do not exist.
    pub(super) fn slice(
        &self,
        positions: Range<usize>,
    ) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator + use<'_, T> {
        self.things.get(positions).unwrap_or_default().iter()
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator {
        self.slice(0..self.len())
    }

    /// The position of a key, or the position at which it can be inserted.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let word = word(key, self.common);
        let first_alike = self.words.partition_point(|other| *other < word);
        let alike = self.words.get(first_alike..).unwrap_or_default();
        // Usually at most one word matches. If many do, find the end of them by binary search.
        let alike = match alike {
            [one, next, ..] if *one == word && *next == word => {
                alike.partition_point(|other| *other == word)
            }
            [one, ..] => usize::from(*one == word),
            [] => 0,
        };

        let found = self
            .things
            .get(first_alike..first_alike + alike)
            .unwrap_or_default()
            .binary_search_by(|thing| thing.key().cmp(key))
            .map(|at| first_alike + at)
            .map_err(|at| first_alike + at);

        // If the key does not start with the common prefix, its word has no meaning. Then the key
        // does not exist, and only the position is wrong.
        match (found, self.first()) {
            (Err(at), Some(first)) => Err(match self.head(key).cmp(self.head(first.key())) {
                Ordering::Less => 0,
                Ordering::Equal => at,
                Ordering::Greater => self.len(),
            }),
            _ => found,
        }
    }

    /// The element at the position where the words alone place a key. Usually it has this key, if
    /// the key exists.
    pub(super) fn near(&self, key: &[u8]) -> Option<&T> {
        let word = word(key, self.common);
        self.get(self.words.partition_point(|other| *other < word))
    }

    /// The positions of the keys in `from..to`.
    pub(super) fn positions(&self, from: &[u8], to: Option<&[u8]>) -> Range<usize> {
        let at = |key| self.find(key).unwrap_or_else(|at| at);
        at(from)..to.map_or(self.len(), at)
    }

    /// Inserts an element, whose key must not exist yet. Returns whether it is the last one now.
    pub(super) fn insert(&mut self, thing: T) -> bool {
        let at = self.find(thing.key()).unwrap_or_else(|at| at);
        self.insert_at(at, thing);
        at + 1 == self.len()
    }

    /// Like `insert`, if the position is known.
    pub(super) fn insert_at(&mut self, at: usize, thing: T) {
        let key = thing.key();
        let fits = self.fits(key);
        let word = word(key, self.common);

        self.words.insert(at, word);
        self.things.insert(at, thing);

        // Without the common prefix in the new key, all words are wrong.
        if !fits {
            self.set_words();
        }
    }

    /// Removes the elements at these positions.
    ///
    /// # Panics
    /// If the positions do not exist.
    pub(super) fn take(&mut self, positions: Range<usize>) -> Vec<T> {
        self.words.drain(positions.clone());
        self.things.drain(positions).collect()
    }

    /// Splits off the elements from a position on.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let mut rest = Self {
            common: 0,
            words: self.words.split_off(at),
            things: self.things.split_off(at),
        };
        // Release the memory: this vector is not going to grow to its old size again.
        self.words.shrink_to_fit();
        self.things.shrink_to_fit();

        self.set_words();
        rest.set_words();
        rest
    }

    /// Appends elements, whose keys must be higher.
    pub(super) fn append(&mut self, mut next: Self) {
        self.words.append(&mut next.words);
        self.things.append(&mut next.things);
        self.set_words();
    }

    /// Replaces the first element. The new key may differ, but must be lower than the second one.
    pub(super) fn replace_first(&mut self, thing: T) {
        let fits = self.fits(thing.key());
        let word = word(thing.key(), self.common);

        if let (Some(first), Some(first_word)) = (self.things.first_mut(), self.words.first_mut()) {
            *first = thing;
            *first_word = word;
        }

        if !fits {
            self.set_words();
        }
    }

    /// Computes the common prefix and all words again.
    fn set_words(&mut self) {
        // The keys are sorted, so a prefix of the first and the last key is a prefix of all.
        let (Some(first), Some(last)) = (self.first(), self.last()) else {
            return;
        };

        let both = first.key().iter().zip(last.key());
        self.common = both.take_while(|(a, b)| a == b).count();
        for (to, thing) in self.words.iter_mut().zip(&self.things) {
            *to = word(thing.key(), self.common);
        }
    }

    /// Whether a key starts with the common prefix.
    fn fits(&self, key: &[u8]) -> bool {
        let fits = |first: &T| self.head(first.key()) == self.head(key);
        self.first().is_some_and(fits)
    }

    /// The part of a key that corresponds to the common prefix. The whole key if it is shorter.
    fn head<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        key.get(..self.common).unwrap_or(key)
    }
}

/// The four bytes of a key after the first `from`, as a number with the same order. Missing bytes
/// are zeros.
fn word(key: &[u8], from: usize) -> u32 {
    let rest = key.get(from..).unwrap_or_default();
    if let Some(word) = rest.first_chunk() {
        return u32::from_be_bytes(*word);
    }
    let mut word = [0; 4];
    word.iter_mut().zip(rest).for_each(|(to, from)| *to = *from);
    u32::from_be_bytes(word)
}
