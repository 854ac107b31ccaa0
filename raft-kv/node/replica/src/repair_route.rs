//! Plans a log repair: finds the most up-to-date log that can be assembled from the entries and
//! snapshots that the inventories of all nodes list.
//!
//! An index and a term identify an entry and all entries before it (Log Matching), and each entry
//! names the term of the one before it. So the entries of all nodes form a tree, with gaps. The
//! search goes backwards from an entry, until it reaches this node's log or a snapshot.
//!
//! A branch is *dead* if it contradicts a snapshot or another committed entry. No route takes it.
//! Of the other branches, the one with the highest entry is the *trunk*. It contains the last
//! committed entry, if any node has listed that (Leader Completeness). A route follows the trunk as
//! far as it can be read. The remaining branches are outdated, but a leader may still commit them
//! (figure 8 of the paper). A route takes one only if a claim cannot end otherwise.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};

use raft_core::{Index, LogId, NodeId, Raft, Term, repair};
use raft_node_machine::wire::SnapshotFile;

use crate::wire::{EntryRun, Inventory};

/// The snapshot and the entries that a node must fetch to repair its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairRoute {
    /// The snapshot that ends at `prev`. None if the node's log contains that entry.
    pub snapshot: Option<SnapshotFile>,
    /// The entry before the first one to fetch.
    pub prev: LogId,
    /// The last entry of each term to fetch, in descending order.
    pub term_ends: Vec<LogId>,
}

impl RepairRoute {
    /// The last entry of the log after the repair has fetched everything in this plan.
    pub fn last(&self) -> LogId {
        self.term_ends.first().copied().unwrap_or(self.prev)
    }
}

/// A summary of this node's log, which a route must continue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalLog {
    /// The highest term of which the log accepts entries.
    pub term: Term,
    /// The entry that the log must reach before its node can be elected again.
    pub claim: Option<LogId>,
    /// The last entry that is known to be committed. No route replaces it.
    pub commit: LogId,
    /// The last entry of each term after `commit`, in ascending order.
    pub term_ends: Vec<LogId>,
}

impl LocalLog {
    /// A log without entries, which accepts all terms.
    pub const EMPTY: Self = Self {
        term: Term(u64::MAX),
        claim: None,
        commit: LogId::ZERO,
        term_ends: Vec::new(),
    };

    pub fn from_raft(raft: &Raft) -> Self {
        let id_at = |index| LogId {
            index,
            term: raft
                .term_at(index)
                .expect("only committed entries are compacted"),
        };

        let mut term_ends = Vec::new();
        for index in raft.commit().next().0..=raft.last().index.0 {
            let id = id_at(Index(index));
            term_ends.pop_if(|end: &mut LogId| end.term == id.term);
            term_ends.push(id);
        }

        Self {
            term: raft.term(),
            claim: repair::claim(raft),
            commit: id_at(raft.commit()),
            term_ends,
        }
    }

    fn last(&self) -> LogId {
        self.term_ends.last().copied().unwrap_or(self.commit)
    }

    /// The last entry that this log shares with the range from `first` to `last`, which has one
    /// term. Entries before `commit` do not count.
    fn last_shared_entry(&self, first: Index, last: LogId) -> Option<LogId> {
        let count = self.term_ends.partition_point(|end| end.term <= last.term);
        let ends = self.term_ends.get(..count)?;
        let mut ends = std::iter::once(&self.commit).chain(ends).rev();

        let end = ends.next().filter(|end| end.term == last.term)?;
        let lowest = match ends.next() {
            Some(before) if before.term < last.term => before.index.next(),
            _ => self.commit.index,
        };

        let index = end.index.min(last.index);
        (index >= first.max(lowest)).then_some(LogId { index, ..last })
    }
}

/// Consecutive entries of one term that existed, whether or not they can be read.
#[derive(Clone, Copy)]
struct EntrySpan {
    first: Index,
    last: LogId,
    /// The earliest entry that is known to be in the same log as the span.
    root: LogId,
}

impl EntrySpan {
    fn of_run(run: &EntryRun) -> Self {
        let first = Index(run.first);
        let root = LogId {
            index: first.previous(),
            term: Term(run.term_before.unwrap_or(run.term)),
        };
        let last = LogId::new(run.last, run.term);
        Self { first, last, root }
    }

    fn of_entry(id: LogId) -> Self {
        Self {
            first: id.index,
            last: id,
            root: id,
        }
    }

    /// The last entry of the span that may be `entry`, or precede `entry` in its log.
    fn last_up_to(&self, entry: LogId) -> Option<LogId> {
        let limit = match self.last.term.cmp(&entry.term) {
            Ordering::Greater => return None,
            Ordering::Equal => entry.index,
            Ordering::Less => entry.index.previous(),
        };
        let index = self.last.index.min(limit);
        (index >= self.first).then_some(LogId { index, ..self.last })
    }
}

/// The entries and snapshots of all nodes that have sent an inventory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inventories {
    /// The readable ranges of entries, merged so that they neither overlap nor touch, by first
    /// entry.
    runs: BTreeMap<LogId, EntryRun>,
    /// Each snapshot, with the nodes that have a file of it.
    snapshots: BTreeMap<SnapshotFile, BTreeSet<NodeId>>,
    excluded_snapshots: BTreeSet<SnapshotFile>,
}

