//! Group commit: a thread that writes batches from a bounded queue, for callers that must not wait.
//!
//! While one commit is being synced, the next batches collect in the queue. Then they are committed
//! together, with one sync. A callback on the writer's thread reports each commit. A batch that
//! is submitted out of order is rejected at once. Any other invalid batch is a bug in the caller,
//! and ends the writer after committing everything before it.
//!
//! # Full disk
//!
//! The writer checks for free space every 5 seconds. It keeps the order of its queue; only a
//! compaction skips the queue. A vote therefore waits behind a record that does not fit.
//!
//! So stop submitting records at the first [`Space::Full`] ([`Commit::space`] or
//! [`Completion::Space`]), while the segment still has capacity for the queue. Start again at
//! `Completion::Space(Space::Ready)`. If you stop too late, you get [`Completion::Full`]: that job
//! and all after it wait. Until there is space, a full queue makes [`Writer::submit`] return the
//! batch instead of blocking, and [`Writer::close`] gives up the waiting jobs with
//! [`CloseError::Full`].

mod queue;

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use thiserror::Error;

use crate::advanced;
use crate::batch::{Batch, OwnedRecord};
use crate::error::{Failure, WriteError};
use crate::files::{Files, OsFiles};
use crate::log::Log;
use crate::prepare_segment::Space;
use crate::reader::Reader;
use crate::snapshot::{FinishedSnapshot, Snapshots};
use queue::{BatchQueue, Compaction, WriterTask};

/// A [`Batch`] that owns its data. Its operations take effect in the order of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OwnedBatch {
    /// A number chosen by the caller, which [`Completion`] repeats. It must never fall.
    pub job: u64,
    /// Replaces the [fallback](crate::advanced::set_fallback), a small value that survives the loss
    /// of all segments.
    pub fallback: Option<Box<[u8]>>,
    /// Replaces the log's [metadata](Batch::metadata).
    pub metadata: Option<Bytes>,
    /// The snapshot to record as the log's current one.
    pub snapshot: Option<SnapshotMark>,
    /// [Removes](Batch::truncate_from) all records from this index on.
    pub truncate_from: Option<u64>,
    /// The records to [append](Batch::append).
    pub records: Vec<OwnedRecord>,
    /// Whether the records may use the space that is [reserved](crate::advanced::use_reserve) for a
    /// full disk. Batches before this one in the queue must fit as well.
    pub use_reserve: bool,
    /// Whether to [remove the corrupt files](crate::advanced::remove_corrupt_files) that a repair
    /// has kept, after this batch is durable.
    pub remove_corrupt_files: bool,
    /// Whether to [update the watermark](Batch::update_watermark) before the batch is reported as
    /// durable.
    pub update_watermark: bool,
    /// Whether to [keep compacted segments](crate::advanced::keep_obsolete_files), until a later
    /// batch says otherwise.
    pub keep_obsolete_files: bool,
}

/// A snapshot to record as the log's current one, and whether it was taken here or received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotMark {
    /// The snapshot covers records of this log. See [`Batch::snapshot`].
    Taken(FinishedSnapshot),
    /// The snapshot comes from another node, and may replace the log. See
    /// [`Batch::install_snapshot`].
    Installed(FinishedSnapshot),
}

impl OwnedBatch {
    /// The approximate size of the batch in the log, in bytes, for the limits of the queue.
    fn bytes(&self) -> usize {
        let records: usize = self
            .records
            .iter()
            // A record also has a header of 48 bytes, and is aligned to 8.
            .map(|record| record.payload.len() + 56)
            .sum();
        let snapshot = self.snapshot.as_ref().map_or(0, |_| 64);
        records + self.metadata.as_ref().map_or(0, Bytes::len) + snapshot + 56
    }

