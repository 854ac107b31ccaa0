//! A disk that reports success but reads or writes at the wrong location, or does not sync. The log
//! never returns a wrong record, and reports the loss if anything on the disk can prove it.

use std::path::PathBuf;

use crate::common::{assert_matches, record, segment, try_open};
use raft_log::{Batch, Log, OpenError, ReadError, WriteError};
use raft_log_sim::{Fault, Keep, Operation, SimDisk};

const BATCHES: u64 = 14;

fn payload(index: u64) -> Vec<u8> {
    vec![index as u8 + 1; [30, 900, 0, 500][index as usize % 4]]
}

fn commit(log: &mut Log<SimDisk>, nth: u64) -> Result<(), WriteError> {
    let first = log.last_index() + 1;
    let payloads = [payload(first), payload(first + 1)];
    let mut batch = Batch::new();
    let vote = [nth as u8; 8];
    batch.metadata(&vote);
    for (index, payload) in (first..).zip(&payloads) {
        batch.append(record(index, payload));
    }
    log.commit(&batch)
}

/// Batches of two records, some segments and a compaction. The second opening may find the
/// corruption.
fn workload(disk: &SimDisk) -> Result<(), OpenError> {
    let mut log = open(disk)?;
    for nth in 1..=BATCHES {
        commit(&mut log, nth).unwrap();
        if nth == BATCHES / 2 {
            log.compact(5).unwrap();
            // A reader gets correct records or an error.
            disk.evict();
            read_all(&log);
            log.close().unwrap();
            log = open(disk)?;
        }
    }
    disk.evict();
    read_all(&log);
    log.close().unwrap();
    Ok(())
}

fn open(disk: &SimDisk) -> Result<Log<SimDisk>, OpenError> {
    Ok(try_open(disk)?.0)
}

/// Reads every record. Returns how many are corrupt, and fails if one is wrong.
fn read_all(log: &Log<SimDisk>) -> u64 {
    let reader = log.reader();
    let mut corrupt = 0;
    for index in log.first_index()..=log.last_index() {
        match reader.read(index, 0) {
            Ok(records) => {
                let [record] = &records[..] else {
                    panic!("{} records", records.len())
                };
                assert_eq!((record.index, record.term), (index, 1));
                assert_eq!(record.payload, payload(index));
            }
            Err(ReadError::Corrupt { .. }) => corrupt += 1,
            Err(error) => panic!("{error}"),
        }
    }
    corrupt
}

/// Whether opening reports corruption. Otherwise the whole log must be there.
fn is_corruption_detected(disk: &SimDisk, what: &str) -> bool {
    match open(disk) {
        Err(OpenError::Corrupt { .. }) => true,
        Err(error) => panic!("{what}: {error}"),
        Ok(log) => {
            assert_eq!(
                (log.first_index(), log.last_index()),
                (6, 2 * BATCHES),
                "{what}"
            );
            assert_eq!(log.metadata(), Some(&[BATCHES as u8; 8][..]), "{what}");
            assert_eq!(read_all(&log), 0, "{what}");
            false
        }
    }
}

/// Where a misdirected operation goes: the header of each file, its first records, and its middle.
fn misdirection_targets(disk: &SimDisk) -> Vec<(PathBuf, u64)> {
    let files = disk.files().into_iter();
    files
        .flat_map(|file| [0, 512, 640, 1536, 4096 - 512].map(|offset| (file.clone(), offset)))
        .collect()
}

/// Every write of a workload goes to each of the misdirection targets.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn misdirected_write_is_detected_or_harmless() {
    let dry = SimDisk::new();
    dry.record();
    workload(&dry).unwrap();
    let mut cases = 0;
    let mut found = 0;
    for moment in dry.recorded() {
        let Some((Operation::Write, _)) = moment.last_operation() else {
            continue;
        };
        let operation = moment.operations();
        for (file, offset) in misdirection_targets(&dry) {
            let what = format!(
                "operation {operation} went to {offset} of {}",
                file.display()
            );
            let disk = SimDisk::new();
            disk.misdirect_write(operation, &file, offset);
            cases += 1;
            match workload(&disk) {
                Err(OpenError::Corrupt { .. }) => found += 1,
                Err(error) => panic!("{what}: {error}"),
                Ok(()) => {
                    disk.kill();
                    disk.evict();
                    found += u64::from(is_corruption_detected(&disk, &what));
                }
            }
        }
    }
    println!("{cases} misdirected writes, {found} found");
    assert!(found > 1100);
}

