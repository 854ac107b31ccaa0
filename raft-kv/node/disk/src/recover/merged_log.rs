//! Decides which entries belong to the recovered state, and reads them from any directory.
//!
//! The directories also have entries that a later leader has replaced. An entry is *trusted* if
//! it is an ancestor of one of these (Log Matching, paper §5.3):
//!
//! 1. An entry that a snapshot or a stored commit index shows to be committed.
//! 2. The newest known entry that contradicts no committed one. Its log has all entries that were
//!    committed in earlier terms (paper §5.4.1).
//! 3. An entry that a majority has stored, and that contradicts none of the others. This decides
//!    where corruption hides which entry a new term has followed.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::{Entry, Index, LogId, NodeId};
use raft_log::salvage::{FlippedBit, Run};
use raft_log::{Files, OwnedRecord, RecordId};
use raft_node_replica::repair_route::{Inventories, LocalLog};
use raft_node_replica::type_conversions;
use raft_node_replica::wire::{EntryRun, Inventory};

use super::data_directories::{Directories, Directory, stored_metadata};
use super::{Obstacle, RecoverError, Replay, Unapplied, split_brain_detection};

/// The maximum number of bytes of entries that one read returns.
pub(super) const READ_BYTES_MAX: usize = 1 << 20;

/// One view of the logs of all directories, which decides which entries to trust.
pub struct MergedLog<'a, F: Files> {
    pub(super) directories: &'a Directories<F>,
    /// The runs of readable entries in all directories. A run is a range of indexes within one
    /// term.
    runs: Vec<Run>,
    /// Entries that are known to be committed.
    committed: Vec<LogId>,
    newest: LogId,
    /// The ids of trusted entries. All earlier entries of their terms are trusted too.
    trusted: Vec<LogId>,
}

/// Whether no log can contain both entries.
pub(super) fn contradicts(one: LogId, other: LogId) -> bool {
    let earlier = one.min(other);
    let later = one.max(other);
    earlier.term < later.term && earlier.index >= later.index
}

impl<'a, F: Files> MergedLog<'a, F> {
    /// Merges the logs of all directories, and decides which entries are trusted.
    ///
    /// # Errors
    /// [`RecoverError::Forked`] if the directories have two histories.
    pub fn new(directories: &'a Directories<F>) -> Result<Self, RecoverError> {
        let used = &directories.used;
        let mut log = Self {
            directories,
            runs: used
                .iter()
                .flat_map(|directory| directory.best_readable_log().runs())
                .collect(),
            committed: Vec::new(),
            newest: LogId::ZERO,
            trusted: Vec::new(),
        };

        let snapshots = directories.snapshot_ids();
        let stored = used
            .iter()
            .flat_map(|directory| stored_metadata(directory.best_readable_log()));
        let commits =
            stored.filter_map(|(last, metadata)| log.ancestor_at(last, metadata.hard_state.commit));
        // Count entry 1 as committed, because every log of a cluster begins with the same entry.
        let first = log
            .runs
            .iter()
            .filter(|run| run.first == 1)
            .map(|run| LogId::new(1, run.term));

        let known_committed: BTreeSet<LogId> = commits.chain(first).chain(snapshots).collect();
        log.committed = known_committed
            .iter()
            .flat_map(|&id| log.ancestors(id))
            .collect();
        if let Some(index) = split_brain_detection::find_fork_index(directories, &log.committed) {
            return Err(RecoverError::Forked(index));
        }
        log.trusted = log.committed.clone();

        let run_ends = log.runs.iter().map(|run| LogId::new(run.last, run.term));
        let log_ends = used
            .iter()
            .filter_map(|directory| directory.log_summary.last);
        let ends: BTreeSet<LogId> = run_ends.chain(log_ends).chain(known_committed).collect();
        let newest = ends
            .into_iter()
            .rfind(|&end| log.is_compatible_with(end, &log.committed));
        log.newest = newest.unwrap_or_default();
        log.trusted.extend(log.ancestors(log.newest));

        let terms: BTreeSet<u64> = log.runs.iter().map(|run| run.term).collect();
        for term in terms.into_iter().rev() {
            if let Some(last) = log.last_entry_on_majority(term) {
                log.trusted.extend(log.ancestors(last));
            }
        }
        Ok(log)
    }

