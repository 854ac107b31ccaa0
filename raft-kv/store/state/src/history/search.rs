//! Finds the changes of some keys in the history, without visiting all other changes.
//!
//! Consecutive revisions form a [`RevisionRun`], and consecutive short runs form a long run. A
//! search that arrives at the start of a run looks its keys up there, and skips the run if it has
//! none of them, as in a skip list. The first search sorts the keys of a run, so writes pay almost
//! nothing.

use std::sync::{Arc, OnceLock};

use raft_kv_api::{KeyRange, Revision};

use super::{History, KeyChange};
use crate::item::Item;

/// A long run (an indexed group of revisions that a search can skip) ends at this number of
/// changes.
const LONG_RUN_CHANGES: usize = 4096;
/// A short run (an indexed group of revisions that a search can skip) ends at this number of
/// changes.
const SHORT_RUN_CHANGES: usize = 64;

/// Looking up keys in a [`RevisionRun`] costs as much as visiting this number of changes.
const LOOKUP_COST_IN_CHANGES: usize = 8;

/// The long run and the short run that start at a revision. Each is `None` unless such a run is
/// complete.
pub(super) type RevisionRuns = [Option<Arc<RevisionRun>>; 2];

/// An index of the keys that consecutive revisions have changed. The first revision owns the run,
/// so the run is freed with that revision.
pub(super) struct RevisionRun {
    /// The first revision after the run.
    end: Revision,
    /// An item for each key that the run changes, in the order of the keys.
    keys: OnceLock<Box<[Item]>>,
}

impl RevisionRun {
    fn ending_before_revision(end: Revision) -> Arc<Self> {
        let keys = OnceLock::new();
        Arc::new(Self { end, keys })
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

/// Copies the runs without their sorted keys, whose items may have been discarded from the history.
pub(super) fn without_sorted_keys(runs: &RevisionRuns) -> RevisionRuns {
    runs.each_ref().map(|run| {
        run.as_ref()
            .map(|run| RevisionRun::ending_before_revision(run.end))
    })
}

/// One step of a [search](History::search), which visits a revision or skips a run of revisions.
#[derive(Debug)]
pub struct SearchStep<'a> {
    /// The visited revision, or the first of the skipped revisions.
    pub revision: Revision,
    /// All changes of the visited revision, also of other keys. Empty if the step has skipped
    /// revisions.
    pub changes: &'a [KeyChange],
    /// The revision at which the search continues.
    pub next_revision: Revision,
    /// The cost of the step, as a number of visited changes.
    pub work: usize,
}

impl History {
    /// Visits the revisions from `from` on that may have changed `keys`, and skips most others.
    /// Without `keys`, it visits all revisions. It starts at the first revision in memory, if that
    /// is later.
    pub fn search<'a, 'k>(
        &'a self,
        keys: Option<&'k KeyRange>,
        from: Revision,
    ) -> impl Iterator<Item = SearchStep<'a>> + use<'a, 'k> {
        let mut revision = from.max(self.first_in_memory);
        std::iter::from_fn(move || {
            let step = self.search_step(keys, revision)?;
            revision = step.next_revision;
            Some(step)
        })
    }

