//! Buffers the changes of a transaction until all of its steps have succeeded.
//!
//! Whether a step succeeds can depend on the changes of the steps before it. So all steps work on a
//! draft, and the store changes when all of them have succeeded. A transaction that fails costs
//! little, whatever it deletes.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use raft_kv_api::{KeyRange, Query, QueryReply, RangeSet};

use crate::history::KeyChange;
use crate::item::Item;
use crate::keys::Keys;
use crate::large_value::FetchValue;
use crate::{Store, query};

/// The puts and deletions of a transaction so far, as an overlay on the store's keys.
#[derive(Default)]
pub(super) struct TransactionDraft {
    /// The number of puts and deletions so far.
    step_count: usize,
    /// The deleted ranges, each with the number of its step.
    deletions: Vec<(usize, KeyRange)>,
    /// Keys that were deleted. They may have been put again since.
    deleted: RangeSet,
    /// Keys that were put, and not deleted since.
    put: BTreeMap<Bytes, DraftPut>,
}

/// A put in the draft.
struct DraftPut {
    step: usize,
    item: Item,
    /// Whether the key is new, or was deleted before.
    is_new: bool,
}

impl TransactionDraft {
    pub(super) fn item<'a>(&'a self, keys: &'a Keys, key: &[u8]) -> Option<&'a Item> {
        match self.put.get(key) {
            Some(put) => Some(&put.item),
            None => keys.item(key).filter(|_| !self.deleted.contains(key)),
        }
    }

    /// The number of puts and deletions so far. A command has only some thousands.
    pub(super) fn step_count(&self) -> u32 {
        self.step_count as u32
    }

    /// Records a put. `item` is the new item of its key.
    pub(super) fn put(&mut self, keys: &Keys, item: Item) {
        let key = Bytes::copy_from_slice(item.key());
        let is_new = match self.put.get(&key) {
            Some(before) => before.is_new,
            None => self.item(keys, &key).is_none(),
        };

        let step = self.step_count;
        self.step_count += 1;
        self.put.insert(key, DraftPut { step, item, is_new });
    }

    pub(super) fn delete(&mut self, keys: &KeyRange) {
        // Drop the draft's earlier puts in this range, or `apply` would put these keys after the
        // deletion.
        let put: Vec<Bytes> = self
            .puts_in_range(keys)
            .map(|(key, _)| key.clone())
            .collect();
        for key in put {
            self.put.remove(&key);
        }

        self.deleted.add(keys);
        self.deletions.push((self.step_count, keys.clone()));
        self.step_count += 1;
    }

    /// The number of keys in a range, and the number of draft changes that counting them visits.
    pub(super) fn count(&self, keys: &Keys, range: &KeyRange) -> (usize, usize) {
        let gaps = self.deleted.gaps(range);
        let unchanged: usize = gaps.iter().map(|gap| keys.count(gap)).sum();

        let mut new = 0;
        let mut visited = gaps.len().saturating_sub(1);
        for (_, put) in self.puts_in_range(range) {
            new += usize::from(put.is_new);
            visited += 1;
        }
        (unchanged + new, visited)
    }

    /// Executes a query like [`query::query`], but sees the draft's changes. `count` is the number
    /// of keys in its range.
    pub(super) fn query(
        &self,
        keys: &Keys,
        query: &Query,
        count: usize,
        reply_bytes_max: usize,
        fetch: FetchValue<'_>,
    ) -> QueryReply {
        let (unchanged, put) = self.items(keys, &query.keys);
        query::query_merged(unchanged, put, count as u64, query, reply_bytes_max, fetch)
    }

    /// The total size of the values in a range, in bytes.
    pub(super) fn value_bytes(&self, keys: &Keys, range: &KeyRange) -> usize {
        let (unchanged, put) = self.items(keys, range);
        unchanged.chain(put).map(Item::value_len).sum()
    }

    /// Two iterators over the items in a range: those that the draft has not changed, and those
    /// that it has put.
    fn items<'a>(
        &'a self,
        keys: &'a Keys,
        range: &KeyRange,
    ) -> (
        impl DoubleEndedIterator<Item = &'a Item> + use<'a>,
        impl DoubleEndedIterator<Item = &'a Item> + use<'a>,
    ) {
        // Skip the keys that the draft has put, because the second iterator has their new items.
        let unchanged = self
            .deleted
            .gaps(range)
            .into_iter()
            .flat_map(|gap| keys.range(&gap))
            .filter(|item| !self.put.contains_key(item.key()));
        (
            unchanged,
            self.puts_in_range(range).map(|(_, put)| &put.item),
        )
    }

    fn puts_in_range(
        &self,
        range: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, &DraftPut)> + use<'_> {
        let put = range.bounds().map(|(from, to)| {
            let to = to.map_or(Bound::Unbounded, Bound::Excluded);
            self.put.range::<Bytes, _>((Bound::Included(from), to))
        });
        put.into_iter().flatten()
    }

    /// Applies the draft to the store, at its next revision. Returns one change for each key, in
    /// the order of the steps, as etcd does.
    pub(super) fn apply(self, store: &mut Store) -> Vec<KeyChange> {
        let mut changes = Vec::new();
        // Each remaining put came after the last deletion of its key, so apply all deletions first.
        for (step, range) in self.deletions {
            let mut deleted = Vec::new();
            store.delete(&range, &mut deleted);
            changes.extend(deleted.into_iter().map(|change| (step, change)));
        }

        for DraftPut { step, item, .. } in self.put.into_values() {
            let (before, after) = store.put(item.key(), |_| item.clone());
            let after = Some(after);
            changes.push((step, KeyChange { before, after }));
        }

        // Skip the merge for a single step: its changes are already in order, and a deletion may
        // have very many.
        if self.step_count > 1 {
            merge_changes_by_key(&mut changes);
        }
        changes.into_iter().map(|(_, change)| change).collect()
    }
}

/// Merges the changes of keys that were deleted and put again, and sorts all by their steps.
fn merge_changes_by_key(changes: &mut Vec<(usize, KeyChange)>) {
    changes.sort_by(|(_, a), (_, b)| a.key().cmp(&b.key()));

    // The sort is stable, so the deletion of a key comes before its put.
    changes.dedup_by(|(_, put), (_, deleted)| {
        let is_same = put.key() == deleted.key();
        if is_same {
            deleted.after = put.after.take();
        }
        is_same
    });

    changes.sort_by_key(|(step, _)| *step);
}
