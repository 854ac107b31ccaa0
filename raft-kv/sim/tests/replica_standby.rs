//! Standbys replace dead voters, with whole nodes. Each test breaks one condition, checks that
//! nothing is replaced, and then lets the replacement happen.

use raft_core::{Boot, ChangeStep, LogId, MemberId, MemberRole, MembershipChange, Status};
use raft_kv_api::Problem;
use raft_node_replica::wire::MemberContext;
use raft_node_replica::{Notice, pause_replacements, standbys};

use crate::replica_harness::{ELECTION_TICKS, REPLACE_AFTER_TICKS, World};

/// Enough ticks for an election, or for a change and the next pings.
const SETTLE_TICKS: u32 = 3 * ELECTION_TICKS;

/// Starts a cluster in which node 1 leads. The standbys have the next ids after the voters.
fn cluster(voters: u64, standbys: u64) -> World {
    let mut world = World::new(voters);
    world.start_all();
    world.elect();
    world.run(SETTLE_TICKS);
    move_leadership(&mut world, 1);
    world.write(1, 5);
    for node in voters + 1..=voters + standbys {
        let context = MemberContext {
            address: format!("host{node}:1"),
            is_standby: true,
            ..MemberContext::default()
        };
        let add = ChangeStep::add(world.join(node), context.encode(), MemberRole::Learner);
        change_membership(&mut world, vec![add]);
    }
    world.run(REPLACE_AFTER_TICKS / 2);
    assert_eq!(
        world.replica(1).ready_standby_count(),
        Some(standbys as usize)
    );
    world
}

fn move_leadership(world: &mut World, to: u64) {
    let leader = world.leader().unwrap();
    if leader != to {
        let to = Some(raft_core::NodeId(to));
        world.replica_mut(leader).transfer_leadership(to).unwrap();
        world.run(2);
    }
    assert_eq!(world.leader(), Some(to));
}

fn status(world: &World) -> Status {
    world.replica(world.leader().unwrap()).status().unwrap()
}

fn change_membership(world: &mut World, steps: Vec<ChangeStep>) {
    let at = status(world).membership_at;
    let leader = world.replica_mut(world.leader().unwrap());
    let change = MembershipChange { steps };
    leader.change_membership(change, at).unwrap();
    world.settle();
}

fn pause_replacements_for(world: &mut World, ticks: u32) {
    let steps = pause_replacements(&status(world), u64::from(ticks) * 10);
    change_membership(world, steps);
}

fn voters(world: &World) -> Vec<u64> {
    let membership = status(world).membership;
    membership.voters().iter().map(|node| node.0).collect()
}

fn standby_members(world: &World) -> Vec<MemberId> {
    standbys(&status(world).membership).collect()
}

fn replacement_notes(world: &World) -> String {
    let leader = world.replica(world.leader().unwrap());
    Problem::join(&leader.replacement_problems(&status(world)))
}

fn warning_count(world: &World) -> usize {
    let is_warning =
        |(_, notice): &&(u64, Notice)| matches!(notice, Notice::VoterNotReplaced { .. });
    world.notices.iter().filter(is_warning).count()
}

/// Checks that the voters stay the same for a time, and that the leader then gives this reason.
#[track_caller]
fn assert_no_replacement(world: &mut World, ticks: u32, reason: &str) {
    let count = |world: &World| {
        let notices = world.notices.iter();
        let begun = notices.filter(|(_, notice)| matches!(notice, Notice::ReplacingVoter { .. }));
        begun.count()
    };
    let before = count(world);
    world.run(ticks);
    assert_eq!(count(world), before, "a voter was replaced");
    assert!(
        replacement_notes(world).contains(reason),
        "{}",
        replacement_notes(world)
    );
}

#[track_caller]
fn assert_voters_become(world: &mut World, ticks: u32, expected: &[u64]) {
    world.run(ticks);
    assert_eq!(voters(world), expected, "{}", replacement_notes(world));
    world.assert_invariants();
}

fn disconnect(world: &mut World, one: u64, other: u64) {
    world.cut_links.extend([(one, other), (other, one)]);
}

fn restart(world: &mut World, nodes: &[u64]) {
    for &node in nodes {
        world.crash(node);
        world.start(node);
    }
}

