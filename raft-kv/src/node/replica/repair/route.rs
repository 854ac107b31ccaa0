//! Finds the most up-to-date log that the inventories of all nodes add up to.
//!
//! An index and a term identify an entry and all entries before it (Log Matching). So the search
//! goes backwards from an entry, until it reaches this node's log or a snapshot. Two entries are
//! neighbours if they have the same term, or if some node knows that they were.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::{Index, LogId, NodeId, Raft, Term};

use crate::wire::{EntryRun, Inventory, SnapshotFile};

/// What a node has to fetch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The snapshot that ends at `prev`. None if the node's log contains that entry.
    pub snapshot: Option<SnapshotFile>,
    /// The entry before the first one to fetch.
    pub prev: LogId,
    /// The last entry of each term to fetch, in descending order.
    pub ends: Vec<LogId>,
}

/// The log that a route has to continue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnLog {
    /// The highest term of which the log accepts entries.
    pub term: Term,
    /// What the log has to reach, before its node can be elected again.
    pub claim: Option<LogId>,
    /// The last entry that is known to be committed. No route replaces it.
    pub commit: LogId,
    /// The last entry of each term after `commit`, in ascending order.
    pub ends: Vec<LogId>,
}

impl OwnLog {
    /// A log without entries, which accepts all terms.
    pub const EMPTY: Self = Self {
        term: Term(u64::MAX),
        claim: None,
        commit: LogId::ZERO,
        ends: Vec::new(),
    };

    pub fn of(raft: &Raft) -> Self {
        let id_at = |index| LogId {
            index,
            term: raft.term_at(index).unwrap_or_default(),
        };

        let mut ends = Vec::new();
        for index in raft.commit().next().0..=raft.last().index.0 {
            let id = id_at(Index(index));
            ends.pop_if(|end: &mut LogId| end.term == id.term);
            ends.push(id);
        }

        Self {
            term: raft.term(),
            claim: raft.claim(),
            commit: id_at(raft.commit()),
            ends,
        }
    }

    fn last(&self) -> LogId {
        self.ends.last().copied().unwrap_or(self.commit)
    }

    /// The last entry of this log among those of one term, from `first` to `last`. Entries before
    /// `commit` do not count.
    fn last_among(&self, first: Index, last: LogId) -> Option<LogId> {
        let mut ends = std::iter::once(&self.commit).chain(&self.ends).rev();
        let end = ends.find(|end| end.term == last.term)?;
        let lowest = match ends.next() {
            Some(before) if before.term < last.term => before.index.next(),
            _ => self.commit.index,
        };

        let index = end.index.min(last.index);
        (index >= first.max(lowest)).then_some(LogId { index, ..last })
    }
}

/// The entries and snapshots of all nodes that have answered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inventories {
    /// Runs that neither overlap nor touch, by their first entries.
    runs: BTreeMap<LogId, EntryRun>,
    /// Each snapshot, with the nodes that have a file of it.
    snapshots: BTreeMap<SnapshotFile, BTreeSet<NodeId>>,
    excluded: BTreeSet<SnapshotFile>,
}

impl Inventories {
    pub fn of(inventories: &BTreeMap<NodeId, Inventory>) -> Self {
        let mut runs: Vec<EntryRun> = inventories
            .values()
            .flat_map(|it| &it.runs)
            .copied()
            .collect();
        // Of runs with the same start, one that knows the term before it comes first, and stays.
        runs.sort_by_key(|run| (run.term, run.first, run.term_before.is_none()));
        runs.dedup_by(|next, run| {
            let touches = next.term == run.term && next.first <= run.last + 1;
            if touches {
                run.last = run.last.max(next.last);
            }
            touches
        });
        let by_first = |run: EntryRun| (LogId::new(run.first, run.term), run);
        let mut snapshots = BTreeMap::<_, BTreeSet<_>>::new();
        for (node, inventory) in inventories {
            for listed in &inventory.snapshots {
                let file = SnapshotFile {
                    last: LogId::new(listed.index, listed.term),
                    bytes: listed.bytes,
                    checksum: listed.checksum,
                };
                snapshots.entry(file).or_default().insert(*node);
            }
        }
        Self {
            runs: runs.into_iter().map(by_first).collect(),
            snapshots,
            excluded: BTreeSet::new(),
        }
    }

    /// Whether a node has another file for the same entry. That happens if nodes have different
    /// settings. Its first blocks would be accepted, and no later ones would fit them.
    pub fn has_other_file(&self, node: NodeId, file: SnapshotFile) -> bool {
        let mut snapshots = self.snapshots.iter();
        snapshots.any(|(it, nodes)| it.last == file.last && *it != file && nodes.contains(&node))
    }

    /// Leaves out a snapshot of which a part is damaged on all nodes.
    pub fn exclude(&mut self, file: SnapshotFile) {
        self.excluded.insert(file);
    }

    fn usable_snapshots(&self) -> impl DoubleEndedIterator<Item = &SnapshotFile> {
        (self.snapshots.keys()).filter(|file| !self.excluded.contains(file))
    }

    /// The route to the most up-to-date log. None if this node's log is that already.
    pub fn best_route(&self, own: &OwnLog) -> Option<Route> {
        let run_ends = self.runs.values().map(|run| LogId::new(run.last, run.term));
        let snapshot_ends = self.usable_snapshots().map(|file| file.last);
        let ends: BTreeSet<LogId> = run_ends.chain(snapshot_ends).collect();
        // The core refuses entries of a later term than its own.
        let newest_first = ends.into_iter().rev().filter(|end| end.term <= own.term);
        newest_first
            .take_while(|end| *end > own.last())
            .find_map(|end| self.route_to(end, own))
    }

    fn route_to(&self, mut end: LogId, own: &OwnLog) -> Option<Route> {
        let (mut ends, mut from_snapshot) = (Vec::new(), None);
        loop {
            let run = self.runs.range(..=end).next_back().map(|(_, run)| run);
            let run = run.filter(|run| run.term == end.term.0 && run.last >= end.index.0);
            // This log or a snapshot may have the last entry before a run, even if no run has it.
            let first = run.map_or(end.index, |run| Index(run.first));
            let route = |snapshot, prev: LogId| {
                let ends = ends.iter().chain([&end]).filter(|end| **end != prev);
                let ends = ends.copied().collect();
                Route {
                    snapshot,
                    prev,
                    ends,
                }
            };
            if let Some(prev) = own.last_among(first, end) {
                return Some(route(None, prev));
            }
            // Entries usually cost less than a snapshot, so the search goes on.
            let is_here = |file: &&SnapshotFile| {
                let LogId { index, term } = file.last;
                term == end.term && (first..=end.index).contains(&index) && index > own.commit.index
            };
            if from_snapshot.is_none() {
                let newest = self.usable_snapshots().rev().find(is_here);
                from_snapshot = newest.map(|file| route(Some(*file), file.last));
            }
            let Some(run) = run else {
                return from_snapshot;
            };
            // If the term before is unknown, only an entry of the same term is certain to fit.
            let term_before = Term(run.term_before.unwrap_or(run.term));
            ends.push(end);
            end = LogId {
                index: first.previous(),
                term: term_before,
            };
        }
    }
}
