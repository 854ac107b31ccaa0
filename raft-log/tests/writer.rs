//! The writer's thread: group commit, order, limits and failures.

use std::path::Path;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use crate::common::{
    assert_matches, durable_jobs, job, open, open_with, segment, spawn_writer, wait_for_watermark,
};
use crate::harness::segments_of;
use raft_log::writer::{
    CloseError, Completion, OwnedBatch, SnapshotMark, SubmitError, Writer, WriterOptions,
};
use raft_log::{Log, Options, WriteError};
use raft_log_sim::{Fault, Operation, SimDisk};

fn options() -> Options {
    let mut options = segments_of(1 << 20);
    options.advanced.background = true;
    options
}

fn batch(nth: u64, bytes: usize) -> OwnedBatch {
    let mut batch = job(nth, vec![nth as u8; bytes]);
    batch.metadata = Some(nth.to_string().into());
    batch
}

fn spawn(dir: &Path, limits: WriterOptions) -> (Writer, Receiver<Completion>) {
    spawn_writer(Log::open(dir, options()).unwrap().0, limits)
}

/// Each job is reported once, in order, and only after the sync that covers it. Many jobs share a
/// sync.
#[test]
fn group_commit_reports_every_job_once() {
    let dir = tempfile::tempdir().unwrap();
    let (writer, completions) = spawn(dir.path(), WriterOptions::default());
    let reader = writer.reader();
    let submit = std::thread::spawn(move || {
        (1..=500).for_each(|job| writer.submit(batch(job, 100)).unwrap());
        writer.close().unwrap();
    });
    let mut last = 0;
    let mut commits = 0;
    while let Ok(Completion::Durable(commit)) = completions.recv() {
        assert_eq!(commit.job, last + commit.batches);
        assert_eq!(commit.batches, commit.records);
        assert!(
            reader.last_index() >= commit.job,
            "what is reported can be read"
        );
        last = commit.job;
        commits += 1;
    }
    submit.join().unwrap();
    assert_eq!(last, 500);
    println!("500 jobs in {commits} commits, {:?}", reader.counters());
    let (log, recovery) = Log::open(dir.path(), options()).unwrap();
    assert!(recovery.clean && recovery.last_index == 500);
    assert_eq!(log.metadata(), Some(&b"500"[..]));
    let read = log.reader().read(1, usize::MAX).unwrap();
    assert!(
        read.iter()
            .all(|record| record.payload == vec![record.index as u8; 100])
    );
}

