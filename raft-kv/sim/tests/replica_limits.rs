//! Overload of a leader: reaching the limit for one kind of request must not block other kinds.

use raft_node_replica::{Freshness, NotApplied, ReplicaConfig, WriteFailure};

use crate::replica_harness::{Answer, WRITES_MAX, World};

const BUSY: Answer = Answer::WriteFailed(WriteFailure::NotApplied(NotApplied::Busy));

/// Returns a cluster of three nodes, and its leader.
fn formed(change: impl FnOnce(&mut ReplicaConfig)) -> (World, u64) {
    let mut world = World::new(3);
    change(&mut world.config);
    world.start_all();
    let leader = world.elect();
    world.run(3);
    (world, leader)
}

fn is_written(world: &World, ticket: u64) -> bool {
    matches!(world.answer_of(ticket), Some(Answer::Written(_)))
}

#[test]
fn too_many_writes_stop_no_read() {
    let (mut world, leader) = formed(|_| {});
    world.without_appends.extend(world.nodes());

    let writes = world.write(leader, WRITES_MAX + 1);
    let read = world.read(leader, Freshness::Linearizable, 0);
    world.run(3);

    assert_eq!(world.answer_of(writes[WRITES_MAX]), Some(&BUSY));
    assert_eq!(world.answer_of(read), Some(&Answer::Read(0)));
    assert_eq!(world.replica(leader).open_requests(), WRITES_MAX);
}

#[test]
fn too_many_reads_stop_no_write() {
    const READS_MAX: usize = 20;
    let (mut world, leader) = formed(|config| config.reads_max = READS_MAX);
    for _ in 0..READS_MAX {
        world.read(leader, Freshness::Stale, 1000);
    }

    let excess = world.read(leader, Freshness::Linearizable, 0);
    let stale = world.read(leader, Freshness::Stale, 0);
    let write = world.write(leader, 1)[0];
    world.run(3);

    assert_eq!(world.answer_of(excess), Some(&Answer::ReadFailed));
    assert_eq!(world.answer_of(stale), Some(&Answer::Read(0)));
    assert!(is_written(&world, write));
    assert_eq!(world.replica(leader).open_requests(), READS_MAX);
}

#[test]
fn a_small_write_fits_when_large_ones_are_refused() {
    let (mut world, leader) = formed(|config| config.core.uncommitted_bytes_max = 1000);

    let large = [(); 3].map(|()| world.propose(leader, &[0; 400]));
    let small = world.propose(leader, b"small");
    world.run(3);

    assert!(is_written(&world, large[1]));
    assert_eq!(world.answer_of(large[2]), Some(&BUSY));
    assert!(is_written(&world, small));
}

#[test]
fn followers_serve_reads_while_the_leader_waits_for_its_disk() {
    let (mut world, leader) = formed(|config| config.backlog_bytes_max = 1000);
    let follower = leader % 3 + 1;
    world.paused_disks.insert(leader);

    for takes_more in [true, false] {
        world.write(leader, 5);
        world.settle();
        assert_eq!(world.replica(leader).takes_requests(), takes_more);
    }

    let read = world.read(follower, Freshness::LinearizableHere, 0);
    world.run(3);
    assert_eq!(world.answer_of(read), Some(&Answer::Read(10)));
    assert!(!world.replica(leader).takes_requests());

    world.paused_disks.clear();
    world.settle();
    assert!(world.replica(leader).takes_requests());
    assert_eq!(world.acknowledged(), 10);
}
