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
const LAST_LINES_MAX: Duration = Duration::from_secs(1);

/// A bounded queue of output lines, which a background thread writes to a file.
pub(crate) struct LineQueue {
    queued: Mutex<Queued>,
    /// Signals that lines were queued or written.
    changed: Condvar,
}

struct Queued {
    lines: Vec<u8>,
    /// Whether the thread is writing lines from the queue.
    is_writing: bool,
    /// The number of dropped lines since the thread last took lines.
    dropped: u64,
}

impl LineQueue {
    pub(crate) const fn new() -> Self {
        Self {
            queued: Mutex::new(Queued {
                lines: Vec::new(),
                is_writing: false,
                dropped: 0,
            }),
            changed: Condvar::new(),
        }
    }

    fn queued(&self) -> MutexGuard<'_, Queued> {
        self.queued.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues lines that must not be dropped, even if they exceed the capacity.
    pub(crate) fn push_all(&self, lines: &[u8]) {
        self.queued().lines.extend_from_slice(lines);
        self.changed.notify_all();
    }

    /// Waits until all queued lines are written, for a second at most.
    pub(crate) fn flush(&self) {
        let unwritten = |queued: &mut Queued| queued.is_writing || !queued.lines.is_empty();
        // Ignore a poisoned lock: after a panic in another thread, the process exits without
        // waiting.
        let _ = self
            .changed
            .wait_timeout_while(self.queued(), LAST_LINES_MAX, unwritten);
    }

    /// Passes all lines to `write`, together with the number of lines that were dropped after them.
    /// Never returns.
    pub(crate) fn write_all(&self, mut write: impl FnMut(&[u8], u64)) {
        loop {
            let waiting = |queued: &mut Queued| queued.lines.is_empty();
            let mut queued = self
                .changed
                .wait_while(self.queued(), waiting)
                .unwrap_or_else(PoisonError::into_inner);

            let lines = mem::take(&mut queued.lines);
            let dropped = mem::take(&mut queued.dropped);
            queued.is_writing = true;
            // Release the lock first, because `write` may block.
            drop(queued);

            write(&lines, dropped);

            self.queued().is_writing = false;
            self.changed.notify_all();
        }
    }
}

/// The writer for log lines. Each call of [`Write::write`] has whole lines.
impl Write for &LineQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queued = self.queued();
        // The node must not wait for a slow reader.
        if queued.lines.len() + line.len() <= QUEUE_BYTES_MAX {
            queued.lines.extend_from_slice(line);
            self.changed.notify_all();
        } else {
            queued.dropped += 1;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
