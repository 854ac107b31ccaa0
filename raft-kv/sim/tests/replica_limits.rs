//! Overload of a leader: reaching the limit for one kind of request must not block other kinds.

use raft_node_replica::{Freshness, NotApplied, ReplicaConfig, WriteFailure};

use crate::replica_harness::{Response, WRITES_MAX, World};

const BUSY: Response = Response::WriteFailed(WriteFailure::NotApplied(NotApplied::Busy));

/// Returns a cluster of three nodes, and its leader.
fn cluster_with_leader(change: impl FnOnce(&mut ReplicaConfig)) -> (World, u64) {
    let mut world = World::new(3);
    change(&mut world.config);
    world.start_all();
    let leader = world.elect();
    world.run(3);
    (world, leader)
}

fn is_written(world: &World, ticket: u64) -> bool {
    matches!(world.response_to(ticket), Some(Response::Written(_)))
}

#[test]
fn write_overload_does_not_block_reads() {
    let (mut world, leader) = cluster_with_leader(|_| {});
    world.without_appends.extend(world.nodes());

    let writes = world.write(leader, WRITES_MAX + 1);
    let read = world.read(leader, Freshness::Linearizable, 0);
    world.run(3);

    assert_eq!(world.response_to(writes[WRITES_MAX]), Some(&BUSY));
    assert_eq!(world.response_to(read), Some(&Response::Read(0)));
    assert_eq!(world.replica(leader).open_request_count(), WRITES_MAX);
}

#[test]
fn read_overload_does_not_block_writes() {
    const READS_MAX: usize = 20;
    let (mut world, leader) = cluster_with_leader(|config| config.reads_max = READS_MAX);
    for _ in 0..READS_MAX {
        world.read(leader, Freshness::Stale, 1000);
    }

    let excess = world.read(leader, Freshness::Linearizable, 0);
    let stale = world.read(leader, Freshness::Stale, 0);
    let write = world.write(leader, 1)[0];
    world.run(3);

    assert_eq!(world.response_to(excess), Some(&Response::ReadFailed));
    assert_eq!(world.response_to(stale), Some(&Response::Read(0)));
    assert!(is_written(&world, write));
    assert_eq!(world.replica(leader).open_request_count(), READS_MAX);
}

#[test]
fn small_write_is_accepted_while_large_writes_are_rejected() {
    let (mut world, leader) =
        cluster_with_leader(|config| config.core.uncommitted_bytes_max = 1000);

    let large = [(); 3].map(|()| world.propose(leader, &[0; 400]));
    let small = world.propose(leader, b"small");
    world.run(3);

    assert!(is_written(&world, large[1]));
    assert_eq!(world.response_to(large[2]), Some(&BUSY));
    assert!(is_written(&world, small));
}

#[test]
fn followers_serve_reads_while_the_leader_waits_for_its_disk() {
    let (mut world, leader) = cluster_with_leader(|config| config.backlog_bytes_max = 1000);
    let follower = leader % 3 + 1;
    world.paused_disks.insert(leader);

    for takes_more in [true, false] {
        world.write(leader, 5);
        world.settle();
        assert_eq!(world.replica(leader).accepts_requests(), takes_more);
    }

    let read = world.read(follower, Freshness::LinearizableHere, 0);
    world.run(3);
    assert_eq!(world.response_to(read), Some(&Response::Read(10)));
    assert!(!world.replica(leader).accepts_requests());

    world.paused_disks.clear();
    world.settle();
    assert!(world.replica(leader).accepts_requests());
    assert_eq!(world.acknowledged_count(), 10);
}
