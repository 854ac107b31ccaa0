//! Compares the routes of a repair with an oracle that knows all logs from before the corruption.

use raft_core::{LogId, NodeId, Term};
use raft_node_replica::repair_route::{Inventories, LocalLog, RepairRoute};
use raft_node_replica::wire::{EntryRun, Inventory, ListedSnapshot};

/// The terms of the entries in all longest logs. Three leaders have replaced each other's entries.
const BRANCHES: [[u64; 4]; 3] = [[1, 1, 1, 1], [1, 1, 2, 2], [1, 1, 2, 3]];

/// The inventory of a log, where the bits of `readable` say which entries are intact.
fn inventory(log: &[u64], readable: usize) -> Inventory {
    let is_readable = |at: usize| readable >> at & 1 == 1;
    let run = |at: usize| EntryRun {
        term: log[at],
        first: at as u64 + 1,
        last: at as u64 + 1,
        term_before: Some(log[..at].last().copied().unwrap_or(0)).filter(|term| *term != log[at]),
    };
    Inventory {
        runs: (0..log.len())
            .filter(|at| is_readable(*at))
            .map(run)
            .collect(),
        snapshots: Vec::new(),
    }
}

fn merged_inventories(nodes: &[&Inventory]) -> Inventories {
    let numbered = (1..).map(NodeId).zip(nodes.iter().copied().cloned());
    Inventories::merge(&numbered.collect())
}

fn snapshot(index: u64, term: u64, checksum: u32) -> ListedSnapshot {
    ListedSnapshot {
        index,
        term,
        bytes: 600,
        checksum,
    }
}

/// The terms of the entries that a route fetches.
fn terms_of(route: &RepairRoute) -> Vec<u64> {
    let mut terms = Vec::new();
    for end in route.term_ends.iter().rev() {
        terms.resize(end.index.0 as usize, end.term.0);
    }
    terms
}

fn is_readable(nodes: &[&Inventory], at: usize, term: u64) -> bool {
    let mut runs = nodes.iter().flat_map(|node| &node.runs);
    runs.any(|run| (run.first, run.term) == (at as u64 + 1, term))
}

/// The longest readable prefix of each branch.
fn readable_logs(nodes: &[&Inventory]) -> [&'static [u64]; 3] {
    BRANCHES.each_ref().map(|log| {
        let readable = (0..log.len()).take_while(|at| is_readable(nodes, *at, log[*at]));
        &log[..readable.count()]
    })
}

fn last_of(log: &[u64]) -> LogId {
    LogId::new(log.len() as u64, log.last().copied().unwrap_or(0))
}