    /// Returns `last` and its known ancestors at term boundaries, newest first: the first and last
    /// known entry of each term.
    fn ancestors(&self, mut last: LogId) -> Vec<LogId> {
        let mut ancestors = vec![last];
        // Walk back term by term, via the earliest run of each. One leader wrote all entries of a
        // term.
        while let Some(run) = self
            .runs
            .iter()
            .filter(|run| run.term == last.term.0 && run.first <= last.index.0)
            .min_by_key(|run| run.first)
        {
            last = LogId::new(run.first - 1, run.term_before.unwrap_or(run.term));
            ancestors.extend([LogId::new(run.first, run.term), last]);
        }
        ancestors
    }

    /// Returns the last known entry at or before `index`, in the log that ends with `last`.
    fn ancestor_at(&self, last: LogId, index: Index) -> Option<LogId> {
        let ancestors = self.ancestors(last);
        let term = ancestors.iter().find(|id| id.index <= index)?.term;
        let last_of_term = ancestors.iter().find(|id| id.term == term)?;

        let index = index.min(last_of_term.index);
        Some(LogId { index, term })
    }

    /// Whether `entry` and its ancestors can be in one log with all of `others`.
    fn is_compatible_with(&self, entry: LogId, others: &[LogId]) -> bool {
        let fits = |own| others.iter().all(|&other| !contradicts(own, other));
        self.ancestors(entry).into_iter().all(fits)
    }

    /// Returns the highest index that an entry of `term` can have without contradicting a trusted
    /// entry of a later term.
    fn max_index_of_term(&self, term: u64) -> u64 {
        let later = self.trusted.iter().filter(|id| id.term.0 > term);
        later.map(|id| id.index.0 - 1).min().unwrap_or(u64::MAX)
    }

    /// Returns the last entry of `term` that a majority has stored, unless it contradicts a trusted
    /// entry.
    fn last_entry_on_majority(&self, term: u64) -> Option<LogId> {
        let (_, membership) = self.directories.newest_membership()?;
        // Count only readable entries: an absent voter, or one that has compacted them, may never
        // have had them.
        let last_of_voter = |voter| {
            let used = self.directories.used.iter();
            let own = used.filter(|directory| directory.member == Some(voter));
            let runs = own.flat_map(|directory| directory.best_readable_log().runs());
            let of_term = runs.filter(|run| run.term == term);
            of_term.map(|run| run.last).max().unwrap_or(0)
        };

        let members = membership.members().map(|(member, _)| member);
        let voters = members.filter(|&member| membership.is_voter(member));
        let mut last_indexes: Vec<u64> = voters.map(last_of_voter).collect();
        last_indexes.sort_unstable();

        let majority_index = *last_indexes.get(last_indexes.len().checked_sub(1)? / 2)?;
        let last = LogId::new(majority_index.min(self.max_index_of_term(term)), term);
        let exists = |run: &Run| run.term == term && run.first <= last.index.0;
        (self.is_compatible_with(last, &self.trusted) && self.runs.iter().any(exists))
            .then_some(last)
    }

    /// Returns the last entry of each term among the trusted entries that follow `last` without a
    /// gap, in ascending order.
    pub fn trusted_term_ends_after(&self, last: LogId) -> Vec<LogId> {
        self.term_ends_after(last, &self.trusted)
    }

    /// Like [`trusted_term_ends_after`](Self::trusted_term_ends_after), but only for entries up to
    /// `until` that are known to be committed.
    pub fn committed_term_ends_after(&self, last: LogId, until: Index) -> Vec<LogId> {
        let ends = self.term_ends_after(last, &self.committed).into_iter();
        let cut = |end: LogId| LogId::new(end.index.min(until).0, end.term.0);
        ends.map(cut).collect()
    }

