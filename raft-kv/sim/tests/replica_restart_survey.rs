//! How long a restarted node waits for a voter that is down.

use raft_core::repair::awaited_voters;

use crate::replica_harness::{ELECTION_TICKS, World};

const SURVEY_TICKS: u32 = 5 * ELECTION_TICKS;

/// Starts a cluster in which a follower has just died. Returns the running nodes, the leader first.
fn cluster_with_dead_voter(voters: u64) -> (World, Vec<u64>) {
    let mut world = World::new(voters);
    world.config.core.survey_timeout_ticks = Some(SURVEY_TICKS);
    world.start_all();
    let leader = world.elect();
    world.run(ELECTION_TICKS);

    let mut running: Vec<u64> = (1..=voters).collect();
    running.rotate_left(leader as usize - 1);
    world.crash(running.pop().unwrap());
    (world, running)
}

/// Restarts a node, and returns for how many whole election timeouts it asks the voters.
fn survey_timeouts(world: &mut World, node: u64) -> u32 {
    world.crash(node);
    world.start(node);

    let mut ticks = 0;
    while !awaited_voters(world.replica(node).raft().unwrap()).is_empty() {
        world.run(1);
        ticks += 1;
    }
    ticks / ELECTION_TICKS
}

#[test]
fn a_voter_that_has_long_been_dead_delays_a_restart_by_one_election_timeout() {
    for voters in [3, 5] {
        for restarted in [0, 1] {
            let (mut world, running) = cluster_with_dead_voter(voters);
            world.run(2 * SURVEY_TICKS);
            assert_eq!(survey_timeouts(&mut world, running[restarted]), 1);
        }
    }
}

#[test]
fn restart_survey_waits_its_whole_timeout_for_a_voter_that_just_died() {
    let (mut world, running) = cluster_with_dead_voter(3);
    assert_eq!(survey_timeouts(&mut world, running[1]), 5);
}

#[test]
fn survey_waits_its_whole_timeout_if_a_responder_has_just_restarted() {
    let (mut world, running) = cluster_with_dead_voter(5);
    world.run(2 * SURVEY_TICKS);

    world.crash(running[2]);
    world.start(running[2]);
    assert_eq!(survey_timeouts(&mut world, running[1]), 5);
}