/// Whether a log may be committed, with its last entry: no readable entry of a later term
/// contradicts it.
fn may_be_committed(nodes: &[&Inventory], log: &[u64]) -> bool {
    let others = BRANCHES.iter().filter(|other| !other.starts_with(log));
    let mut entries = others.flat_map(|other| other.iter().enumerate());
    !entries.any(|(at, term)| Some(term) > log.last() && is_readable(nodes, at, *term))
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn route_matches_the_oracle_for_all_three_node_logs_of_four_entries() {
    // An entry that a node never had looks like one that it cannot read.
    let states: Vec<_> = BRANCHES
        .iter()
        .flat_map(|log| (0..16).map(|readable| inventory(log, readable)))
        .collect();
    let mut lengths = [0; 5];
    for a in 0..states.len() {
        for b in a..states.len() {
            for c in b..states.len() {
                let nodes = [&states[a], &states[b], &states[c]];
                let all = merged_inventories(&nodes);
                let logs = readable_logs(&nodes);
                let route = |own| all.best_route(&own).as_ref().map(terms_of);

                let found = route(LocalLog::EMPTY).unwrap_or_default();
                assert!(logs.iter().any(|log| log.starts_with(&found)), "{nodes:?}");
                let starts = logs
                    .iter()
                    .flat_map(|log| (0..=log.len()).map(|n| &log[..n]));
                for start in starts.filter(|start| may_be_committed(&nodes, start)) {
                    assert!(found.starts_with(start), "{start:?} of {nodes:?}");
                }
                lengths[found.len()] += 1;

                // Nothing is known to be committed, so each claim that can end must end.
                let claim = logs.map(last_of).into_iter().max();
                let found = route(LocalLog {
                    claim,
                    ..LocalLog::EMPTY
                })
                .unwrap_or_default();
                assert_eq!(Some(last_of(&found)), claim, "{nodes:?}");
            }
        }
    }
    assert!(lengths.iter().all(|count| *count > 100), "{lengths:?}");
}

#[test]
fn route_uses_a_snapshot_only_if_entries_before_it_are_missing() {
    let route = |snapshots: &[(u64, u64)], readable| {
        let node = Inventory {
            snapshots: snapshots
                .iter()
                .map(|&(index, term)| snapshot(index, term, 0))
                .collect(),
            ..inventory(&BRANCHES[1], readable)
        };
        let route = merged_inventories(&[&node])
            .best_route(&LocalLog::EMPTY)
            .unwrap();
        (route.snapshot.map(|file| file.last), route.term_ends)
    };
    let second = LogId::new(2, 1);
    let third = LogId::new(3, 2);
    let fourth = LogId::new(4, 2);
    assert_eq!(
        route(&[(2, 1), (3, 2)], 0b1110),
        (Some(third), vec![fourth])
    );
    assert_eq!(route(&[(3, 2)], 0b1000), (Some(third), vec![fourth]));
    assert_eq!(route(&[(2, 1)], 0b1100), (Some(second), vec![fourth]));
    assert_eq!(route(&[(2, 1)], 0b1000), (Some(second), vec![]));
    assert_eq!(route(&[(3, 2)], 0b1111), (None, vec![fourth, second]));
}

#[test]
fn snapshot_files_for_the_same_entry_are_tried_one_after_the_other() {
    let [first, second] = [1, 2].map(|checksum| Inventory {
        runs: Vec::new(),
        snapshots: vec![snapshot(3, 2, checksum)],
    });
    let mut all = merged_inventories(&[&first, &second, &Inventory::default()]);
    for checksum in [2, 1] {
        let file = all.best_route(&LocalLog::EMPTY).unwrap().snapshot.unwrap();
        assert_eq!(file.checksum, checksum);
        all.exclude_snapshot(file);
    }
    assert_eq!(all.best_route(&LocalLog::EMPTY), None);
}

/// The last entry of the route for a log that is empty, and has a claim.
fn end_of_route(all: &Inventories, claim: LogId) -> Option<LogId> {
    let own = LocalLog {
        claim: Some(claim),
        ..LocalLog::EMPTY
    };
    all.best_route(&own).map(|route| route.last())
}

#[test]
fn repair_uses_overwritten_entries_only_to_reach_the_former_log_end() {
    // Entry 3 of term 2 is lost. It may never have been committed.
    let all = merged_inventories(&[
        &inventory(&BRANCHES[0], 0b1111),
        &inventory(&BRANCHES[1], 0b1000),
    ]);

    assert_eq!(end_of_route(&all, LogId::new(4, 2)), Some(LogId::new(2, 1)));
    assert_eq!(end_of_route(&all, LogId::new(2, 1)), Some(LogId::new(2, 1)));
    assert_eq!(end_of_route(&all, LogId::new(3, 1)), Some(LogId::new(4, 1)));
}

#[test]
fn route_avoids_a_log_branch_that_contradicts_a_snapshot() {
    // In the second case, the dead branch has the highest term (figure 8 of the paper).
    for (dead, (index, term)) in [([1, 1, 1, 1], (3, 2)), ([1, 1, 3, 4], (3, 2))] {
        let node = Inventory {
            snapshots: vec![snapshot(index, term, 0)],
            ..inventory(&dead, 0b1111)
        };
        let mut all = merged_inventories(&[&node]);
        let file = all.best_route(&LocalLog::EMPTY).unwrap().snapshot.unwrap();

        // A snapshot that nobody can read still proves what was committed.
        all.exclude_snapshot(file);
        assert_eq!(end_of_route(&all, last_of(&dead)), Some(LogId::new(2, 1)));
    }
}

#[test]
fn route_ignores_a_higher_term_branch_that_contradicts_a_committed_entry() {
    let all = merged_inventories(&[
        &inventory(&[1, 1, 2, 2], 0b1111),
        &inventory(&[1, 1, 3], 0b111),
    ]);
    let own = LocalLog {
        commit: LogId::new(3, 2),
        ..LocalLog::EMPTY
    };

    let route = all.best_route(&own).unwrap();
    assert_eq!(
        (route.prev, route.term_ends),
        (own.commit, vec![LogId::new(4, 2)])
    );
}

#[test]
fn node_in_an_earlier_term_fetches_only_entries_that_the_later_leader_kept() {
    let all = merged_inventories(&[
        &inventory(&BRANCHES[0], 0b1111),
        &inventory(&BRANCHES[1], 0b1111),
    ]);
    let own = LocalLog {
        term: Term(1),
        ..LocalLog::EMPTY
    };

    assert_eq!(all.best_route(&own).unwrap().term_ends, [LogId::new(2, 1)]);
}

#[test]
fn route_starts_at_the_last_entry_shared_with_the_local_log() {
    let all = merged_inventories(&[&inventory(&BRANCHES[2], 0b1111)]);
    let start = |ends: &[(u64, u64)]| {
        let own = LocalLog {
            commit: LogId::new(1, 1),
            term_ends: ends
                .iter()
                .map(|&(index, term)| LogId::new(index, term))
                .collect(),
            ..LocalLog::EMPTY
        };
        all.best_route(&own).map(|route| route.prev)
    };

    assert_eq!(start(&[]), Some(LogId::new(1, 1)));
    assert_eq!(start(&[(4, 1)]), Some(LogId::new(2, 1)));
    assert_eq!(start(&[(2, 1), (4, 2)]), Some(LogId::new(3, 2)));
    assert_eq!(start(&[(2, 1), (3, 2), (4, 3)]), None);
}

/// This takes minutes if the search from each term goes all the way back to the gap.
#[test]
fn repair_route_stops_at_a_missing_entry_in_a_log_with_many_terms() {
    let terms: Vec<u64> = (1..=60_000).collect();
    let run = |&term: &u64| EntryRun {
        term,
        first: term,
        last: term,
        term_before: Some(term - 1),
    };
    let node = Inventory {
        runs: terms.iter().filter(|&&term| term != 10).map(run).collect(),
        snapshots: Vec::new(),
    };

    let route = merged_inventories(&[&node])
        .best_route(&LocalLog::EMPTY)
        .unwrap();
    assert_eq!(terms_of(&route), terms[..9]);
}
