//! Tests of the rules for member commands.

use raft_core::{Incarnation, MembershipParts};

use super::NewMemberRole::{Learner, Standby, Voter};
use super::*;
use crate::components::voter_health::VoterFault;
use crate::components::voter_health::tests::health;

const NODE_3_ADDRESS: &str = "127.0.0.1:7103";

fn id(node: u64, incarnation: u64) -> MemberId {
    MemberId {
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
    }
}

/// Nodes 1 and 2 are voters, and node 3 has the given role. The incarnation of each is its id,
/// and the ports are 7101 to 7103.
fn membership(third_role: MemberRole, priority: u8) -> Membership {
    let member = |node: u64| {
        let context = format!("127.0.0.1:{}", 7100 + node).into();
        (NodeId(node), Member::new(Incarnation(node), context))
    };
    let mut members: Vec<(NodeId, Member)> = (1..=3).map(member).collect();
    members[2].1.promote = third_role == MemberRole::Promotable;
    members[2].1.priority = priority;
    let votes = |node: &NodeId| node.0 < 3 || third_role == MemberRole::Voter;
    Membership::from_parts(MembershipParts {
        voters: (1..=3).map(NodeId).filter(votes).collect(),
        members,
        ..MembershipParts::default()
    })
    .unwrap()
}

#[test]
fn a_wiped_member_gets_its_former_role_back() {
    for (old_role, role, expected_role) in [
        (MemberRole::Voter, Learner, MemberRole::Promotable),
        (MemberRole::Promotable, Learner, MemberRole::Promotable),
        (MemberRole::Learner, Learner, MemberRole::Learner),
        (MemberRole::Learner, Voter, MemberRole::Promotable),
    ] {
        let planned = plan_add(
            &membership(old_role, 7),
            id(3, 0x3e3),
            NODE_3_ADDRESS,
            role,
            |_| false,
        );
        let add_again = ChangeStep::Add {
            member: id(3, 0x3e3),
            context: NODE_3_ADDRESS.into(),
            role: expected_role,
            priority: 7,
        };
        let steps = vec![ChangeStep::Remove(id(3, 3)), add_again];
        assert_eq!(
            planned,
            Ok(Some(MembershipChange { steps })),
            "{old_role:?}, {role:?}"
        );
    }
}

#[test]
fn membership_change_without_effect_is_not_proposed() {
    let current = membership(MemberRole::Voter, 0);
    assert_eq!(
        plan_add(&current, id(3, 3), NODE_3_ADDRESS, Voter, |_| false),
        Ok(None)
    );
    assert_eq!(plan_promote(&current, 3), Ok(None));
    assert_eq!(plan_address_update(&current, 3, NODE_3_ADDRESS), Ok(None));
    let waiting = membership(MemberRole::Promotable, 0);
    assert_eq!(
        plan_add(&waiting, id(3, 3), NODE_3_ADDRESS, Voter, |_| false),
        Ok(None)
    );
    assert_eq!(plan_promote(&waiting, 3), Ok(None));
    let learner = membership(MemberRole::Learner, 0);
    assert_eq!(
        plan_add(&learner, id(3, 3), NODE_3_ADDRESS, Learner, |_| false),
        Ok(None)
    );
    let promote_change = MembershipChange::of(ChangeStep::Role(id(3, 3), MemberRole::Promotable));
    assert_eq!(
        plan_add(&learner, id(3, 3), NODE_3_ADDRESS, Voter, |_| false),
        Ok(Some(promote_change))
    );
}

#[test]
fn standby_flag_survives_address_change_and_disk_replacement() {
    let context = |address: &str| {
        let address = address.to_owned();
        let is_standby = true;
        let context = MemberContext {
            address,
            is_standby,
            ..MemberContext::default()
        };
        context.encode()
    };
    let steps = |planned: PlannedChange| planned.unwrap().unwrap().steps;
    let learner = membership(MemberRole::Learner, 0);
    let marked = [ChangeStep::Context(id(3, 3), context(NODE_3_ADDRESS))];
    assert_eq!(steps(plan_set_standby(&learner, 3, true)), marked);
    assert_eq!(
        steps(plan_add(
            &learner,
            id(3, 3),
            NODE_3_ADDRESS,
            Standby,
            |_| false
        )),
        marked
    );
    assert_eq!(plan_set_standby(&learner, 3, false), Ok(None));

    let current = Membership::from_parts(MembershipParts {
        members: vec![
            (NodeId(1), Member::new(Incarnation(1), "h:1".into())),
            (
                NodeId(3),
                Member::new(Incarnation(3), context(NODE_3_ADDRESS)),
            ),
        ],
        voters: vec![NodeId(1)],
        ..MembershipParts::default()
    })
    .unwrap();
    let moved = [ChangeStep::Context(id(3, 3), context("h:3"))];
    assert_eq!(steps(plan_address_update(&current, 3, "h:3")), moved);
    let add_again = ChangeStep::add(id(3, 9), context(NODE_3_ADDRESS), MemberRole::Learner);
    assert_eq!(
        steps(plan_add(
            &current,
            id(3, 9),
            NODE_3_ADDRESS,
            Learner,
            |_| false
        ))[1],
        add_again
    );
    let plain = [ChangeStep::Context(id(3, 3), NODE_3_ADDRESS.into())];
    assert_eq!(steps(plan_set_standby(&current, 3, false)), plain);
}

