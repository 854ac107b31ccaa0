//! Readmissions of wiped members, and the return of leadership to a preferred voter.

use raft_core::{ChangeStep, Identity, MemberId, MembershipChange, NodeId};
use raft_node_replica::{ContactedNode, NodeProcess, Notice, pause_replacements};

use crate::replica_harness::{ELECTION_TICKS, REPLACE_AFTER_TICKS, World};

/// Enough ticks for an election, or for a change and the next pings.
const SETTLE_TICKS: u32 = 3 * ELECTION_TICKS;
/// For how long a preferred voter has to be fit at first.
const HEALTHY_TICKS_MIN: u32 = 10 * ELECTION_TICKS;

/// Starts a cluster that readmits members, and in which node 1 leads.
fn cluster(voters: u64) -> World {
    let mut world = World::new(voters);
    world.config.readmit_after_ticks = Some(REPLACE_AFTER_TICKS.into());
    world.start_all();
    let leader = world.elect();
    world.run(SETTLE_TICKS);

    if leader != 1 {
        let replica = world.replica_mut(leader);
        replica.transfer_leadership(Some(NodeId(1))).unwrap();
    }
    world.run(REPLACE_AFTER_TICKS);
    world.write(1, 5);
    world
}

/// Starts a node again with its old settings and an empty disk. Node 1 connects to it.
fn wipe(world: &mut World, node: u64) -> MemberId {
    world.wipe(node);
    world.start(node);

    let contact = |other| {
        let replica = world.replica(other);
        let Identity { member, boot, .. } = replica.identity();
        ContactedNode {
            member,
            boot,
            process: NodeProcess::new(member, boot.0),
            release: replica.release().clone(),
            has_cluster: other != node,
        }
    };
    let connections = world.nodes().into_iter().skip(1).map(contact).collect();
    world.replica_mut(1).set_connections(connections);
    world.replica(node).identity().member
}

fn is_voter(world: &World, member: MemberId) -> bool {
    let raft = world.replica(1).raft().unwrap();
    raft.membership().is_voter(member)
}

fn count_notices(world: &World, is: fn(&Notice) -> bool) -> usize {
    world
        .notices
        .iter()
        .filter(|(_, notice)| is(notice))
        .count()
}

fn readmissions(world: &World) -> usize {
    count_notices(world, |notice| {
        matches!(notice, Notice::ReadmittingMember { .. })
    })
}

fn pause_replacements_for(world: &mut World, ticks: u32) {
    let leader = world.replica_mut(1);
    let status = leader.status().unwrap();
    let steps = pause_replacements(&status, u64::from(ticks) * 10);
    let pause = MembershipChange { steps };
    leader
        .change_membership(pause, status.membership_at)
        .unwrap();
    world.settle();
}

fn raise_priority(world: &mut World, node: u64) {
    let step = ChangeStep::Priority(world.replica(node).identity().member, 1);
    let leader = world.replica_mut(world.leader().unwrap());
    let at = leader.status().unwrap().membership_at;
    let change = MembershipChange::of(step);
    leader.change_membership(change, at).unwrap();
}

#[test]
fn a_wiped_voter_is_readmitted_when_its_old_incarnation_has_been_silent() {
    let mut world = cluster(3);
    let new = wipe(&mut world, 3);
    world.run(REPLACE_AFTER_TICKS - ELECTION_TICKS);
    assert_eq!(readmissions(&world), 0);

    world.run(2 * SETTLE_TICKS);
    assert!(is_voter(&world, new));
    let state = |node| &world.replica(node).backend().machine;
    assert_eq!(state(3), state(1));
    world.assert_invariants();
}

#[test]
fn a_voter_that_is_only_down_keeps_its_vote() {
    let mut world = cluster(3);
    let member = world.replica(3).identity().member;
    world.crash(3);

    world.run(10 * REPLACE_AFTER_TICKS);
    assert!(is_voter(&world, member));
    assert_eq!(
        count_notices(&world, |notice| matches!(
            notice,
            Notice::VoterNotReplaced { .. }
        )),
        0
    );
}

#[test]
fn wiped_voters_are_readmitted_one_at_a_time() {
    let mut world = cluster(5);
    let new = [4, 5].map(|node| wipe(&mut world, node));
    world.run(4 * REPLACE_AFTER_TICKS);
    assert_eq!(readmissions(&world), 1);

    world.run(3 * REPLACE_AFTER_TICKS);
    assert!(new.iter().all(|member| is_voter(&world, *member)));
    world.assert_invariants();
}

