//! Inspection of a log: it changes nothing, and `verify` agrees with opening.

use std::io::Write;
use std::path::{Path, PathBuf};

use crate::common::{content, open, record, segment, try_open};
use crate::harness::{Op, Step, append, dir, options, run, three_segments};
use raft_log::inspect::{InspectError, Inspection};
use raft_log::{Batch, FileHandle, Files, Log, OpenError};
use raft_log_sim::{Fault, SimDisk};

/// Several segments, an opening after a crash, and a truncation. With `compact`, some segments are
/// removed.
fn build(close: bool, compact: bool) -> SimDisk {
    let mut steps = three_segments();
    if compact {
        steps.insert(5, Step::Compact(7));
    }
    let disk = SimDisk::new();
    let history = run(&disk, &dir(), &options(), &steps, close);
    assert_eq!(history.error, None);
    disk.kill();
    disk
}

/// The results of `verify` and of opening the same directory. `verify` must change nothing.
fn verdicts(disk: &SimDisk) -> (String, String) {
    disk.kill();
    let operations = disk.operations();
    let verified = match Inspection::open_with(disk.clone(), &dir()) {
        Err(InspectError::Open(error)) => format!("{error}"),
        Err(error) => panic!("{error}"),
        Ok(inspection) => match inspection.verify() {
            Err(error) => format!("{error}"),
            Ok(verified) => format!("{:?}", verified.recovery),
        },
    };
    assert_eq!(
        disk.operations(),
        operations,
        "verify tried to change something"
    );
    let opened = match try_open(disk) {
        Err(error) => format!("{error}"),
        Ok((_, recovery)) => format!("{recovery:?}"),
    };
    (verified, opened)
}

/// Checks that `verify` and opening agree on every damage. Returns the number of cases, and of
/// those with an error.
fn same_verdicts(disk: &SimDisk) -> (u64, u64) {
    let (mut cases, mut found) = (0, 0);
    let mut case = |what: &str, disk: &SimDisk| {
        let (verified, opened) = verdicts(disk);
        assert_eq!(verified, opened, "{what}");
        cases += 1;
        found += u64::from(opened.contains("damaged"));
    };
    let files = disk.files();
    for file in &files {
        let name = file.display();
        let length = content(disk, file).len();
        let rot = |change: &dyn Fn(&mut Vec<u8>)| {
            let disk = disk.fork();
            disk.rot(file, |bytes| change(bytes));
            disk
        };
        for at in (0..length).step_by(5) {
            let bad = rot(&|bytes| bytes[at] ^= 1 << (at % 8));
            case(&format!("bit {} of byte {at} of {name}", at % 8), &bad);
        }
        for at in (0..length).step_by(512) {
            let bad = rot(&|bytes| bytes[at..at + 512].fill(0));
            case(&format!("zeros at {at} of {name}"), &bad);
            let bad = rot(&|bytes| bytes[at..at + 512].fill(0xa5));
            case(&format!("rubbish at {at} of {name}"), &bad);
            let bad = rot(&|bytes| bytes.truncate(at));
            case(&format!("{name} shortened to {at}"), &bad);
        }
        case(
            &format!("a byte more in {name}"),
            &rot(&|bytes| bytes.push(0)),
        );
        let bad = disk.fork();
        bad.lose(file);
        case(&format!("loss of {name}"), &bad);
        for other in &files {
            let bad = disk.fork();
            bad.rot(file, |bytes| *bytes = content(disk, other));
            case(&format!("{} in place of {name}", other.display()), &bad);
        }
    }
    (cases, found)
}

#[test]
fn verify_agrees_with_opening_on_every_damage() {
    for (close, compact) in [(true, false), (false, false), (true, true), (false, true)] {
        let (cases, found) = same_verdicts(&build(close, compact));
        println!("close {close}, compact {compact}: {cases} cases, {found} damaged");
        assert!(found > 50 && cases - found > 50);
    }
}

