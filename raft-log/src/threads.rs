//! Spawns the threads that write the log, and marks them for [`is_log_thread`].

use std::cell::Cell;
use std::io;
use std::thread::{Builder, JoinHandle};

thread_local! {
    static IS_LOG_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Whether this crate has started the current thread, to write batches or to prepare a segment. An
/// implementation of [`Files`](crate::Files) can use this to distinguish the log's I/O from other
/// I/O.
#[must_use]
pub fn is_log_thread() -> bool {
    IS_LOG_THREAD.get()
}

pub(crate) fn spawn_log_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    Builder::new().name(name.into()).spawn(|| {
        IS_LOG_THREAD.set(true);
        work()
    })
}