#[test]
fn invalid_membership_changes_are_rejected() {
    let current = membership(MemberRole::Voter, 0);
    let rejected = |planned: PlannedChange, reason: &str| {
        let message = match planned {
            Err(NotApplied::Rejected(message)) => message,
            Err(NotApplied::Conflict(problem)) => problem.text,
            other => panic!("{other:?}"),
        };
        assert!(message.contains(reason), "{message}");
    };
    rejected(
        plan_add(&current, id(4, 4), NODE_3_ADDRESS, Voter, |_| false),
        "is the address of node 3",
    );
    rejected(
        plan_address_update(&current, 1, NODE_3_ADDRESS),
        "is the address of node 3",
    );
    rejected(
        plan_add(&current, id(3, 3), "h:1", Voter, |_| false),
        "is already a member",
    );
    rejected(plan_set_standby(&current, 3, true), "is a voter");
    rejected(
        plan_add(&current, id(3, 9), NODE_3_ADDRESS, Standby, |_| false),
        "is a voter",
    );
    rejected(plan_promote(&current, 4), "the members are 1, 2, 3");
}

#[test]
fn unstarted_node_gets_a_new_id_and_cannot_replace_a_member() {
    let current = Membership::from_parts(MembershipParts {
        members: vec![(
            NodeId(1),
            Member::new(Incarnation(1), NODE_3_ADDRESS.into()),
        )],
        voters: vec![NodeId(1)],
        removed: vec![NodeId(5), NodeId(2)],
        ..MembershipParts::default()
    })
    .unwrap();
    assert_eq!(choose_node_id(&current, "h:1"), Ok(NodeId(6)));

    for address in [NODE_3_ADDRESS, "h:1"] {
        let rejected = plan_add_unstarted(&current, NodeId(1), address, Voter, "no answer");
        assert!(
            matches!(rejected, Err(NotApplied::NotNow(_))),
            "{rejected:?}"
        );
    }
}

#[test]
fn adding_a_node_does_not_replace_a_reachable_member() {
    let current = membership(MemberRole::Voter, 0);
    let is_reachable = |node: NodeId| node.0 == 3;
    let rejected = plan_add(&current, id(3, 9), "h:1", Voter, is_reachable);
    assert!(matches!(
        rejected,
        Err(NotApplied::NotNow(reason)) if reason.kind == ProblemKind::NeedsForce
    ));
    // The reachable member's role may still change, and other nodes can be added.
    assert_eq!(
        plan_add(&current, id(3, 3), NODE_3_ADDRESS, Voter, is_reachable),
        Ok(None)
    );
    assert!(matches!(
        plan_add(&current, id(4, 4), "h:1", Voter, is_reachable),
        Ok(Some(_))
    ));
}

#[track_caller]
fn assert_needs_force<T: std::fmt::Debug>(result: Result<T, NotApplied>, reason: &str) {
    let Err(NotApplied::NotNow(problem)) = result else {
        panic!("{result:?}");
    };
    assert_eq!(problem.kind, ProblemKind::NeedsForce);
    assert!(problem.text.contains(reason), "{problem}");
}

#[test]
fn a_removal_that_leaves_no_working_quorum_needs_force() {
    let current = membership(MemberRole::Voter, 0);
    let removal = Ok(Some(MembershipChange::of(ChangeStep::Remove(id(3, 3)))));
    assert_eq!(plan_remove(&current, 3, false, &health(&[], &[])), removal);
    let third_is_silent = health(&[(3, VoterFault::Silent)], &[]);
    assert_eq!(plan_remove(&current, 3, false, &third_is_silent), removal);

    let second_is_behind = health(&[(2, VoterFault::Behind)], &[]);
    let rejected = plan_remove(&current, 3, false, &second_is_behind);
    assert_needs_force(rejected, "node 2 does not keep up");
    assert_eq!(plan_remove(&current, 3, true, &second_is_behind), removal);

    // The removal of a learner leaves all voters.
    let learner = membership(MemberRole::Learner, 0);
    assert_eq!(plan_remove(&learner, 3, false, &second_is_behind), removal);
    let alone = Membership::of_voters([(id(1, 1), "h:1".into())]).unwrap();
    assert!(plan_remove(&alone, 1, true, &health(&[], &[])).is_err());
}

#[test]
fn one_of_two_voters_must_store_its_own_removal() {
    let two_voters = membership(MemberRole::Learner, 0);
    let remove_second = |fault| plan_remove(&two_voters, 2, false, &health(&[(2, fault)], &[]));

    assert_needs_force(remove_second(VoterFault::Behind), "the present voters");
    let full = |keeps_up| remove_second(VoterFault::DiskFull { keeps_up });
    assert_needs_force(full(false), "the present voters");
    assert!(full(true).is_ok());
}

#[test]
fn only_the_removal_of_the_leader_needs_the_link_between_the_followers() {
    let current = membership(MemberRole::Voter, 0);
    let broken_link = health(&[], &[(2, 3)]);

    assert!(plan_remove(&current, 3, false, &broken_link).is_ok());
    let rejected = plan_remove(&current, 1, false, &broken_link);
    assert_needs_force(rejected, "the link between nodes 2 and 3");
}

#[test]
fn leader_moves_only_if_the_others_could_commit_without_it() {
    let current = membership(MemberRole::Voter, 0);
    let may_move = |node, health| check_leader_may_move(&current, NodeId(node), &health);
    let degraded = || health(&[(3, VoterFault::Silent)], &[]);

    assert_eq!(may_move(1, health(&[], &[])), Ok(()));
    assert_eq!(may_move(2, degraded()), Ok(()));
    assert_needs_force(may_move(1, degraded()), "move the leadership");

    let alone = Membership::of_voters([(id(1, 1), "h:1".into())]).unwrap();
    assert_eq!(
        check_leader_may_move(&alone, NodeId(1), &degraded()),
        Ok(())
    );
}
