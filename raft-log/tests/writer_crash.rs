//! The power fails at every operation of the writer. Everything reported as durable is there, and
//! no batch is there in part.

use crate::common::{durable_jobs, recover, spawn_writer, try_open};
use bytes::Bytes;
use raft_log::OwnedRecord;
use raft_log::writer::{OwnedBatch, WriterOptions};
use raft_log_sim::{Fault, Keep, SimDisk};

const JOBS: u64 = 24;

/// Two records for each job, so that an incomplete job is noticed.
fn batch(job: u64) -> OwnedBatch {
    let record = |index| OwnedRecord {
        index,
        term: 1,
        kind: 0,
        payload: Bytes::from(vec![index as u8; [20, 700, 0, 300][index as usize % 4]]),
    };
    let mut batch = OwnedBatch::default();
    batch.job = job;
    batch.metadata = Some(Bytes::from(vec![job as u8; 8]));
    batch.records = vec![record(2 * job - 1), record(2 * job)];
    batch
}

/// Submits all jobs at once, so that they are grouped. Returns the highest job that was reported as
/// durable.
fn run(disk: &SimDisk) -> u64 {
    let Ok((log, _)) = try_open(disk) else {
        return 0;
    };
    let (writer, completions) = spawn_writer(log, WriterOptions::default());
    for job in 1..=JOBS {
        if writer.submit(batch(job)).is_err() {
            break;
        }
    }
    let _ = writer.close();
    durable_jobs(completions).pop().unwrap_or(0)
}

/// A sync covers only what was written before it began.
#[test]
fn jobs_reported_as_durable_survive_power_loss() {
    let mut cases = 0;
    // The groups depend on the threads, so several rounds find more of them.
    for _round in 0..4 {
        for operation in 1.. {
            let disk = SimDisk::new();
            disk.fail(operation, Fault::PowerLoss);
            let durable = run(&disk);
            if disk.operations() < operation {
                assert_eq!(durable, JOBS);
                break;
            }
            for keep in [Keep::Nothing, Keep::All, Keep::Random(operation)] {
                let disk = disk.fork();
                disk.restart(keep);
                cases += 1;
                let (log, _) = recover(&disk);
                let last = log.last_index();
                assert!(
                    last % 2 == 0,
                    "power lost at {operation}, {keep:?}: half a job, {last}"
                );
                assert!(
                    (2 * durable..=2 * JOBS).contains(&last),
                    "power lost at {operation}, {keep:?}: {last} records, and job {durable} was durable"
                );
                let vote = [(last / 2) as u8; 8];
                assert_eq!(log.metadata(), (last > 0).then_some(&vote[..]));
            }
        }
    }
    println!("{cases} crashes");
}