/// Every read of an opening and of a reader comes from each of the misdirection targets.
#[test]
fn a_misdirected_read_returns_no_wrong_record() {
    let disk = SimDisk::new();
    workload(&disk).unwrap();
    disk.kill();
    let before = disk.reads();
    let probe = disk.fork();
    let log = open(&probe).unwrap();
    let opening = probe.reads() - before;
    read_all(&log);
    let reads = probe.reads() - before;
    drop(log);
    let mut cases = 0;
    let mut found = 0;
    for read in 1..=reads {
        for (file, offset) in misdirection_targets(&disk) {
            let what = format!(
                "read {read} of {opening} + {} came from {offset} of {}",
                reads - opening,
                file.display()
            );
            let disk = disk.fork();
            disk.misdirect_read(disk.reads() + read, &file, offset);
            cases += 1;
            match open(&disk) {
                Err(OpenError::Corrupt { .. }) => found += 1,
                // The older copy of the superblock may be read instead of the newer one. This loses
                // no record.
                Err(error) => panic!("{what}: {error}"),
                Ok(log) => {
                    assert_eq!(
                        (log.first_index(), log.last_index()),
                        (6, 2 * BATCHES),
                        "{what}"
                    );
                    found += read_all(&log).min(1);
                    // The fault affected one read, and the next one is correct.
                    assert_eq!(read_all(&log), 0, "{what}");
                }
            }
        }
    }
    println!("{cases} misdirected reads, {found} found");
    assert!(found > cases / 4);
}

/// One sync does nothing, and the power fails some operations later. The log is complete up to some
/// batch, or the corruption is reported if a durable record proves it.
#[test]
fn a_lying_sync_loses_no_batch_in_the_middle() {
    let dry = SimDisk::new();
    workload(&dry).unwrap();
    let mut cases = 0;
    let mut found = 0;
    let mut shorter = 0;
    for lie in 1..=dry.operations() {
        for later in 1..12 {
            let disk = SimDisk::new();
            disk.fail(lie, Fault::Lie);
            disk.fail(lie + later, Fault::PowerLoss);
            let acknowledged = commit_until_error(&disk);
            for keep in [Keep::Nothing, Keep::Random(lie), Keep::Random(later)] {
                let disk = disk.fork();
                disk.restart(keep);
                cases += 1;
                match open(&disk) {
                    Err(OpenError::Corrupt { .. }) => found += 1,
                    Err(error) => panic!("lie at {lie}, off at {later}: {error}"),
                    Ok(log) => {
                        assert_eq!(log.last_index() % 2, 0, "whole batches");
                        assert_eq!(read_all(&log), 0);
                        let vote = log.last_index() / 2;
                        assert_eq!(
                            log.metadata().unwrap_or(&[0]),
                            vec![vote as u8; if vote > 0 { 8 } else { 1 }]
                        );
                        shorter += u64::from(log.last_index() / 2 < acknowledged);
                    }
                }
            }
        }
    }
    println!("{cases} lies: {found} found, {shorter} shorter with nothing to tell of it");
    assert!(found > 0 && shorter > 0);
}

/// Returns the number of acknowledged batches.
fn commit_until_error(disk: &SimDisk) -> u64 {
    let Ok(mut log) = open(disk) else { return 0 };
    (1..=BATCHES)
        .take_while(|&nth| commit(&mut log, nth).is_ok())
        .count() as u64
}

/// A hanging sync does not delay readers of durable records.
#[test]
fn stalled_sync_does_not_block_readers() {
    let disk = SimDisk::new();
    let mut log = open(&disk).unwrap();
    commit(&mut log, 1).unwrap();
    let reader = log.reader();
    let hold = disk.hold(Operation::SyncData, Some(&segment(1)));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| commit(&mut log, 2));
        hold.wait();
        assert_eq!((reader.first_index(), reader.last_index()), (1, 2));
        assert_eq!(reader.read(1, usize::MAX).unwrap().len(), 2);
        assert_eq!(reader.term(2), Some(1));
        assert_matches!(reader.read(3, 0), Err(ReadError::BeyondEnd { last: 2, .. }));
        hold.release();
        writer.join().unwrap().unwrap();
    });
    assert_eq!(reader.read(1, usize::MAX).unwrap().len(), 4);
}

/// Watermarks in the superblock or a later segment reveal a disk that did not sync.
#[test]
fn watermarks_reveal_a_disk_that_skips_syncs() {
    let disk = SimDisk::new();
    let mut log = open(&disk).unwrap();
    disk.set_lying(true);
    log.commit(Batch::new().append(record(1, &[1; 2000])))
        .unwrap();
    disk.set_lying(false);
    log.close().unwrap();
    let forgetful = disk.fork();
    forgetful.restart(Keep::Nothing);
    let opened = open(&forgetful);
    assert_matches!(opened, Err(OpenError::Corrupt { index: Some(1), .. }));
}