#[test]
fn a_dead_voter_and_a_standby_swap_roles_in_one_change() {
    let mut world = cluster(3, 1);
    let dead = world.replica(3).identity().member;
    let before = status(&world).last;
    world.crash(3);
    assert_no_replacement(
        &mut world,
        REPLACE_AFTER_TICKS - ELECTION_TICKS,
        "node 3 is not replaced yet: it may return",
    );
    assert_voters_become(&mut world, SETTLE_TICKS, &[1, 2, 4]);
    assert_eq!(status(&world).last.index, before.index.plus(2));
    assert_eq!(standby_members(&world), [dead]);
    assert_eq!(warning_count(&world), 0);
    assert_eq!(world.replica(1).ready_standby_count(), Some(0));
    world.start(3);
    world.run(REPLACE_AFTER_TICKS);
    assert_eq!(world.replica(1).ready_standby_count(), Some(1));
    assert_eq!(replacement_notes(&world), "");
}

#[test]
fn voter_that_returns_before_the_timeout_is_not_replaced() {
    let mut world = cluster(3, 1);
    for _ in 0..2 {
        world.crash(3);
        assert_no_replacement(
            &mut world,
            REPLACE_AFTER_TICKS - SETTLE_TICKS,
            "it may return",
        );
        world.start(3);
        world.run(ELECTION_TICKS);
    }
}

#[test]
fn a_dead_leader_is_replaced_without_further_delay() {
    let mut world = cluster(3, 1);
    world.crash(1);
    assert_no_replacement(
        &mut world,
        REPLACE_AFTER_TICKS - ELECTION_TICKS,
        "node 1 is not replaced yet",
    );
    assert_voters_become(&mut world, SETTLE_TICKS, &[2, 3, 4]);
}

#[test]
fn voter_that_can_send_but_not_receive_is_replaced() {
    let mut world = cluster(3, 1);
    world.cut_links.extend([(1, 3), (2, 3)]);
    assert_voters_become(&mut world, REPLACE_AFTER_TICKS + SETTLE_TICKS, &[1, 2, 4]);
}

#[test]
fn an_ordinary_learner_replaces_no_voter() {
    let mut world = cluster(3, 1);
    let standby = standby_members(&world)[0];
    change_membership(
        &mut world,
        vec![ChangeStep::Context(standby, "host4:1".into())],
    );
    world.crash(3);
    assert_voters_become(&mut world, 2 * REPLACE_AFTER_TICKS, &[1, 2, 3]);
}

/// A voter must not be replaced if only the leader cannot reach it.
#[test]
fn voter_that_a_follower_still_reaches_is_not_replaced() {
    let mut world = cluster(3, 1);
    disconnect(&mut world, 1, 3);
    assert_no_replacement(
        &mut world,
        2 * REPLACE_AFTER_TICKS,
        "no majority of the voters confirms",
    );
    // Node 3 has to be silent for the whole time, for the other voter too.
    world.crash(3);
    assert_no_replacement(
        &mut world,
        REPLACE_AFTER_TICKS - ELECTION_TICKS,
        "no majority",
    );
    assert_voters_become(&mut world, SETTLE_TICKS, &[1, 2, 4]);
    assert_eq!(warning_count(&world), 1);
}

#[test]
fn suspended_time_does_not_count_toward_the_replacement_timeout() {
    let mut world = cluster(3, 1);
    world.crash(3);
    for node in [1, 2, 4] {
        world.suspend(node, std::time::Duration::from_secs(3600));
    }
    assert_no_replacement(
        &mut world,
        REPLACE_AFTER_TICKS - SETTLE_TICKS,
        "it may return",
    );
    assert_voters_become(&mut world, 2 * SETTLE_TICKS, &[1, 2, 4]);
}