#[test]
fn small_queue_applies_backpressure_and_loses_no_batch() {
    let dir = tempfile::tempdir().unwrap();
    let mut limits = WriterOptions::default();
    limits.queue_batches_max = 2;
    limits.queue_bytes_max = 3000;
    limits.commit_bytes_max = 1;
    let (writer, completions) = spawn(dir.path(), limits);
    let mut rejected = 0;
    for job in 1..=50 {
        let mut batch = batch(job, if job % 10 == 0 { 10_000 } else { 1000 });
        loop {
            match writer.try_submit(batch) {
                Ok(()) => break,
                Err(SubmitError::QueueFull(back)) => batch = back,
                Err(error) => panic!("{error}"),
            }
            rejected += 1;
            std::thread::yield_now();
        }
    }
    writer.close().unwrap();
    assert!(rejected > 0);
    let jobs: Vec<u64> = completions
        .iter()
        .map(|done| match done {
            Completion::Durable(commit) => commit.job,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(jobs, (1..=50).collect::<Vec<_>>(), "one batch a commit");
}

#[test]
fn compaction_through_the_writer_survives_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let (writer, completions) = spawn(dir.path(), WriterOptions::default());
    (1..=10).for_each(|job| writer.submit(batch(job, 10)).unwrap());
    while !matches!(completions.recv().unwrap(), Completion::Durable(commit) if commit.job == 10) {}
    assert!(writer.compact(7));
    writer.close().unwrap();
    let (_, recovery) = Log::open(dir.path(), options()).unwrap();
    assert_eq!((recovery.first_index, recovery.last_index), (8, 10));
}

/// Submits batches and compactions while the writer's thread is held in its callback, so that each
/// compaction finds the batches before it unwritten. Returns the indexes that the log keeps.
fn records_after(submit: impl FnOnce(&Writer<SimDisk>)) -> (u64, u64) {
    let disk = SimDisk::new();
    let (entered, is_held) = std::sync::mpsc::channel();
    let (release, released) = std::sync::mpsc::channel::<()>();
    let hold = move |_| {
        let _ = entered.send(());
        let _ = released.recv();
    };
    let writer = Writer::spawn(open_with(&disk, options()), hold).unwrap();
    writer.submit(batch(1, 1)).unwrap();
    is_held.recv().unwrap();

    submit(&writer);
    drop(release);
    writer.close().unwrap();
    let log = open_with(&disk, options());
    (log.first_index(), log.last_index())
}

fn submit_mark(writer: &Writer<SimDisk>, job: u64, index: u64) {
    let file = writer.snapshots().save(index, 1, b"", b"state").unwrap();
    let mut mark = OwnedBatch::default();
    mark.job = job;
    mark.snapshot = Some(SnapshotMark::Taken(file));
    writer.submit(mark).unwrap();
}

#[test]
fn accepted_compaction_waits_for_its_records_and_its_snapshot_mark() {
    let without_snapshot = records_after(|writer| {
        (2..=5).for_each(|job| writer.submit(batch(job, 1)).unwrap());
        assert!(writer.compact(4));
    });
    assert_eq!(without_snapshot, (5, 5));

    let with_snapshots = records_after(|writer| {
        submit_mark(writer, 1, 1);
        assert!(writer.compact(1));
        (2..=5).for_each(|job| writer.submit(batch(job, 1)).unwrap());
        submit_mark(writer, 5, 3);
        assert!(writer.compact(3));
    });
    assert_eq!(with_snapshots, (4, 5));
}

#[test]
fn compaction_does_not_overtake_a_truncation() {
    let kept = records_after(|writer| {
        let mut replacement = batch(1, 1);
        replacement.truncate_from = Some(1);
        replacement.records[0].term = 2;
        writer.submit(replacement).unwrap();
        assert!(writer.compact(1));
    });
    assert_eq!(kept, (2, 1));
}

#[test]
fn impossible_compaction_is_rejected_and_does_not_cancel_an_accepted_one() {
    let kept = records_after(|writer| {
        assert!(!writer.compact(2), "it is after the last record");
        writer.submit(batch(2, 1)).unwrap();
        submit_mark(writer, 2, 1);
        assert!(writer.compact(1));
        assert!(!writer.compact(2), "it is after the snapshot");
    });
    assert_eq!(kept, (2, 2));
}

/// Two threads can submit their batches in the opposite order of their indexes.
#[test]
fn a_batch_out_of_order_is_returned_and_the_writer_goes_on() {
    let disk = SimDisk::new();
    let (writer, _completions) =
        spawn_writer(open_with(&disk, options()), WriterOptions::default());

    let Err(SubmitError::OutOfOrder(early)) = writer.submit(batch(2, 1)) else {
        panic!("record 2 was accepted before record 1");
    };
    writer.submit(batch(1, 1)).unwrap();
    writer.submit(early).unwrap();
    assert_matches!(writer.submit(batch(2, 1)), Err(SubmitError::OutOfOrder(_)));

    // A truncation decides the next index, even without records.
    let mut truncation = OwnedBatch::default();
    truncation.truncate_from = Some(2);
    let with_old_job = writer.submit(truncation.clone());
    assert_matches!(with_old_job, Err(SubmitError::OutOfOrder(_)));
    truncation.job = 3;
    writer.submit(truncation).unwrap();
    assert_matches!(writer.submit(batch(3, 1)), Err(SubmitError::OutOfOrder(_)));

    writer.close().unwrap();
    assert_eq!(open_with(&disk, options()).last_index(), 1);
}

/// An invalid batch ends the writer, and no caller hangs.
#[test]
fn an_invalid_batch_ends_the_writer() {
    let dir = tempfile::tempdir().unwrap();
    let mut limits = WriterOptions::default();
    limits.queue_batches_max = 1;
    let (writer, completions) = spawn(dir.path(), limits);
    let mut invalid = batch(1, 1);
    invalid.records[0].term = 0;
    writer.submit(invalid).unwrap();
    // The queue is sometimes full. Waiting callers must return.
    let rejected = (2..).find_map(|job| writer.submit(batch(job, 1)).err());
    assert_matches!(rejected, Some(SubmitError::Closed(batch)) if batch.job > 1);
    assert_matches!(
        completions.recv().unwrap(),
        Completion::Failed {
            job: Some(1),
            error: WriteError::Invalid(_)
        }
    );
    assert_matches!(
        writer.close(),
        Err(CloseError::Failed(WriteError::Invalid(_)))
    );
}

/// An invalid batch between valid ones: those before it are durable and reported, the error names
/// it, and nothing after it is written.
#[test]
fn batches_before_an_invalid_one_are_durable() {
    let disk = SimDisk::new();
    let log = open_with(&disk, options());
    // Holds the first sync until the other batches wait together.
    let hold = disk.hold(Operation::SyncData, None);
    let (writer, completions) = spawn_writer(log, WriterOptions::default());
    writer.submit(batch(1, 10)).unwrap();
    hold.wait();
    (2..=4).for_each(|job| writer.submit(batch(job, 10)).unwrap());
    let mut wrong = batch(5, 10);
    wrong.records[0].term = 0;
    writer.submit(wrong).unwrap();
    writer.submit(batch(6, 10)).unwrap();
    hold.release();
    let mut completions: Vec<Completion> = completions.iter().collect();
    let failed = completions.pop().unwrap();
    assert_eq!(durable_jobs(completions).pop(), Some(4));
    assert_matches!(
        failed,
        Completion::Failed {
            job: Some(5),
            error: WriteError::Invalid(_)
        }
    );
    assert_matches!(
        writer.close(),
        Err(CloseError::Failed(WriteError::Invalid(_)))
    );
    assert_eq!(open_with(&disk, options()).last_index(), 4);
}

/// A failure while the next segment is prepared is reported even if no more batches are submitted.
#[test]
fn a_failure_while_preparing_a_segment_is_reported_when_idle() {
    let disk = SimDisk::new();
    let log = open_with(&disk, options());
    let third = segment(3);
    disk.fail_next(Operation::SyncAll, &third, Fault::Io);
    let hold = disk.hold(Operation::SyncAll, Some(&third));
    let mut limits = WriterOptions::default();
    limits.update_watermark_after = Duration::from_millis(1);
    let (writer, completions) = spawn_writer(log, limits);
    (1..=3).for_each(|job| writer.submit(batch(job, 400_000)).unwrap());
    while !matches!(
        completions.recv_timeout(Duration::from_secs(60)).unwrap(),
        Completion::Durable(commit) if commit.job == 3
    ) {}
    hold.wait();
    // The writer has updated the watermark, or will soon. Then it only waits for the segment.
    wait_for_watermark(&disk);
    hold.release();
    let failed = completions.recv_timeout(Duration::from_secs(60)).unwrap();
    assert_matches!(
        failed,
        Completion::Failed {
            job: None,
            error: WriteError::Failed(_)
        }
    );
    assert_matches!(writer.close(), Err(CloseError::Failed(_)));
}

/// A failed sync ends the writer, which reports it once.
#[test]
fn the_writer_reports_a_failed_sync() {
    let disk = SimDisk::new();
    let log = open(&disk);
    disk.fail(disk.operations() + 2, Fault::Io);
    let (writer, completions) = spawn_writer(log, WriterOptions::default());
    writer.submit(job(1, Vec::new())).unwrap();
    assert_matches!(
        completions.recv().unwrap(),
        Completion::Failed {
            job: Some(1),
            error: WriteError::Failed(_)
        }
    );
    assert!(completions.recv().is_err(), "nothing follows");
    assert_matches!(
        writer.close(),
        Err(CloseError::Failed(WriteError::Failed(_)))
    );
}
