//! Operators start, add and remove nodes in any order, also with options that do not fit together.
//! The nodes must send only what their release can decode: the harness decodes every message.

use proptest::prelude::*;
use raft_core::{ChangeStep, MemberRole, MembershipChange};

use crate::replica_harness::{ELECTION_TICKS, World, initial_members};

#[derive(Clone, Debug)]
enum Step {
    /// Starts a node with a new directory. Its `--cluster` lists the nodes up to this one, or
    /// it has `--join`.
    Start {
        node: u64,
        listed: Option<u64>,
    },
    Add(u64),
    Remove(u64),
    Restart(u64),
    /// Stops or resumes `AppendEntries` to a node, so that it is a member without a log for longer.
    ToggleAppends(u64),
    Run {
        ticks: u32,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let node = || 2_u64..=4;
    let listed = prop::option::weighted(0.8, Just(4));
    prop_oneof![
        3 => (node(), listed).prop_map(|(node, listed)| Step::Start { node, listed }),
        3 => node().prop_map(Step::Add),
        1 => node().prop_map(Step::Remove),
        1 => node().prop_map(Step::Restart),
        2 => node().prop_map(Step::ToggleAppends),
        3 => (1..3 * ELECTION_TICKS).prop_map(|ticks| Step::Run { ticks }),
    ]
}

fn is_running(world: &World, node: u64) -> bool {
    let host = world.hosts.get(&node);
    host.is_some_and(|host| host.running.is_some())
}

/// Asks the leader for a change, if there is one. The leader may reject it.
fn try_change(world: &mut World, step: ChangeStep) {
    let Some(leader) = world.leader() else { return };
    let replica = world.replica_mut(leader);
    let seen = replica.status().unwrap().membership_at;
    let _ = replica.change_membership(MembershipChange::of(step), seen);
}

/// Runs steps on a cluster that begins with only node 1.
fn run(steps: &[Step]) -> World {
    let mut world = World::new(1);
    world.elect();

    for step in steps {
        match *step {
            Step::Start { node, listed } => {
                match listed {
                    Some(last) => world.start_new(node, initial_members(1..=last)),
                    None => world.join(node),
                };
            }
            Step::Add(node) if is_running(&world, node) => {
                let member = world.replica(node).identity().member;
                let address = format!("host{node}:1").into();
                let add = ChangeStep::add(member, address, MemberRole::Promotable);
                try_change(&mut world, add);
            }
            Step::Remove(node) if is_running(&world, node) => {
                let member = world.replica(node).identity().member;
                try_change(&mut world, ChangeStep::Remove(member));
            }
            Step::Restart(node) if is_running(&world, node) => {
                world.crash(node);
                world.start(node);
            }
            Step::ToggleAppends(node) => {
                if !world.without_appends.remove(&node) {
                    world.without_appends.insert(node);
                }
            }
            Step::Run { ticks } => world.run(ticks),
            Step::Add(_) | Step::Remove(_) | Step::Restart(_) => {}
        }
        world.settle();
    }
    world
}

/// As when a StatefulSet grows. Node 2 hears the hellos of node 3 before it has a membership.
#[test]
fn a_new_member_without_a_log_announces_no_membership() {
    let listed = Some(3);
    let ticks = 5 * ELECTION_TICKS;
    let world = run(&[
        Step::Start { node: 2, listed },
        Step::Start { node: 3, listed },
        Step::ToggleAppends(2),
        Step::Add(2),
        Step::Run { ticks },
    ]);

    let status = world.replica(2).status().unwrap();
    assert!(status.membership.voters().is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn every_message_is_decodable_during_random_membership_changes(
        steps in prop::collection::vec(step(), 1..30),
    ) {
        run(&steps);
    }
}
