//! The sorted vector in each B+ tree node. It caches four bytes of each key for fast searches.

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
    /// For each key, the four bytes after the common prefix. Most comparisons are decided by these
    /// words alone, so a search rarely reads the keys, which are elsewhere in memory.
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

    /// The element at a position. The caller must not change its key.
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
    pub(super) fn slice(&self, positions: Range<usize>) -> &[T] {
        self.things.get(positions).unwrap_or_default()
    }

    pub(super) fn iter(&self) -> std::slice::Iter<'_, T> {
        self.things.iter()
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

    /// Guesses the element of a key from the cached words alone. The guess is usually right if the
    /// key exists.
    pub(super) fn near(&self, key: &[u8]) -> Option<&T> {
        let word = word(key, self.common);
        self.get(self.words.partition_point(|other| *other < word))
    }

    /// The number of elements with a lower key.
    pub(super) fn position_for(&self, key: &[u8]) -> usize {
        self.find(key).unwrap_or_else(|at| at)
    }

    /// Inserts an element at the position for its key, which must not exist yet.
    pub(super) fn insert_at(&mut self, at: usize, thing: T) {
        let key = thing.key();
        let fits = self.fits(key);
        let word = word(key, self.common);

        self.words.insert(at, word);
        self.things.insert(at, thing);

        // If the new key lacks the common prefix, all cached words must be computed again.
        if !fits {
            self.set_words();
        }
    }

    /// Removes the elements at these positions.
    ///
    /// # Panics
    /// If the positions do not exist.
    pub(super) fn take(&mut self, positions: Range<usize>) -> impl Iterator<Item = T> {
        self.words.drain(positions.clone());
        self.things.drain(positions)
    }

    /// Removes the element at a position.
    ///
    /// # Panics
    /// If the position does not exist.
    pub(super) fn remove(&mut self, at: usize) -> T {
        self.words.remove(at);
        self.things.remove(at)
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

    /// Changes the first element. Its key may change, but must stay lower than the second key.
    pub(super) fn change_first(&mut self, change: impl FnOnce(&mut T)) {
        let mut first = self.remove(0);
        change(&mut first);
        self.insert_at(0, first);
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