    /// Returns a [`Batch`] that borrows the data, for [`Log::commit`].
    #[must_use]
    pub fn as_batch(&self) -> Batch<'_> {
        let mut batch = Batch::new();
        self.add_to(&mut batch);
        if self.use_reserve {
            advanced::use_reserve(&mut batch);
        }
        batch
    }

    /// Appends all operations to `batch`, to commit several batches at once. The caller decides
    /// whether they may [use the reserve](crate::advanced::use_reserve) together.
    pub fn add_to<'a>(&'a self, batch: &mut Batch<'a>) {
        if let Some(fallback) = &self.fallback {
            advanced::set_fallback(batch, fallback);
        }
        if self.remove_corrupt_files {
            advanced::remove_corrupt_files(batch);
        }
        if self.update_watermark {
            batch.update_watermark();
        }
        advanced::keep_obsolete_files(batch, self.keep_obsolete_files);
        if let Some(metadata) = &self.metadata {
            batch.metadata(metadata);
        }

        // Mark the snapshot before the records, because they may continue a log that the snapshot
        // replaces.
        match &self.snapshot {
            Some(SnapshotMark::Taken(finished)) => batch.snapshot(finished),
            Some(SnapshotMark::Installed(finished)) => batch.install_snapshot(finished),
            None => batch,
        };

        if let Some(index) = self.truncate_from {
            batch.truncate_from(index);
        }
        for record in &self.records {
            batch.append(record.as_record());
        }
    }
}

/// An event that the writer reports to its callback.
///
/// The enum is exhaustive, because a caller that ignores a report may wait forever.
#[derive(Clone, Debug)]
pub enum Completion {
    /// The batches of this commit, and all before them, are durable.
    Durable(Commit),
    /// There is no space for the oldest batch. It waits, and so do all after it. The writer tries
    /// again by itself, and then reports [`Completion::Durable`].
    Full {
        /// The job number of the waiting batch.
        job: u64,
    },
    /// [`Log::space`] has changed since it was last reported by [`Commit::space`],
    /// [`Completion::Full`] or this event. It is [`Space::Ready`] at first.
    Space(Space),
    /// [`Writer::retire_segments`] is done.
    Retired {
        /// The last index of the log. Compacting up to it removes all [retired
        /// segments](crate::advanced::retire_segments).
        last: u64,
    },
    /// The thread has ended and nothing more is written. A write failed, a batch was invalid
    /// ([`WriteError::Invalid`], a bug in the caller), or the thread panicked. If the callback
    /// itself panicked, it is called once more with this event.
    Failed {
        /// The first batch that was being written, if any. After [`WriteError::Invalid`], it is the
        /// invalid one, and not on the disk. Otherwise, it and later ones may be on the disk.
        job: Option<u64>,
        /// The error that has stopped the writer.
        error: WriteError,
    },
}

/// The result and statistics of one group commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Commit {
    /// The highest job number in the commit.
    pub job: u64,
    /// The number of batches.
    pub batches: u64,
    /// The number of records.
    pub records: u64,
    /// The number of bytes in the log.
    pub bytes: u64,
    /// The duration of the writes and the syncs.
    pub took: Duration,
    /// Whether there is space for the next segment. At [`Space::Full`], stop submitting records:
    /// the rest of the current segment is for the batches in the queue.
    pub space: Space,
}

/// Limits and intervals of a [`Writer`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriterOptions {
    /// The maximum number of batches in the queue. Default: 4096.
    pub queue_batches_max: usize,
    /// The maximum number of bytes in the queue. An empty queue takes a larger batch. Default:
    /// 64 MiB.
    pub queue_bytes_max: usize,
    /// The maximum number of bytes in one commit. A larger batch is committed alone. Default: 4
    /// MiB.
    pub commit_bytes_max: usize,
    /// The writer calls [`Log::update_watermark`] after this time without writes. Default: 50 ms.
    pub update_watermark_after: Duration,
    /// How often the writer looks for space on a full disk. Each attempt fills the free space with
    /// zeros. After a compaction, the writer tries at once. Default: 5 s.
    pub retry_full_after: Duration,
}

impl Default for WriterOptions {
    fn default() -> Self {
        WriterOptions {
            queue_batches_max: 4096,
            queue_bytes_max: 64 << 20,
            commit_bytes_max: 4 << 20,
            update_watermark_after: Duration::from_millis(50),
            retry_full_after: Duration::from_secs(5),
        }
    }
}

