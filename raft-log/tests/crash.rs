//! Power failures at every file operation, on the simulated disk. See `harness/crash_sweep.rs`.

use std::collections::HashSet;

use crate::common::{after_power_losses, recover, segment};
use crate::harness::crash_sweep::{REPLAY, Sweep, SweepCoverage};
use crate::harness::{
    ActiveSegment, History, Op, Step, append, append_in_new_term, build, dir, growing_segments,
    options, random_steps, read_model, run_from, two_page_segments,
};
use raft_log_sim::{Fault, SimDisk};

/// The length of the random workloads.
const STEPS: usize = 40;

/// Votes, batches of several parts, truncation, rotation, a batch larger than a segment,
/// compaction, and both ways to reopen.
fn scripted() -> Vec<Step> {
    vec![
        Step::Commit(vec![Op::Metadata(1)]),
        Step::Commit(vec![append(100), append(700), append(0)]),
        Step::Commit(vec![
            Op::Metadata(2),
            Op::Truncate(2),
            append_in_new_term(600),
        ]),
        Step::UpdateWatermark,
        Step::Commit(vec![append(1500), append(20)]),
        Step::Drop,
        Step::Commit(vec![append(900)]),
        Step::Commit(vec![append(900), Op::Metadata(3)]),
        Step::Compact(4),
        Step::Commit(vec![append(6000)]),
        Step::Reopen,
        Step::Commit(vec![Op::Truncate(1), append(10)]),
        Step::Compact(8),
        Step::Commit(vec![append(10)]),
    ]
}

/// A vote, and then appends until its segment is recycled. The vote must survive in the
/// checkpoints.
fn vote_recycled() -> Vec<Step> {
    let mut steps = vec![Step::Commit(vec![Op::Metadata(7)])];
    for _ in 0..5 {
        // The first batch does not change the second page.
        steps.push(Step::Commit(vec![append(2500)]));
        steps.push(Step::Commit(vec![append(3000)]));
        steps.push(Step::Commit(vec![append(700)]));
        steps.push(Step::Compact(8));
    }
    steps
}

/// Segments are recycled between both ways to reopen, and around a batch that is larger than they.
fn reopened_recycled() -> Vec<Step> {
    let commit = |bytes| Step::Commit(vec![append(bytes)]);
    let mut steps = vec![Step::Commit(vec![Op::Metadata(7)])];
    for between in [Step::UpdateWatermark, Step::Drop, Step::Reopen] {
        steps.extend([
            commit(3700),
            commit(3700),
            commit(100),
            Step::Compact(8),
            between,
        ]);
    }
    steps.extend([commit(15_000), Step::Compact(8), commit(1500)]);
    steps
}

/// Random steps, with large records that fill segments, and snapshots and compactions that recycle
/// them.
fn recycling(seed: u64) -> Vec<Step> {
    let mut steps = Vec::new();
    for (nth, step) in (0..).zip(random_steps(seed, STEPS / 2)) {
        steps.push(step);
        steps.push(Step::Commit(vec![append(1700 + nth * 90)]));
        if nth % 2 == 1 {
            steps.extend([Step::Snapshot(0), Step::Compact(8)]);
        }
    }
    steps
}

/// Segments are recycled, some of them after a snapshot replaced the log.
fn resets_recycled() -> Vec<Step> {
    let fill = || Step::Commit(vec![append(3000), append(2500)]);
    let mut steps = Vec::new();
    for ahead in [0, 3, 0] {
        steps.extend([fill(), fill(), fill()]);
        steps.push(Step::Install(ahead, vec![Op::Metadata(7), append(30)]));
        steps.push(Step::Commit(vec![append(200), append(100)]));
    }
    steps.extend([fill(), Step::Drop, Step::Commit(vec![append(50)])]);
    steps
}

/// Snapshots are written, marked, replaced and used for compaction, over several segments and
/// openings.
fn snapshots() -> Vec<Step> {
    vec![
        Step::Commit(vec![Op::Metadata(1), append(700), append(10), append(20)]),
        Step::Snapshot(1),
        Step::Commit(vec![append(900), append(900)]),
        Step::Compact(8),
        Step::Snapshot(2),
        Step::Commit(vec![Op::Truncate(2), append(1200), Op::Metadata(2)]),
        Step::Reopen,
        Step::Commit(vec![append(1500)]),
        Step::Snapshot(0),
        Step::Compact(5),
        Step::Drop,
        Step::Commit(vec![append(100)]),
        Step::Snapshot(0),
        Step::Compact(8),
        Step::Reopen,
        Step::Commit(vec![append(10)]),
    ]
}