impl Inventories {
    pub fn merge(inventories: &BTreeMap<NodeId, Inventory>) -> Self {
        let mut runs: Vec<EntryRun> = inventories
            .values()
            .flat_map(|inventory| &inventory.runs)
            .copied()
            .collect();
        runs.sort_by_key(|run| (run.term, run.first));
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
            excluded_snapshots: BTreeSet::new(),
        }
    }

    /// Excludes a snapshot from all routes, because a part of it is corrupt on all nodes.
    pub fn exclude_snapshot(&mut self, file: SnapshotFile) {
        self.excluded_snapshots.insert(file);
    }

    fn usable_snapshots(&self) -> impl DoubleEndedIterator<Item = &SnapshotFile> {
        (self.snapshots.keys()).filter(|file| !self.excluded_snapshots.contains(file))
    }

    /// The route to the most up-to-date log. None if no route improves this node's log.
    pub fn best_route(&self, own: &LocalLog) -> Option<RepairRoute> {
        // Count the entries of every listed snapshot as committed, even if the snapshot is
        // unreadable.
        let snapshots = self.snapshots.keys().map(|file| file.last);
        let committed = snapshots.fold(own.commit, LogId::max);
        let spans = self.live_entry_spans(committed);

        let on_trunk = self.first_reachable_route(span_ends_on_trunk(&spans), own);
        let reached = on_trunk.as_ref().map_or(own.last(), RepairRoute::last);
        let Some(claim) = own.claim.filter(|claim| *claim > reached) else {
            return on_trunk;
        };

        // Try the other branches to reach the former end of the log (the claim). The trunk
        // may end with lost entries that were never committed, and if all nodes waited for those,
        // none could be elected.
        let ends = spans
            .iter()
            .map(|span| span.last)
            .take_while(|end| *end >= claim.max(committed));
        self.first_reachable_route(ends, own).or(on_trunk)
    }

    /// All known spans of entries, the highest first, without the branches above `committed` that
    /// contradict it.
    fn live_entry_spans(&self, committed: LogId) -> Vec<EntrySpan> {
        let mut spans: Vec<EntrySpan> = self.runs.values().map(EntrySpan::of_run).collect();

        // Discard a later term that contradicts `committed` as a whole, because all entries of a
        // term come from one log.
        let mut dead_terms = BTreeSet::new();
        for span in spans.iter().filter(|span| span.last.term > committed.term) {
            let LogId { index, term } = span.root;
            let is_dead = match term.cmp(&committed.term) {
                Ordering::Less => true,
                Ordering::Equal => index < committed.index,
                Ordering::Greater => index <= committed.index || dead_terms.contains(&term),
            };
            if is_dead {
                dead_terms.insert(span.last.term);
            }
        }
        spans.retain(|span| !dead_terms.contains(&span.last.term));

        let snapshots = self.snapshots.keys().map(|file| file.last);
        spans.extend(snapshots.chain([committed]).map(EntrySpan::of_entry));
        spans.sort_by_key(|span| Reverse(span.last));
        spans
    }

    /// The route to the first reachable entry in `ends`, which are in descending order.
    fn first_reachable_route(
        &self,
        ends: impl Iterator<Item = LogId>,
        own: &LocalLog,
    ) -> Option<RepairRoute> {
        let mut visited = BTreeSet::new();

        // Skip entries of a later term than this node's, because the core would reject them.
        ends.filter(|end| end.term <= own.term)
            .take_while(|end| *end > own.last())
            .find_map(|end| self.find_route_to_entry(end, own, &mut visited))
    }

    /// Searches backwards for a route to `end`. `visited` has the entries from which earlier
    /// searches have found no route.
    fn find_route_to_entry(
        &self,
        mut end: LogId,
        own: &LocalLog,
        visited: &mut BTreeSet<LogId>,
    ) -> Option<RepairRoute> {
        let mut term_ends = Vec::new();
        let mut from_snapshot = None;
        while visited.insert(end) {
            let run = self
                .runs
                .range(..=end)
                .next_back()
                .map(|(_, run)| run)
                .filter(|run| run.term == end.term.0 && run.last >= end.index.0);
            // If no node can read the entry `end`, still look for it in this node's log and in the
            // snapshots.
            let first = run.map_or(end.index, |run| Index(run.first));
            let route = |snapshot, prev: LogId| {
                let term_ends = term_ends
                    .iter()
                    .chain([&end])
                    .filter(|end| **end != prev)
                    .copied()
                    .collect();
                RepairRoute {
                    snapshot,
                    prev,
                    term_ends,
                }
            };
            if let Some(prev) = own.last_shared_entry(first, end) {
                return Some(route(None, prev));
            }
            // Remember the first usable snapshot as a fallback, but keep searching, because entries
            // usually cost less than a snapshot.
            let is_here = |file: &&SnapshotFile| {
                let LogId { index, term } = file.last;
                term == end.term && (first..=end.index).contains(&index) && index > own.commit.index
            };
            if from_snapshot.is_none() {
                let newest = self.usable_snapshots().rev().find(is_here);
                from_snapshot = newest.map(|file| route(Some(*file), file.last));
            }
            let Some(run) = run else {
                break;
            };
            term_ends.push(end);
            end = EntrySpan::of_run(run).root;
        }
        from_snapshot
    }
}

/// The last entry that each span has on the *trunk*, the branch with the highest entry, in
/// descending order. Where a gap hides an entry's predecessor, the highest entry that fits is
/// assumed.
fn span_ends_on_trunk(spans: &[EntrySpan]) -> impl Iterator<Item = LogId> {
    let mut reached = None;
    spans.iter().filter_map(move |span| {
        let end = span.last_up_to(reached.unwrap_or(span.last))?;
        reached = Some(span.root);
        Some(end)
    })
}
