//! How a replica responds to reads and writes. Every request gets exactly one truthful response.

use std::time::Duration;

use raft_core::LogId;
use raft_node_replica::{Fatal, Freshness, NotApplied, PeerEvent, WriteFailure};

use crate::replica_harness::{ELECTION_TICKS, Response, WRITES_MAX, World};

fn cluster_with_leader(nodes: u64) -> (World, u64) {
    let mut world = World::new(nodes);
    world.start_all();
    let leader = world.elect();
    world.run(3);
    (world, leader)
}

fn follower_of(world: &World, leader: u64) -> u64 {
    world
        .nodes()
        .into_iter()
        .find(|node| *node != leader)
        .unwrap()
}

#[test]
fn clusters_of_one_three_and_five_nodes_serve_writes_and_reads() {
    for nodes in [1, 3, 5] {
        let (mut world, leader) = cluster_with_leader(nodes);
        let tickets = world.write(leader, 10);
        world.run(3);
        for (i, ticket) in tickets.iter().enumerate() {
            // The log starts with the first membership and the leader's no-op. These writes follow,
            // in the leader's term.
            let term = world.replica(leader).view().term.0;
            assert_eq!(
                world.response_to(*ticket),
                Some(&Response::Written(LogId::new(3 + i as u64, term)))
            );
        }
        let read = world.read(leader, Freshness::Linearizable, 0);
        world.run(3);
        assert_eq!(world.response_to(read), Some(&Response::Read(10)));
        for node in world.nodes() {
            assert_eq!(
                world.replica(node).backend().machine.0.len(),
                10,
                "node {node} of {nodes}"
            );
            assert_eq!(world.replica(node).open_request_count(), 0);
        }
        world.assert_invariants();
    }
}

#[test]
fn a_follower_rejects_writes_and_names_the_leader() {
    let (mut world, leader) = cluster_with_leader(3);
    let follower = follower_of(&world, leader);
    let write = world.write(follower, 1)[0];
    let read = world.read(follower, Freshness::Linearizable, 0);
    world.settle();
    let Some(Response::WriteFailed(WriteFailure::NotApplied(NotApplied::NotLeader {
        leader: Some((node, address)),
    }))) = world.response_to(write)
    else {
        panic!("{:?}", world.response_to(write));
    };
    assert_eq!(
        (node.0, address.as_str()),
        (leader, format!("host{leader}:1").as_str())
    );
    assert_eq!(world.response_to(read), Some(&Response::ReadFailed));
    // A stale read is served from the node's own state.
    let stale = world.read(follower, Freshness::Stale, 0);
    world.settle();
    assert_eq!(world.response_to(stale), Some(&Response::Read(0)));
}

#[test]
fn busy_leader_rejects_only_the_writes_beyond_its_capacity() {
    let (mut world, leader) = cluster_with_leader(3);
    let mut tickets = world.write(leader, WRITES_MAX + 3);
    world.run(10);
    for rejected in tickets.split_off(WRITES_MAX) {
        let busy = WriteFailure::NotApplied(NotApplied::Busy);
        assert_eq!(
            world.response_to(rejected),
            Some(&Response::WriteFailed(busy))
        );
    }
    let is_written = |ticket| matches!(world.response_to(ticket), Some(Response::Written(_)));
    assert!(tickets.into_iter().all(is_written));
}

/// Otherwise, a node that applies many entries after a restart would miss its heartbeats.
#[test]
fn node_loop_stops_applying_entries_when_its_time_budget_is_spent() {
    let (mut world, leader) = cluster_with_leader(1);
    world.apply_time_per_entry = Duration::from_millis(1);
    let tickets = world.write(leader, WRITES_MAX);
    let mut rounds = 0;
    while world.response_to(tickets[WRITES_MAX - 1]).is_none() {
        let before = world.replica(leader).backend().machine.0.len();
        world.settle();
        let replica = world.replica(leader);
        let applied = replica.backend().machine.0.len() - before;
        assert!((1..10).contains(&applied), "{applied} entries in one round");
        // The leader takes new requests when it has applied everything.
        assert_eq!(replica.accepts_requests(), !replica.has_entries_to_apply());
        rounds += 1;
    }
    assert!(rounds > 2 && !world.replica(leader).has_entries_to_apply());
}