/// Why a batch was not accepted. Contains the batch.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SubmitError {
    /// The queue is full. [`Writer::submit`] returns this only if the disk is full too
    /// ([`Completion::Full`]), because the wait could then last forever.
    #[error("the writer's queue is full; submit again later")]
    QueueFull(OwnedBatch),
    /// The writer was closed or has failed.
    #[error("the writer has stopped; nothing more can be written")]
    Closed(OwnedBatch),
    /// The first record does not follow the records that were submitted before, or the job number
    /// is lower than the previous one. The writer goes on.
    #[error(
        "job {} is out of order: each batch must continue the indexes and the job numbers of the previous one",
        .0.job
    )]
    OutOfOrder(OwnedBatch),
}

/// Why [`Writer::close`] did not write everything.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum CloseError {
    /// There was no space for the last batches. They are not in the log, and were not reported as
    /// durable. The log itself was closed cleanly.
    #[error(
        "no space for the next log segment in {}: the log was closed cleanly, but ends before job {job}; free space before the \
         next start",
        dir.display()
    )]
    Full {
        /// The log's directory.
        dir: PathBuf,
        /// The first batch that was not written.
        job: u64,
    },
    /// All batches are durable and the log was closed cleanly, but there was no space for an
    /// accepted compaction, or a later batch has ruled it out.
    #[error("the log was closed cleanly, but could not be compacted up to record {up_to}")]
    NotCompacted {
        /// The index that was passed to [`Writer::compact`].
        up_to: u64,
    },
    /// The log has failed. See [`Completion::Failed`].
    #[error(transparent)]
    Failed(#[from] WriteError),
}

/// The handle of the group commit thread. Dropping it has the same effect as [`Writer::close`].
#[derive(Debug)]
#[doc(alias = "group_commit")]
#[must_use = "the writer stops as soon as it is dropped"]
pub struct Writer<F: Files = OsFiles> {
    queue: Arc<BatchQueue>,
    reader: Reader<F>,
    snapshots: Snapshots<F>,
    thread: Option<JoinHandle<Result<(), CloseError>>>,
}

impl<F: Files> Writer<F> {
    /// Starts the writer's thread with default options. `callback` runs on that thread and delays
    /// it, so it should only pass the event on.
    ///
    /// # Errors
    /// The operating system could not start a thread. The log is dropped.
    pub fn spawn(
        log: Log<F>,
        callback: impl FnMut(Completion) + Send + 'static,
    ) -> io::Result<Writer<F>> {
        Writer::spawn_with(log, WriterOptions::default(), callback)
    }

    /// Like [`Writer::spawn`], but with the given options.
    ///
    /// # Errors
    /// See [`Writer::spawn`].
    pub fn spawn_with(
        log: Log<F>,
        options: WriterOptions,
        callback: impl FnMut(Completion) + Send + 'static,
    ) -> io::Result<Writer<F>> {
        let queue = Arc::new(BatchQueue::new(
            options.queue_batches_max.max(1),
            options.queue_bytes_max,
            log.last_index(),
            log.snapshot().map(|snapshot| snapshot.index),
        ));

        // Create the handles now, because the thread will own the log.
        let reader = log.reader();
        let snapshots = log.snapshots();
        let worker = WriterThread {
            log,
            queue: Arc::clone(&queue),
            options,
            callback: Box::new(callback),
            reported_space: Space::Ready,
            job_in_progress: None,
            written_batches: 0,
            compaction: None,
        };

        let thread = crate::threads::spawn_log_thread("raft-log-write", || worker.run())?;
        Ok(Writer {
            queue,
            reader,
            snapshots,
            thread: Some(thread),
        })
    }

    /// Adds a batch to the queue. Waits while the queue is full, but never for space on the disk.
    ///
    /// Submit batches in the order of their indexes and job numbers. Threads that share a writer
    /// must hold one lock from choosing these numbers until this call returns.
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub fn submit(&self, batch: OwnedBatch) -> Result<(), SubmitError> {
        self.queue.push(batch, true)
    }

