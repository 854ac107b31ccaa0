//! Standard error. A node queues its lines. Short commands do not need this, because their output
//! must be complete.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{panic, thread};

use tracing::error;

use crate::lines::LineQueue;

/// The lines of a node.
pub(crate) static LINES: LineQueue = LineQueue::new();
static IS_QUEUED: AtomicBool = AtomicBool::new(false);

/// Queues all lines from now on, so that this process does not wait for a reader.
pub(crate) fn queue_lines() -> io::Result<()> {
    thread::Builder::new()
        .name("stderr".into())
        .spawn(|| LINES.write_all(write))?;
    IS_QUEUED.store(true, Ordering::Relaxed);

    // The default hook would block, but a node that panics must end.
    panic::set_hook(Box::new(|panic| {
        let name = thread::current().name().unwrap_or("?").to_owned();
        let trace = Backtrace::capture();
        match trace.status() {
            BacktraceStatus::Captured => write_last(&format!("thread {name:?} {panic}\n{trace}\n")),
            _ => write_last(&format!("thread {name:?} {panic}\n")),
        }
    }));
    Ok(())
}

fn write(lines: &[u8], dropped: u64) {
    if dropped > 0 {
        // Report this after the lines that were taken, which are older. It is an error, so that it
        // is shown at every level of RUST_LOG.
        error!(
            dropped,
            "log lines were dropped, because standard error was not read"
        );
    }

    // This fails if standard error is closed.
    let _ = io::stderr().write_all(lines);
}

/// Writes the last lines of the process. Waits for the reader, but only for a second if lines are
/// queued.
pub(crate) fn write_last(lines: &str) {
    if IS_QUEUED.load(Ordering::Relaxed) {
        LINES.push_all(lines.as_bytes());
        LINES.flush();
    } else {
        // This fails if standard error is closed.
        let _ = io::stderr().write_all(lines.as_bytes());
    }
}
