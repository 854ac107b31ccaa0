//! Queues of lines, for files that may block the process: a terminal that Ctrl-S pauses, a pipe
//! whose reader hangs, or a file on a disk that hangs.
//!
//! A node must not wait for such a file. So its lines are queued, and a thread writes them. Lines
//! that do not fit into the queue are dropped and counted.

use std::io::{self, Write};
use std::mem;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The capacity of a line queue in bytes, which is enough for thousands of lines.
const QUEUE_BYTES_MAX: usize = 256 << 10;
/// How long the exiting process waits for the queued lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A bounded queue of output lines, which a background thread writes to a file.
pub(crate) struct LineQueue {
    state: Mutex<QueueState>,
    /// Signals that lines were queued or written.
    changed: Condvar,
}

struct QueueState {
    lines: Vec<u8>,
    /// Whether the thread is writing lines from the queue.
    is_writing: bool,
    /// The number of dropped lines since the thread last took lines.
    dropped_lines: u64,
}

impl LineQueue {
    pub(crate) const fn new() -> Self {
        Self {
            state: Mutex::new(QueueState {
                lines: Vec::new(),
                is_writing: false,
                dropped_lines: 0,
            }),
            changed: Condvar::new(),
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues lines that must not be dropped, even if they exceed the capacity.
    pub(crate) fn push_unbounded(&self, lines: &[u8]) {
        self.lock_state().lines.extend_from_slice(lines);
        self.changed.notify_all();
    }

    /// Waits until all queued lines are written, for a second at most.
    pub(crate) fn flush(&self) {
        let has_unwritten_lines =
            |state: &mut QueueState| state.is_writing || !state.lines.is_empty();
        // Ignore a poisoned lock: after a panic in another thread, the process exits without
        // waiting.
        let _ =
            self.changed
                .wait_timeout_while(self.lock_state(), FLUSH_TIMEOUT, has_unwritten_lines);
    }

    /// Passes all lines to `write`, together with the number of lines that were dropped after them.
    /// Never returns.
    pub(crate) fn run_writer(&self, mut write: impl FnMut(&[u8], u64)) {
        loop {
            let has_no_lines = |state: &mut QueueState| state.lines.is_empty();
            let mut state = self
                .changed
                .wait_while(self.lock_state(), has_no_lines)
                .unwrap_or_else(PoisonError::into_inner);

            let lines = mem::take(&mut state.lines);
            let dropped = mem::take(&mut state.dropped_lines);
            state.is_writing = true;
            // Release the lock first, because `write` may block.
            drop(state);

            write(&lines, dropped);

            self.lock_state().is_writing = false;
            self.changed.notify_all();
        }
    }
}

/// The writer for log lines. Each call of [`Write::write`] has whole lines.
impl Write for &LineQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.lock_state();
        // Drop the line if the queue is full, because the node must not wait for a slow reader.
        if state.lines.len() + line.len() <= QUEUE_BYTES_MAX {
            state.lines.extend_from_slice(line);
            self.changed.notify_all();
        } else {
            state.dropped_lines += 1;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