/// Otherwise, leases would end although their owners could not renew them.
#[test]
fn state_machine_clock_barely_advances_while_the_leader_takes_no_requests() {
    let (mut world, leader) = cluster_with_leader(1);
    let passed_ms = |world: &World| world.replica(leader).backend().machine.2;
    world.apply_time_per_entry = Duration::from_millis(1);
    world.write(leader, WRITES_MAX);
    world.run(1);
    let before = passed_ms(&world);
    let mut rounds = 0;
    while !world.replica(leader).accepts_requests() {
        world.run(1);
        assert_eq!(passed_ms(&world), before);
        rounds += 1;
    }
    assert!(rounds > 1);
    for paused in [Duration::ZERO, Duration::from_secs(10)] {
        let before = passed_ms(&world);
        world.suspend(leader, paused);
        world.run(1);
        assert!((10..=20).contains(&(passed_ms(&world) - before)));
    }
}

/// A node that lags must not return older data than the client has already seen.
#[test]
fn read_times_out_if_its_minimum_index_is_never_applied() {
    let (mut world, leader) = cluster_with_leader(3);
    let follower = follower_of(&world, leader);
    let applied = world.replica(follower).view().applied.0;
    let reachable = world.read(follower, Freshness::Stale, applied + 2);
    let unreachable_read = world.read(follower, Freshness::Stale, applied + 1000);
    world.settle();
    assert_eq!(world.response_to(reachable), None);
    world.write(leader, 2);
    world.run(4);
    assert_eq!(world.response_to(reachable), Some(&Response::Read(2)));
    assert_eq!(world.response_to(unreachable_read), None);
    world.run(2 * ELECTION_TICKS);
    assert_eq!(
        world.response_to(unreachable_read),
        Some(&Response::ReadFailed)
    );
    assert_eq!(world.replica(follower).open_request_count(), 0);
}

#[test]
fn an_isolated_leader_reports_unknown_outcomes_and_serves_no_reads() {
    let (mut world, leader) = cluster_with_leader(3);
    world.isolate(leader);
    let writes = world.write(leader, 3);
    let read = world.read(leader, Freshness::Linearizable, 0);
    world.run(4);
    assert!(
        writes
            .iter()
            .all(|ticket| world.response_to(*ticket).is_none()),
        "nothing can be known yet"
    );
    assert_eq!(world.response_to(read), None);
    world.run(2 * ELECTION_TICKS);
    for ticket in writes {
        assert_eq!(
            world.response_to(ticket),
            Some(&Response::WriteFailed(WriteFailure::Unknown))
        );
    }
    assert_eq!(world.response_to(read), Some(&Response::ReadFailed));

    let other = world.elect();
    assert_ne!(other, leader);
    let write = world.write(other, 1)[0];
    world.run(3);
    assert!(matches!(
        world.response_to(write),
        Some(Response::Written(_))
    ));
    world.heal();
    world.run(3 * ELECTION_TICKS);
    // The old leader's last entries were replaced by those of the new leader.
    for node in world.nodes() {
        assert_eq!(
            world.replica(node).backend().machine.0.len(),
            1,
            "node {node}"
        );
    }
    world.assert_invariants();
}

