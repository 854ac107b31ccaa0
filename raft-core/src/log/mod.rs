//! The core's in-memory view of the log: the terms of all entries, and the newest entries
//! themselves.
//!
//! The terms are stored as runs of equal terms. They are enough for every consistency check, and
//! need little memory. The driver reads older entries from disk.
//!
//! - This file: `Log`, which has the terms for the consistency check (paper §5.3).
//! - `entry.rs`: a log entry and its payload.
//! - `entries.rs`: a list of entries that messages and jobs share without copying.
//! - `cache.rs`: the newest entries, in memory.
//! - `entry_sizes.rs`: the number of bytes between two indexes, for compaction.

pub(crate) mod cache;
pub(crate) mod entries;
pub(crate) mod entry;
pub(crate) mod entry_sizes;

use alloc::vec::Vec;

use crate::log::cache::LogCache;
use crate::log::entries::Entries;
use crate::log::entry::{Entry, Payload};
use crate::types::{Index, LogId, Term};

/// The maximum number of terms whose bounds a log remembers after their entries were compacted.
const COMPACTED_TERMS_MAX: usize = 8;

/// The terms of all entries in the log, and a cache of the newest entries.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Log {
    /// The last compacted entry, right before the first one of the log.
    base: LogId,
    last: LogId,
    /// The first index and the term of each run of entries with equal terms, in ascending order.
    /// They cover all entries after the base.
    term_runs: Vec<(Index, Term)>,
    /// The first known entry of each of the last terms that this process has compacted.
    compacted_terms: Vec<LogId>,
    /// The newest entries, up to `last`.
    cache: LogCache,
}

impl Log {
    /// Creates an empty log that starts after `base`.
    pub(crate) fn empty(base: LogId) -> Self {
        Self {
            base,
            last: base,
            term_runs: Vec::new(),
            compacted_terms: Vec::new(),
            cache: LogCache::default(),
        }
    }

    /// Creates the log of a restarted node from its runs of equal terms.
    ///
    /// If the runs are invalid, returns the first index of the first wrong run, and that of the run
    /// before it.
    pub(crate) fn from_runs(
        base: LogId,
        term_runs: Vec<(Index, Term)>,
        last: Index,
    ) -> Result<Self, (Index, Index)> {
        if last < base.index {
            return Err((last, base.index));
        }

        // The first entry of the previous run.
        let mut before = base;
        for (position, &(first, term)) in term_runs.iter().enumerate() {
            // The first run starts right after the base. It may continue the base's term.
            let follows = if position == 0 {
                first == base.index.next() && term >= before.term
            } else {
                first > before.index && term > before.term
            };
            if !follows || first > last {
                return Err((first, before.index));
            }
            before = LogId { index: first, term };
        }

        // Reject a non-empty log without term runs, because its entries would have no known term.
        if term_runs.is_empty() && last != base.index {
            return Err((last, base.index));
        }

        Ok(Self {
            base,
            last: LogId {
                index: last,
                term: before.term,
            },
            term_runs,
            compacted_terms: Vec::new(),
            cache: LogCache::default(),
        })
    }

    /// The size of the entries in memory.
    pub(crate) fn cache_bytes(&self) -> usize {
        self.cache.bytes()
    }

    /// The size of the entries after `index` that are in memory.
    pub(crate) fn bytes_after(&self, index: Index) -> usize {
        self.cache.bytes_after(index)
    }

    pub(crate) fn base(&self) -> LogId {
        self.base
    }

    pub(crate) fn last(&self) -> LogId {
        self.last
    }

    /// The term of the entry at `index`. None before the base and after the last entry.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        // Fast path: most lookups are for the newest entry.
        if index == self.last.index {
            return Some(self.last.term);
        }
        if index == self.base.index {
            return Some(self.base.term);
        }
        if index < self.base.index || index > self.last.index {
            return None;
        }

        // Most other lookups are for entries of the current term.
        if let Some(&(first, term)) = self.term_runs.last()
            && first <= index
        {
            return Some(term);
        }