/// Snapshots are installed ahead of the log and at its end, with and without records after them.
/// Then come truncations, another snapshot and another installation.
fn resets() -> Vec<Step> {
    let newer = append_in_new_term(40);
    vec![
        Step::Install(3, vec![Op::Metadata(7), append(30)]),
        Step::Commit(vec![append(1900), newer.clone()]),
        Step::Commit(vec![append(1900), append(1900)]),
        Step::Snapshot(2),
        Step::Install(0, Vec::new()),
        Step::Commit(vec![append(10)]),
        Step::Drop,
        Step::Commit(vec![append(2000), append(1900)]),
        Step::Install(
            9,
            vec![Op::Metadata(8), append(3000), newer, Op::Truncate(1)],
        ),
        Step::Install(0, vec![append(5)]),
        Step::Reopen,
        Step::Compact(8),
        Step::Snapshot(0),
        Step::Compact(8),
        Step::Commit(vec![append(5000)]),
        Step::Install(1, vec![Op::Metadata(9)]),
    ]
}

fn workload(name: &str) -> Sweep<'_, SimDisk> {
    // With two pages, old bytes remain in recycled segments.
    let (options, steps) = match (name, name.split_once('-')) {
        ("scripted", _) => (options(), scripted()),
        ("snapshots", _) => (options(), snapshots()),
        ("resets", _) => (options(), resets()),
        ("vote-recycled", _) => (two_page_segments(), vote_recycled()),
        ("reopened-recycled", _) => (two_page_segments(), reopened_recycled()),
        ("growing", _) => (growing_segments(), reopened_recycled()),
        ("resets-recycled", _) => (two_page_segments(), resets_recycled()),
        (_, Some(("recycling", seed))) => (two_page_segments(), recycling(seed.parse().unwrap())),
        (_, Some(("random", seed))) => (options(), random_steps(seed.parse().unwrap(), STEPS)),
        _ => panic!("no workload is called {name:?}"),
    };
    Sweep::new(name, options, steps, &|disk| disk)
}

fn run_sweep(name: &str) -> SweepCoverage {
    let tally = workload(name)
        .run()
        .unwrap_or_else(|error| panic!("{error}"));
    tally.print(name);
    tally
}

fn sweep_random_workloads(seeds: std::ops::Range<u64>) {
    for seed in xtask_testing::seeds(seeds) {
        let cases = run_sweep(&format!("random-{seed}")).cases;
        assert!(cases > 1000, "only {cases} cases");
    }
}

/// After a crash at any moment, also during recovery, all acknowledged batches are there, and any
/// other batch is there completely or not at all. A torn tail must not be fatal or hide later
/// records.
#[test]
fn acknowledged_batches_survive_a_power_loss_at_every_operation() {
    let tally = run_sweep("scripted");
    assert!(tally.cases > 700 && tally.in_recovery > 500 && tally.trims > 50);
    tally.assert_reached(&[
        "CreateDir directory",
        "Create superblock",
        "Rename superblock",
        "Write superblock",
        "SyncData superblock",
        "Create segment",
        "Write segment",
        "SyncData segment",
        "SyncAll segment",
        "SyncDir directory",
    ]);
}

/// The file of the vote's segment is used again, and still contains its old bytes. The term and the
/// vote must not be lost with the segment that holds them.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn vote_survives_the_recycling_of_its_segment() {
    let tally = run_sweep("vote-recycled");
    assert!(tally.cases > 1000 && tally.recyclings > 1);
    assert!(tally.stale_cases > 100 && tally.stale_trims > 20);
    let steps = vote_recycled();
    let active_after = |steps: &[Step]| {
        let (disk, history) = build(&two_page_segments(), steps, false);
        let vote = history.acknowledged.metadata;
        assert_eq!(vote, Some(vec![7; 8]), "the vote");
        ActiveSegment::of(&disk).unwrap()
    };
    let first = segment(1);
    let full = active_after(&steps[..3]);
    assert_eq!(full.file, first);
    let held = |active: &ActiveSegment| {
        let old = &full.bytes[5000..5500];
        active.is_recycled() && active.file != first && active.bytes[5000..5500] == *old
    };
    assert!(full.bytes[5000..5500].iter().all(|&byte| byte != 0));
    let lives = (4..=steps.len()).filter(|&upto| held(&active_after(&steps[..upto])));
    assert!(lives.count() > 0, "the vote's file was never used again");
}