#[test]
fn every_node_stops_before_a_command_that_it_cannot_apply() {
    let (mut world, leader) = cluster_with_leader(3);
    world.write(leader, 1);
    world.settle();
    let poison = world.propose(leader, b"halt");
    let after = world.write(leader, 1)[0];
    world.run(4);
    for ticket in [poison, after] {
        assert_eq!(
            world.response_to(ticket),
            Some(&Response::WriteFailed(WriteFailure::Unknown))
        );
    }
    let stopped =
        |world: &World, node| matches!(world.hosts[&node].fatal, Some(Fatal::Apply { .. }));
    assert!(stopped(&world, leader));
    // Each new leader stops at the same command. The last node alone cannot commit anything.
    world.run(6 * ELECTION_TICKS);
    assert_eq!(
        world
            .nodes()
            .into_iter()
            .filter(|node| stopped(&world, *node))
            .count(),
        2
    );
    // The node stops again after a restart, because the command is never skipped.
    world.start(leader);
    world.run(6 * ELECTION_TICKS);
    assert_eq!(
        world
            .nodes()
            .into_iter()
            .filter(|node| world.is_up(*node))
            .count(),
        1,
        "of the two that were up, the one that led came to the command again"
    );
    for node in world.nodes().into_iter().filter(|node| world.is_up(*node)) {
        assert_eq!(
            world.replica(node).backend().machine.0.len(),
            1,
            "only what came before it"
        );
    }
}

#[test]
fn a_restarted_node_applies_its_log_and_catches_up() {
    let (mut world, leader) = cluster_with_leader(3);
    let follower = follower_of(&world, leader);
    for _ in 0..10 {
        world.write(leader, 5);
        world.settle();
    }
    world.crash(follower);
    for _ in 0..30 {
        world.write(leader, 5);
        world.settle();
    }
    world.start(follower);
    world.run(6 * ELECTION_TICKS);
    assert_eq!(
        world.replica(follower).backend().machine.0.len(),
        200,
        "far more than a leader keeps in memory here"
    );
    world.assert_invariants();
}

/// When a process ends, its connections close. So the others need not wait for an election timeout.
#[test]
fn an_election_starts_at_once_when_the_connections_of_the_leader_close() {
    let mut at_once = 0;
    for later in 0..20 {
        let (mut world, leader) = cluster_with_leader(3);
        world.run(later);
        let left = world.replica(leader).identity().member;
        world.crash(leader);
        let others = world.nodes().into_iter().filter(|node| *node != leader);
        let others: Vec<u64> = others.collect();
        for node in &others {
            world.replica_mut(*node).on_peer_disconnected(left);
            PeerEvent::Unreachable { peer: left.node }.pass_to(world.replica_mut(*node));
        }
        world.run(ELECTION_TICKS * 2 / 3);
        at_once += u32::from(world.leader().is_some());
    }
    assert_eq!(at_once, 20);
}

/// A single broken connection does not depose a leader.
#[test]
fn a_leader_stays_when_one_follower_loses_its_connection() {
    let (mut world, leader) = cluster_with_leader(3);
    let term = world.replica(leader).view().term;
    let member = world.replica(leader).identity().member;
    let follower = follower_of(&world, leader);
    // The same holds for an outcome that belongs to another incarnation.
    let other = raft_core::MemberId {
        incarnation: raft_core::Incarnation(77),
        ..member
    };
    for node in world.nodes() {
        world.replica_mut(node).on_peer_disconnected(other);
    }
    world.replica_mut(follower).on_peer_disconnected(member);
    world.run(5 * ELECTION_TICKS);
    assert_eq!(world.leader(), Some(leader));
    assert_eq!(world.replica(leader).view().term, term);
}

/// No caller may be left without a response.
#[test]
fn stopping_a_node_fails_all_open_requests() {
    let (mut world, leader) = cluster_with_leader(3);
    world.isolate(leader);
    let writes = world.write(leader, 2);
    let read = world.read(leader, Freshness::Linearizable, 0);
    world.run(1);
    let live = world
        .hosts
        .get_mut(&leader)
        .unwrap()
        .running
        .as_mut()
        .unwrap();
    assert_eq!(live.replica.open_request_count(), 3);
    live.replica.stop();
    let late = world.write(leader, 1)[0];
    world.settle();
    for ticket in writes {
        assert_eq!(
            world.response_to(ticket),
            Some(&Response::WriteFailed(WriteFailure::Unknown))
        );
    }
    assert_eq!(world.response_to(read), Some(&Response::ReadFailed));
    assert_eq!(
        world.response_to(late),
        Some(&Response::WriteFailed(WriteFailure::NotApplied(
            NotApplied::Stopping
        )))
    );
    world.assert_invariants();
}
