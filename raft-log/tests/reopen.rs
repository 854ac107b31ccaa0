//! Opening after the process has ended during a write. The data is in the page cache but not on the
//! disk. So opening must make everything durable that it relies on, and finish what was started.

use std::collections::HashSet;

use crate::common::{
    after_power_losses, append, assert_matches, open, rotate, snapshot_file, try_open,
    write_snapshot,
};
use crate::harness::{check_recovery, dir, options, random_steps, run, segments_of};
use raft_log::{Log, OpenError, Space};
use raft_log_sim::{Fault, Keep, SimDisk};

/// The process is killed at any operation of a random workload, or the operation fails. The power
/// then fails at any operation of the next opening. Nothing acknowledged is missing.
fn killed_then_power_lost(seeds: std::ops::Range<u64>) {
    let mut cases = 0;
    for seed in xtask_testing::seeds(seeds) {
        let steps = random_steps(seed, 16);
        // Larger segments contain old bytes after the end of the log.
        let options = segments_of(if seed % 2 == 1 { 3 * 4096 } else { 4096 });
        for fault in [Fault::PowerLoss, Fault::Io] {
            for operation in 1.. {
                let disk = SimDisk::new();
                disk.fail(operation, fault);
                let history = run(&disk, &dir(), &options, &steps, true);
                if history.error.is_none() {
                    break;
                }
                disk.kill();
                let mut seen = HashSet::new();
                for second in 1.. {
                    let again = disk.fork();
                    again.fail(again.operations() + second, Fault::PowerLoss);
                    let done = Log::open_with(again.clone(), &dir(), options.clone()).is_ok();
                    for (keep, left) in after_power_losses(&again, 1, operation) {
                        if !seen.insert(left.fingerprint()) {
                            continue;
                        }
                        cases += 1;
                        check_recovery(&left, &dir(), &options, &history).unwrap_or_else(|error| {
                            panic!(
                                "seed {seed}: {fault:?} at operation {operation}, the power lost at operation {second} of the \
                                 opening, {keep:?}: {error}"
                            )
                        });
                    }
                    if done {
                        break;
                    }
                }
            }
        }
    }
    println!("{cases} cases");
    assert!(cases > 2500);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn killed_then_power_lost_keeps_acknowledged_batches_for_low_seeds() {
    killed_then_power_lost(100..102);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn killed_then_power_lost_keeps_acknowledged_batches_for_high_seeds() {
    killed_then_power_lost(102..104);
}

/// A crash came after a compaction was committed, and before its segments were released. On a full
/// disk no other compaction could succeed, so opening the log releases them.
#[test]
fn opening_finishes_an_interrupted_compaction() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    rotate(&mut log, 3);
    disk.set_capacity(Some(0));
    while append(&mut log, 300).is_ok() {}
    let last = log.last_index();
    // After the write and the sync of the record comes the superblock.
    disk.fail(disk.operations() + 3, Fault::PowerLoss);
    log.compact(last).unwrap_err();
    drop(log);
    disk.restart(Keep::Nothing);

    let mut log = open(&disk);
    assert_eq!((log.first_index(), log.last_index()), (last + 1, last));
    log.retry_space();
    assert_eq!(log.space(), Space::Ready);
    assert!(append(&mut log, 1500).is_ok() && append(&mut log, 1500).is_ok());
}

/// A new log needs space for the superblock and one segment. Without space for the next one, it
/// opens and reports a full disk.
#[test]
fn new_log_opens_with_space_for_only_one_segment() {
    let bytes = |disk: &SimDisk| -> u64 {
        let contents = disk.files().into_iter().map(|file| disk.content(&file));
        contents.map(|content| content.unwrap().len() as u64).sum()
    };
    let spacious = SimDisk::new();
    drop(open(&spacious));
    let one = bytes(&spacious) - options().segment_bytes;
    assert_eq!(spacious.files().len(), 3, "a superblock and two segments");

    let disk = SimDisk::new();
    disk.set_capacity(Some(one));
    let mut log = open(&disk);
    assert_eq!((log.space(), bytes(&disk)), (Space::Full, one));
    assert!(
        append(&mut log, 300).is_ok(),
        "the first segment takes records"
    );
    disk.set_capacity(None);
    log.retry_space();
    assert_eq!(log.space(), Space::Ready);

    let disk = SimDisk::new();
    disk.set_capacity(Some(one - 1));
    let error = try_open(&disk).unwrap_err();
    assert_matches!(&error, OpenError::Io(failure) if failure.is_full());
}

/// An unmarked snapshot without its record is removed durably. If it came back after a power
/// failure, a later opening could mark it.
#[test]
fn discarded_snapshot_does_not_return_after_a_power_loss() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    assert!(append(&mut log, 10).is_ok());
    write_snapshot(&log, 7, 1, b"state");
    drop(log);
    disk.kill();
    let has_snapshot = || disk.content(&snapshot_file(7, 1)).is_some();
    assert!(has_snapshot());
    drop(open(&disk));
    disk.restart(Keep::Nothing);
    assert!(!has_snapshot());
}
