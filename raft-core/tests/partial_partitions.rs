//! Partial partitions, in which only some nodes can reach each other.
//!
//! If a node can exchange messages with a majority, the cluster must elect a leader, keep it, and
//! commit. It must also keep the leader when the network heals (thesis §4.2.3, §6.2, §9.6; F-P14,
//! F-P15, F-N1). The first part needs CheckQuorum, and the second one needs pre-votes.

use crate::harness::{Cluster, short_timeouts};
use raft_core::Outcome;

/// The working links between five nodes: two-way links, and one-way links.
struct Network {
    name: &'static str,
    both: &'static [(u64, u64)],
    one_way: &'static [(u64, u64)],
}

const ALL: &[(u64, u64)] = &[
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

const NETWORKS: [Network; 7] = [
    Network {
        name: "whole",
        both: ALL,
        one_way: &[],
    },
    Network {
        name: "a bridge: 3 hears both halves, which do not hear each other",
        both: &[(1, 2), (1, 3), (2, 3), (3, 4), (3, 5), (4, 5)],
        one_way: &[],
    },
    Network {
        name: "a star: all hear 3 alone",
        both: &[(1, 3), (2, 3), (3, 4), (3, 5)],
        one_way: &[],
    },
    Network {
        name: "a chain",
        both: &[(1, 2), (2, 3), (3, 4), (4, 5)],
        one_way: &[],
    },
    Network {
        name: "a ring",
        both: &[(1, 2), (2, 3), (3, 4), (4, 5), (1, 5)],
        one_way: &[],
    },
    Network {
        name: "1 is heard, and hears nobody",
        both: &[(2, 3), (2, 4), (2, 5), (3, 4), (3, 5), (4, 5)],
        one_way: &[(1, 2), (1, 3), (1, 4), (1, 5)],
    },
    Network {
        name: "1 hears, and nobody hears it",
        both: &[(2, 3), (2, 4), (2, 5), (3, 4), (3, 5), (4, 5)],
        one_way: &[(2, 1), (3, 1), (4, 1), (5, 1)],
    },
];

fn cut(cluster: &mut Cluster, network: &Network) {
    for from in 1..=5 {
        for to in (1..=5).filter(|&to| to != from) {
            let both = network.both.contains(&(from.min(to), from.max(to)));
            if !both && !network.one_way.contains(&(from, to)) {
                cluster.cut.insert((from, to));
            }
        }
    }
}

/// Whether the cluster can commit a command.
fn commits(cluster: &mut Cluster) -> bool {
    for id in cluster.ids() {
        let Ok(numbers) = cluster.propose(id, &["x"]) else {
            continue;
        };
        cluster.run(8);
        if matches!(
            cluster.nodes[&id].outcomes.get(&numbers[0]),
            Some(Outcome::Committed(_))
        ) {
            return true;
        }
    }
    false
}

/// Elects `leader`, cuts the links, and checks that a leader appears, commits, and stays.
fn check(seed: u64, network: &Network, leader: u64) {
    let mut cluster = Cluster::founded(short_timeouts(seed), 5).without_trace();
    let first = cluster.run_until_leader();
    if first != leader {
        cluster.transfer(first, Some(leader)).unwrap();
    }
    cluster.run(12);
    assert_eq!(cluster.leader(), Some(leader));

    cut(&mut cluster, network);
    cluster.run(150);
    assert!(commits(&mut cluster), "nothing is committed");
    let elections = cluster.checker.elections;
    cluster.run(300);
    assert!(commits(&mut cluster), "nothing is committed later");
    cluster.cut.clear();
    cluster.run(100);
    assert!(commits(&mut cluster), "nothing is committed in the end");
    let more = cluster.checker.elections - elections;
    assert_eq!(more, 0, "{more} more leaders in 40 timeouts");
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_healthy_majority_has_a_leader_and_keeps_it() {
    for seed in xtask_testing::seeds(0..2) {
        for network in &NETWORKS {
            for leader in 1..=5 {
                println!("led by n{leader}, then {}", network.name);
                check(seed, network, leader);
            }
        }
    }
}