#[test]
fn replacement_pause_delays_a_readmission() {
    let mut world = cluster(3);
    pause_replacements_for(&mut world, 3 * REPLACE_AFTER_TICKS);
    let new = wipe(&mut world, 3);
    world.run(2 * REPLACE_AFTER_TICKS);
    assert_eq!(readmissions(&world), 0);

    world.run(REPLACE_AFTER_TICKS + 2 * SETTLE_TICKS);
    assert!(is_voter(&world, new));
}

#[test]
fn wiped_voters_are_not_readmitted_without_a_quorum() {
    let mut world = cluster(3);
    wipe(&mut world, 2);
    wipe(&mut world, 3);

    world.run(10 * REPLACE_AFTER_TICKS);
    assert_eq!((readmissions(&world), world.leader()), (0, None));
}

#[test]
fn leadership_returns_to_a_preferred_voter_and_stays() {
    let mut world = cluster(3);
    raise_priority(&mut world, 2);
    world.run(HEALTHY_TICKS_MIN - ELECTION_TICKS);
    assert_eq!(world.leader(), Some(1));

    world.run(SETTLE_TICKS);
    assert_eq!(world.leader(), Some(2));
    let term = world.replica(2).view().term;
    world.run(10 * HEALTHY_TICKS_MIN);
    assert_eq!(world.replica(2).view().term, term);
}

#[test]
fn replacement_pause_delays_the_transfer_to_a_preferred_voter() {
    let mut world = cluster(3);
    pause_replacements_for(&mut world, 3 * HEALTHY_TICKS_MIN);

    raise_priority(&mut world, 2);
    world.run(2 * HEALTHY_TICKS_MIN);
    assert_eq!(world.leader(), Some(1));
    world.run(2 * HEALTHY_TICKS_MIN);
    assert_eq!(world.leader(), Some(2));
}

#[test]
fn a_preferred_voter_that_keeps_failing_gets_leadership_less_and_less_often() {
    let mut world = cluster(3);
    raise_priority(&mut world, 2);

    // Each time, node 2 works for long enough for a first transfer.
    for _ in 0..12 {
        world.run(HEALTHY_TICKS_MIN + SETTLE_TICKS);
        world.isolate(2);
        world.run(2 * SETTLE_TICKS);
        world.heal();
    }

    // Each of the two other voters tries once.
    let returns = count_notices(&world, |notice| {
        matches!(notice, Notice::ReturningLeadership { .. })
    });
    assert!((1..=2).contains(&returns), "{returns}");
    world.run(2 * HEALTHY_TICKS_MIN + SETTLE_TICKS);
    assert_eq!(world.leader(), Some(2));
}

#[test]
fn leadership_does_not_move_to_a_preferred_voter_that_reaches_no_quorum() {
    // Without readmissions, only the priority makes the voters ping each other.
    let mut world = World::new(5);
    world.start_all();
    let leader = world.elect();
    world.run(SETTLE_TICKS);
    let preferred = leader % 5 + 1;
    for other in (1..=5).filter(|node| ![leader, preferred].contains(node)) {
        world
            .cut_links
            .extend([(preferred, other), (other, preferred)]);
    }
    raise_priority(&mut world, preferred);

    world.run(3 * HEALTHY_TICKS_MIN);
    let is_transfer = |notice: &Notice| matches!(notice, Notice::ReturningLeadership { .. });
    assert_eq!(count_notices(&world, is_transfer), 0);

    world.heal();
    world.run(HEALTHY_TICKS_MIN + SETTLE_TICKS);
    assert_eq!(world.leader(), Some(preferred));
}

#[test]
fn a_stopping_leader_passes_over_a_preferred_voter_that_reaches_no_quorum() {
    let mut world = cluster(5);
    for other in 3..=5 {
        world.cut_links.extend([(2, other), (other, 2)]);
    }
    world.run(SETTLE_TICKS);
    raise_priority(&mut world, 2);
    world.run(SETTLE_TICKS);

    let target = world.replica_mut(1).transfer_leadership(None).unwrap();
    assert_ne!(target, NodeId(2));
}
