//! Power failures at every file operation, on the simulated disk. See `harness/sweep.rs`.

use std::collections::HashSet;

use crate::common::segment;
use crate::harness::sweep::{REPLAY, Sweep, Tally, sweep};
use crate::harness::{
    Active, History, Op, Step, append, dir, options, random_steps, read_model, run, two_pages,
};
use raft_log::{Log, Options};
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
            Op::Append {
                bytes: 600,
                new_term: true,
            },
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
    let newer = Op::Append {
        bytes: 40,
        new_term: true,
    };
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

fn workload(name: &str) -> Vec<Step> {
    if let Some(seed) = name.strip_prefix("recycling-") {
        return recycling(seed.parse().unwrap());
    }
    match name.strip_prefix("random-") {
        Some(seed) => random_steps(seed.parse().unwrap(), STEPS),
        None if name == "scripted" => scripted(),
        None if name == "vote-recycled" => vote_recycled(),
        None if name == "reopened-recycled" => reopened_recycled(),
        None if name == "snapshots" => snapshots(),
        None if name == "resets" => resets(),
        None if name == "resets-recycled" => resets_recycled(),
        None => panic!("no workload is called {name:?}"),
    }
}

/// Larger segments, so that old bytes remain in recycled ones.
fn options_of(name: &str) -> Options {
    if name.contains("recycl") {
        two_pages()
    } else {
        options()
    }
}

fn swept(name: &str) -> Tally {
    let tally = sweep(|disk| disk, name, &options_of(name), &workload(name))
        .unwrap_or_else(|error| panic!("{error}"));
    tally.print(name);
    tally
}

/// After a crash at any moment, also during recovery, all acknowledged batches are there, and any
/// other batch is there completely or not at all. F-L1.
#[test]
fn scripted_workload() {
    let tally = swept("scripted");
    assert!(tally.cases > 700 && tally.in_recovery > 500 && tally.trims > 50);
    for operation in [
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
    ] {
        assert!(tally.reached(operation), "never reached: {operation}");
    }
}

/// The file of the vote's segment is used again, and still contains its old bytes. F-L13.
#[test]
fn a_vote_outlives_its_segment() {
    let tally = swept("vote-recycled");
    assert!(tally.cases > 1000 && tally.recyclings > 1);
    assert!(tally.stale > 100 && tally.stale_trims > 20);
    let steps = vote_recycled();
    let active_after = |steps: &[Step]| {
        let disk = SimDisk::new();
        let history = run(&disk, &dir(), &two_pages(), steps, false);
        assert_eq!(history.error, None);
        let vote = history.acknowledged.metadata;
        assert_eq!(vote, Some(vec![7; 8]), "the vote");
        Active::of(&disk).unwrap()
    };
    let first = segment(1);
    let full = active_after(&steps[..3]);
    assert_eq!(full.file, first);
    let held = |active: &Active| {
        let old = &full.bytes[5000..5500];
        active.is_recycled() && active.file != first && active.bytes[5000..5500] == *old
    };
    assert!(full.bytes[5000..5500].iter().all(|&byte| byte != 0));
    let lives = (4..=steps.len()).filter(|&upto| held(&active_after(&steps[..upto])));
    assert!(lives.count() > 0, "the vote's file was never used again");
}

/// The files of a log that was replaced by a snapshot are recycled too.
#[test]
fn files_of_a_replaced_log_are_recycled() {
    let tally = swept("resets-recycled");
    assert!(tally.cases > 1000 && tally.recyclings > 3);
    assert!(tally.stale > 100 && tally.stale_trims > 20);
}

#[test]
fn files_of_an_earlier_opening_are_recycled() {
    let tally = swept("reopened-recycled");
    assert!(tally.cases > 1000 && tally.recyclings > 1 && tally.stale > 50);
}

