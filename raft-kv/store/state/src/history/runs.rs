//! An index of the history by key.
//!
//! Consecutive revisions form a [`RevisionRun`], and consecutive short runs form a long run. A
//! reader that arrives at the start of a run looks its keys up there, and jumps to the end of the
//! run, as in a skip list. The first reader sorts the keys of a run, so writes pay almost nothing.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use raft_kv_api::{KeyRange, Revision};

use super::{History, KeyChange};

/// A long run ends at this number of changes.
const LONG_RUN_CHANGES: usize = 4096;
/// A short run ends at this number of changes. A revision with as many is a run of its own.
const SHORT_RUN_CHANGES: usize = 64;

/// Looking up keys in a [`RevisionRun`] costs as much as visiting this number of changes.
const LOOKUP_COST_IN_CHANGES: usize = 8;

/// The long run and the short run that start at a revision. Each is `None` unless such a run is
/// complete.
pub(super) type RevisionRuns = [Option<Arc<RevisionRun>>; 2];

/// Consecutive revisions. The first revision owns the run, so the run is freed with that revision.
pub(super) struct RevisionRun {
    first: Revision,
    /// The first revision after the run.
    pub(super) end: Revision,
    index: OnceLock<RunIndex>,
}

/// The keys that a run changes. The index holds positions and no items, so it stays valid after a
/// compaction, and in every clone of the history.
struct RunIndex {
    /// The entries, in the order of their keys.
    entries: Box<[IndexEntry]>,
    /// Whether the changes have the order of their keys, like those of a deletion.
    is_in_key_order: bool,
}

/// The position of a key's first change in a run.
#[derive(Clone, Copy)]
struct IndexEntry {
    /// The number of earlier revisions in the run.
    revision_offset: u32,
    /// The number of earlier changes in the revision.
    change_index: u32,
    /// The net number of keys that the run adds, up to and including this key.
    keys_added_so_far: i32,
}

/// The keys of a range that a run changes.
pub(super) struct RunKeys<'a> {
    history: &'a History,
    run: &'a RevisionRun,
    entries: &'a [IndexEntry],
    is_in_key_order: bool,
    /// The number of keys that the run creates in the range, minus the number that it deletes.
    pub(super) net_keys_added: i64,
    /// The cost of the lookup, as a number of visited changes.
    pub(super) work: usize,
}

impl<'a> RunKeys<'a> {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The first change of each key, in the order of the keys.
    pub(super) fn first_changes(self) -> impl DoubleEndedIterator<Item = &'a KeyChange> {
        let change = move |entry| self.history.indexed_change(self.run, entry);
        self.entries.iter().map(change)
    }

    /// The shortest part of the revision that has all these changes. None if the run has several
    /// revisions, or changes no key of the range.
    pub(super) fn part_of_single_revision(&self) -> Option<Range<usize>> {
        if self.run.end != self.run.first + 1 {
            return None;
        }

        let mut indexes = self.entries.iter().map(|entry| entry.change_index as usize);
        if self.is_in_key_order {
            let first = indexes.next()?;
            return Some(first..first + self.entries.len());
        }
        Some(indexes.clone().min()?..indexes.max()? + 1)
    }
}

/// A group of consecutive revisions that is still growing, and becomes a [`RevisionRun`] when it
/// ends.
#[derive(Clone, Copy)]
pub(super) struct OpenRevisionRun {
    first: Revision,
    changes: usize,
}

pub(super) type OpenRevisionRuns = [OpenRevisionRun; 2];

pub(super) fn open_runs(first: Revision) -> OpenRevisionRuns {
    [OpenRevisionRun { first, changes: 0 }; 2]
}