    /// The changes of `keys` from a revision on, in the order of their revisions.
    pub(super) fn changes_in_range<'a, 'k>(
        &'a self,
        keys: &'k KeyRange,
        from: Revision,
    ) -> impl Iterator<Item = &'a KeyChange> + use<'a, 'k> {
        self.search(Some(keys), from)
            .flat_map(|step| step.changes)
            .filter(|change| change.is_in_range(keys))
    }

    fn search_step(&self, keys: Option<&KeyRange>, revision: Revision) -> Option<SearchStep<'_>> {
        let kept = self.get(revision)?;
        let mut work = 0;

        if let Some(keys) = keys {
            for run in kept.runs.iter().flatten() {
                let items = self.sorted_keys_of_run(run, revision, &mut work);
                let first = items.partition_point(|item| item.key() < keys.start());
                if !items
                    .get(first)
                    .is_some_and(|item| keys.contains(item.key()))
                {
                    return Some(SearchStep {
                        revision,
                        changes: &[],
                        next_revision: run.end,
                        work,
                    });
                }
            }
        }

        Some(SearchStep {
            revision,
            changes: &kept.events,
            next_revision: revision + 1,
            work: work + kept.events.len(),
        })
    }

    /// The sorted keys of the run that starts at `first`. Adds the work for a lookup to `work`.
    fn sorted_keys_of_run<'a>(
        &self,
        run: &'a RevisionRun,
        first: Revision,
        work: &mut usize,
    ) -> &'a [Item] {
        *work += LOOKUP_COST_IN_CHANGES;
        if let Some(items) = run.keys.get() {
            return items;
        }

        // Sort the keys outside of `get_or_init`, so that the node loop never waits for another
        // thread.
        let revisions = self.revisions_from(first).take((run.end - first) as usize);
        let changes = revisions.flat_map(|changes| changes.events.iter());
        let mut items: Vec<&Item> = changes.filter_map(KeyChange::item).collect();
        *work += items.len();
        // A stable sort is fast for large deletions, whose keys are in order already.
        items.sort_by(|a, b| a.key().cmp(b.key()));
        items.dedup_by(|a, b| a.key() == b.key());

        run.keys
            .get_or_init(|| items.into_iter().cloned().collect())
    }

    /// Ends the open short run if the next revision has many changes. That revision then begins a
    /// run, so that each search can skip it.
    pub(super) fn end_runs_before_large_revision(&mut self, changes: usize) {
        if changes >= SHORT_RUN_CHANGES {
            self.end_runs([LONG_RUN_CHANGES, 1]);
        }
    }

    /// Adds the newest revision, which has this number of changes, to the open runs.
    pub(super) fn extend_runs(&mut self, changes: usize) {
        for open in &mut self.open_runs {
            open.changes += changes;
        }
        self.end_runs([LONG_RUN_CHANGES, SHORT_RUN_CHANGES]);
    }

    /// Ends the open runs that have at least these numbers of changes.
    fn end_runs(&mut self, changes_min: [usize; 2]) {
        // A long run ends together with a short run. Otherwise, a search would jump over its start.
        let end = self.next_revision();
        let levels = self.open_runs.iter_mut().zip(changes_min).enumerate();
        for (level, (open, changes_min)) in levels.rev() {
            if open.changes < changes_min {
                break;
            }

            // Attach the run to its first revision, unless that revision is no longer in memory.
            let position = open.first.checked_sub(self.first_in_memory);
            let first = position.and_then(|position| self.revisions.get_mut(position as usize));
            if let Some(slot) = first.and_then(|first| first.runs.get_mut(level)) {
                *slot = Some(RevisionRun::ending_before_revision(end));
            }
            open.first = end;
            open.changes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fastrand::Rng;

    use super::*;
    use crate::Settings;
    use crate::item::Metadata;

    fn put(key: &str) -> KeyChange {
        let metadata = Metadata {
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease: 0,
            step: 0,
        };
        KeyChange {
            before: None,
            after: Some(Item::new(key.as_bytes(), b"", b"", metadata)),
        }
    }

    #[test]
    fn history_search_finds_the_same_changes_as_a_linear_scan() {
        let mut random = Rng::with_seed(xtask_testing::seed());
        let settings = Settings {
            history_revisions_max: 3000,
            ..Settings::default()
        };
        let mut history = History::beginning_at(1);
        let key = |random: &mut Rng| format!("{:05}", random.u32(..20_000));

        for round in 0..4000 {
            let count = if round % 97 == 0 {
                70
            } else {
                random.usize(1..4)
            };
            let changes: Vec<_> = (0..count).map(|_| put(&key(&mut random))).collect();
            history.push(changes, &settings);
            if round == 3800 {
                history.compact(history.oldest_readable() + 100);
            }
            if round % 40 != 0 {
                continue;
            }

            let start = Bytes::from(key(&mut random));
            let keys = match random.u8(..3) {
                0 => KeyRange::Key(start),
                1 => KeyRange::Prefix(start.slice(..4)),
                _ => KeyRange::Range(start, Some(key(&mut random).into())),
            };
            let from = random.u64(..=history.next_revision());
            let all = history.iter_from(from).flat_map(|(_, changes)| changes);
            let scanned = all.filter(|change| change.is_in_range(&keys));
            let found = history
                .changes_in_range(&keys, from)
                .map(std::ptr::from_ref);
            assert!(found.eq(scanned.map(std::ptr::from_ref)), "{keys:?} {from}");
        }
    }

    #[test]
    fn history_search_skips_the_changes_of_other_keys() {
        let mut history = History::beginning_at(1);
        for number in 0..20_000 {
            let key = if number == 9000 { "quiet" } else { "busy" };
            history.push(put(key), &Settings::default());
        }

        let large: Vec<_> = (0..10_000).map(|_| put("busy")).collect();
        history.push(large, &Settings::default());

        let keys = KeyRange::Key("quiet".into());
        assert_eq!(history.changes_in_range(&keys, 3).count(), 1);
        let work: usize = history.search(Some(&keys), 3).map(|step| step.work).sum();
        assert!(work < 2000, "{work}");
    }
}
