//! When a node serves stale reads: after a start, as a new member, and after its removal.

use raft_core::{ChangeStep, MemberId, MemberRole, MembershipChange};
use raft_node_replica::Freshness;

use crate::replica_harness::{ELECTION_TICKS, Response, World};

const SETTLE_TICKS: u32 = 20 * ELECTION_TICKS;
/// The number of commands that a cluster has at first.
const COMMANDS: usize = 30;

/// Three nodes that have applied all commands. Returns the leader and a follower, too.
fn cluster_with_commands() -> (World, u64, u64) {
    let mut world = World::new(3);
    world.start_all();
    let leader = world.elect();
    write(&mut world, leader, COMMANDS);
    (world, leader, 1 + leader % 3)
}

fn write(world: &mut World, leader: u64, count: usize) {
    for _ in 0..count {
        world.write(leader, 1);
        world.run(1);
    }
    world.run(ELECTION_TICKS);
}

fn change_membership(world: &mut World, step: ChangeStep) {
    let leader = world.replica_mut(world.leader().unwrap());
    let seen = leader.status().unwrap().membership_at;
    let change = leader.change_membership(MembershipChange::of(step), seen);
    change.unwrap();
}

fn add_learner(world: &mut World, member: MemberId) {
    let address = format!("host{}:1", member.node).into();
    change_membership(world, ChangeStep::add(member, address, MemberRole::Learner));
}

/// Sends a stale read after each message, for a long time. Returns the numbers of commands that the
/// reads have returned, without repetitions.
fn stale_read_results(world: &mut World, node: u64) -> Vec<usize> {
    let mut reads = Vec::new();
    for _ in 0..SETTLE_TICKS {
        loop {
            reads.push(world.read(node, Freshness::Stale, 0));
            if !world.deliver_next() {
                break;
            }
        }
        world.tick();
    }

    let count = |read| match world.response_to(read) {
        Some(Response::Read(count)) => Some(*count),
        _ => None,
    };
    let mut counts: Vec<usize> = reads.into_iter().filter_map(count).collect();
    counts.dedup();
    counts
}

#[test]
fn restarted_node_serves_no_stale_read_until_it_has_caught_up() {
    let (mut world, leader, follower) = cluster_with_commands();
    world.crash(follower);
    write(&mut world, leader, 10);

    world.start(follower);
    assert_eq!(stale_read_results(&mut world, follower), [COMMANDS + 10]);
}

/// At first, not even the new leader knows that the last command is committed.
#[test]
fn stale_reads_after_a_cluster_restart_see_all_committed_commands() {
    for node in 1..=3 {
        let (mut world, ..) = cluster_with_commands();
        (1..=3).for_each(|node| world.crash(node));

        world.start_all();
        assert_eq!(stale_read_results(&mut world, node), [COMMANDS]);
    }
}

/// No later write has recorded on its disk that the last command is committed.
#[test]
fn node_that_restarts_without_a_leader_serves_no_stale_read() {
    let (mut world, _, follower) = cluster_with_commands();
    (1..=3).for_each(|node| world.crash(node));

    world.start(follower);
    assert_eq!(stale_read_results(&mut world, follower), [0; 0]);
}

#[test]
fn node_that_has_caught_up_serves_stale_reads_after_quorum_loss() {
    let (mut world, _, follower) = cluster_with_commands();
    for node in (1..=3).filter(|node| *node != follower) {
        world.crash(node);
    }

    assert_eq!(stale_read_results(&mut world, follower), [COMMANDS]);
}

#[test]
fn restarted_node_with_heartbeats_but_no_entries_serves_no_stale_read() {
    let (mut world, leader, follower) = cluster_with_commands();
    world.crash(follower);
    write(&mut world, leader, 1);

    world.without_appends.insert(follower);
    world.start(follower);
    assert_eq!(stale_read_results(&mut world, follower), [0; 0]);
}

#[test]
fn new_node_serves_no_stale_read_until_it_has_the_state() {
    let (mut world, ..) = cluster_with_commands();
    let new = world.join(4);
    add_learner(&mut world, new);

    // Node 4 loses the leader when it has a part of the state.
    while world.replica(4).backend().machine.0.is_empty() {
        if !world.deliver_next() {
            world.tick();
        }
    }
    world.isolate(4);
    assert_eq!(stale_read_results(&mut world, 4), [0; 0]);

    world.heal();
    assert_eq!(stale_read_results(&mut world, 4), [COMMANDS]);
}

#[test]
fn removed_node_serves_no_stale_read_until_it_is_added_again() {
    for is_leader in [false, true] {
        let (mut world, leader, follower) = cluster_with_commands();
        let node = if is_leader { leader } else { follower };
        let member = world.replica(node).identity().member;
        change_membership(&mut world, ChangeStep::Remove(member));
        world.run(SETTLE_TICKS);
        assert_eq!(stale_read_results(&mut world, node), [0; 0]);

        let leader = world.leader().unwrap();
        write(&mut world, leader, 10);
        add_learner(&mut world, member);
        assert_eq!(stale_read_results(&mut world, node), [COMMANDS + 10]);
    }
}
