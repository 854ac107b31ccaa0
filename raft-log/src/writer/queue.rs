//! The bounded queue between the callers and the writer's thread.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::{OwnedBatch, SnapshotMark, SubmitError};

#[derive(Default)]
struct QueueState {
    batches: VecDeque<OwnedBatch>,
    bytes: usize,
    /// The last index of the log after all accepted batches. It is unknown after a snapshot that
    /// may have replaced the log, until the next record.
    last_index: Option<u64>,
    last_job: u64,
    /// The index of the newest snapshot after all accepted batches.
    snapshot_index: Option<u64>,
    accepted_batches: u64,
    /// The value of `accepted_batches` after the last batch with a snapshot or a truncation.
    batches_before_compaction: u64,
    /// A requested compaction. The request overtakes all batches, because they may need the space
    /// that it frees.
    compaction: Option<Compaction>,
    /// Whether a call of `advanced::retire_segments` is requested.
    is_retire_requested: bool,
    /// Whether the last taken batch waits for space on the disk.
    is_disk_full: bool,
    is_closed: bool,
    /// Whether the writer's thread sleeps. A signal costs a system call, so it is sent only then.
    is_writer_sleeping: bool,
    /// The number of callers that wait in `push`.
    waiting_callers: usize,
}

pub(crate) struct BatchQueue {
    /// The queued batches and requests. The lock is never held during I/O.
    state: Mutex<QueueState>,
    /// Signalled when a batch or a compaction arrives, or the queue is closed.
    work_added: Condvar,
    /// Signalled when batches are taken, the queue is closed, or the disk is full.
    capacity_freed: Condvar,
    batches_max: usize,
    bytes_max: usize,
}

impl std::fmt::Debug for BatchQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Queue").finish_non_exhaustive()
    }
}

/// An accepted request to compact the log.
#[derive(Clone, Copy)]
pub(crate) struct Compaction {
    pub(crate) up_to: u64,
    /// How many batches must be written before it is known which records may be removed.
    pub(crate) after_batches: u64,
}

impl Compaction {
    /// Combines two requests. A compaction to the highest index includes the other one.
    pub(crate) fn including(mut self, earlier: Option<Compaction>) -> Compaction {
        if let Some(earlier) = earlier {
            self.up_to = self.up_to.max(earlier.up_to);
        }
        self
    }
}

/// The next task of the writer's thread.
pub(crate) enum WriterTask {
    Batches,
    Compact(Compaction),
    RetireSegments,
    TimedOut,
    /// The queue is closed and empty.
    Closed,
}

