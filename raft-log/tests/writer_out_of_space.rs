//! The writer's thread on a full disk: the order of batches, the reports, and that no caller waits
//! forever.

use std::sync::mpsc::Receiver;
use std::time::Duration;

use crate::common::{
    append, assert_matches, content, durable_jobs, job, last_index_or_corruption,
    limit_to_two_segments, open, open_with, recover, segment, spawn_writer, used_len,
};
use crate::harness::{dir, options};
use bytes::Bytes;
use raft_log::Space;
use raft_log::writer::{CloseError, Completion, OwnedBatch, SubmitError, Writer, WriterOptions};
use raft_log_sim::{Fault, Keep, Operation, SimDisk};

fn entry(nth: u64) -> OwnedBatch {
    job(nth, vec![nth as u8; 300])
}

fn vote(job: u64) -> OwnedBatch {
    let mut batch = OwnedBatch::default();
    batch.job = job;
    batch.metadata = Some(Bytes::from_static(b"a vote"));
    batch
}

/// Options whose timers never fire, so the writer acts only on a batch, a compaction or a close.
fn options_without_timers() -> WriterOptions {
    let mut writer_options = WriterOptions::default();
    writer_options.queue_batches_max = 2;
    writer_options.update_watermark_after = Duration::from_secs(3600);
    writer_options.retry_full_after = Duration::from_secs(3600);
    writer_options
}

/// A writer on a disk with space only for the superblock and the two existing segments.
fn spawn(limits: WriterOptions) -> (SimDisk, Writer<SimDisk>, Receiver<Completion>) {
    spawn_with(limits, false)
}

fn spawn_with(
    limits: WriterOptions,
    background: bool,
) -> (SimDisk, Writer<SimDisk>, Receiver<Completion>) {
    let disk = SimDisk::new();
    let mut options = options();
    options.advanced.background = background;
    let mut log = open_with(&disk, options);
    // Waits for the next segment before the disk becomes full.
    while disk.files().len() < 3 || log.space() == Space::Full {
        std::thread::yield_now();
    }
    limit_to_two_segments(&disk);
    let (writer, completions) = spawn_writer(log, limits);
    (disk, writer, completions)
}

/// Fills the log until a batch waits for space. Returns its job. All before it are durable.
fn fill_until_a_batch_waits(writer: &Writer<SimDisk>, completions: &Receiver<Completion>) -> u64 {
    for job in 1.. {
        writer.submit(entry(job)).unwrap();
        loop {
            match completions.recv().unwrap() {
                Completion::Durable(commit) => {
                    assert_eq!(commit.job, job);
                    break;
                }
                Completion::Full { job: waits } => {
                    assert_eq!(waits, job);
                    return job;
                }
                Completion::Failed { error, .. } => panic!("{error}"),
                _ => {}
            }
        }
    }
    unreachable!()
}

/// Opens the log after the writer has ended: the last index, whether it was closed cleanly, and the
/// metadata.
fn reopened_state(disk: &SimDisk) -> (u64, bool, Option<Vec<u8>>) {
    disk.set_capacity(None);
    let (log, recovery) = recover(disk);
    let metadata = log.metadata().map(<[u8]>::to_vec);
    (recovery.last_index, recovery.clean, metadata)
}

/// While a batch waits for space, the superblock contains the end of the log. So corruption of
/// acknowledged batches never looks like an incomplete write, also after a compaction.
#[test]
fn the_watermark_is_updated_while_a_batch_waits_for_space() {
    let (disk, writer, completions) = spawn(options_without_timers());
    let waits = fill_until_a_batch_waits(&writer, &completions);
    let before = disk.fork();
    before.restart(Keep::Nothing);
    let bytes = content(&before, &segment(2));
    let newest = used_len(&bytes) - 1;
    assert_eq!(bytes[newest], waits as u8 - 1);
    before.rot(&segment(2), |bytes| bytes[newest] ^= 1);
    assert_eq!(last_index_or_corruption(&before).unwrap_err().0, segment(2));
    drop(writer);
}

/// Closing does not wait for space. The log ends cleanly before the waiting batch, and the error
/// names its job.
#[test]
fn closing_the_writer_does_not_wait_for_disk_space() {
    let (disk, writer, completions) = spawn(options_without_timers());
    let waits = fill_until_a_batch_waits(&writer, &completions);
    writer.submit(entry(waits + 1)).unwrap();
    writer.submit(vote(waits + 2)).unwrap();
    let error = writer.close().unwrap_err();
    assert_matches!(
        &error,
        CloseError::Full { job, dir: named } if *job == waits && *named == dir()
    );
    let rest: Vec<_> = completions.iter().collect();
    assert!(rest.is_empty(), "neither durable nor failed: {rest:?}");
    assert_eq!(reopened_state(&disk), (waits - 1, true, None));
}

