//! What a driver gets with the default settings, and without any optional call.

use raft_core::{Config, Index};

use crate::harness::Cluster;

/// Starts three nodes, and returns them with their leader and its two followers.
fn cluster_with_defaults(seed: u64) -> (Cluster, u64, [u64; 2]) {
    let mut cluster = Cluster::bootstrap_voters(Config::new(seed), 3).without_trace();
    // The harness turns the survey off.
    cluster.config = Config::new(seed);
    let leader = cluster.run_until_leader();
    cluster.run(20);
    (cluster, leader, [leader % 3 + 1, (leader + 1) % 3 + 1])
}

fn write(cluster: &mut Cluster, leader: u64) -> Index {
    let entries = cluster.propose(leader, &["x"]).unwrap();
    cluster.deliver_all();
    entries[0].index
}

#[test]
fn followers_apply_a_lone_write_within_a_tick() {
    let (mut cluster, leader, followers) = cluster_with_defaults(1);
    for _ in 0..20 {
        let index = write(&mut cluster, leader);
        assert_eq!(cluster.raft(leader).ticks_until_deadline(), 1);

        cluster.run(1);
        for follower in followers {
            assert_eq!(cluster.raft(follower).status().applied, index);
        }
        assert_eq!(cluster.raft(leader).ticks_until_deadline(), 10);
    }
}

/// Restarts a follower beside a dead voter, and counts the ticks until the next commit.
fn pause_ticks(seed: u64) -> u32 {
    let (mut cluster, leader, [dead, restarted]) = cluster_with_defaults(seed);
    cluster.crash(dead, 0);
    cluster.crash(restarted, 0);
    cluster.start(restarted);
    let index = write(&mut cluster, leader);

    let mut ticks = 0;
    while cluster.raft(leader).commit() < index {
        cluster.tick(leader, 1);
        cluster.tick(restarted, 1);
        cluster.deliver_all();
        ticks += 1;
        assert!(ticks < 1000, "seed {seed}: nothing is committed");
    }
    ticks
}

#[test]
fn a_restart_beside_a_dead_voter_usually_pauses_writes_for_at_most_two_seconds() {
    let mut pauses: Vec<u32> = (0..21).map(pause_ticks).collect();
    pauses.sort_unstable();
    assert!(pauses[10] <= 200 && pauses[20] <= 320, "{pauses:?}");
}

/// The voter with the entry may need almost two election timeouts to campaign. A survey that gave
/// up on it after one would elect the voter without the entry.
#[test]
fn a_rollback_loses_nothing_if_all_nodes_restart_together() {
    for seed in xtask_testing::seeds(0..30) {
        let (mut cluster, leader, [behind, rolled_back]) = cluster_with_defaults(seed);
        cluster.crash(behind, 0);
        let copy = cluster.copy_disk(rolled_back);
        let index = write(&mut cluster, leader);
        assert_eq!(cluster.raft(leader).commit(), index);

        cluster.crash(leader, 0);
        cluster.crash(rolled_back, 0);
        cluster.roll_back(rolled_back, copy);
        for id in cluster.ids() {
            cluster.start(id);
        }
        assert_eq!(cluster.run_until_leader(), leader);
    }
}
