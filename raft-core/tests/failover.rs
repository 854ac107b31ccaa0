//! Measures how many ticks a cluster has no leader after its leader died. `-- --nocapture` prints
//! the distribution.

use std::collections::BTreeMap;

use crate::harness::Cluster;
use crate::random_faults::Rng;
use crate::slow_links::SlowNetwork;
use raft_core::{Config, Raft, health};

/// The default election timeout, in ticks.
const TIMEOUT: u64 = 100;

/// How the followers notice that the leader died.
#[derive(Clone, Copy, Debug)]
enum FailureDetection {
    /// They hear nothing for an election timeout.
    Silence,
    /// Their drivers see its connections end.
    Disconnect,
}

/// Elects a leader, kills it, and counts the ticks until the next one leads. With `unequal` logs,
/// each follower has one entry more than the one before it.
fn ticks_without_leader(seed: u64, nodes: u64, unequal: bool, detection: FailureDetection) -> u64 {
    let mut network = SlowNetwork::new(Cluster::bootstrap_voters(Config::new(seed), nodes), 1);
    network.elect();
    // The leader may die at any time between two heartbeats.
    network.steps(50 + seed % 10);
    let leader = network.leader();
    let mut followers = network.cluster.ids();
    followers.retain(|&id| id != leader);
    let first = seed as usize % followers.len();
    followers.rotate_left(first);
    if unequal {
        for &follower in &followers {
            network.cluster.cut_links.insert((leader, follower));
            network.cluster.propose(leader, &["x"]).unwrap();
            network.steps(2);
        }
    }
    network.cluster.crash(leader, 0);
    let died_at = network.now;
    // The last messages of the leader arrive before its connections end.
    network.step();
    if let FailureDetection::Disconnect = detection {
        let heartbeat = network.cluster.config.heartbeat_ticks;
        for &follower in &followers {
            network
                .cluster
                .raft(follower)
                .leader_presumed_dead(heartbeat);
        }
    }
    network.elect();
    network.now - died_at
}

/// The longest failover time of 30 runs, in ticks.
fn longest_failover_ticks(nodes: u64, unequal: bool, detection: FailureDetection) -> u64 {
    let run = |seed| ticks_without_leader(seed, nodes, unequal, detection);
    let mut ticks: Vec<u64> = (0..30).map(run).collect();
    ticks.sort_unstable();
    let percentile = |percent: usize| ticks[(ticks.len() - 1) * percent / 100];
    let mean = ticks.iter().sum::<u64>() / ticks.len() as u64;
    println!(
        "{nodes} nodes, unequal logs: {unequal}, {detection:?}: mean {mean}, median {}, 90 % {}, 99 % {}, longest {}",
        percentile(50),
        percentile(90),
        percentile(99),
        percentile(100)
    );
    percentile(100)
}

/// The first node to campaign is rejected by those that heard the leader a moment ago. If only that
/// node has the log to win, it must not wait for another election timeout.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn failover_with_unequal_logs_needs_no_second_election_timeout() {
    for nodes in [3, 5] {
        assert!(longest_failover_ticks(nodes, true, FailureDetection::Disconnect) < TIMEOUT / 2);
        assert!(longest_failover_ticks(nodes, true, FailureDetection::Silence) < 2 * TIMEOUT + 10);
    }
}

/// After a silence, followers with equal logs may campaign at the same moment and split the votes.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn failover_after_a_split_vote_needs_no_second_election_timeout() {
    for nodes in [3, 5] {
        assert!(longest_failover_ticks(nodes, false, FailureDetection::Disconnect) < TIMEOUT / 5);
        assert!(longest_failover_ticks(nodes, false, FailureDetection::Silence) < 3 * TIMEOUT);
    }
}

/// A disk that needs one to two election timeouts for each write. It writes everything that waits
/// at once.
#[derive(Default)]
struct SlowDisk {
    /// The number of jobs in the present write.
    writing: usize,
    done_at: u64,
}

impl SlowDisk {
    fn step(&mut self, network: &mut SlowNetwork, node: u64, rng: &mut Rng) {
        if network.now < self.done_at {
            return;
        }
        network.cluster.complete_writes(node, self.writing);
        self.writing = network.cluster.nodes[&node].pending_writes.len();
        if self.writing > 0 {
            self.done_at = network.now + TIMEOUT + rng.below(TIMEOUT);
        }
    }
}

/// Kills the leader and another one of five voters, while all disks are slow. Returns the ticks
/// until the next leader commits an entry.
fn ticks_with_slow_disks(seed: u64) -> u64 {
    let mut network = SlowNetwork::new(Cluster::bootstrap_voters(Config::new(seed), 5), 10);
    network.jitter = 5;
    network.elect();
    network.steps(50 + seed % 10);
    let leader = network.leader();
    let term = network.cluster.raft(leader).term();
    network.cluster.crash(leader, 0);
    network.cluster.crash(leader % 5 + 1, 0);
    let mut disks: BTreeMap<u64, SlowDisk> = BTreeMap::new();
    for node in network.cluster.ids() {
        if network.cluster.is_up(node) {
            network.cluster.node(node).holds_writes = true;
            disks.insert(node, SlowDisk::default());
        }
    }
    let died_at = network.now;
    let mut rng = Rng::new(seed);
    let commits =
        |raft: &Raft| raft.term() > term && raft.term_at(raft.commit()) == Some(raft.term());
    while !disks
        .keys()
        .any(|&node| commits(network.cluster.raft(node)))
    {
        network.step();
        for (&node, disk) in &mut disks {
            disk.step(&mut network, node, &mut rng);
        }
        assert!(network.now < died_at + 1000 * TIMEOUT, "no leader");
    }
    network.now - died_at
}

/// Two candidates must not depose each other again and again.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn elections_end_although_disks_are_slow() {
    let mut ticks: Vec<u64> = (0..100).map(ticks_with_slow_disks).collect();
    ticks.sort_unstable();
    let timeouts = |percent: usize| ticks[(ticks.len() - 1) * percent / 100] / TIMEOUT;
    println!(
        "election timeouts with slow disks: median {}, 90 % {}, longest {}",
        timeouts(50),
        timeouts(90),
        timeouts(100)
    );
    assert!(timeouts(50) <= 10 && timeouts(90) <= 20);
}

#[test]
fn the_first_election_after_a_crash_succeeds_at_any_round_trip_time() {
    for delay in [1, 5, 10, 15] {
        let mut network = SlowNetwork::new(Cluster::bootstrap_voters(Config::new(1), 3), delay);
        network.elect();
        network.steps(TIMEOUT);
        let leader = network.leader();
        let term = network.cluster.raft(leader).term();
        network.cluster.crash(leader, 0);
        network.steps(delay + 1);

        let noticed_at = network.now;
        for follower in (1..=3).filter(|&id| id != leader) {
            network.cluster.raft(follower).leader_presumed_dead(30);
            health::leader_unreachable(network.cluster.raft(follower));
        }
        network.elect();

        // One round trip for the pre-votes, and one for the votes.
        assert_eq!(network.now - noticed_at, 1 + 4 * delay);
        let successor = network.leader();
        assert_eq!(network.cluster.raft(successor).term().0, term.0 + 1);
    }
}
