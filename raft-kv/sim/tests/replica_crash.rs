//! Three nodes on simulated disks run a script. A fault occurs at each single operation of each
//! disk. No acknowledged write may be lost or applied twice, all nodes must have equal states, and
//! every request must have one response.

use crate::replica_harness::{ELECTION_TICKS, Response, World};
use raft_log_sim::{Fault, Keep};

/// The fault at the chosen operation.
#[derive(Clone, Copy, Debug, PartialEq)]
enum DiskFault {
    /// One machine loses power.
    PowerLossOnOne(Keep),
    /// All machines lose power at that moment.
    PowerLossOnAll(Keep),
    /// The operation fails and the node ends, but the machine continues.
    IoError,
}

/// The script. It has elections, group commits, a leader that is isolated and then truncates its
/// log, restarts, and new segments.
fn run_scenario(world: &mut World, mut after_step: impl FnMut(&mut World)) {
    world.start_all();
    for step in 0..8 {
        let leader = world.elect();
        let count = 1 + step % 3;
        world.write(leader, count);
        world.settle();
        match step {
            2 => {
                world.isolate(leader);
                world.write(leader, 3);
                world.run(3 * ELECTION_TICKS);
                let other = world.elect();
                world.write(other, 2);
                world.settle();
                world.heal();
            }
            4 => {
                let follower = world
                    .nodes()
                    .into_iter()
                    .find(|node| *node != leader)
                    .unwrap();
                world.crash(follower);
                world.write(leader, 4);
                world.settle();
                if !world.is_up(follower) {
                    world.start(follower);
                }
            }
            6 => world.nodes().into_iter().for_each(|node| world.crash(node)),
            _ => {}
        }
        world.run(2);
        after_step(world);
        for node in world.nodes() {
            if !world.is_up(node) {
                world.start(node);
            }
        }
    }
    world.heal();
    // The fault can occur as late as here, so try again.
    let mut goes_on = false;
    for _ in 0..3 {
        let leader = world.elect();
        let last = world.write(leader, 1)[0];
        world.run(3 * ELECTION_TICKS);
        goes_on |= matches!(world.response_to(last), Some(Response::Written(_)));
        if goes_on && world.nodes().into_iter().all(|node| world.is_up(node)) {
            break;
        }
    }
    assert!(goes_on, "the cluster does not go on");
    let lengths: Vec<usize> = world
        .nodes()
        .into_iter()
        .map(|node| world.replica(node).backend().machine.0.len())
        .collect();
    assert!(
        lengths.iter().all(|length| *length == lengths[0]),
        "not all caught up: {lengths:?}"
    );
    world.assert_invariants();
}

/// Runs the script with one fault. Returns the number of acknowledged commands, and whether the
/// fault occurred.
fn run_with_fault(node: u64, operation: u64, disk_fault: DiskFault) -> (usize, bool) {
    let mut world = World::new(3);
    let (fault, keep) = match disk_fault {
        DiskFault::PowerLossOnOne(keep) | DiskFault::PowerLossOnAll(keep) => {
            (Fault::PowerLoss, keep)
        }
        DiskFault::IoError => (Fault::Io, Keep::All),
    };
    world.keep_on_power_loss = keep;
    world.planned_fault = Some((node, operation, fault));
    let mut struck = false;
    run_scenario(&mut world, |world| {
        if world.crashes > 0 && !struck && matches!(disk_fault, DiskFault::PowerLossOnAll(_)) {
            world.nodes().into_iter().for_each(|node| world.crash(node));
        }
        struck |= world.crashes > 0;
    });
    (world.acknowledged_count(), struck || world.crashes > 0)
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn no_acknowledged_write_is_lost_whichever_disk_operation_fails() {
    let mut world = World::new(3);
    run_scenario(&mut world, |_| {});
    let all = world.acknowledged_count();
    assert!(all >= 20, "the script acknowledges {all} commands");
    let operations: Vec<(u64, u64)> = world
        .hosts
        .iter()
        .map(|(node, host)| (*node, host.disk.operations()))
        .collect();

    let mut runs = 0_u64;
    let mut struck = 0_u64;
    let mut least = usize::MAX;
    for &(node, count) in &operations {
        for operation in 1..=count {
            let coin = Keep::Random(operation);
            // One kind of fault for each operation. All four kinds would take four times as long.
            let disk_fault = match operation % 4 {
                0 => DiskFault::PowerLossOnOne(Keep::Nothing),
                1 => DiskFault::PowerLossOnOne(coin),
                2 => DiskFault::PowerLossOnAll(coin),
                _ => DiskFault::IoError,
            };
            let (acknowledged, hit) = run_with_fault(node, operation, disk_fault);
            least = least.min(acknowledged);
            runs += 1;
            struck += u64::from(hit);
        }
    }
    println!(
        "{runs} runs, a fault at every one of {operations:?} (node, operations): {struck} struck; {all} commands \
         acknowledged without a fault, {least} at least with one"
    );
    // After a fault, a run may not reach the operation of the next one. But without most of the
    // faults, this test would prove nothing.
    assert!(
        struck * 10 >= runs * 9,
        "only {struck} of {runs} faults struck"
    );
    assert!(least >= 8);
}

/// Tests the test itself. If disks ignore syncs and all machines lose power, acknowledged writes
/// are lost, or the log notices.
#[test]
fn crash_scenario_fails_if_disks_ignore_syncs() {
    let outcome = std::panic::catch_unwind(|| {
        let mut world = World::new(3);
        for host in world.hosts.values() {
            host.disk.set_lying(true);
        }
        run_scenario(&mut world, |world| {
            world.nodes().into_iter().for_each(|node| world.crash(node));
        });
    });
    assert!(outcome.is_err(), "nothing was noticed");
}