        let position = self.term_runs.partition_point(|&(first, _)| first <= index);
        self.term_runs
            .get(position.checked_sub(1)?)
            .map(|&(_, term)| term)
    }

    /// Whether the log contains this entry, or starts right after it.
    pub(crate) fn contains(&self, id: LogId) -> bool {
        self.term_at(id.index) == Some(id.term)
    }

    /// The last entry up to `index` whose term is not higher than `term`, or the base.
    ///
    /// After a conflict, no later entry can be in both logs. So the follower suggests this entry,
    /// and the leader continues its search there (paper §5.3).
    pub(crate) fn last_possible_match(&self, index: Index, term: Term) -> LogId {
        // A follower's log may be shorter than the leader's.
        let index = index.min(self.last.index);
        let position = self
            .term_runs
            .partition_point(|&(first, run)| first <= index && run <= term);

        // All entries of this log are too new. The logs can only match up to the base.
        let Some(&(_, run_term)) = position
            .checked_sub(1)
            .and_then(|at| self.term_runs.get(at))
        else {
            return self.base;
        };

        let run_end = self
            .term_runs
            .get(position)
            .map_or(self.last.index, |&(next, _)| next.previous());
        LogId {
            index: run_end.min(index),
            term: run_term,
        }
    }

    pub(crate) fn append(&mut self, entry: Entry) {
        self.extend_term_runs(entry.id);
        self.cache.push(entry);
    }

    pub(crate) fn append_all(&mut self, entries: Entries) {
        entries
            .iter()
            .for_each(|entry| self.extend_term_runs(entry.id));
        self.cache.extend(entries);
    }

    fn extend_term_runs(&mut self, id: LogId) {
        let last = self.last;
        assert!(
            id.index == last.index.next(),
            "entry {id} does not follow {last}"
        );
        assert!(id.term >= last.term, "terms decrease from {last} to {id}");

        // Start a new run only when the term changes, so that further entries of a term need no
        // memory here.
        if id.term != last.term || self.term_runs.is_empty() {
            self.term_runs.push((id.index, id.term));
        }
        self.last = id;
    }

    /// Removes the entries from `from` on.
    pub(crate) fn truncate(&mut self, from: Index) {
        assert!(
            from > self.base.index,
            "cannot truncate from {from}, because a snapshot covers it"
        );

        self.cache.truncate(from);
        while self
            .term_runs
            .last()
            .is_some_and(|&(first, _)| first >= from)
        {
            self.term_runs.pop();
        }

        self.last = LogId {
            index: self.last.index.min(from.previous()),
            term: self
                .term_runs
                .last()
                .map_or(self.base.term, |&(_, term)| term),
        };
    }

    /// Removes the entries up to `up_to`, which becomes the new base.
    pub(crate) fn compact(&mut self, up_to: Index) {
        let Some(term) = self.term_at(up_to) else {
            return;
        };

        let passed = self.term_runs.partition_point(|&(first, _)| first <= up_to);
        self.remember_compacted_terms(passed);
        self.term_runs.drain(..passed.saturating_sub(1));

        // Find where the next run starts, because the run that contains `up_to` may continue after
        // it.
        let next_run = self
            .term_runs
            .get(1)
            .map_or(self.last.index.next(), |&(first, _)| first);
        if let Some((first, _)) = self.term_runs.first_mut()
            && *first <= up_to
        {
            if next_run > up_to.next() {
                *first = up_to.next();
            } else {
                self.term_runs.remove(0);
            }
        }

        self.cache.compact(up_to);
        self.base = LogId { index: up_to, term };
    }

    /// Remembers the first entries of the first `count` runs, which are about to be compacted.
    fn remember_compacted_terms(&mut self, count: usize) {
        let terms = &mut self.compacted_terms;
        let runs = self.term_runs.iter().take(count);
        terms.extend(runs.map(|&(index, term)| LogId { index, term }));
        terms.dedup_by_key(|first| first.term);
        terms.drain(..terms.len().saturating_sub(COMPACTED_TERMS_MAX));
    }

    /// The first and the last known entry of each compacted term that is remembered.
    ///
    /// The base is left out. Probes test that entry too, so a rejection of it would be taken for
    /// the response to a probe.
    pub(crate) fn compacted_term_bounds(&self) -> Vec<LogId> {
        let mut bounds = Vec::new();
        for (position, &first) in self.compacted_terms.iter().enumerate() {
            let next = self.compacted_terms.get(position + 1);
            let index = next.unwrap_or(&self.base).index.previous();
            if first.index <= index {
                bounds.extend([first, LogId { index, ..first }]);
            }
        }
        bounds.dedup();
        bounds
    }

    /// Returns entries from `from` to `to`, and their size. They have at most `bytes_max` bytes,
    /// but there is always at least one.
    ///
    /// Returns none if the first entry is not in memory, or if `from` is after `to`.
    #[inline]
    pub(crate) fn slice(
        &mut self,
        from: Index,
        to: Index,
        bytes_max: usize,
    ) -> Option<(Entries, usize)> {
        self.cache.slice(from, to, bytes_max)
    }

    /// Whether the entries from `first` on have at most `bytes_max` bytes. Entries that are not in
    /// memory do not count.
    pub(crate) fn suffix_fits_in(&self, first: Index, bytes_max: usize) -> bool {
        let mut bytes = 0;
        let mut index = first;
        while index <= self.last().index {
            bytes += self.cache.get(index).map_or(0, Entry::len_bytes);
            if bytes > bytes_max {
                return false;
            }
            index = index.next();
        }
        true
    }

    /// Whether the entry at `index` may be a command. This is unknown for entries that are not in
    /// memory.
    pub(crate) fn may_be_command(&self, index: Index) -> bool {
        let entry = self.cache.get(index);
        entry.is_none_or(|entry| matches!(entry.payload, Payload::Command(_)))
    }

    /// Evicts the oldest entries from the cache until the rest has at most `bytes_max` bytes. Keeps
    /// everything after `up_to`.
    pub(crate) fn evict_from_cache(&mut self, up_to: Index, bytes_max: usize) {
        self.cache.evict(up_to, bytes_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;
    use bytes::Bytes;
    use proptest::prelude::*;

    fn log(terms: &[u64]) -> Log {
        let mut log = Log::empty(LogId::ZERO);
        for (i, &term) in terms.iter().enumerate() {
            log.append(Entry {
                id: LogId::new(i as u64 + 1, term),
                payload: Payload::Command(Bytes::from_static(b"x")),
            });
        }
        log
    }

    /// After a conflict, the follower's hint is the last entry that the leader may have.
    #[test]
    fn conflict_hint_is_the_last_entry_that_may_match() {
        let log = log(&[3, 3, 4, 4, 4]);
        for (index, term, expected) in [
            (5, 9, (5, 4)),
            (5, 4, (5, 4)),
            (5, 3, (2, 3)),
            (5, 2, (0, 0)),
            (9, 9, (5, 4)),
            (1, 3, (1, 3)),
        ] {
            assert_eq!(
                log.last_possible_match(Index(index), Term(term)),
                LogId::new(expected.0, expected.1)
            );
        }
    }

    #[test]
    fn inconsistent_term_runs_are_rejected() {
        let base = LogId::new(10, 3);
        let run = |first, term| (Index(first), Term(term));
        let valid = Log::from_runs(base, vec![run(11, 3), run(13, 5)], Index(14)).unwrap();
        assert_eq!(valid.last(), LogId::new(14, 5));
        assert_eq!(valid.term_at(Index(12)), Some(Term(3)));
        assert_eq!(valid.term_at(Index(10)), Some(Term(3)));
        assert_eq!(valid.term_at(Index(9)), None);

        for (runs, last) in [
            (vec![run(12, 3)], 14),
            (vec![run(11, 2)], 14),
            (vec![run(11, 3), run(13, 3)], 14),
            (vec![run(11, 3), run(11, 4)], 14),
            (vec![run(11, 3), run(15, 4)], 14),
            (vec![], 14),
            (vec![], 9),
        ] {
            assert!(Log::from_runs(base, runs, Index(last)).is_err());
        }
    }

    #[test]
    fn cache_eviction_keeps_newer_entries_and_all_terms() {
        let mut log = log(&[1; 10]);
        let each = 1 + Entry::OVERHEAD_BYTES;
        log.evict_from_cache(Index(4), 2 * each);
        assert_eq!(
            log.slice(Index(4), Index(10), usize::MAX),
            None,
            "not in memory any more"
        );
        assert_eq!(
            log.slice(Index(5), Index(10), usize::MAX).unwrap().0.len(),
            6,
            "entries after 4 stay"
        );
        assert_eq!(
            log.slice(Index(5), Index(10), 1).unwrap().0.len(),
            1,
            "an oversized entry goes alone"
        );
        assert_eq!(
            log.slice(Index(5), Index(6), usize::MAX).unwrap().0.len(),
            2
        );
        assert_eq!(log.slice(Index(11), Index(11), usize::MAX), None);
        assert_eq!(
            log.term_at(Index(1)),
            Some(Term(1)),
            "the terms of evicted entries stay known"
        );
    }

    proptest! {
        /// Compares the log with a plain list of terms.
        #[test]
        fn log_behaves_like_a_list_of_terms(
            mut terms in prop::collection::vec(1u64..5, 0..12), front in 0u64..13,
            cut in 1u64..14, index in 0u64..14, term in 0u64..6, more in prop::collection::vec(5u64..7, 0..3),
        ) {
            terms.sort_unstable();
            let mut view = log(&terms);
            view.truncate(Index(cut));
            terms.truncate(cut as usize - 1);
            let mut more = more;
            more.sort_unstable();
            for term in more {
                terms.push(term);
                view.append(Entry { id: LogId::new(terms.len() as u64, term), payload: Payload::Noop });
            }
            // After compaction, only the last removed entry is still known.
            let front = front.min(terms.len() as u64);
            view.compact(Index(front));
            let term_of = |i: u64| if i == 0 { 0 } else { terms[i as usize - 1] };
            prop_assert_eq!(view.base(), LogId::new(front, term_of(front)));
            let rebuilt = Log::from_runs(view.base(), view.term_runs.clone(), view.last.index);
            prop_assert_eq!(
                rebuilt.map(|log| (log.term_runs, log.last)),
                Ok((view.term_runs.clone(), view.last)),
                "runs add up"
            );
            let kept = terms.len() as u64 - front;
            prop_assert_eq!(view.slice(Index(front + 1), view.last.index, usize::MAX).map_or(0, |(kept, _)| kept.len()) as u64, kept);
            prop_assert_eq!(view.last(), LogId::new(terms.len() as u64, terms.last().copied().unwrap_or(0)));
            for i in 0..16u64 {
                let expected = if i < front { None } else if i == 0 { Some(0) } else { terms.get(i as usize - 1).copied() };
                prop_assert_eq!(view.term_at(Index(i)), expected.map(Term));
            }
            let best = (front + 1..=terms.len() as u64).rev().find(|&i| i <= index && terms[i as usize - 1] <= term);
            let expected = best.map_or(view.base(), |i| LogId::new(i, terms[i as usize - 1]));
            prop_assert_eq!(view.last_possible_match(Index(index), Term(term)), expected);
        }
    }
}
