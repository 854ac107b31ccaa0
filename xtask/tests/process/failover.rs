//! Nodes are killed under load. Every acknowledged write survives, none is applied twice, and
//! writes continue.

use fastrand::Rng;
use xtask::writers::Writers;

use crate::harness::{TestCluster, WAIT_TIMEOUT, started};

/// Waits until a restarted node has applied all entries that are committed now.
fn wait_caught_up(cluster: &TestCluster, id: u8) {
    let commit = cluster.commit_index();
    cluster.wait_for_row(id, "it to catch up", |row| {
        row["applied"].as_u64() >= Some(commit)
    });
}

/// A write that a client retries at the next leader must not be applied twice.
#[test]
fn writes_survive_killed_leaders() {
    let mut cluster = started(3);
    let writers = Writers::start(&cluster.client(), "leader-", 4).unwrap();
    for seed in xtask_testing::seeds(0..3) {
        writers
            .wait_acknowledged(Rng::with_seed(seed).u64(20..=200), WAIT_TIMEOUT)
            .unwrap();
        let leader = cluster.leader();
        cluster.kill(leader);
        writers.wait_acknowledged(20, WAIT_TIMEOUT).unwrap();
        cluster.start(leader).unwrap();
        wait_caught_up(&cluster, leader);
        cluster.ensure_no_unexpected_exit().unwrap();
    }
    assert!(writers.check(&cluster.client()).unwrap().acknowledged >= 40);
}

#[test]
fn writes_survive_a_kill_of_all_nodes() {
    let mut cluster = started(3);
    let writers = Writers::start(&cluster.client(), "all-", 4).unwrap();
    for seed in xtask_testing::seeds(0..2) {
        writers
            .wait_acknowledged(Rng::with_seed(seed).u64(20..=200), WAIT_TIMEOUT)
            .unwrap();
        (1..=3).for_each(|id| cluster.kill(id));
        cluster.start_all().unwrap();
        writers.wait_acknowledged(20, WAIT_TIMEOUT).unwrap();
        (1..=3).for_each(|id| wait_caught_up(&cluster, id));
        cluster.ensure_no_unexpected_exit().unwrap();
    }
    assert!(writers.check(&cluster.client()).unwrap().acknowledged >= 40);
}

#[test]
fn a_restarted_node_catches_up() {
    let mut cluster = started(3);
    let writers = Writers::start(&cluster.client(), "lag-", 2).unwrap();
    writers.wait_acknowledged(20, WAIT_TIMEOUT).unwrap();
    let leader = cluster.leader();
    let behind = leader % 3 + 1;
    cluster.kill(behind);
    let target = cluster.commit_index() + 5000;
    while cluster.commit_index() < target {
        // The benchmark fails if the machine stalls for the whole second.
        let bench = ["bench", "--seconds", "1", "--warm-up", "0"];
        cluster.client().run(&bench).unwrap();
    }
    cluster.start(behind).unwrap();
    wait_caught_up(&cluster, behind);
    // Now no write can be acknowledged without the node that was behind.
    cluster.kill(leader);
    writers.wait_acknowledged(20, WAIT_TIMEOUT).unwrap();
    cluster.ensure_no_unexpected_exit().unwrap();
    writers.check(&cluster.client()).unwrap();
}
