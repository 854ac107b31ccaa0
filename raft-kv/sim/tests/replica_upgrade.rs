//! The cluster version in clusters with two releases.

use raft_core::{ChangeStep, MemberRole, MembershipChange};
use raft_node_replica::{Fatal, NotApplied};

use crate::replica_harness::{ELECTION_TICKS, World};

const SETTLE_TICKS: u32 = 20 * ELECTION_TICKS;

/// Returns a cluster of three nodes that support these versions.
fn cluster_supporting(version_max: [u16; 3]) -> World {
    let mut world = World::new(3);
    world.version_max = (1..).zip(version_max).collect();
    world.start_all();
    world.elect();
    world.run(SETTLE_TICKS);
    world
}

fn wait_for_leader(world: &mut World) -> u64 {
    for _ in 0..SETTLE_TICKS {
        if let Some(leader) = world.leader() {
            return leader;
        }
        world.run(1);
    }
    panic!("nobody leads");
}

/// A node loses power, and starts with a release that supports this version.
fn restart(world: &mut World, node: u64, version_max: u16) {
    world.crash(node);
    world.version_max.insert(node, version_max);
    world.start(node);
    world.run(SETTLE_TICKS);
}

fn versions(world: &World) -> Vec<u16> {
    let nodes = world.nodes().into_iter().filter(|node| world.is_up(*node));
    nodes
        .map(|node| world.replica(node).cluster_version())
        .collect()
}

fn move_leadership(world: &mut World, node: u64) {
    for _ in 0..10 {
        let now = wait_for_leader(world);
        if now == node {
            return;
        }
        let to = Some(raft_core::NodeId(node));
        let _ = world.replica_mut(now).transfer_leadership(to);
        world.run(SETTLE_TICKS);
    }
    panic!("node {node} does not come to lead");
}

#[test]
fn new_cluster_gets_the_newest_version_that_all_initial_members_support() {
    assert_eq!(versions(&cluster_supporting([1, 1, 1])), [1, 1, 1]);
    assert_eq!(versions(&cluster_supporting([2, 2, 2])), [2, 2, 2]);
    assert_eq!(versions(&cluster_supporting([3, 2, 3])), [2, 2, 2]);
}

/// In a rolling upgrade, an entry of the new release must not be written while an old node would
/// skip it or stop at it.
#[test]
fn node_with_an_old_release_blocks_the_version_upgrade_and_is_reported() {
    let mut world = cluster_supporting([2, 2, 1]);
    move_leadership(&mut world, 1);
    world.run(SETTLE_TICKS);
    assert_eq!(versions(&world), [1, 1, 1]);
    let why = world.replica(1).upgrade_blocker().unwrap();
    assert_eq!(
        why,
        "node 3 runs release 1.0, which supports up to cluster version 1"
    );
    restart(&mut world, 3, 2);
    assert_eq!(versions(&world), [2, 2, 2]);
    assert_eq!(world.replica(1).upgrade_blocker(), None);
    let leader = wait_for_leader(&mut world);
    world.write(leader, 3);
    world.run(SETTLE_TICKS);
    world.assert_invariants();
}

/// A silent node may come back with another release.
#[test]
fn unresponsive_node_blocks_the_cluster_version_upgrade() {
    let mut world = cluster_supporting([1, 2, 2]);
    move_leadership(&mut world, 2);
    world.crash(3);
    world.run(SETTLE_TICKS);
    restart(&mut world, 1, 2);
    assert_eq!(versions(&world), [1, 1]);
    let leader = wait_for_leader(&mut world);
    let why = world.replica(leader).upgrade_blocker();
    assert_eq!(why.as_deref(), Some("node 3 does not answer"));
    world.start(3);
    world.run(SETTLE_TICKS);
    assert_eq!(versions(&world), [2, 2, 2]);
}

/// The node supported the new version before, but is downgraded after the cluster version was
/// upgraded.
#[test]
fn a_downgraded_node_stops_before_the_new_version_until_it_is_upgraded() {
    let mut world = cluster_supporting([2, 2, 2]);
    let leader = wait_for_leader(&mut world);
    let other = world
        .nodes()
        .into_iter()
        .find(|node| *node != leader)
        .unwrap();
    restart(&mut world, other, 1);
    assert!(!world.is_up(other), "it goes on");
    let fatal = world.hosts[&other].fatal.as_ref();
    assert!(matches!(fatal, Some(Fatal::Apply { .. })), "{fatal:?}");
    restart(&mut world, other, 2);
    world.write(leader, 3);
    world.run(SETTLE_TICKS);
    assert_eq!(versions(&world), [2, 2, 2]);
    world.assert_invariants();
}

#[test]
fn a_node_that_does_not_support_the_version_is_not_added() {
    let mut world = cluster_supporting([2, 2, 2]);
    world.version_max.insert(4, 1);
    let joiner = world.join(4);
    let leader = wait_for_leader(&mut world);
    let replica = world.replica_mut(leader);
    let seen = replica.status().unwrap().membership_at;
    let add = MembershipChange::of(ChangeStep::add(
        joiner,
        "host4:1".into(),
        MemberRole::Promotable,
    ));
    let rejected = replica.change_membership(add.clone(), seen);
    let Err(NotApplied::Rejected(why)) = rejected else {
        panic!("{rejected:?}");
    };
    assert!(why.contains("2 is in force; start 2.0"), "{why}");
    // With a newer release, it is added.
    world.crash(4);
    world.version_max.insert(4, 2);
    world.start(4);
    let newer = world.replica(4).identity();
    let release = world.replica(4).release().clone();
    let replica = world.replica_mut(leader);
    replica.record_peer_release(newer.member, newer.boot, release);
    let add = MembershipChange::of(ChangeStep::add(
        newer.member,
        "host4:1".into(),
        MemberRole::Promotable,
    ));
    replica.change_membership(add, seen).unwrap();
    world.run(SETTLE_TICKS);
    assert_eq!(versions(&world), [2, 2, 2, 2]);
    world.assert_invariants();
}

/// A leader with the new release upgrades the cluster version, even if a leader with the old
/// release came before. The old one never does.
#[test]
fn cluster_version_is_upgraded_at_the_end_of_a_rolling_upgrade() {
    let mut world = cluster_supporting([1, 1, 1]);
    for node in 1..=3 {
        move_leadership(&mut world, node);
        assert_eq!(versions(&world), [1, 1, 1], "before node {node}");
        restart(&mut world, node, 2);
    }
    assert_eq!(versions(&world), [2, 2, 2]);
    world.assert_invariants();
}
