//! The keys of a range that have changed since a revision, for reads at that revision.
//!
//! The runs after the revision have their keys sorted and counted. So a page of a list merges only
//! the keys that it returns, and its count takes one lookup in each run.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::iter;

use raft_kv_api::{KeyRange, Revision};

use super::{History, KeyChange};

/// The first change of some keys, in the order of the keys.
type SortedChanges<'a> = Box<dyn DoubleEndedIterator<Item = &'a KeyChange> + 'a>;

/// Yields each changed key with its first change, which has the item at the revision of the read.
pub(crate) struct ChangedKeys<'a> {
    /// The number of keys that were created in the range, minus the number of deleted ones.
    pub(crate) net_keys_added: i64,
    /// The runs, and the single changes that are in none, from the oldest to the newest.
    sources: Vec<SortedChanges<'a>>,
    /// The next change of each source, with the position of that source.
    next_changes: BTreeMap<&'a [u8], (usize, &'a KeyChange)>,
    is_reversed: bool,
}

impl History {
    /// The keys in a range that have changed after a revision, in ascending order unless
    /// `is_reversed`. All these changes must be in memory.
    pub(crate) fn keys_changed_since(
        &self,
        revision: Revision,
        keys: &KeyRange,
        is_reversed: bool,
    ) -> ChangedKeys<'_> {
        let mut changed = ChangedKeys {
            net_keys_added: 0,
            sources: Vec::new(),
            next_changes: BTreeMap::new(),
            is_reversed,
        };

        // The state at a revision includes that revision's own changes, so start after it.
        let mut next_revision = revision + 1;
        while let Some(kept) = self.get(next_revision) {
            if let Some(longest) = kept.runs.iter().flatten().next() {
                let found = self.keys_in_run(longest, keys);
                if !found.is_empty() {
                    changed.add_source(found.net_keys_added, found.first_changes());
                }
                next_revision = longest.end;
            } else {
                for change in kept.events.iter().filter(|change| change.is_in_range(keys)) {
                    changed.add_source(change.key_count_delta().into(), iter::once(change));
                }
                next_revision += 1;
            }
        }
        changed
    }
}

impl<'a> ChangedKeys<'a> {
    fn add_source(
        &mut self,
        net_keys_added: i64,
        changes: impl DoubleEndedIterator<Item = &'a KeyChange> + 'a,
    ) {
        self.net_keys_added += net_keys_added;
        self.sources.push(Box::new(changes));
        self.advance_source(self.sources.len() - 1);
    }

    /// Moves the next change of a source into `next_changes`.
    fn advance_source(&mut self, mut source: usize) {
        while let Some(change) = self.take_from_source(source) {
            match self.next_changes.entry(change.key().unwrap_or_default()) {
                Entry::Vacant(vacant) => {
                    vacant.insert((source, change));
                    return;
                }
                // Of two changes of a key, the older one stays, and the other source advances.
                Entry::Occupied(mut other) if source < other.get().0 => {
                    (source, _) = other.insert((source, change));
                }
                Entry::Occupied(_) => {}
            }
        }
    }

    fn take_from_source(&mut self, source: usize) -> Option<&'a KeyChange> {
        let changes = self.sources.get_mut(source)?;
        if self.is_reversed {
            changes.next_back()
        } else {
            changes.next()
        }
    }
}

impl<'a> Iterator for ChangedKeys<'a> {
    type Item = (&'a [u8], &'a KeyChange);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, (source, change)) = if self.is_reversed {
            self.next_changes.pop_last()?
        } else {
            self.next_changes.pop_first()?
        };

        self.advance_source(source);
        Some((key, change))
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;
    use raft_core::Index;
    use raft_kv_api::{Delete, Operation, Put, Query, Step, Transaction};

    use super::*;
    use crate::{Settings, Store};

    fn put_keys(store: &mut Store, numbers: impl Iterator<Item = u32>) {
        let put = |number| Step::Put(Put::new(format!("{number:05}"), "v"));
        let transaction = Transaction {
            then: numbers.map(put).collect(),
            ..Transaction::default()
        };
        store.execute(Index(1), &Operation::Transaction(transaction));
    }

    #[test]
    fn read_at_a_past_revision_matches_a_copy_of_the_store_from_then() {
        let mut random = Rng::with_seed(xtask_testing::seed());
        let mut store = Store::new(Settings::default());
        let mut copies = Vec::new();
        let prefix = |random: &mut Rng| KeyRange::prefix(format!("{:04}", random.u32(..30)));

        for round in 0..1500 {
            if round % 7 == 0 {
                let delete = Delete {
                    keys: prefix(&mut random),
                    want_previous: false,
                };
                store.execute(Index(1), &Operation::Delete(delete, vec![]));
            }
            let count = if round % 11 == 0 { 100 } else { 2 };
            put_keys(&mut store, (0..count).map(|_| random.u32(..300)));
            if round % 50 == 0 {
                copies.push(store.clone());
            }
        }

        for copy in copies {
            for keys in [KeyRange::prefix(""), prefix(&mut random), "00123".into()] {
                let query = Query {
                    revision: copy.revision(),
                    reverse: random.bool(),
                    limit: random.u64(..3) * 40,
                    ..Query::new(keys)
                };
                let expected = copy.query(&query, usize::MAX);
                assert_eq!(store.query(&query, usize::MAX), expected, "{query:?}");
            }
        }
    }

    #[test]
    fn changed_keys_are_counted_without_visiting_them() {
        let mut store = Store::new(Settings::default());
        for first in (0..20_000).step_by(100) {
            put_keys(&mut store, first..first + 100);
        }

        let changed = store
            .history()
            .keys_changed_since(1, &KeyRange::prefix(""), false);

        assert_eq!(changed.net_keys_added, 20_000);
        let visited = changed.next_changes.len();
        assert!(visited < 100, "{visited}");
    }
}
