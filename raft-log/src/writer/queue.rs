//! The bounded queue between the callers and the writer's thread.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::OwnedBatch;

/// Why a batch was not accepted.
pub(crate) enum Refused {
    Full(OwnedBatch),
    Closed(OwnedBatch),
}

#[derive(Default)]
struct State {
    batches: VecDeque<OwnedBatch>,
    bytes: usize,
    /// The index of a requested compaction. A compaction overtakes all batches, because they may
    /// need the space that it frees.
    compact: Option<u64>,
    /// Whether a call of `Log::retire_segments` is requested.
    retire: bool,
    /// Whether the last taken batch waits for space on the disk.
    disk_full: bool,
    closed: bool,
    /// Whether the writer's thread sleeps. A signal costs a system call, so it is sent only then.
    writer_sleeps: bool,
    /// The number of callers that wait in `push`.
    waiting_callers: usize,
}

pub(crate) struct Queue {
    /// The queued batches and requests. The lock is never held during I/O.
    state: Mutex<State>,
    /// Signalled when a batch or a compaction arrives, or the queue is closed.
    filled: Condvar,
    /// Signalled when batches are taken, the queue is closed, or the disk is full.
    drained: Condvar,
    batches_max: usize,
    bytes_max: usize,
}

impl std::fmt::Debug for Queue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Queue").finish_non_exhaustive()
    }
}

/// The next task of the writer's thread.
pub(crate) enum Event {
    Batches,
    Compact(u64),
    Retire,
    TimedOut,
    /// The queue is closed and empty.
    Closed,
}

impl Queue {
    pub(crate) fn new(batches_max: usize, bytes_max: usize) -> Self {
        Queue {
            state: Mutex::default(),
            filled: Condvar::new(),
            drained: Condvar::new(),
            batches_max,
            bytes_max,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Nothing panics under the lock.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a batch. If `wait` is set, waits while the queue is full, unless the disk is full too.
    pub(crate) fn push(&self, batch: OwnedBatch, wait: bool) -> Result<(), Refused> {
        let mut state = self.state();
        let bytes = batch.bytes();

        // An empty queue accepts any batch. Otherwise one larger than the limit would never fit.
        let full = |state: &State| {
            state.batches.len() >= self.batches_max
                || (!state.batches.is_empty() && state.bytes + bytes > self.bytes_max)
        };

        while !state.closed && full(&state) {
            if !wait || state.disk_full {
                return Err(Refused::Full(batch));
            }
            state.waiting_callers += 1;
            state = self
                .drained
                .wait(state)
                .unwrap_or_else(PoisonError::into_inner);
            state.waiting_callers -= 1;
        }
        if state.closed {
            return Err(Refused::Closed(batch));
        }

        state.bytes += bytes;
        state.batches.push_back(batch);
        self.wake_writer(state);
        Ok(())
    }

    /// Wakes the writer's thread if it sleeps. Unlocks first, because the thread would otherwise
    /// wait for the lock at once.
    fn wake_writer(&self, mut state: MutexGuard<'_, State>) {
        let sleeps = std::mem::take(&mut state.writer_sleeps);
        drop(state);
        if sleeps {
            self.filled.notify_one();
        }
    }

    /// Requests a compaction. Returns `false` if the queue is closed.
    pub(crate) fn compact(&self, up_to: u64) -> bool {
        let mut state = self.state();
        // A compaction to the highest requested index includes all other requests.
        state.compact = Some(state.compact.map_or(up_to, |earlier| earlier.max(up_to)));
        let closed = state.closed;
        self.wake_writer(state);
        !closed
    }

    /// Requests a call of `Log::retire_segments`.
    pub(crate) fn retire(&self) {
        let mut state = self.state();
        state.retire = true;
        self.wake_writer(state);
    }

    /// Waits for work. Moves batches with together at most `bytes_max` bytes to `out`, but at least
    /// one.
    pub(crate) fn take(
        &self,
        out: &mut Vec<OwnedBatch>,
        bytes_max: usize,
        timeout: Option<Duration>,
    ) -> Event {
        let state = self.wait(timeout, |state| state.retire || !state.batches.is_empty());
        let Ok(mut state) = state else {
            return Event::TimedOut;
        };

        // A compaction goes before the batches, because they may need the space that it frees.
        if let Some(up_to) = state.compact.take() {
            return Event::Compact(up_to);
        }
        if std::mem::take(&mut state.retire) {
            return Event::Retire;
        }
        if state.batches.is_empty() {
            // The thread woke up without work, so the queue is closed. Batches that were queued
            // before have all been returned.
            return Event::Closed;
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
            self.drained.notify_all();
        }
        Event::Batches
    }

    /// Waits until a compaction is requested, the queue is closed, or `timeout` passes. Ignores
    /// queued batches.
    pub(crate) fn take_compaction(&self, timeout: Duration) -> Event {
        match self.wait(Some(timeout), |_| false) {
            Ok(mut state) => state.compact.take().map_or(Event::Closed, Event::Compact),
            Err(()) => Event::TimedOut,
        }
    }

    /// Waits until a compaction is requested, the queue is closed, or `ready` returns `true`.
    fn wait(
        &self,
        timeout: Option<Duration>,
        ready: impl Fn(&State) -> bool,
    ) -> Result<MutexGuard<'_, State>, ()> {
        let idle = |state: &mut State| {
            // Set the flag under the lock, so a caller that adds work knows whether it must wake
            // the thread.
            state.writer_sleeps = state.compact.is_none() && !state.closed && !ready(state);
            state.writer_sleeps
        };

        let state = self.state();
        match timeout {
            None => Ok(self
                .filled
                .wait_while(state, idle)
                .unwrap_or_else(PoisonError::into_inner)),
            Some(timeout) => {
                let (state, waited) = self
                    .filled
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
        self.state().disk_full = disk_full;
        // Callers that wait in `push` must not wait for a full disk.
        self.drained.notify_all();
    }

    /// Closes the queue. The batches in it can still be taken.
    pub(crate) fn close(&self) {
        self.state().closed = true;
        self.filled.notify_all();
        self.drained.notify_all();
    }
}