/// After a crash at every operation of a workload, and during the openings after it.
#[test]
fn verify_agrees_with_opening_after_every_crash() {
    let steps = [
        Step::Commit(vec![append(700), Op::Metadata(1)]),
        Step::Commit(vec![append(1500), append(900)]),
        Step::Compact(8),
        Step::Commit(vec![append(1500)]),
        Step::Commit(vec![append(1500)]),
    ];
    let mut trims = 0;
    for operation in 1.. {
        let crashed = SimDisk::new();
        crashed.fail(operation, Fault::PowerLoss);
        let done = run(&crashed, &dir(), &options(), &steps, true)
            .error
            .is_none();
        for keep in crashed.power_losses(4, operation) {
            let disk = crashed.fork();
            disk.restart(keep);
            if Inspection::open_with(disk.clone(), &dir()).is_err() {
                continue;
            }
            let (verified, opened) = verdicts(&disk);
            assert_eq!(verified, opened, "crash at operation {operation}, {keep:?}");
            trims += u32::from(opened.contains("trimmed: Some"));
        }
        if done {
            break;
        }
    }
    assert!(trims > 10, "{trims}");
}

#[test]
fn verify_reads_and_describes_a_sound_log() {
    let disk = build(true, true);
    let inspection = Inspection::open_with(disk.clone(), &dir()).unwrap();
    let verified = inspection.verify().unwrap();
    assert_eq!(verified.identity, b"sim");
    assert_eq!(verified.superblock_copies, 2);
    assert!(*verified.segments.start() > 1);
    let count = verified.segments.end() - verified.segments.start() + 1;
    assert_eq!(verified.bytes, count * 4096);
    assert!(verified.recovery.clean && verified.recovery.trimmed.is_none());
    assert_eq!(
        (verified.recovery.boot, verified.end),
        (4, verified.durable)
    );
    let (first, last) = (verified.recovery.first_index, verified.recovery.last_index);
    assert!(first > 1 && last > first);
    for index in first..=last {
        assert_eq!(verified.reader.read(index, 0).unwrap()[0].index, index);
    }
    // One copy of the superblock is enough, and `verify` reports it.
    drop(inspection);
    disk.rot(&dir().join("superblock"), |bytes| bytes[100] ^= 1);
    let verified = Inspection::open_with(disk, &dir())
        .unwrap()
        .verify()
        .unwrap();
    assert_eq!(verified.superblock_copies, 1);
}

/// A log with one segment: a boot record, a batch of two records, a truncation and a compaction.
fn small() -> SimDisk {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    log.commit(
        Batch::new()
            .metadata(b"v")
            .append(record(1, &[1; 40]))
            .append(record(2, &[2; 8])),
    )
    .unwrap();
    log.commit(Batch::new().truncate_from(2).append(record(2, &[3; 8])))
        .unwrap();
    log.compact(1).unwrap();
    disk.kill();
    disk
}

/// The inspection verifies whole snapshots. Opening checks only length, header and footer.
#[test]
fn snapshots_are_verified_wholly() {
    let disk = small();
    let mut log = open(&disk);
    let mut writer = log.snapshots().create(2, 1).unwrap();
    writer.write_all(&[7; 10_000]).unwrap();
    let snapshot = writer.finish().unwrap();
    log.commit(Batch::new().snapshot(&snapshot)).unwrap();
    let mut unfinished = log.snapshots().create(2, 1).unwrap();
    unfinished.write_all(&[8; 300_000]).unwrap();
    // The state after the process has ended.
    let disk = disk.fork();
    drop((unfinished, log));
    disk.kill();
    let file = dir().join(format!("{:020}-{:020}.snap", 2, 1));
    let (verified, opened) = verdicts(&disk.fork());
    assert_eq!(verified, opened);

    disk.rot(&file, |content| content[5000] ^= 1);
    let inspection = Inspection::open_with(disk, &dir()).unwrap();
    let error = inspection.verify().unwrap_err().to_string();
    assert!(
        error.contains(&file.display().to_string()) && error.contains("byte 4608"),
        "{error}"
    );
}