    /// Adds a batch to the queue without waiting.
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub fn try_submit(&self, batch: OwnedBatch) -> Result<(), SubmitError> {
        self.queue.push(batch, false)
    }

    /// Calls [`Log::compact`] as soon as the submitted records and snapshot marks that it needs are
    /// durable. It does not wait for other batches, which may need the space that it frees.
    ///
    /// Returns `false`, and does nothing, if the writer has stopped, or if `up_to` is after the
    /// last submitted snapshot mark or record.
    #[must_use = "a compaction that is not accepted does not happen"]
    pub fn compact(&self, up_to: u64) -> bool {
        self.queue.request_compaction(up_to)
    }

    /// Calls [`advanced::retire_segments`], and reports [`Completion::Retired`]. On a full disk,
    /// nothing is reported: scrub the log again later.
    pub fn retire_segments(&self) {
        self.queue.request_retire_segments();
    }

    /// Returns a handle that reads records from any thread.
    #[must_use]
    pub fn reader(&self) -> Reader<F> {
        self.reader.clone()
    }

    /// Returns a handle for snapshots: see [`Log::snapshots`]. Submit the marks of snapshots in the
    /// order of their indexes: a mark that is older than the newest one is invalid, and ends the
    /// writer.
    #[must_use]
    pub fn snapshots(&self) -> Snapshots<F> {
        self.snapshots.clone()
    }

    /// Writes all batches in the queue, closes the log and waits for the thread. Does not wait for
    /// space on the disk.
    ///
    /// # Errors
    /// [`CloseError::Full`] if some batches found no space, and [`CloseError::NotCompacted`] if a
    /// compaction is left. In both cases the log was closed cleanly. [`CloseError::Failed`] if the
    /// log has failed or the thread has panicked.
    pub fn close(mut self) -> Result<(), CloseError> {
        self.queue.close();
        let thread = self
            .thread
            .take()
            .expect("only `close` and `drop` take the thread");
        match thread.join() {
            Ok(result) => result,
            Err(panic) => Err(panic_to_error(self.reader.dir(), panic.as_ref()).into()),
        }
    }
}