#[test]
fn restarted_voter_confirms_silence_only_since_its_restart() {
    let mut world = cluster(3, 1);
    world.crash(3);
    world.run(REPLACE_AFTER_TICKS / 2);
    restart(&mut world, &[2]);
    // The restart causes an election. With the longer log, the other voter wins it.
    world.write(1, 1);
    assert_no_replacement(
        &mut world,
        REPLACE_AFTER_TICKS - ELECTION_TICKS,
        "no majority",
    );
    assert_voters_become(&mut world, SETTLE_TICKS, &[1, 2, 4]);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn replacement_in_a_large_cluster_tolerates_only_one_other_silent_voter() {
    let mut world = cluster(7, 1);
    for node in [5, 6, 7] {
        world.crash(node);
    }
    assert_no_replacement(
        &mut world,
        2 * REPLACE_AFTER_TICKS,
        "voter 7 must first answer",
    );
    world.start(5);
    assert_no_replacement(&mut world, REPLACE_AFTER_TICKS / 3, "must first answer");
    assert_voters_become(&mut world, SETTLE_TICKS, &[1, 2, 3, 4, 5, 7, 8]);
}

#[test]
fn replacement_waits_until_all_other_voters_keep_up() {
    let mut world = cluster(3, 1);
    world.replica_mut(2).set_storage_full(true);
    world.crash(3);
    assert_no_replacement(
        &mut world,
        2 * REPLACE_AFTER_TICKS,
        "voter 2 must first answer and keep up",
    );
    world.replica_mut(2).set_storage_full(false);
    assert_voters_become(
        &mut world,
        REPLACE_AFTER_TICKS / 3 + SETTLE_TICKS,
        &[1, 2, 4],
    );
}

#[test]
fn replacement_waits_until_a_majority_has_reached_the_standby_for_some_time() {
    let mut world = cluster(3, 1);
    disconnect(&mut world, 2, 4);
    world.crash(3);
    assert_no_replacement(
        &mut world,
        2 * REPLACE_AFTER_TICKS,
        "a standby must first answer a majority",
    );
    world.heal();
    assert_no_replacement(&mut world, REPLACE_AFTER_TICKS / 3, "a standby must first");
    assert_voters_become(&mut world, SETTLE_TICKS, &[1, 2, 4]);
}

#[test]
fn lagging_standby_is_not_chosen_to_replace_a_voter() {
    let mut world = cluster(3, 2);
    world.without_appends.insert(4);
    world.write(1, 5);
    world.crash(3);
    assert_voters_become(&mut world, REPLACE_AFTER_TICKS + SETTLE_TICKS, &[1, 2, 5]);
}

/// Automatic replacements must not follow each other during a network fault.
#[test]
fn replacement_cooldown_survives_elections_and_restarts() {
    let mut world = cluster(3, 2);
    world.crash(3);
    assert_voters_become(&mut world, REPLACE_AFTER_TICKS + SETTLE_TICKS, &[1, 2, 4]);
    world.crash(1);
    assert_no_replacement(
        &mut world,
        3 * REPLACE_AFTER_TICKS / 2,
        "another voter was replaced recently",
    );
    restart(&mut world, &[2, 4, 5]);
    assert_no_replacement(
        &mut world,
        5 * REPLACE_AFTER_TICKS / 2 - SETTLE_TICKS,
        "another voter was replaced recently",
    );
    // The wait does not begin again.
    assert_voters_become(
        &mut world,
        REPLACE_AFTER_TICKS + 2 * SETTLE_TICKS,
        &[2, 4, 5],
    );
}

#[test]
fn replacement_pause_survives_elections_and_restarts_then_expires() {
    let mut world = cluster(3, 1);
    pause_replacements_for(&mut world, 4 * REPLACE_AFTER_TICKS);
    world.crash(3);
    assert_no_replacement(
        &mut world,
        REPLACE_AFTER_TICKS + SETTLE_TICKS,
        "replacements are paused",
    );
    move_leadership(&mut world, 2);
    assert_no_replacement(
        &mut world,
        REPLACE_AFTER_TICKS + SETTLE_TICKS,
        "replacements are paused",
    );
    restart(&mut world, &[1, 2, 4]);
    assert_no_replacement(
        &mut world,
        2 * REPLACE_AFTER_TICKS - 2 * SETTLE_TICKS,
        "replacements are paused for another",
    );
    // The restarted nodes had no leader until their surveys gave up on node 3.
    let survey_timeout = 5 * ELECTION_TICKS;
    assert_voters_become(&mut world, 4 * SETTLE_TICKS + survey_timeout, &[1, 2, 4]);
}

#[test]
fn replacement_pause_can_be_renewed_and_ended() {
    let mut world = cluster(3, 1);
    world.crash(3);
    for _ in 0..4 {
        pause_replacements_for(&mut world, REPLACE_AFTER_TICKS / 2);
        assert_no_replacement(
            &mut world,
            REPLACE_AFTER_TICKS / 2 - 1,
            "replacements are paused",
        );
    }
    pause_replacements_for(&mut world, 100 * REPLACE_AFTER_TICKS);
    assert_no_replacement(&mut world, REPLACE_AFTER_TICKS, "paused for another 119 s");
    pause_replacements_for(&mut world, 0);
    assert_voters_become(&mut world, ELECTION_TICKS, &[1, 2, 4]);
    assert_eq!(pause_replacements(&status(&world), 0), []);
}

#[test]
fn no_voter_is_replaced_while_a_learner_promotion_is_pending() {
    let mut world = cluster(3, 1);
    let new = world.join(5);
    world.crash(5);
    let add = ChangeStep::add(new, "host5:1".into(), MemberRole::Promotable);
    change_membership(&mut world, vec![add]);
    world.crash(3);
    assert_no_replacement(
        &mut world,
        2 * REPLACE_AFTER_TICKS,
        "a promotion is in progress",
    );
    change_membership(&mut world, vec![ChangeStep::Remove(new)]);
    assert_voters_become(&mut world, SETTLE_TICKS, &[1, 2, 4]);
}

#[test]
fn no_voter_is_replaced_during_an_upgrade() {
    let mut world = cluster(3, 1);
    world.version_max = (1..=4).map(|node| (node, 2)).collect();
    restart(&mut world, &[4]);
    world.crash(3);
    assert_no_replacement(
        &mut world,
        2 * REPLACE_AFTER_TICKS,
        "an upgrade is in progress",
    );
    // The dead voter keeps the cluster version low, but the upgrade is over.
    restart(&mut world, &[1, 2]);
    assert_voters_become(&mut world, REPLACE_AFTER_TICKS + SETTLE_TICKS, &[1, 2, 4]);
}

#[test]
fn corrupt_voter_is_replaced_when_its_repair_makes_no_progress() {
    let mut world = cluster(3, 1);
    let last = status(&world).last;
    world.claims.insert(3, LogId::new(1000, last.term.0));
    restart(&mut world, &[3]);
    for _ in 0..2 * REPLACE_AFTER_TICKS / ELECTION_TICKS {
        world.write(1, 1);
        assert_no_replacement(&mut world, ELECTION_TICKS, "");
    }
    assert!(world.replica(3).status().unwrap().claim.is_some());
    assert_voters_become(
        &mut world,
        REPLACE_AFTER_TICKS + 2 * SETTLE_TICKS,
        &[1, 2, 4],
    );
}

#[test]
fn a_wiped_voter_rejoins_only_when_it_is_a_standby() {
    let mut world = cluster(3, 1);
    // Above version 1, the leader has to know the release of the wiped node.
    world.version_max = (1..=4).map(|node| (node, 2)).collect();
    restart(&mut world, &[1, 2, 3, 4]);
    world.elect();
    world.run(SETTLE_TICKS);
    move_leadership(&mut world, 1);
    world.run(REPLACE_AFTER_TICKS / 2);
    assert_eq!(world.replica(1).cluster_version(), 2);

    world.wipe(3);
    world.hosts.get_mut(&3).unwrap().joins = true;
    world.start(3);
    let new = world.replica(3).identity().member;
    let release = world.replica(3).release().clone();
    world
        .replica_mut(1)
        .on_node_without_cluster(new, Boot(1), release);
    assert_no_replacement(
        &mut world,
        REPLACE_AFTER_TICKS - ELECTION_TICKS,
        "it may return",
    );
    assert!(!status(&world).membership.contains(new));
    assert_voters_become(&mut world, 2 * SETTLE_TICKS, &[1, 2, 4]);
    assert_eq!(standby_members(&world), [new]);
    assert_eq!(
        world.replica(3).backend().machine,
        world.replica(1).backend().machine
    );
}

#[test]
fn standby_is_not_displaced_by_another_node_with_the_same_id() {
    let mut world = cluster(3, 1);
    let standby = standby_members(&world)[0];
    let second = MemberId {
        incarnation: raft_core::Incarnation(7),
        ..standby
    };
    // The standby is away for a short time.
    world.crash(4);
    let release = world.replica(1).release().clone();
    world
        .replica_mut(1)
        .on_node_without_cluster(second, Boot(1), release);
    world.run(REPLACE_AFTER_TICKS / 2);
    world.start(4);
    world.run(2 * REPLACE_AFTER_TICKS);
    assert_eq!(standby_members(&world), [standby]);
}