/// The files of a log that was replaced by a snapshot are recycled too.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn files_of_a_replaced_log_are_recycled() {
    let tally = run_sweep("resets-recycled");
    assert!(tally.cases > 1000 && tally.recyclings > 3);
    assert!(tally.stale_cases > 100 && tally.stale_trims > 20);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn segment_files_from_before_a_reopen_are_recycled() {
    let tally = run_sweep("reopened-recycled");
    assert!(tally.cases > 1000 && tally.recyclings > 1 && tally.stale_cases > 50);
}

/// Batches are larger than the first segments, and openings find a small next segment.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn log_with_growing_segments_survives_power_loss() {
    assert!(run_sweep("growing").cases > 500);
}

/// A recycled file never brings back old records.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn recycled_segments_never_bring_back_old_records() {
    let tally = run_sweep("recycling-0");
    assert!(tally.cases > 4000 && tally.recyclings > 5);
    assert!(tally.stale_cases > 300 && tally.stale_trims > 100);
}

const SNAPSHOT_OPERATIONS: [&str; 7] = [
    "Create temporary file",
    "Write temporary file",
    "SyncAll temporary file",
    "Rename snapshot",
    "Remove snapshot",
    "Write segment",
    "SyncDir directory",
];

/// The log opens with its newest snapshot, wherever a crash came between file, name, mark and
/// compaction.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn newest_snapshot_survives_power_loss() {
    let tally = run_sweep("snapshots");
    assert!(tally.cases > 900 && tally.in_recovery > 500);
    tally.assert_reached(&SNAPSHOT_OPERATIONS);
}

/// A log that a snapshot replaces is either the old one or the new one.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn snapshot_install_is_atomic_under_power_loss() {
    let tally = run_sweep("resets");
    assert!(tally.cases > 1500 && tally.in_recovery > 1000);
    tally.assert_reached(&SNAPSHOT_OPERATIONS);
}

/// Truncated records must not reappear, and file names must not contradict file contents.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn random_workloads_0_and_1_survive_power_loss() {
    sweep_random_workloads(0..2);
}

/// A power loss may leave the data of a file durable, but not its size.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn random_workloads_4_and_5_survive_power_loss() {
    sweep_random_workloads(4..6);
}

/// In a torn batch, the second record is complete and the first is not. After recovery, the first
/// record is written again with the same bytes, followed by another one. The old second record must
/// never follow it.
#[test]
fn rewriting_a_torn_record_does_not_revive_its_successor() {
    let two = |second| vec![Step::Commit(vec![append(700), append(second)])];
    let mut torn = 0;
    let mut cases = 0;
    let mut seen = HashSet::new();
    for operation in 1.. {
        let (disk, calm) = build(&options(), &[Step::Commit(vec![append(100)])], false);
        disk.fail(disk.operations() + operation, Fault::PowerLoss);
        let history = run_from(&disk, &dir(), &options(), &two(700), false, calm.clone());
        if history.error.is_none() {
            break;
        }
        for (keep, left) in after_power_losses(&disk, 64, operation) {
            if !seen.insert(left.fingerprint()) {
                continue;
            }
            let (log, recovery) = recover(&left.fork());
            let acknowledged = read_model(&log, Some(&recovery)).unwrap();
            if recovery.trimmed.is_none_or(|trimmed| trimmed.records == 0) {
                continue;
            }
            assert_eq!(acknowledged, calm.acknowledged, "{operation}, {keep:?}");
            let sweep = Sweep {
                base: left,
                start: History {
                    acknowledged,
                    boot: history.boot,
                    ..History::default()
                },
                crashes_during_recovery: false,
                ..Sweep::new("byte-for-byte", options(), two(690), &|disk| disk)
            };
            let tally = sweep
                .run()
                .unwrap_or_else(|error| panic!("{operation}, {keep:?}, then {error}"));
            torn += 1;
            cases += tally.cases;
        }
    }
    assert!(torn > 5 && cases > 200, "{torn} torn, {cases} cases");
}

/// Replays one case: the one in `RAFT_LOG_CRASH`, as the message of a failure names it, or any.
#[test]
fn replay_runs_a_single_crash_case() {
    let case = std::env::var(REPLAY).unwrap_or_else(|_| "scripted/20/0".into());
    let (name, numbers) = case.split_once('/').unwrap();
    let numbers: Vec<u64> = numbers
        .split('/')
        .map(|number| number.parse().unwrap())
        .collect();
    workload(name)
        .replay(&numbers)
        .unwrap_or_else(|error| panic!("{error}"))
        .print(&case);
}
