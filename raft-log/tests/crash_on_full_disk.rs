//! Power failures at every operation, while the disk is full for a time and batches are larger than
//! a segment. (The disk in `crash.rs` is never full.)

use std::collections::HashSet;

use crate::common::{after_power_losses, record, try_open};
use raft_log::{Batch, Log, OpenError, WriteError};
use raft_log_sim::{Fault, SimDisk};

/// The number of random power failures at each operation, in addition to the regular ones.
const RANDOM_POWER_LOSSES: u64 = 16;

fn payload(index: u64, bytes: usize) -> Vec<u8> {
    (0..bytes)
        .map(|at| (index as usize * 31 + at) as u8)
        .collect()
}

/// The log, and the sizes of the acknowledged records.
struct Run {
    log: Log<SimDisk>,
    sizes: Vec<usize>,
}

impl Run {
    /// Appends a record. Returns whether there was space.
    fn append(&mut self, bytes: usize) -> Result<bool, WriteError> {
        let index = self.sizes.len() as u64 + 1;
        let payload = payload(index, bytes);
        let record = record(index, &payload);
        match self.log.commit(Batch::new().append(record)) {
            Ok(()) => self.sizes.push(bytes),
            Err(WriteError::Full { .. }) => return Ok(false),
            Err(error) => return Err(error),
        }
        Ok(true)
    }
}

/// Fills segments, runs out of space, gets some, and continues. `compactions` says whether there
/// are files to recycle.
fn workload(disk: &SimDisk, compactions: bool, sizes: &mut Vec<usize>) -> Result<[u64; 2], String> {
    let opened = try_open(disk);
    let mut run = Run {
        log: opened.map_err(|error| error.to_string())?.0,
        sizes: Vec::new(),
    };
    let mut rejected = [0, 0];
    let mut steps = || -> Result<(), WriteError> {
        for _ in 0..6 {
            run.append(1500)?;
        }
        if compactions {
            run.log.compact(6)?;
        }
        // Space for the existing files, and a little more.
        let segments = disk.files().len() as u64 - 1;
        for extra in [0, 1, 0] {
            disk.set_capacity(Some(8192 + (segments + extra) * 4096));
            rejected[0] += u64::from(!run.append(9000)?);
            for _ in 0..3 {
                rejected[1] += u64::from(!run.append(1500)?);
            }
            run.log.retry_space();
        }
        disk.set_capacity(None);
        run.append(9000)?;
        run.append(1500)?;
        run.log.compact(run.sizes.len() as u64 - 1)?;
        run.append(1500)?;
        Ok(())
    };
    let done = steps().map_err(|error| error.to_string());
    *sizes = run.sizes;
    done.map(|()| rejected)
}

/// Everything acknowledged is there, and at most the one record that was being written.
fn check(disk: &SimDisk, sizes: &[usize]) -> Result<(), String> {
    disk.set_capacity(None);
    let (mut log, _) = match try_open(disk) {
        Err(error @ OpenError::Corrupt { .. }) => return Err(error.to_string()),
        opened => opened.unwrap(),
    };
    let last = log.last_index();
    let acknowledged = sizes.len() as u64;
    if !(acknowledged..=acknowledged + 1).contains(&last) {
        return Err(format!(
            "{acknowledged} were acknowledged, {last} are there"
        ));
    }
    let records = log.reader().read(log.first_index(), usize::MAX);
    for record in records.into_iter().flatten() {
        let known = sizes.get(record.index as usize - 1);
        let bytes = known.copied().unwrap_or(record.payload.len());
        assert_eq!(record.payload, payload(record.index, bytes));
    }
    let next = record(last + 1, b"goes on");
    log.commit(Batch::new().append(next)).unwrap();
    Ok(())
}

fn sweep(compactions: bool) {
    let mut seen = HashSet::new();
    let rejected = workload(&SimDisk::new(), compactions, &mut Vec::new()).unwrap();
    assert!(
        rejected.iter().all(|&rejected| rejected > 0),
        "large and usual batches are to run out of room: {rejected:?}"
    );
    for operation in 1.. {
        let disk = SimDisk::new();
        disk.fail(operation, Fault::PowerLoss);
        let mut sizes = Vec::new();
        if workload(&disk, compactions, &mut sizes).is_ok() {
            println!(
                "compactions: {compactions}: {operation} operations, {} cases",
                seen.len()
            );
            break;
        }
        for (keep, left) in after_power_losses(&disk, RANDOM_POWER_LOSSES, operation) {
            if seen.insert((sizes.len(), left.fingerprint()))
                && let Err(error) = check(&left, &sizes)
            {
                panic!("compactions: {compactions}, power lost at {operation}, {keep:?}: {error}");
            }
        }
    }
    assert!(seen.len() > 300);
}

/// A segment that was renamed for a larger one gets its name back durably before it is used.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn full_disk_with_spare_segments_survives_power_loss() {
    sweep(true);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn full_disk_without_spare_segments_survives_power_loss() {
    sweep(false);
}
