//! Writes to standard error. A node queues its log lines, and drops them rather than block. Short
//! commands write directly, because their output must be complete.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{panic, thread};

use tracing::error;

use crate::nonblocking_output::LineQueue;

/// The queue of log lines that are not yet written to standard error.
pub(crate) static QUEUE: LineQueue = LineQueue::new();
static IS_OUTPUT_QUEUED: AtomicBool = AtomicBool::new(false);

/// Starts the thread that writes queued lines, so that a slow reader of standard error cannot block
/// the process.
pub(crate) fn start_writer() -> io::Result<()> {
    thread::Builder::new()
        .name("stderr".into())
        .spawn(|| QUEUE.run_writer(write_queued_lines))?;
    IS_OUTPUT_QUEUED.store(true, Ordering::Relaxed);

    // The default panic hook could block on standard error, but a node that panics must exit.
    panic::set_hook(Box::new(|panic| {
        let name = thread::current().name().unwrap_or("?").to_owned();
        let trace = Backtrace::capture();
        match trace.status() {
            BacktraceStatus::Captured => {
                write_before_exit(&format!("thread {name:?} {panic}\n{trace}\n"));
            }
            _ => write_before_exit(&format!("thread {name:?} {panic}\n")),
        }
    }));
    Ok(())
}

fn write_queued_lines(lines: &[u8], dropped: u64) {
    if dropped > 0 {
        // This log line is queued, so it appears after `lines`, which are older. Its level is
        // error, so that every level of RUST_LOG shows it.
        error!(
            dropped,
            "log lines were dropped, because standard error was not read"
        );
    }

    // Ignore the error if standard error is closed.
    let _ = io::stderr().write_all(lines);
}

/// Writes the last lines of the process. Waits for the reader, but only for a second if lines are
/// queued.
pub(crate) fn write_before_exit(lines: &str) {
    if IS_OUTPUT_QUEUED.load(Ordering::Relaxed) {
        QUEUE.push_unbounded(lines.as_bytes());
        QUEUE.flush();
    } else {
        // Ignore the error if standard error is closed.
        let _ = io::stderr().write_all(lines.as_bytes());
    }
}