impl BatchQueue {
    pub(crate) fn new(
        batches_max: usize,
        bytes_max: usize,
        last_index: u64,
        snapshot_index: Option<u64>,
    ) -> Self {
        BatchQueue {
            state: Mutex::new(QueueState {
                last_index: Some(last_index),
                snapshot_index,
                ..QueueState::default()
            }),
            work_added: Condvar::new(),
            capacity_freed: Condvar::new(),
            batches_max,
            bytes_max,
        }
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        // Nothing panics under the lock.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a batch. If `wait` is set, waits while the queue is full, unless the disk is full too.
    pub(crate) fn push(&self, batch: OwnedBatch, wait: bool) -> Result<(), SubmitError> {
        let mut state = self.state();
        let bytes = batch.bytes();

        // An empty queue accepts any batch. Otherwise one larger than the limit would never fit.
        let is_full = |state: &QueueState| {
            state.batches.len() >= self.batches_max
                || (!state.batches.is_empty() && state.bytes + bytes > self.bytes_max)
        };

        while !state.is_closed && is_full(&state) {
            if !wait || state.is_disk_full {
                return Err(SubmitError::QueueFull(batch));
            }
            state.waiting_callers += 1;
            state = self
                .capacity_freed
                .wait(state)
                .unwrap_or_else(PoisonError::into_inner);
            state.waiting_callers -= 1;
        }
        if state.is_closed {
            return Err(SubmitError::Closed(batch));
        }

        // The writer's thread would find a gap too, but would then end for all callers.
        let previous = match (batch.truncate_from, &batch.snapshot) {
            (Some(from), _) => from.checked_sub(1),
            (None, Some(SnapshotMark::Installed(_))) => None,
            (None, _) => state.last_index,
        };
        let has_gap = match (previous, batch.records.first()) {
            (Some(previous), Some(first)) => previous.checked_add(1) != Some(first.index),
            _ => false,
        };
        // A reported job number covers all lower ones, so none of those may be written later.
        if has_gap || batch.job < state.last_job {
            return Err(SubmitError::OutOfOrder(batch));
        }
        state.last_job = batch.job;
        state.last_index = batch.records.last().map(|last| last.index).or(previous);

        state.accepted_batches += 1;
        if let Some(SnapshotMark::Taken(file) | SnapshotMark::Installed(file)) = &batch.snapshot {
            state.snapshot_index = Some(file.id().index);
        }
        if batch.snapshot.is_some() || batch.truncate_from.is_some() {
            state.batches_before_compaction = state.accepted_batches;
        }

        state.bytes += bytes;
        state.batches.push_back(batch);
        self.wake_writer(state);
        Ok(())
    }

    /// Wakes the writer's thread if it sleeps. Unlocks first, because the thread would otherwise
    /// wait for the lock at once.
    fn wake_writer(&self, mut state: MutexGuard<'_, QueueState>) {
        let sleeps = std::mem::take(&mut state.is_writer_sleeping);
        drop(state);
        if sleeps {
            self.work_added.notify_one();
        }
    }

    /// Requests a compaction. Returns `false` if the queue is closed, or if the accepted batches do
    /// not allow it.
    pub(crate) fn request_compaction(&self, up_to: u64) -> bool {
        let mut state = self.state();
        let limit = state.snapshot_index.or(state.last_index);
        if state.is_closed || limit.is_none_or(|limit| up_to > limit) {
            return false;
        }

        let compaction = Compaction {
            up_to,
            after_batches: state.batches_before_compaction,
        };
        state.compaction = Some(compaction.including(state.compaction));
        self.wake_writer(state);
        true
    }

    /// Requests a call of `advanced::retire_segments`.
    pub(crate) fn request_retire_segments(&self) {
        let mut state = self.state();
        state.is_retire_requested = true;
        self.wake_writer(state);
    }

    /// Waits for work. Moves batches with together at most `bytes_max` bytes to `out`, but at least
    /// one.
    pub(crate) fn take(
        &self,
        out: &mut Vec<OwnedBatch>,
        bytes_max: usize,
        timeout: Option<Duration>,
    ) -> WriterTask {
        let state = self.wait(timeout, |state| {
            state.is_retire_requested || !state.batches.is_empty()
        });
        let Ok(mut state) = state else {
            return WriterTask::TimedOut;
        };

        // A compaction goes before the batches, because they may need the space that it frees.
        if let Some(compaction) = state.compaction.take() {
            return WriterTask::Compact(compaction);
        }
        if std::mem::take(&mut state.is_retire_requested) {
            return WriterTask::RetireSegments;
        }
        if state.batches.is_empty() {
            // The thread woke up without work, so the queue is closed. Batches that were queued
            // before have all been returned.
            return WriterTask::Closed;
        }

        let mut bytes = 0;
        while let Some(batch) = state.batches.front() {
            bytes += batch.bytes();
            if !out.is_empty() && bytes > bytes_max {
                break;
            }
            if let Some(batch) = state.batches.pop_front() {
                state.bytes -= batch.bytes();
                out.push(batch);
            }
        }

        let has_waiting_callers = state.waiting_callers > 0;
        // Unlock first, so that the woken callers do not wait for the lock.
        drop(state);
        if has_waiting_callers {
            self.capacity_freed.notify_all();
        }
        WriterTask::Batches
    }

    /// Waits until a compaction is requested, the queue is closed, or `timeout` passes. Ignores
    /// queued batches.
    pub(crate) fn wait_for_compaction(&self, timeout: Duration) -> WriterTask {
        match self.wait(Some(timeout), |_| false) {
            Ok(mut state) => state
                .compaction
                .take()
                .map_or(WriterTask::Closed, WriterTask::Compact),
            Err(()) => WriterTask::TimedOut,
        }
    }

    /// Waits until a compaction is requested, the queue is closed, or `ready` returns `true`.
    fn wait(
        &self,
        timeout: Option<Duration>,
        ready: impl Fn(&QueueState) -> bool,
    ) -> Result<MutexGuard<'_, QueueState>, ()> {
        let idle = |state: &mut QueueState| {
            // Set the flag under the lock, so a caller that adds work knows whether it must wake
            // the thread.
            state.is_writer_sleeping =
                state.compaction.is_none() && !state.is_closed && !ready(state);
            state.is_writer_sleeping
        };

        let state = self.state();
        match timeout {
            None => Ok(self
                .work_added
                .wait_while(state, idle)
                .unwrap_or_else(PoisonError::into_inner)),
            Some(timeout) => {
                let (state, waited) = self
                    .work_added
                    .wait_timeout_while(state, timeout, idle)
                    .unwrap_or_else(PoisonError::into_inner);
                // A timeout is reported only if there is still nothing to do.
                if waited.timed_out() {
                    Err(())
                } else {
                    Ok(state)
                }
            }
        }
    }

    /// Records whether the last taken batch waits for space on the disk.
    pub(crate) fn set_disk_full(&self, disk_full: bool) {
        self.state().is_disk_full = disk_full;
        // Callers that wait in `push` must not wait for a full disk.
        self.capacity_freed.notify_all();
    }

    /// Closes the queue. The batches in it can still be taken.
    pub(crate) fn close(&self) {
        self.state().is_closed = true;
        self.work_added.notify_all();
        self.capacity_freed.notify_all();
    }
}