/// Bytes that are not records are read in large parts, and not again for each offset.
#[test]
fn invalid_bytes_are_read_once() {
    let options = raft_log::Options {
        segment_bytes: 1024 * 1024,
        ..options()
    };
    let disk = SimDisk::new();
    drop(Log::open_with(disk.clone(), &dir(), options).unwrap());
    disk.kill();
    disk.rot(&segment(1), |bytes| bytes[700_000..].fill(0xa5));
    let windows = 1024 / 64;
    let before = disk.reads();
    let (verified, _) = verdicts(&disk);
    assert!(verified.contains("offset: 688"), "{verified}");
    // Twice: by the inspection and by opening.
    let reads = disk.reads() - before;
    assert!(reads < windows * 3 + 40, "{reads} reads");
}

#[test]
fn a_log_is_inspected_or_open_but_not_both() {
    let disk = small();
    let log = open(&disk);
    let error = Inspection::open_with(disk.clone(), &dir()).unwrap_err();
    assert!(
        matches!(error, InspectError::Open(OpenError::Locked { .. })),
        "{error}"
    );
    drop(log);
    let inspection = Inspection::open_with(disk.clone(), &dir()).unwrap();
    let error = try_open(&disk).unwrap_err();
    assert!(matches!(error, OpenError::Locked { .. }), "{error}");
    drop(inspection);
    Log::open_with(disk, &dir(), options()).unwrap();
}

#[test]
fn there_must_be_a_log() {
    let scratch = tempfile::tempdir().unwrap();
    let missing = scratch.path().join("missing");
    let error = Inspection::open(&missing).unwrap_err();
    assert!(matches!(error, InspectError::Missing { .. }), "{error}");
    assert!(!missing.exists(), "it was made");
    let error = Inspection::open(scratch.path()).unwrap_err();
    assert!(matches!(error, InspectError::Empty { .. }), "{error}");
    std::fs::write(scratch.path().join("cat.jpg"), "cat").unwrap();
    let error = Inspection::open(scratch.path()).unwrap_err();
    assert!(
        matches!(error, InspectError::Open(OpenError::NotALog { .. })),
        "{error}"
    );
}

/// Names, contents and times of the directory and all its files.
fn snapshot(dir: &Path) -> Vec<(PathBuf, Vec<u8>, std::time::SystemTime)> {
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .map(|path| {
            let modified = path.metadata().unwrap().modified().unwrap();
            (path.clone(), std::fs::read(&path).unwrap(), modified)
        })
        .collect();
    files.sort();
    files.push((
        dir.into(),
        vec![],
        dir.metadata().unwrap().modified().unwrap(),
    ));
    files
}

#[test]
fn inspecting_real_files_changes_nothing() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path().join("log");
    let open = || Log::open(&dir, options()).unwrap().0;
    let mut log = open();
    for index in 1..=10 {
        log.commit(Batch::new().append(record(index, &[9; 900])))
            .unwrap();
    }
    drop(log);
    // An incomplete write and an extra file: opening would change both.
    let end = Inspection::open(&dir).unwrap().verify().unwrap().end;
    let last = dir.join(format!("{:020}.seg", end.segment));
    let file = raft_log::OsFiles.open(&last).unwrap();
    file.write_all_at(b"torn", u64::from(end.offset)).unwrap();
    std::fs::write(dir.join("superblock.new"), "left over").unwrap();
    let before = snapshot(&dir);
    let inspection = Inspection::open(&dir).unwrap();
    let recovery = inspection.verify().unwrap().recovery;
    assert_eq!(
        (recovery.last_index, recovery.trimmed.unwrap().bytes),
        (10, 4)
    );
    drop(inspection);
    assert_eq!(snapshot(&dir), before);
    // Handles for reading refuse changes.
    let file = raft_log::OsFiles.open_read(&last).unwrap();
    file.write_all_at(b"x", 0).unwrap_err();
    let disk = small();
    let file = disk.open_read(&segment(1)).unwrap();
    let operations = disk.operations();
    file.write_all_at(b"x", 0).unwrap_err();
    file.sync_data().unwrap_err();
    file.sync_all().unwrap_err();
    assert_eq!(disk.operations(), operations);
    assert_eq!(snapshot(&dir), before);
}
