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
    common_prefix_len: usize,
    /// For each key, the four bytes after the common prefix. Most comparisons are decided by these
    /// words alone, so a search rarely reads the keys, which are elsewhere in memory.
    key_words: Vec<u32>,
    elements: Vec<T>,
}

impl<T> Default for SortedVec<T> {
    fn default() -> Self {
        Self {
            common_prefix_len: 0,
            key_words: Vec::new(),
            elements: Vec::new(),
        }
    }
}

impl<T: Keyed> SortedVec<T> {
    pub(super) fn len(&self) -> usize {
        self.elements.len()
    }

    pub(super) fn get(&self, at: usize) -> Option<&T> {
        self.elements.get(at)
    }

    /// The element at a position. The caller must not change its key.
    pub(super) fn get_mut(&mut self, at: usize) -> Option<&mut T> {
        self.elements.get_mut(at)
    }

    pub(super) fn first(&self) -> Option<&T> {
        self.get(0)
    }

    pub(super) fn last(&self) -> Option<&T> {
        self.elements.last()
    }

    /// The elements at these positions. Empty if the positions do not exist.
    pub(super) fn slice(&self, positions: Range<usize>) -> &[T] {
        self.elements.get(positions).unwrap_or_default()
    }

    pub(super) fn iter(&self) -> std::slice::Iter<'_, T> {
        self.elements.iter()
    }

    /// The position of a key, or the position at which it can be inserted.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let word = key_word(key, self.common_prefix_len);
        let first_match = self.key_words.partition_point(|other| *other < word);
        let matching = self.key_words.get(first_match..).unwrap_or_default();
        // Usually at most one word matches. If many do, find the end of them by binary search.
        let matching = match matching {
            [one, next, ..] if *one == word && *next == word => {
                matching.partition_point(|other| *other == word)
            }
            [one, ..] => usize::from(*one == word),
            [] => 0,
        };

        let found = self
            .elements
            .get(first_match..first_match + matching)
            .unwrap_or_default()
            .binary_search_by(|element| element.key().cmp(key))
            .map(|at| first_match + at)
            .map_err(|at| first_match + at);

        // If the key does not start with the common prefix, its word has no meaning. Then the key
        // does not exist, and only the position is wrong.
        match (found, self.first()) {
            (Err(at), Some(first)) => {
                Err(match self.prefix_of(key).cmp(self.prefix_of(first.key())) {
                    Ordering::Less => 0,
                    Ordering::Equal => at,
                    Ordering::Greater => self.len(),
                })
            }
            _ => found,
        }
    }

    /// Guesses the element of a key from the cached words alone. The guess is usually right if the
    /// key exists.
    pub(super) fn guess_by_cached_key_bytes(&self, key: &[u8]) -> Option<&T> {
        let word = key_word(key, self.common_prefix_len);
        self.get(self.key_words.partition_point(|other| *other < word))
    }

    /// The number of elements with a lower key.
    pub(super) fn position_for(&self, key: &[u8]) -> usize {
        self.find(key).unwrap_or_else(|at| at)
    }

    /// Inserts an element at the position for its key, which must not exist yet.
    pub(super) fn insert_at(&mut self, at: usize, element: T) {
        let key = element.key();
        let has_prefix = self.has_common_prefix(key);
        let word = key_word(key, self.common_prefix_len);

        self.key_words.insert(at, word);
        self.elements.insert(at, element);

        // If the new key lacks the common prefix, all cached words must be computed again.
        if !has_prefix {
            self.recompute_key_words();
        }
    }

    /// Removes the elements at these positions.
    ///
    /// # Panics
    /// If the positions do not exist.
    pub(super) fn drain(&mut self, positions: Range<usize>) -> impl Iterator<Item = T> {
        self.key_words.drain(positions.clone());
        self.elements.drain(positions)
    }

    /// Removes the element at a position.
    ///
    /// # Panics
    /// If the position does not exist.
    pub(super) fn remove(&mut self, at: usize) -> T {
        self.key_words.remove(at);
        self.elements.remove(at)
    }

    /// Splits off the elements from a position on.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let mut rest = Self {
            common_prefix_len: 0,
            key_words: self.key_words.split_off(at),
            elements: self.elements.split_off(at),
        };
        // Release the memory: this vector is not going to grow to its old size again.
        self.key_words.shrink_to_fit();
        self.elements.shrink_to_fit();

        self.recompute_key_words();
        rest.recompute_key_words();
        rest
    }

    /// Appends elements, whose keys must be higher.
    pub(super) fn append(&mut self, mut next: Self) {
        self.key_words.append(&mut next.key_words);
        self.elements.append(&mut next.elements);
        self.recompute_key_words();
    }

    /// Changes the first element. Its key may change, but must stay lower than the second key.
    pub(super) fn change_first(&mut self, change: impl FnOnce(&mut T)) {
        let mut first = self.remove(0);
        change(&mut first);
        self.insert_at(0, first);
    }

    /// Computes the common prefix and all words again.
    fn recompute_key_words(&mut self) {
        // The keys are sorted, so a prefix of the first and the last key is a prefix of all.
        let (Some(first), Some(last)) = (self.first(), self.last()) else {
            return;
        };

        let both = first.key().iter().zip(last.key());
        self.common_prefix_len = both.take_while(|(a, b)| a == b).count();
        for (to, element) in self.key_words.iter_mut().zip(&self.elements) {
            *to = key_word(element.key(), self.common_prefix_len);
        }
    }

    /// Whether a key starts with the common prefix.
    fn has_common_prefix(&self, key: &[u8]) -> bool {
        let fits = |first: &T| self.prefix_of(first.key()) == self.prefix_of(key);
        self.first().is_some_and(fits)
    }

    /// The part of a key that corresponds to the common prefix. The whole key if it is shorter.
    fn prefix_of<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        key.get(..self.common_prefix_len).unwrap_or(key)
    }
}

/// The four bytes of a key after the first `from`, as a number with the same order. Missing bytes
/// are zeros.
fn key_word(key: &[u8], from: usize) -> u32 {
    let rest = key.get(from..).unwrap_or_default();
    if let Some(word) = rest.first_chunk() {
        return u32::from_be_bytes(*word);
    }
    let mut word = [0; 4];
    word.iter_mut().zip(rest).for_each(|(to, from)| *to = *from);
    u32::from_be_bytes(word)
}
