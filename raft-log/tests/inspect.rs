//! Inspection of a log: it changes nothing, and `verify` agrees with opening. `corruption.rs`
//! compares the two for every corruption.

use std::io::Write;
use std::path::{Path, PathBuf};

use crate::common::{
    after_power_losses, assert_matches, open, open_with, record, segment, snapshot_file,
    superblock, try_open, write_snapshot,
};
use crate::harness::{Op, Step, append, build, dir, options, run, segments_of, three_segments};
use raft_log::inspect::{InspectError, Inspection};
use raft_log::{Batch, FileHandle, Files, Log, OpenError, Recovery};
use raft_log_sim::{Fault, SimDisk};

/// Inspects a log, which must not change it. Returns the recovery, or the text of the error.
pub(crate) fn verify(disk: &SimDisk) -> Result<Recovery, String> {
    let operations = disk.operations();
    let verified = match Inspection::open_with(disk.clone(), &dir()) {
        Err(InspectError::Open(error)) => Err(error),
        inspection => inspection.unwrap().verify().map(|found| found.recovery),
    };
    assert_eq!(disk.operations(), operations, "verify changed something");
    verified.map_err(|error| error.to_string())
}

/// The result of opening a log, in the form of [`verify`].
pub(crate) fn result_of(
    opened: &Result<(Log<SimDisk>, Recovery), OpenError>,
) -> Result<Recovery, String> {
    match opened {
        Ok((_, recovery)) => Ok(recovery.clone()),
        Err(error) => Err(error.to_string()),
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
        for (keep, disk) in after_power_losses(&crashed, 4, operation) {
            if Inspection::open_with(disk.clone(), &dir()).is_err() {
                continue;
            }
            let verified = verify(&disk);
            let opened = result_of(&try_open(&disk));
            assert_eq!(verified, opened, "crash at operation {operation}, {keep:?}");
            trims += u32::from(opened.is_ok_and(|recovery| recovery.trimmed.is_some()));
        }
        if done {
            break;
        }
    }
    assert!(trims > 10, "{trims}");
}

#[test]
fn verify_reads_and_describes_a_sound_log() {
    let mut steps = three_segments();
    steps.insert(5, Step::Compact(7));
    let (disk, _) = build(&options(), &steps, true);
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
    let first = verified.recovery.first_index;
    let last = verified.recovery.last_index;
    assert!(first > 1 && last > first);
    for index in first..=last {
        assert_eq!(verified.reader.read(index, 0).unwrap()[0].index, index);
    }
    // One copy of the superblock is enough, and `verify` reports it.
    drop(inspection);
    disk.rot(&superblock(), |bytes| bytes[100] ^= 1);
    let verified = Inspection::open_with(disk, &dir())
        .unwrap()
        .verify()
        .unwrap();
    assert_eq!(verified.superblock_copies, 1);
}

/// A log with one segment: a boot record, a batch of two records, a truncation and a compaction.
fn small_log() -> SimDisk {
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
fn inspection_verifies_the_whole_snapshot_file() {
    let disk = small_log();
    let mut log = open(&disk);
    let snapshot = write_snapshot(&log, 2, 1, &[7; 10_000]);
    log.commit(Batch::new().snapshot(&snapshot)).unwrap();
    let mut unfinished = log.snapshots().create(2, 1, &[]).unwrap();
    unfinished.write_all(&[8; 300_000]).unwrap();
    // The state after the process has ended.
    let disk = disk.fork();
    drop((unfinished, log));
    disk.kill();
    let file = snapshot_file(2, 1);
    assert_eq!(verify(&disk), result_of(&try_open(&disk.fork())));

    disk.rot(&file, |content| content[5000] ^= 1);
    let error = verify(&disk).unwrap_err();
    assert!(
        error.contains(&file.display().to_string()) && error.contains("byte 4608"),
        "{error}"
    );
}

/// Bytes that are not records are read in large parts, and not again for each offset.
#[test]
fn scanning_garbage_does_not_reread_it_for_each_offset() {
    let disk = SimDisk::new();
    let _ = open_with(&disk, segments_of(1024 * 1024));
    disk.kill();
    disk.rot(&segment(1), |bytes| bytes[700_000..].fill(0xa5));
    let windows = 1024 / 64;
    let before = disk.reads();
    let verified = verify(&disk);
    assert_eq!(verified, result_of(&try_open(&disk)));
    assert_eq!(verified.unwrap().trimmed.unwrap().offset, 688);
    // Three times: by the inspection, by opening, and for the copy of the trimmed bytes.
    let reads = disk.reads() - before;
    assert!(reads < windows * 4 + 40, "{reads} reads");
}

#[test]
fn a_log_is_inspected_or_open_but_not_both() {
    let disk = small_log();
    let log = open(&disk);
    let error = Inspection::open_with(disk.clone(), &dir()).unwrap_err();
    assert_matches!(error, InspectError::Open(OpenError::Locked { .. }));
    drop(log);
    let inspection = Inspection::open_with(disk.clone(), &dir()).unwrap();
    let error = try_open(&disk).unwrap_err();
    assert_matches!(error, OpenError::Locked { .. });
    drop(inspection);
    let _ = open(&disk);
}

#[test]
fn inspection_rejects_a_directory_without_a_log() {
    let scratch = tempfile::tempdir().unwrap();
    let missing = scratch.path().join("missing");
    let error = Inspection::open(&missing).unwrap_err();
    assert_matches!(error, InspectError::Missing { .. });
    assert!(!missing.exists(), "it was made");
    let error = Inspection::open(scratch.path()).unwrap_err();
    assert_matches!(error, InspectError::Empty { .. });
    std::fs::write(scratch.path().join("cat.jpg"), "cat").unwrap();
    let error = Inspection::open(scratch.path()).unwrap_err();
    assert_matches!(error, InspectError::Open(OpenError::NotALog { .. }));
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
    (0..10).for_each(|_| crate::common::append(&mut log, 900).unwrap());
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
}