impl<F: Files> Drop for Writer<F> {
    fn drop(&mut self) {
        self.queue.close();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Why the writer's thread stops before everything is written.
enum StopReason {
    /// The writer was closed while this batch waited for space.
    Full {
        job: u64,
        dir: PathBuf,
    },
    Failed(WriteError),
}

impl From<WriteError> for StopReason {
    fn from(error: WriteError) -> StopReason {
        StopReason::Failed(error)
    }
}

/// The state of the writer's thread.
struct WriterThread<F: Files> {
    log: Log<F>,
    queue: Arc<BatchQueue>,
    options: WriterOptions,
    /// The callback for completions. It is boxed, so that the writer's code is compiled once and
    /// not for each callback.
    callback: Box<dyn FnMut(Completion) + Send>,
    /// The disk space state that was last reported to the callback.
    reported_space: Space,
    /// The job number of the first batch in the current commit.
    job_in_progress: Option<u64>,
    written_batches: u64,
    /// The requested compaction, until it is complete.
    compaction: Option<Compaction>,
}

/// Closes the queue when the thread ends for any reason, so that no caller waits for it.
struct CloseQueueOnDrop(Arc<BatchQueue>);

impl Drop for CloseQueueOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Converts a panic of the thread into a failure of the log.
fn panic_to_error(dir: &Path, panic: &(dyn Any + Send)) -> WriteError {
    // A panic with a fixed text contains a `&str`, and one with arguments a `String`.
    let message = panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message");
    let source = io::Error::other(format!("the writer's thread panicked: {message}"));
    let failure = Failure::new("write the log", dir, source);
    tracing::error!(%failure, "the log is closed permanently");
    WriteError::Failed(Arc::new(failure))
}

impl<F: Files> WriterThread<F> {
    fn run(mut self) -> Result<(), CloseError> {
        let _close = CloseQueueOnDrop(Arc::clone(&self.queue));
        // After a panic nothing is written any more, so an inconsistent state does no harm.
        let result = catch_unwind(AssertUnwindSafe(|| self.write_until_closed()))
            .unwrap_or_else(|panic| Err(panic_to_error(&self.log.dir, panic.as_ref()).into()));

        match result {
            Ok(()) => {
                self.log.close()?;
                match self.compaction {
                    Some(Compaction { up_to, .. }) => Err(CloseError::NotCompacted { up_to }),
                    None => Ok(()),
                }
            }
            Err(StopReason::Full { job, dir }) => {
                tracing::warn!(
                    job,
                    "no space for the last writes of the log; they were not written"
                );
                // The log itself is intact, so close it cleanly.
                self.log.close()?;
                Err(CloseError::Full { dir, job })
            }
            Err(StopReason::Failed(error)) => {
                // Close the queue before reporting the failure, so that no batch is accepted
                // afterwards.
                self.queue.close();
                let failed = Completion::Failed {
                    job: self.job_in_progress,
                    error: error.clone(),
                };

                // The callback may have caused the panic, and panic again. Then `close` returns the
                // error.
                let report = AssertUnwindSafe(|| (self.callback)(failed));
                if catch_unwind(report).is_err() {
                    tracing::error!(%error, "the log failed, but its owner could not be notified");
                }
                Err(error.into())
            }
        }
    }

    fn write_until_closed(&mut self) -> Result<(), StopReason> {
        let mut batches = Vec::new();
        let mut last_retry = Instant::now();
        loop {
            // Retry a full disk in each iteration and not only after a timeout, because votes may
            // keep the writer busy without needing a new segment.
            if self.log.space() == Space::Full
                && last_retry.elapsed() >= self.options.retry_full_after
            {
                self.log.retry_space();
                last_retry = Instant::now();
            }

            // Report a failure while preparing a segment now, and not with the next batch.
            self.log.check_poison()?;
            self.continue_compaction()?;
            let space = self.log.space();
            self.report_space(space);

            let update_watermark = !advanced::is_watermark_current(&self.log);
            let has_idle_work = update_watermark || self.log.preparer.is_preparing();
            // Sleep until there is a batch, or until idle work is due.
            let timeout = if has_idle_work {
                Some(self.options.update_watermark_after)
            } else if space == Space::Full {
                Some(self.options.retry_full_after)
            } else {
                None
            };

            let bytes_max = self.options.commit_bytes_max;
            match self.queue.take(&mut batches, bytes_max, timeout) {
                WriterTask::Closed => return Ok(()),
                WriterTask::Batches => self.write(&batches)?,
                WriterTask::Compact(request) => self.on_compaction_request(request)?,
                WriterTask::RetireSegments => match advanced::retire_segments(&mut self.log) {
                    Ok(last) => (self.callback)(Completion::Retired { last }),
                    // A full disk must not stop the writer. The owner scrubs the log again later.
                    Err(WriteError::Full { .. }) => {}
                    Err(error) => return Err(error.into()),
                },
                WriterTask::TimedOut if update_watermark => self.log.update_watermark()?,
                WriterTask::TimedOut => {}
            }
            batches.clear();
        }
    }

    /// Commits the batches together if possible, otherwise one by one.
    ///
    /// The order never changes: a batch may depend on the ones before it, and a reported job number
    /// covers all lower ones. So a vote waits after a record that finds no space. And when a batch
    /// is invalid, those before it become durable first.
    fn write(&mut self, batches: &[OwnedBatch]) -> Result<(), StopReason> {
        match self.commit(batches) {
            // There is no space for all batches, but perhaps for some.
            Err(WriteError::Full { .. }) => {}
            // One of the batches is invalid. Those before it must still become durable.
            Err(WriteError::Invalid(_)) if batches.len() > 1 => {}
            result => return Ok(result?),
        }

        for batch in batches {
            let written = self.commit_waiting_for_space(batch);
            // Written or failed, the batch no longer waits for space.
            self.queue.set_disk_full(false);
            written?;
        }
        Ok(())
    }

    fn on_compaction_request(&mut self, request: Compaction) -> Result<(), WriteError> {
        self.compaction = Some(request.including(self.compaction));
        if !self.continue_compaction()? {
            // The caller may know that space was freed in another way.
            self.log.retry_space();
        }
        Ok(())
    }

    /// Carries out as much of the requested compaction as the durable batches and the disk allow.
    /// Returns whether it has removed records.
    fn continue_compaction(&mut self) -> Result<bool, WriteError> {
        let Some(request) = self.compaction else {
            return Ok(false);
        };
        let limit = match self.log.snapshot() {
            Some(snapshot) => snapshot.index,
            None if self.written_batches >= request.after_batches => self.log.last_index(),
            None => return Ok(false),
        };

        let up_to = request.up_to.min(limit);
        let removes_records = up_to >= self.log.first_index();
        match self.log.compact(up_to) {
            Err(WriteError::Full { .. }) => return Ok(false),
            result => result?,
        }

        if up_to == request.up_to {
            self.compaction = None;
        }
        if removes_records {
            // Try again to prepare the next segment, because the compaction may have freed space.
            self.log.retry_space();
        }
        Ok(removes_records)
    }

    /// Commits a batch. While there is no space, waits for a compaction or for the next attempt.
    fn commit_waiting_for_space(&mut self, batch: &OwnedBatch) -> Result<(), StopReason> {
        let mut has_reported_full = false;
        loop {
            // The batches before this one may have allowed a compaction that frees space.
            self.continue_compaction()?;
            let dir = match self.commit(std::slice::from_ref(batch)) {
                Err(WriteError::Full { dir, .. }) => dir,
                result => return Ok(result?),
            };

            self.queue.set_disk_full(true);
            // The wait may be long. Without a current watermark, corruption of the last batch would
            // look like a torn write.
            self.log.update_watermark()?;

            if !has_reported_full {
                self.reported_space = Space::Full;
                (self.callback)(Completion::Full { job: batch.job });
                has_reported_full = true;
            }

            match self
                .queue
                .wait_for_compaction(self.options.retry_full_after)
            {
                WriterTask::Compact(request) => self.on_compaction_request(request)?,
                WriterTask::Closed => {
                    return Err(StopReason::Full {
                        job: batch.job,
                        dir,
                    });
                }
                // Try again: other processes may have freed space.
                WriterTask::TimedOut | WriterTask::Batches | WriterTask::RetireSegments => {}
            }
        }
    }

    fn report_space(&mut self, space: Space) {
        if space != self.reported_space {
            self.reported_space = space;
            (self.callback)(Completion::Space(space));
        }
    }

    fn commit(&mut self, batches: &[OwnedBatch]) -> Result<(), WriteError> {
        self.job_in_progress = batches.first().map(|batch| batch.job);

        // Reserve two more operations for each batch, for its metadata and its truncation.
        // Snapshots are rare.
        let operation_count = batches.iter().map(|batch| batch.records.len() + 2).sum();
        let mut combined = Batch::with_capacity(operation_count);
        for batch in batches {
            batch.add_to(&mut combined);
        }

        // The batches become one commit, which may use the reserve only if each of them may.
        if batches
            .iter()
            .all(|batch| batch.use_reserve || batch.records.is_empty())
        {
            advanced::use_reserve(&mut combined);
        }

        let commit_start = Instant::now();
        self.log.commit(&combined)?;
        self.written_batches += batches.len() as u64;
        let commit = Commit {
            // Job numbers rise, so the last one covers all.
            job: batches.last().map_or(0, |batch| batch.job),
            batches: batches.len() as u64,
            records: combined.records(),
            bytes: combined.bytes(),
            took: commit_start.elapsed(),
            space: self.log.space(),
        };

        self.reported_space = commit.space;
        (self.callback)(Completion::Durable(commit));
        // Keep the job number until the callback returns. If it panics, the owner may not know of
        // this commit.
        self.job_in_progress = None;
        Ok(())
    }
}
