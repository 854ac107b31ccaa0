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
    pub fn best_route(&self, raft: &Raft) -> Option<Route> {
        let run_ends = self.runs.values().map(|run| LogId::new(run.last, run.term));
        let snapshot_ends = self.usable_snapshots().map(|file| file.last);
        let ends: BTreeSet<LogId> = run_ends.chain(snapshot_ends).collect();
        // The core refuses entries of a later term than its own.
        let newest_first = ends.into_iter().rev().filter(|end| end.term <= raft.term());
        newest_first
            .take_while(|end| *end > raft.last())
            .find_map(|end| self.route_to(end, raft))
    }

    fn route_to(&self, mut end: LogId, raft: &Raft) -> Option<Route> {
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
            if let Some(prev) = last_in_log(raft, first, end) {
                return Some(route(None, prev));
            }
            // Entries usually cost less than a snapshot, so the search goes on.
            let is_here = |file: &&SnapshotFile| {
                let LogId { index, term } = file.last;
                term == end.term && (first..=end.index).contains(&index) && index > raft.commit()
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

/// The last entry of this node's log among those of one term, from `first` to `last`.
fn last_in_log(raft: &Raft, first: Index, last: LogId) -> Option<LogId> {
    // Committed entries stay, so only the log from there on counts.
    let (mut low, mut high) = (
        first.max(raft.commit()).0,
        last.index.min(raft.last().index).0,
    );
    // Terms never decrease in a log.
    while low < high {
        let middle = (low + high).div_ceil(2);
        match raft.term_at(Index(middle)) <= Some(last.term) {
            true => low = middle,
            false => high = middle - 1,
        }
    }
    let is_there = low == high && raft.term_at(Index(low)) == Some(last.term);
    is_there.then(|| LogId::new(low, last.term.0))
}
