//! The bootstrap of a cluster, with new and wiped directories, different lists of nodes, and nodes
//! that start late.

use raft_core::{Incarnation, MemberId, NodeId};
use raft_node_replica::bootstrap::{
    BootstrapError, BootstrapMessage, Hello, check_initial_members,
};
use raft_node_replica::{Fatal, NotApplied, Notice, WriteFailure};

use crate::replica_harness::{ELECTION_TICKS, Response, World, initial_members};

/// Returns every order of these nodes.
fn permutations(nodes: &[u64]) -> Vec<Vec<u64>> {
    if nodes.is_empty() {
        return vec![vec![]];
    }
    let mut all = Vec::new();
    for (i, &first) in nodes.iter().enumerate() {
        let rest: Vec<u64> = nodes
            .iter()
            .enumerate()
            .filter(|(j, _)| *j != i)
            .map(|(_, node)| *node)
            .collect();
        all.extend(
            permutations(&rest)
                .into_iter()
                .map(|order| [vec![first], order].concat()),
        );
    }
    all
}

fn waits_for(world: &World, node: u64) -> Option<String> {
    world
        .replica(node)
        .cluster_wait_reason()
        .map(|what| what.text)
}

#[track_caller]
fn assert_one_cluster(world: &World) {
    let cluster = |node| world.replica(node).identity().cluster;
    for node in world.nodes() {
        assert_eq!(cluster(node), cluster(1), "node {node}");
    }
}

#[test]
fn a_cluster_forms_whatever_the_start_order() {
    for order in permutations(&[1, 2, 3]) {
        for pause in [0, 1, 7] {
            let mut world = World::new(3);
            for (i, &node) in order.iter().enumerate() {
                world.start(node);
                world.run(pause);
                if i < 2 {
                    world.settle();
                    let said = waits_for(&world, node).expect("it cannot be formed yet");
                    let missing: Vec<u64> = order[i + 1..].to_vec();
                    assert!(
                        missing.iter().all(|node| said.contains(&node.to_string())),
                        "{said}: {missing:?}"
                    );
                }
            }
            world.run(4);
            assert_one_cluster(&world);
            assert!(
                world
                    .nodes()
                    .iter()
                    .all(|node| waits_for(&world, *node).is_none())
            );
            world.elect();
        }
    }
}

