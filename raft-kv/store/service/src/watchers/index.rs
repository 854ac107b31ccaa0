//! Index of synced watchers, so that an event is matched without scanning all of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_kv_api::range_ends::range_ends;
use raft_kv_api::{Event, KeyRange};

use super::MESSAGE_COST_IN_CHANGES;

/// Comparing a key with this many watched ranges costs as much as scanning one change of the
/// history.
const RANGE_CHECKS_PER_COST_UNIT: usize = 8;

/// Maps a changed key to its watchers: those of the key itself, of a prefix, or of a range.
#[derive(Debug)]
pub(super) struct WatcherIndex<K> {
    keys: BTreeMap<Bytes, BTreeSet<K>>,
    prefixes: BTreeMap<Bytes, BTreeSet<K>>,
    /// The number of prefixes of each length.
    prefix_lengths: BTreeMap<usize, usize>,
    ranges: BTreeMap<K, KeyRange>,
}

impl<K> Default for WatcherIndex<K> {
    fn default() -> Self {
        Self {
            keys: BTreeMap::new(),
            prefixes: BTreeMap::new(),
            prefix_lengths: BTreeMap::new(),
            ranges: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Copy> WatcherIndex<K> {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.prefixes.is_empty() && self.ranges.is_empty()
    }

    pub(super) fn insert(&mut self, watcher: K, watched: &KeyRange) {
        match watched {
            KeyRange::Key(key) => add_to_set(&mut self.keys, key, watcher),
            KeyRange::Prefix(prefix) => {
                // Count the distinct prefixes of each length, because a lookup tries each length
                // that is in use once.
                if !self.prefixes.contains_key(prefix) {
                    *self.prefix_lengths.entry(prefix.len()).or_default() += 1;
                }
                add_to_set(&mut self.prefixes, prefix, watcher);
            }
            // An empty range is not indexed. Every user may watch one, so it must cost no time.
            range if range_ends(range).is_none() => {}
            range @ KeyRange::Range(..) => {
                self.ranges.insert(watcher, range.clone());
            }
        }
    }

    pub(super) fn remove(&mut self, watcher: K, watched: &KeyRange) {
        match watched {
            KeyRange::Key(key) => {
                remove_from_set(&mut self.keys, key, watcher);
            }
            KeyRange::Prefix(prefix) => {
                if remove_from_set(&mut self.prefixes, prefix, watcher)
                    && let Some(count) = self.prefix_lengths.get_mut(&prefix.len())
                {
                    *count -= 1;
                    if *count == 0 {
                        self.prefix_lengths.remove(&prefix.len());
                    }
                }
            }
            KeyRange::Range(..) => {
                self.ranges.remove(&watcher);
            }
        }
    }

    /// Calls `each` for every watcher of the event's key.
    pub(super) fn for_each_match(&self, event: &Event, mut each: impl FnMut(K)) {
        let key = event.key();
        for &watcher in self.key_and_prefix_watchers(key).flatten() {
            each(watcher);
        }

        // Ranges have no index, so every one of them is compared.
        for (&watcher, range) in &self.ranges {
            if range.contains(key) {
                each(watcher);
            }
        }
    }

    /// Estimates the work to copy an event to all of its watchers.
    pub(super) fn fan_out_cost(&self, event: &Event) -> usize {
        let watchers = self
            .key_and_prefix_watchers(event.key())
            .map(BTreeSet::len)
            .sum::<usize>();
        watchers * MESSAGE_COST_IN_CHANGES + self.ranges.len() / RANGE_CHECKS_PER_COST_UNIT
    }

    /// The watchers that may match an event: those of its key and prefixes, and all range watchers.
    pub(super) fn candidate_watchers(&self, event: &Event) -> Vec<K> {
        let ranges = self.ranges.keys();
        self.key_and_prefix_watchers(event.key())
            .flatten()
            .chain(ranges)
            .copied()
            .collect()
    }

    /// The watchers of a key and of its prefixes.
    fn key_and_prefix_watchers<'a>(
        &'a self,
        key: &'a [u8],
    ) -> impl Iterator<Item = &'a BTreeSet<K>> {
        let lengths = self.prefix_lengths.keys();
        let prefixes = lengths.filter_map(|&length| self.prefixes.get(key.get(..length)?));
        self.keys.get(key).into_iter().chain(prefixes)
    }
}

fn add_to_set<K: Ord>(sets: &mut BTreeMap<Bytes, BTreeSet<K>>, key_or_prefix: &Bytes, watcher: K) {
    // Copy the key: it is a slice of a received frame, and would keep the whole frame in memory.
    if let Some(set) = sets.get_mut(key_or_prefix) {
        set.insert(watcher);
    } else {
        sets.insert(
            Bytes::copy_from_slice(key_or_prefix),
            BTreeSet::from([watcher]),
        );
    }
}

/// Removes a watcher. Returns whether it was the last one of this key or prefix.
fn remove_from_set<K: Ord>(
    sets: &mut BTreeMap<Bytes, BTreeSet<K>>,
    key_or_prefix: &Bytes,
    watcher: K,
) -> bool {
    let Some(set) = sets.get_mut(key_or_prefix) else {
        return false;
    };
    set.remove(&watcher);

    let was_last = set.is_empty();
    if was_last {
        sets.remove(key_or_prefix);
    }
    was_last
}