/// A recycled file never brings back old records.
#[test]
fn a_recycling_workload() {
    let tally = swept("recycling-0");
    assert!(tally.cases > 4000 && tally.recyclings > 5);
    assert!(tally.stale > 300 && tally.stale_trims > 100);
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
/// compaction. F-L17, F-L23, F-L27.
#[test]
fn snapshots_survive() {
    let tally = swept("snapshots");
    assert!(tally.cases > 900 && tally.in_recovery > 500);
    for operation in SNAPSHOT_OPERATIONS {
        assert!(tally.reached(operation), "never reached: {operation}");
    }
}

/// A log that a snapshot replaces is either the old one or the new one. F-L23.
#[test]
fn installed_snapshots_survive() {
    let tally = swept("resets");
    assert!(tally.cases > 1500 && tally.in_recovery > 1000);
    for operation in SNAPSHOT_OPERATIONS {
        assert!(tally.reached(operation), "never reached: {operation}");
    }
}

fn random_workloads(seeds: [u64; 2]) {
    let mut all = Tally::default();
    for seed in seeds {
        all.add(&swept(&format!("random-{seed}")));
    }
    assert!(all.cases > 3000);
}

/// Known faults F-L7, F-L12.
#[test]
fn random_workloads_0_and_1() {
    random_workloads([0, 1]);
}

/// Known fault F-L19.
#[test]
fn random_workloads_4_and_5() {
    random_workloads([4, 5]);
}

/// In a torn batch, the second record is complete and the first is not. After recovery, the first
/// record is written again with the same bytes, followed by another one. The old second record must
/// never follow it.
#[test]
fn a_torn_record_rewritten_byte_for_byte() {
    let before = [Step::Commit(vec![append(100)])];
    let two = |second| [Step::Commit(vec![append(700), append(second)])];
    let calm = run(&SimDisk::new(), &dir(), &options(), &before, false);
    let mut all = Tally::default();
    let mut torn = 0;
    let mut seen = HashSet::new();
    for operation in 1.. {
        let disk = SimDisk::new();
        assert_eq!(run(&disk, &dir(), &options(), &before, false).error, None);
        disk.kill();
        let first = disk.operations();
        disk.fail(first + operation, Fault::PowerLoss);
        let start = calm.clone();
        let history = crate::harness::run_from(&disk, &dir(), &options(), &two(700), false, start);
        if history.error.is_none() {
            break;
        }
        for keep in disk.power_losses(64, operation) {
            let left = disk.fork();
            left.restart(keep);
            if !seen.insert(left.fingerprint()) {
                continue;
            }
            let (log, recovery) = Log::open_with(left.fork(), &dir(), options()).unwrap();
            if recovery
                .trimmed
                .as_ref()
                .is_none_or(|trimmed| trimmed.records == 0)
            {
                continue;
            }
            torn += 1;
            let acknowledged = read_model(&log, Some(&recovery)).unwrap();
            assert_eq!(acknowledged, calm.acknowledged, "{operation}, {keep:?}");
            let tally = Sweep {
                name: "byte-for-byte",
                options: &options(),
                base: &left,
                start: &History {
                    acknowledged,
                    boot: history.boot,
                    ..History::default()
                },
                steps: &two(690),
                recoveries: false,
                wrap: &|disk| disk,
            };
            all.add(
                &tally
                    .run()
                    .unwrap_or_else(|error| panic!("{operation}, {keep:?}, then {error}")),
            );
        }
    }
    all.print("byte-for-byte");
    assert!(torn > 5 && all.cases > 200, "{torn} torn");
}

/// Replays one case: the one in `RAFT_LOG_CRASH`, as the message of a failure names it, or any.
#[test]
fn replay() {
    let case = std::env::var(REPLAY).unwrap_or_else(|_| "scripted/20/0".into());
    let (name, numbers) = case.split_once('/').unwrap();
    let numbers: Vec<u64> = numbers
        .split('/')
        .map(|number| number.parse().unwrap())
        .collect();
    let tally = Sweep {
        name,
        options: &options_of(name),
        base: &SimDisk::new(),
        start: &History::default(),
        steps: &workload(name),
        recoveries: true,
        wrap: &|disk| disk,
    };
    tally
        .replay(&numbers)
        .unwrap_or_else(|error| panic!("{error}"))
        .print(&case);
}