/// If there is space at the last moment, everything is written.
#[test]
fn closing_writes_the_waiting_batch_if_space_was_freed() {
    let (disk, writer, completions) = spawn(options_without_timers());
    let waits = fill_until_a_batch_waits(&writer, &completions);
    writer.submit(vote(waits + 1)).unwrap();
    assert!(writer.compact(waits - 1));
    writer.close().unwrap();
    assert_eq!(
        reopened_state(&disk),
        (waits, true, Some(b"a vote".to_vec()))
    );
}

/// Like closing, dropping the writer does not wait for space, but it returns no result.
#[test]
fn dropping_the_writer_does_not_wait_for_space() {
    let (disk, writer, completions) = spawn(options_without_timers());
    let waits = fill_until_a_batch_waits(&writer, &completions);
    writer.submit(entry(waits + 1)).unwrap();
    drop(writer);
    assert_eq!(completions.iter().count(), 0);
    assert_eq!(reopened_state(&disk), (waits - 1, true, None));
}

/// If queue and disk are full, `submit` returns at once, also for callers that already wait.
#[test]
fn submitting_never_waits_for_the_disk() {
    let (disk, writer, completions) = spawn(options_without_timers());
    let waits = fill_until_a_batch_waits(&writer, &completions);
    writer.submit(entry(waits + 1)).unwrap();
    writer.submit(entry(waits + 2)).unwrap();
    let rejected = writer.submit(entry(waits + 3));
    assert!(
        matches!(rejected, Err(SubmitError::QueueFull(batch)) if batch == entry(waits + 3)),
        "the batch comes back"
    );
    // When there is space, everything continues, and `submit` waits for the queue again.
    disk.set_capacity(None);
    assert!(writer.compact(0));
    for job in waits + 3..waits + 20 {
        loop {
            match writer.submit(entry(job)) {
                Ok(()) => break,
                Err(SubmitError::QueueFull(_)) => std::thread::yield_now(),
                Err(error) => panic!("{error}"),
            }
        }
    }
    writer.close().unwrap();
    assert_eq!(reopened_state(&disk), (waits + 19, true, None));
}

/// A caller waits for the queue when the disk becomes full. It gets its batch back.
#[test]
fn blocked_submit_returns_its_batch_when_the_disk_fills_up() {
    let (disk, writer, completions) = spawn(options_without_timers());
    let rejected = (1..1000).find(|&job| match writer.submit(entry(job)) {
        Ok(()) => false,
        Err(SubmitError::QueueFull(batch)) => batch == entry(job),
        Err(error) => panic!("{error}"),
    });
    let rejected = rejected.unwrap();
    let Err(CloseError::Full { job, .. }) = writer.close() else {
        panic!("there was room")
    };
    assert!(job < rejected);
    assert_eq!(durable_jobs(completions).pop(), Some(job - 1));
    assert_eq!(reopened_state(&disk), (job - 1, true, None));
}

/// A caller that stops submitting when the disk is full learns when there is space, although
/// nothing is written. It is not told earlier.
#[test]
fn idle_writer_reports_when_disk_space_is_freed() {
    for background in [false, true] {
        let mut limits = WriterOptions::default();
        // One batch for each commit, because a larger one might need its own segment.
        limits.commit_bytes_max = 1;
        limits.update_watermark_after = Duration::from_millis(1);
        limits.retry_full_after = Duration::from_millis(1);
        let (disk, writer, completions) = spawn_with(limits, background);
        // They partly fill the second segment. There is no space for a third.
        let jobs = 12;
        (1..=jobs).for_each(|job| writer.submit(entry(job)).unwrap());
        let mut durable = 0;
        let mut space = Space::Ready;
        while (durable, space) != (jobs, Space::Full) {
            match completions.recv_timeout(Duration::from_secs(60)).unwrap() {
                Completion::Durable(commit) => (durable, space) = (commit.job, commit.space),
                Completion::Space(reported) => space = reported,
                other => panic!("{other:?}"),
            }
        }
        // The writer tries several times without success.
        let before = disk.operations();
        while disk.operations() < before + 50 {
            std::thread::yield_now();
        }
        let unexpected: Vec<_> = completions.try_iter().collect();
        assert!(
            unexpected.is_empty(),
            "background {background}: {unexpected:?}"
        );
        disk.set_capacity(None);
        let completion = completions.recv_timeout(Duration::from_secs(60)).unwrap();
        assert!(
            matches!(completion, Completion::Space(Space::Ready)),
            "background {background}: {completion:?}"
        );
        writer.close().unwrap();
        assert_eq!(reopened_state(&disk).0, jobs);
    }
}