#[test]
fn write_before_bootstrap_is_rejected_and_names_the_missing_nodes() {
    let mut world = World::new(3);
    world.start(1);
    let write = world.write(1, 1)[0];
    world.settle();
    let Some(Response::WriteFailed(WriteFailure::NotApplied(NotApplied::NotFormed(why)))) =
        world.response_to(write)
    else {
        panic!("{:?}", world.response_to(write));
    };
    assert_eq!(why.text, "waiting for nodes 2, 3 to form the cluster");
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_crash_during_the_bootstrap_leaves_one_cluster() {
    for victim in 1..=3 {
        for at in 0..12 {
            let mut world = World::new(3);
            world.start_all();
            for step in 0..12 {
                if step == at {
                    world.crash(victim);
                    world.start(victim);
                }
                world.run(1);
            }
            world.elect();
            world.run(3 * ELECTION_TICKS);
            assert_one_cluster(&world);
        }
    }
}

#[test]
fn a_node_that_is_wiped_before_the_bootstrap_is_a_new_node() {
    let mut world = World::new(3);
    world.start(1);
    world.start(2);
    world.run(5);
    world.wipe(2);
    world.start(2);
    world.run(5);
    world.start(3);
    world.elect();
    assert_eq!(
        world.replica(2).identity().member.incarnation,
        Incarnation(2002)
    );
    let members = world.replica(1).status().unwrap().membership;
    assert_eq!(
        members.member(NodeId(2)).unwrap().incarnation,
        Incarnation(2002)
    );
}

#[test]
fn different_lists_of_nodes_form_no_cluster_and_are_reported() {
    let mut world = World::new(3);
    let host = world.hosts.get_mut(&2).unwrap();
    host.initial_members.insert(NodeId(3), "elsewhere:9".into());
    world.start_all();
    world.run(10);
    let here = waits_for(&world, 1).unwrap();
    assert!(
        here.contains(
            "node 2 was started for a different cluster: it was started with a different list of initial members"
        ),
        "{here}"
    );
    assert!(
        here.contains("node 3 is at host3:1 here and at elsewhere:9 there"),
        "{here}"
    );
    let there = waits_for(&world, 2).unwrap();
    assert!(
        there.contains("different list of initial members"),
        "{there}"
    );
    assert!(world.leader().is_none());

    // The announcement of an initial member expires when the initial member is gone.
    world.crash(2);
    world.run(10 * ELECTION_TICKS);
    assert_eq!(
        waits_for(&world, 1).unwrap(),
        "waiting for node 2 to form the cluster"
    );

    // With the correct list, the cluster forms.
    world.hosts.get_mut(&2).unwrap().initial_members = initial_members(1..=3);
    world.start(2);
    world.elect();
}

#[test]
fn bootstrap_waits_again_for_an_initial_member_that_has_crashed() {
    let mut world = World::new(3);
    world.start(1);
    world.start(2);
    world.run(5);
    assert_eq!(
        waits_for(&world, 1).unwrap(),
        "waiting for node 3 to form the cluster"
    );
    world.crash(2);
    world.run(10 * ELECTION_TICKS);
    assert_eq!(
        waits_for(&world, 1).unwrap(),
        "waiting for nodes 2, 3 to form the cluster"
    );
    // A restart does no harm.
    world.start(2);
    world.start(3);
    world.elect();
}

#[test]
fn initial_member_list_that_omits_a_node_prevents_bootstrap() {
    let mut world = World::new(3);
    let host = world.hosts.get_mut(&1).unwrap();
    host.initial_members = initial_members([1, 2]);
    world.start_all();
    world.run(10);
    assert!(
        waits_for(&world, 2)
            .unwrap()
            .contains("node 3 is listed only here")
    );
    assert!(
        waits_for(&world, 1)
            .unwrap()
            .contains("node 3 is listed only there")
    );
    assert!(world.leader().is_none());
}

/// Returns a cluster of three nodes in which nodes 1 and 2 have acknowledged writes. Node 3 was
/// online for `known_ticks` after they started.
fn cluster_with_node_3_down(known_ticks: u32) -> World {
    let mut world = World::new(3);
    world.start_all();
    // Node 3 exchanges messages for this time, then stops before it hears from a leader.
    world.run(known_ticks);
    world.crash(3);
    // If node 3 had made its promise, the other two form the cluster. Otherwise they wait for it.
    world.run(4);
    if waits_for(&world, 1).is_some() || waits_for(&world, 2).is_some() {
        world.start(3);
        for _ in 0..5 {
            world.run(1);
            if waits_for(&world, 1).is_none() && waits_for(&world, 2).is_none() {
                break;
            }
        }
        world.crash(3);
    }
    for _ in 0..20 * ELECTION_TICKS {
        world.run(1);
        if world.leader().is_some() {
            break;
        }
    }
    let leader = world.leader().expect("two of three can elect");
    let write = world.write(leader, 1)[0];
    world.run(4);
    assert!(matches!(
        world.response_to(write),
        Some(Response::Written(_))
    ));
    world
}

/// A node id that is reused with an empty disk must not count as the old member.
#[test]
fn wiped_node_and_lagging_node_cannot_elect_a_leader() {
    for known_ticks in 0..4 {
        let mut world = cluster_with_node_3_down(known_ticks);
        world.wipe(2);
        world.crash(1);
        world.start(2);
        world.run(3);
        world.start(3);
        world.run(20 * ELECTION_TICKS);
        assert_eq!(world.leader(), None, "after {known_ticks} ticks");
        // Node 2 reports the reason. Either node 3 told it about the cluster, or it waits for node
        // 1, which has to take part in the bootstrap.
        match &world.hosts[&2].fatal {
            Some(Fatal::CannotBootstrap(BootstrapError::OtherIncarnation {
                member, here, ..
            })) => {
                assert_eq!(
                    (member.incarnation, *here),
                    (Incarnation(2001), Incarnation(2002))
                );
            }
            Some(other) => panic!("{other}"),
            None => {
                let why = waits_for(&world, 2).unwrap();
                assert!(why.contains("waiting for node 1"), "{why}");
            }
        }
        // When node 1 is back, it continues with node 3, and nothing is lost. Node 2 learns that it
        // was replaced.
        world.start(1);
        for _ in 0..20 * ELECTION_TICKS {
            world.run(1);
            if world.leader().is_some() {
                break;
            }
        }
        assert!(matches!(world.leader(), Some(1 | 3)));
        world.run(2 * ELECTION_TICKS);
        assert!(matches!(
            world.hosts[&2].fatal,
            Some(Fatal::CannotBootstrap(
                BootstrapError::OtherIncarnation { .. }
            ))
        ));
        assert_eq!(world.replica(1).backend().machine.0.len(), 1);
        assert_eq!(world.replica(3).backend().machine.0.len(), 1);
        world.assert_invariants();
    }
}

#[test]
fn a_wiped_node_learns_from_a_member_how_to_rejoin() {
    let mut world = cluster_with_node_3_down(2);
    world.wipe(2);
    world.start(2);
    world.run(5);
    let fatal = world.hosts[&2]
        .fatal
        .as_ref()
        .expect("it must not start")
        .to_string();
    assert!(
        fatal.contains("node 2 belongs to cluster") && fatal.contains("incarnation 7d1"),
        "{fatal}"
    );
    assert!(fatal.contains("Use the original directory"), "{fatal}");
}

#[test]
fn initial_member_that_missed_the_end_of_bootstrap_joins_later() {
    let mut world = World::new(3);
    world.start_all();
    // From now on, node 3 receives nothing, but its promise reaches the others.
    world.cut_links.extend([(1, 3), (2, 3)]);
    world.run(5);
    assert!(waits_for(&world, 3).is_some());
    world.heal();
    world.run(5);
    assert!(waits_for(&world, 3).is_none());
    world.elect();
    let members = world.replica(3).status().unwrap().membership;
    assert!(members.contains(world.replica(3).identity().member));
}

#[test]
fn each_node_reports_a_wiped_node_once() {
    let mut world = cluster_with_node_3_down(2);
    world.start(3);
    world.run(5);
    for incarnation in [2002, 2003] {
        world.wipe(2);
        // Node 2 receives no response, so it continues to ask.
        world.cut_links.extend([(1, 2), (3, 2)]);
        world.notices.clear();
        world.start(2);
        world.run(10 * ELECTION_TICKS);
        for node in [1, 3] {
            let told = |(at, notice): &&(u64, Notice)| {
                matches!(notice, Notice::MemberWiped { now, .. }
                    if *at == node && now.incarnation == Incarnation(incarnation))
            };
            assert_eq!(world.notices.iter().filter(told).count(), 1, "node {node}");
        }
    }
}

#[test]
fn an_impostor_does_not_make_a_member_look_wiped() {
    let mut world = World::new(3);
    world.start_all();
    world.run(5);
    world.elect();
    let stray = MemberId {
        node: NodeId(2),
        incarnation: Incarnation(77),
    };
    let hello = Hello {
        from: stray,
        initial_members: initial_members(1..=3),
        known_incarnations: [(NodeId(2), stray.incarnation)].into(),
        restored: None,
        clock_micros: None,
    };
    let asks = |world: &mut World| {
        let message = BootstrapMessage::Hello(hello.clone());
        world.replica_mut(1).receive_bootstrap(stray, message);
    };
    let named = |world: &World| world.replica(1).wiped_members().collect::<Vec<_>>();
    asks(&mut world);
    assert_eq!(named(&world), [stray]);
    world.run(ELECTION_TICKS);
    assert_eq!(named(&world), []);
    // If the member is silent, the impostor is reported again.
    world.isolate(2);
    world.run(ELECTION_TICKS);
    asks(&mut world);
    world.run(ELECTION_TICKS);
    assert_eq!(named(&world), [stray]);
}

#[test]
fn two_nodes_with_one_address_form_no_cluster() {
    let list = |second: &str| {
        let addresses = [(1, "a:1"), (2, second)];
        addresses
            .map(|(node, address)| (NodeId(node), address.to_owned()))
            .into()
    };
    assert!(check_initial_members(&list("b:1"), NodeId(1)).is_ok());
    let same = check_initial_members(&list("a:1"), NodeId(1)).unwrap_err();
    assert!(
        same.to_string()
            .contains("nodes 1 and 2 at the same address a:1"),
        "{same}"
    );
}
