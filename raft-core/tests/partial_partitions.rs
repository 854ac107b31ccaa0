//! Partial partitions, in which only some nodes can reach each other.
//!
//! If a node can exchange messages with a majority, the cluster must elect a leader, keep it, and
//! commit. It must also keep the leader when the network heals (thesis §4.2.3, §6.2, §9.6). The
//! first part needs CheckQuorum, and the second one needs pre-votes.

use crate::harness::{Cluster, short_timeouts};
use raft_core::Outcome;

/// The working links between five nodes: two-way links, and one-way links.
struct Topology {
    name: &'static str,
    two_way: &'static [(u64, u64)],
    one_way: &'static [(u64, u64)],
}

const ALL_LINKS: &[(u64, u64)] = &[
    (1, 2),
    (1, 3),
    (1, 4),
    (1, 5),
    (2, 3),
    (2, 4),
    (2, 5),
    (3, 4),
    (3, 5),
    (4, 5),
];

const TOPOLOGIES: [Topology; 7] = [
    Topology {
        name: "whole",
        two_way: ALL_LINKS,
        one_way: &[],
    },
    Topology {
        name: "a bridge: 3 hears both halves, which do not hear each other",
        two_way: &[(1, 2), (1, 3), (2, 3), (3, 4), (3, 5), (4, 5)],
        one_way: &[],
    },
    Topology {
        name: "a star: all hear 3 alone",
        two_way: &[(1, 3), (2, 3), (3, 4), (3, 5)],
        one_way: &[],
    },
    Topology {
        name: "a chain",
        two_way: &[(1, 2), (2, 3), (3, 4), (4, 5)],
        one_way: &[],
    },
    Topology {
        name: "a ring",
        two_way: &[(1, 2), (2, 3), (3, 4), (4, 5), (1, 5)],
        one_way: &[],
    },
    Topology {
        name: "1 is heard, and hears nobody",
        two_way: &[(2, 3), (2, 4), (2, 5), (3, 4), (3, 5), (4, 5)],
        one_way: &[(1, 2), (1, 3), (1, 4), (1, 5)],
    },
    Topology {
        name: "1 hears, and nobody hears it",
        two_way: &[(2, 3), (2, 4), (2, 5), (3, 4), (3, 5), (4, 5)],
        one_way: &[(2, 1), (3, 1), (4, 1), (5, 1)],
    },
];

fn apply_topology(cluster: &mut Cluster, topology: &Topology) {
    for from in 1..=5 {
        for to in (1..=5).filter(|&to| to != from) {
            let both = topology.two_way.contains(&(from.min(to), from.max(to)));
            if !both && !topology.one_way.contains(&(from, to)) {
                cluster.cut_links.insert((from, to));
            }
        }
    }
}

/// Whether the cluster can commit a command.
fn can_commit(cluster: &mut Cluster) -> bool {
    for id in cluster.ids() {
        let Ok(proposals) = cluster.propose(id, &["x"]) else {
            continue;
        };
        cluster.run(8);
        if matches!(
            cluster.nodes[&id].outcomes.get(&proposals[0]),
            Some(Outcome::Committed(_))
        ) {
            return true;
        }
    }
    false
}

/// Elects `leader`, cuts the links, and checks that a leader appears, commits, and stays.
fn check(seed: u64, topology: &Topology, leader: u64) {
    let mut cluster = Cluster::bootstrap_voters(short_timeouts(seed), 5).without_trace();
    let first = cluster.run_until_leader();
    if first != leader {
        cluster.transfer(first, Some(leader)).unwrap();
    }
    cluster.run(12);
    assert_eq!(cluster.leader(), Some(leader));

    apply_topology(&mut cluster, topology);
    cluster.run(150);
    assert!(can_commit(&mut cluster), "nothing is committed");
    let elections = cluster.checker.elections;
    cluster.run(300);
    assert!(can_commit(&mut cluster), "nothing is committed later");
    cluster.cut_links.clear();
    cluster.run(100);
    assert!(can_commit(&mut cluster), "nothing is committed in the end");
    let more = cluster.checker.elections - elections;
    assert_eq!(more, 0, "{more} more leaders in 40 timeouts");
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn connected_majority_elects_and_keeps_a_leader() {
    for seed in xtask_testing::seeds(0..2) {
        for topology in &TOPOLOGIES {
            for leader in 1..=5 {
                println!("led by n{leader}, then {}", topology.name);
                check(seed, topology, leader);
            }
        }
    }
}
