//! Compares the routes of a repair with an oracle that knows all logs as they were.

use raft_core::{LogId, NodeId};
use raft_kv::node::replica::repair::route::{Inventories, OwnLog, Route};
use raft_kv::wire::{EntryRun, Inventory, ListedSnapshot};

/// The terms of the entries in all longest logs. Three leaders have replaced each other's entries.
const BRANCHES: [[u64; 4]; 3] = [[1, 1, 1, 1], [1, 1, 2, 2], [1, 1, 2, 3]];

/// What a node finds of a log, if the bits of `readable` say which entries it can read.
fn inventory(log: &[u64], readable: usize) -> Inventory {
    let is_readable = |at: usize| readable >> at & 1 == 1;
    let run = |at: usize| EntryRun {
        term: log[at],
        first: at as u64 + 1,
        last: at as u64 + 1,
        term_before: match at.checked_sub(1) {
            Some(before) => is_readable(before).then(|| log[before]),
            None => Some(0),
        },
    };
    Inventory {
        runs: (0..log.len())
            .filter(|at| is_readable(*at))
            .map(run)
            .collect(),
        snapshots: Vec::new(),
    }
}

fn combined(nodes: &[&Inventory]) -> Inventories {
    let numbered = (1..).map(NodeId).zip(nodes.iter().copied().cloned());
    Inventories::of(&numbered.collect())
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
fn terms_of(route: &Route) -> Vec<u64> {
    let mut terms = Vec::new();
    for end in route.ends.iter().rev() {
        terms.resize(end.index.0 as usize, end.term.0);
    }
    terms
}

/// The most up-to-date log of which each entry is readable. The first entry of a term counts only
/// on a node that can read the entry before it too.
fn best_log(nodes: &[&Inventory]) -> Vec<u64> {
    let is_known = |log: &[u64], at: usize| {
        let mut runs = nodes.iter().flat_map(|node| &node.runs);
        runs.any(|run| {
            let follows =
                run.term_before.is_some() || log.get(at.wrapping_sub(1)) == Some(&log[at]);
            (run.first, run.term) == (at as u64 + 1, log[at]) && follows
        })
    };
    let starts = BRANCHES.iter().map(|log| {
        let length = (0..log.len()).take_while(|at| is_known(log, *at)).count();
        log[..length].to_vec()
    });
    starts
        .max_by_key(|log| (log.last().copied(), log.len()))
        .unwrap()
}

#[test]
fn three_nodes_with_four_entries_recover_whatever_can_be_recovered() {
    // An entry that a node never had looks like one that it cannot read.
    let states = BRANCHES
        .iter()
        .flat_map(|log| (0..16).map(|readable| inventory(log, readable)));
    let (states, mut lengths): (Vec<_>, _) = (states.collect(), [0; 5]);
    for a in 0..states.len() {
        for b in a..states.len() {
            for c in b..states.len() {
                let nodes = [&states[a], &states[b], &states[c]];
                let route = combined(&nodes).best_route(&OwnLog::EMPTY);
                let found = route.as_ref().map(terms_of).unwrap_or_default();
                assert_eq!(found, best_log(&nodes), "{nodes:?}");
                lengths[found.len()] += 1;
            }
        }
    }
    assert!(lengths.iter().all(|count| *count > 100), "{lengths:?}");
}

#[test]
fn a_snapshot_is_used_only_where_the_entries_continue_it() {
    let route = |snapshots: &[(u64, u64)], readable| {
        let node = Inventory {
            snapshots: snapshots
                .iter()
                .map(|&(index, term)| snapshot(index, term, 0))
                .collect(),
            ..inventory(&BRANCHES[1], readable)
        };
        let route = combined(&[&node]).best_route(&OwnLog::EMPTY).unwrap();
        (route.snapshot.map(|file| file.last), route.ends)
    };
    let (second, third, fourth) = (LogId::new(2, 1), LogId::new(3, 2), LogId::new(4, 2));
    assert_eq!(
        route(&[(2, 1), (3, 2)], 0b1110),
        (Some(third), vec![fourth])
    );
    assert_eq!(route(&[(3, 2)], 0b1000), (Some(third), vec![fourth]));
    // Nobody knows which entry was before the third.
    assert_eq!(route(&[(2, 1)], 0b1100), (Some(second), vec![]));
    assert_eq!(route(&[(3, 2)], 0b1111), (None, vec![fourth, second]));
}

#[test]
fn different_files_for_the_same_entry_are_never_mixed() {
    let [first, second] = [1, 2].map(|checksum| Inventory {
        runs: Vec::new(),
        snapshots: vec![snapshot(3, 2, checksum)],
    });
    let mut all = combined(&[&first, &second, &Inventory::default()]);
    for sources in [[false, true, true], [true, false, true]] {
        let file = all.best_route(&OwnLog::EMPTY).unwrap().snapshot.unwrap();
        assert_eq!(
            [1, 2, 3].map(|node| !all.has_other_file(NodeId(node), file)),
            sources
        );
        all.exclude(file);
    }
    assert_eq!(all.best_route(&OwnLog::EMPTY), None);
}