/// A batch with records and `use_reserve` gets the reserve, alone or together with votes. A batch
/// without it waits.
#[test]
fn only_record_batches_with_use_reserve_get_the_reserve() {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    limit_to_two_segments(&disk);
    while append(&mut log, 6).is_ok() {}
    let jobs = log.last_index() + 1;
    let small = |nth, index, use_reserve| {
        let mut batch = job(index, b"member".into());
        batch.job = nth;
        batch.use_reserve = use_reserve;
        batch
    };

    let mut limits = options_without_timers();
    limits.queue_batches_max = 10;
    let (writer, completions) = spawn_writer(log, limits);
    writer.submit(small(jobs, jobs, true)).unwrap();
    writer.submit(vote(jobs + 1)).unwrap();
    writer.submit(small(jobs + 2, jobs + 1, true)).unwrap();
    writer.submit(small(jobs + 3, jobs + 2, false)).unwrap();
    let mut durable = 0;
    let waits = loop {
        match completions.recv().unwrap() {
            Completion::Durable(commit) => durable = commit.job,
            Completion::Full { job } => break job,
            Completion::Space(_) => {}
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((durable, waits), (jobs + 2, jobs + 3));
    assert_matches!(writer.close(), Err(CloseError::Full { .. }));
    assert_eq!(
        reopened_state(&disk),
        (jobs + 1, true, Some(b"a vote".to_vec()))
    );
}

/// If the caller stops submitting records in time, votes can use the whole reserve. A vote after a
/// waiting record waits too, because the order is kept.
#[test]
fn vote_uses_the_reserve_unless_queued_behind_a_waiting_record() {
    let (disk, writer, completions) = spawn(options_without_timers());
    let mut jobs = 0;
    loop {
        jobs += 1;
        writer.submit(entry(jobs)).unwrap();
        match completions.recv().unwrap() {
            Completion::Durable(commit) if commit.space == Space::Full => break,
            Completion::Durable(_) => {}
            other => panic!("{other:?}"),
        }
    }
    let records = jobs;
    let mut votes = 0;
    let stuck = loop {
        jobs += 1;
        writer.submit(vote(jobs)).unwrap();
        match completions.recv().unwrap() {
            Completion::Durable(commit) => assert_eq!(commit.job, jobs),
            Completion::Full { job } => break job,
            other => panic!("{other:?}"),
        }
        votes += 1;
    };
    assert_eq!(stuck, jobs);
    assert!(votes > 4096 / 8 / 56, "more than the reserve: {votes}");
    assert_matches!(writer.close(), Err(CloseError::Full { job, .. }) if job == stuck);
    assert_eq!(reopened_state(&disk).0, records);

    let (disk, writer, completions) = spawn(options_without_timers());
    let waits = fill_until_a_batch_waits(&writer, &completions);
    writer.submit(vote(waits + 1)).unwrap();
    assert!(writer.compact(0), "the batch that waits is tried again");
    writer.submit(vote(waits + 2)).unwrap();
    assert!(completions.recv_timeout(Duration::from_millis(20)).is_err());
    disk.set_capacity(None);
    assert!(writer.compact(0));
    let mut durable = waits - 1;
    while durable < waits + 2 {
        match completions.recv().unwrap() {
            Completion::Durable(commit) => {
                assert_eq!(commit.job, durable + commit.batches);
                durable = commit.job;
            }
            other => panic!("{other:?}"),
        }
    }
    writer.close().unwrap();
}

/// An attempt that fails for another reason does not mean that there is space. Only the failure is
/// reported.
#[test]
fn io_error_during_a_retry_is_not_reported_as_free_space() {
    let mut limits = WriterOptions::default();
    limits.retry_full_after = Duration::from_millis(1);
    let (disk, writer, completions) = spawn_with(limits, true);
    let jobs = 12;
    (1..=jobs).for_each(|job| writer.submit(entry(job)).unwrap());
    let mut space = Space::Ready;
    while space == Space::Ready {
        match completions.recv().unwrap() {
            Completion::Durable(commit) => space = commit.space,
            Completion::Space(reported) => space = reported,
            // Batches take more space if the writer commits them one by one.
            Completion::Full { .. } => space = Space::Full,
            other => panic!("{other:?}"),
        }
    }
    let third = segment(3);
    disk.fail_next(Operation::SyncAll, &third, Fault::Io);
    disk.set_capacity(None);
    let completion = completions
        .iter()
        .find(|done| !matches!(done, Completion::Durable(_) | Completion::Full { .. }));
    assert_matches!(completion, Some(Completion::Failed { .. }));
    drop(writer);
}

/// The writer keeps a batch for which there is no space, reports it once, and writes it when there
/// is space.
#[test]
fn writer_keeps_a_batch_until_there_is_space() {
    let mut limits = WriterOptions::default();
    limits.retry_full_after = Duration::from_millis(1);
    let (disk, writer, completions) = spawn(limits);
    (1..=40).for_each(|job| writer.submit(entry(job)).unwrap());
    let mut durable = 0;
    let mut waited = 0;
    while durable < 40 {
        match completions.recv().unwrap() {
            Completion::Durable(commit) => durable = commit.job,
            Completion::Full { job } => {
                assert_eq!(job, durable + 1);
                waited += 1;
                if waited == 1 {
                    // The compaction overtakes the waiting batch.
                    assert!(writer.compact(durable));
                } else {
                    disk.set_capacity(None);
                }
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(waited >= 1);
    writer.close().unwrap();
    assert_eq!(open(&disk).last_index(), 40);
}