impl History {
    /// Looks up the keys of a range in a run that is in memory.
    pub(super) fn keys_in_run<'a>(&'a self, run: &'a RevisionRun, keys: &KeyRange) -> RunKeys<'a> {
        let mut work = LOOKUP_COST_IN_CHANGES;
        let index = run.index.get().unwrap_or_else(|| {
            // Sort outside of `get_or_init`, so that the node loop never waits for another thread.
            let index = self.build_index(run, &mut work);
            run.index.get_or_init(|| index)
        });

        let key = |entry: &IndexEntry| self.indexed_change(run, entry).key().unwrap_or_default();
        let is_lower = |entry: &IndexEntry| key(entry) < keys.start();
        // Each comparison is a cache miss, and many runs lie on one side of the range.
        let start = match &*index.entries {
            [first, ..] if !is_lower(first) => 0,
            [.., last] if is_lower(last) => index.entries.len(),
            entries => entries.partition_point(is_lower),
        };
        let (lower, rest) = index.entries.split_at(start);
        let is_in_range = |entry: &IndexEntry| keys.contains(key(entry));
        // Most runs have no key of a narrow range, which one comparison shows.
        let count = match rest.first() {
            Some(first) if is_in_range(first) => rest.partition_point(is_in_range),
            _ => 0,
        };
        let (entries, _) = rest.split_at(count);

        let added_so_far =
            |entry: Option<&IndexEntry>| entry.map_or(0, |entry| entry.keys_added_so_far);
        let added = added_so_far(entries.last().or(lower.last())) - added_so_far(lower.last());
        RunKeys {
            history: self,
            run,
            entries,
            is_in_key_order: index.is_in_key_order,
            net_keys_added: added.into(),
            work,
        }
    }

    fn indexed_change(&self, run: &RevisionRun, entry: &IndexEntry) -> &KeyChange {
        self.get(run.first + u64::from(entry.revision_offset))
            .and_then(|changes| changes.events.get(entry.change_index as usize))
            .expect("the revisions of a run leave the memory after its first one")
    }

    /// Sorts the keys of a run. Adds the number of its changes to `work`.
    fn build_index(&self, run: &RevisionRun, work: &mut usize) -> RunIndex {
        let mut changes = Vec::new();
        let offsets = 0..(run.end - run.first) as u32;
        for (revision_offset, revision) in offsets.zip(self.revisions_from(run.first)) {
            for (change_index, change) in (0..).zip(revision.events.iter()) {
                let entry = IndexEntry {
                    revision_offset,
                    change_index,
                    keys_added_so_far: change.key_count_delta().into(),
                };
                changes.push((change.key().unwrap_or_default(), entry));
            }
        }
        *work += changes.len();

        let is_in_key_order = changes.is_sorted_by(|(a, _), (b, _)| a < b);
        // The sort is stable, so the changes of a key stay in their order.
        changes.sort_by_key(|(key, _)| *key);

        let mut entries = Vec::new();
        let mut keys_added_so_far = 0;
        for of_key in changes.chunk_by(|(a, _), (b, _)| a == b) {
            let deltas = of_key.iter().map(|(_, entry)| entry.keys_added_so_far);
            keys_added_so_far += deltas.sum::<i32>();
            if let Some(&(_, first)) = of_key.first() {
                entries.push(IndexEntry {
                    keys_added_so_far,
                    ..first
                });
            }
        }

        RunIndex {
            entries: entries.into(),
            is_in_key_order,
        }
    }

    /// Ends the open short run if the next revision has many changes. That revision then is a run
    /// of its own, so that a search can skip it, or find its keys in it.
    pub(super) fn end_runs_before_large_revision(&mut self, changes: usize) {
        if changes >= SHORT_RUN_CHANGES {
            self.end_runs([LONG_RUN_CHANGES, 0]);
        }
    }

    /// Adds the newest revision, which has this number of changes, to the open runs.
    pub(super) fn extend_runs(&mut self, changes: usize) {
        for open in &mut self.open_runs {
            open.changes += changes;
        }
        self.end_runs([LONG_RUN_CHANGES, SHORT_RUN_CHANGES]);
    }

    /// Ends the open runs that have a revision, and at least these numbers of changes.
    fn end_runs(&mut self, changes_min: [usize; 2]) {
        // A long run ends together with a short run. Otherwise, a search would jump over its start.
        let end = self.next_revision();
        let levels = self.open_runs.iter_mut().zip(changes_min).enumerate();
        for (level, (open, changes_min)) in levels.rev() {
            if open.changes < changes_min || open.first == end {
                break;
            }

            // Attach the run to its first revision, unless that revision is no longer in memory.
            let position = open.first.checked_sub(self.first_in_memory);
            let first = position.and_then(|position| self.revisions.get_mut(position as usize));
            if let Some(slot) = first.and_then(|first| first.runs.get_mut(level)) {
                *slot = Some(Arc::new(RevisionRun {
                    first: open.first,
                    end,
                    index: OnceLock::new(),
                }));
            }
            open.first = end;
            open.changes = 0;
        }
    }
}
