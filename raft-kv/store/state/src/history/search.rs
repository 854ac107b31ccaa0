//! Finds the changes of some keys in the history, without visiting all other changes.

use raft_kv_api::{KeyRange, Revision};

use super::{History, KeyChange};

/// One step of a [search](History::search), which visits a revision or skips a run of revisions.
#[derive(Debug)]
pub struct SearchStep<'a> {
    /// The visited revision, or the first of the skipped revisions.
    pub revision: Revision,
    /// The part of the visited revision that has all changes of the keys, and may have others.
    /// Empty if the step has skipped revisions.
    pub changes: &'a [KeyChange],
    /// The number of changes in the revision before that part.
    pub first_change_index: usize,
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
        let mut part = 0..kept.events.len();

        if let Some(keys) = keys {
            for run in kept.runs.iter().flatten() {
                let found = self.keys_in_run(run, keys);
                work += found.work;
                if found.is_empty() {
                    return Some(SearchStep {
                        revision,
                        changes: &[],
                        first_change_index: 0,
                        next_revision: run.end,
                        work,
                    });
                }
                part = found.part_of_single_revision().unwrap_or(part);
            }
        }

        Some(SearchStep {
            revision,
            first_change_index: part.start,
            next_revision: revision + 1,
            work: work + part.len(),
            changes: kept.events.get(part)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use fastrand::Rng;

    use super::*;
    use crate::Settings;
    use crate::item::{Item, Metadata};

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
            let keys: BTreeSet<_> = (0..count).map(|_| key(&mut random)).collect();
            let mut changes: Vec<_> = keys.iter().map(|key| put(key)).collect();
            if random.bool() {
                random.shuffle(&mut changes);
            }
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

    #[test]
    fn history_search_visits_only_its_own_keys_in_a_large_revision() {
        for is_shuffled in [false, true] {
            let mut changes: Vec<_> = (0..10_000).map(|n| put(&format!("{n:04}"))).collect();
            if is_shuffled {
                Rng::with_seed(xtask_testing::seed()).shuffle(&mut changes);
            }
            let mut history = History::beginning_at(1);
            history.push(changes, &Settings::default());

            let keys = KeyRange::Key("5000".into());
            let visited = history.search(Some(&keys), 1).flat_map(|step| step.changes);
            let visited: Vec<_> = visited.filter_map(KeyChange::key).collect();
            assert_eq!(visited, [b"5000"]);
        }
    }
}