    fn term_ends_after(&self, last: LogId, trusted: &[LogId]) -> Vec<LogId> {
        let trusted_part = |run: &Run| {
            let trusted = trusted.iter().filter(|id| id.term.0 == run.term);
            let last = trusted.map(|id| id.index.0).max()?.min(run.last);
            (run.first <= last).then_some(EntryRun {
                term: run.term,
                first: run.first,
                last,
                term_before: run.term_before,
            })
        };
        let inventory = Inventory {
            runs: self.runs.iter().filter_map(trusted_part).collect(),
            snapshots: Vec::new(),
        };

        let own = LocalLog {
            commit: last,
            ..LocalLog::EMPTY
        };
        let route = Inventories::merge(&BTreeMap::from([(NodeId(1), inventory)])).best_route(&own);
        route
            .into_iter()
            .flat_map(|route| route.term_ends)
            .rev()
            .collect()
    }

    /// Reads consecutive entries of one term, or none if `first` is unreadable. If reading needs a
    /// bit correction, returns only `first`, with the flipped bits of its directory.
    pub(super) fn read_entries(
        &self,
        first: LogId,
    ) -> Result<(Vec<Entry>, &[FlippedBit]), RecoverError> {
        let id = RecordId {
            index: first.index.0,
            term: first.term.0,
        };
        let intact =
            |directory: &Directory<F>| (directory.readable_log.read(id, READ_BYTES_MAX), &[][..]);
        let corrected = self
            .directories
            .used
            .iter()
            .flat_map(|directory| &directory.corrected_log)
            .map(|(remains, flipped)| (remains.read(id, 0), &flipped[..]));

        let mut copies = self.directories.used.iter().map(intact).chain(corrected);
        let found = copies.find(|(records, _)| !records.is_empty());
        let (records, flipped): (Vec<OwnedRecord>, _) = found.unwrap_or_default();

        let entries = type_conversions::entries_from_records(records);
        let content_error =
            |error| RecoverError::content(format!("the log from entry {first} on"), error);
        Ok((entries.map_err(content_error)?, flipped))
    }

    /// Iterates over all readable entries of all directories, including untrusted entries.
    pub fn all_entries(&self) -> impl Iterator<Item = Entry> {
        self.runs.iter().flat_map(move |run| {
            let mut next = run.first;
            let batches = std::iter::from_fn(move || {
                let (entries, _) = self.read_entries(LogId::new(next, run.term)).ok()?;
                next = entries.last()?.id.index.0 + 1;
                Some(entries)
            });
            batches
                .flatten()
                .take_while(|entry| entry.id.index.0 <= run.last)
        })
    }

    /// Returns the highest index that is known to be committed, up to the trusted entry `last`.
    pub(super) fn commit_index_up_to(&self, last: LogId) -> Index {
        // Ignore committed entries of later terms, which may belong to another branch of the log.
        let known = self.committed.iter().filter(|id| id.term <= last.term);
        let highest = known.map(|id| id.index).max();
        highest.unwrap_or(Index::ZERO).min(last.index)
    }

    /// Describes the known entries that a replay has not applied. Returns `None` if the replay has
    /// reached the newest entry.
    pub(super) fn unapplied_entries_after(&self, replay: &Replay) -> Option<Unapplied> {
        if replay.last_applied >= self.newest {
            return None;
        }
        let first = replay.last_applied.index.next();

        // Collect the index ranges of the entries that may be on the newest branch.
        let later = self
            .runs
            .iter()
            .filter(|run| run.term >= replay.last_applied.term.0);
        let possible_ranges: BTreeSet<(u64, u64)> = later
            .filter_map(|run| {
                let start = run.first.max(first.0);
                let end = run.last.min(self.max_index_of_term(run.term));
                let fits = start <= end
                    && self.is_compatible_with(LogId::new(start, run.term), &self.trusted);
                fits.then_some((start, end))
            })
            .collect();

        let mut readable = 0;
        let mut counted_up_to = replay.last_applied.index.0;
        for &(start, end) in &possible_ranges {
            readable += end.saturating_sub(counted_up_to.max(start - 1));
            counted_up_to = counted_up_to.max(end);
        }

        let obstacle = if replay.is_blocked {
            Obstacle::NeedsLostData
        } else if possible_ranges
            .first()
            .is_some_and(|(start, _)| *start == first.0)
        {
            Obstacle::Unproven
        } else {
            Obstacle::Unreadable
        };
        Some(Unapplied {
            first,
            obstacle,
            newest: self.newest,
            readable,
        })
    }
}
