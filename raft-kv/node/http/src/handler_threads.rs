//! The threads for the connections of a [`Handler`](crate::Handler), which may carry all the load
//! of a node.
//!
//! A connection stays on one thread, with all tasks that it starts. So these tasks run between two
//! reads from the connection, and the limits on reads also bound the number of waiting tasks.

use std::thread;

use raft_node_runtime::RuntimeThread;
use tokio::runtime::Handle;
use tracing::warn;

/// The maximum number of handler threads. More threads would only wait for the node loop.
const THREADS_MAX: usize = 4;

/// The pool of threads that serve a handler's connections: the current thread, and extra threads
/// that start with their first connection.
pub(crate) struct HandlerThreads {
    thread_count: usize,
    extra_threads: Vec<RuntimeThread>,
    connection_count: usize,
}

impl HandlerThreads {
    /// Creates a pool that uses half of the CPU cores. The others are for the node loop and the
    /// disk.
    pub(crate) fn for_this_machine() -> Self {
        Self::for_cores(thread::available_parallelism().map_or(1, usize::from))
    }

    fn for_cores(cores: usize) -> Self {
        Self {
            thread_count: (cores / 2).clamp(1, THREADS_MAX),
            extra_threads: Vec::new(),
            connection_count: 0,
        }
    }

    /// Returns the runtime for the next connection. Threads are chosen round-robin.
    pub(crate) fn next_runtime(&mut self) -> Handle {
        let thread_index = self.connection_count % self.thread_count;
        self.connection_count += 1;

        if thread_index > self.extra_threads.len() {
            match RuntimeThread::start("http") {
                Ok(thread) => self.extra_threads.push(thread),
                Err(error) => warn!(%error, "cannot start another thread for HTTP"),
            }
        }
        let thread = thread_index
            .checked_sub(1)
            .and_then(|at| self.extra_threads.get(at));
        thread.map_or_else(Handle::current, |thread| thread.runtime.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[tokio::test]
    async fn connections_spread_evenly_over_half_of_the_cores() {
        for (cores, expected) in [(1, 1), (3, 1), (6, 3), (64, THREADS_MAX)] {
            let mut threads = HandlerThreads::for_cores(cores);
            let mut connections = HashMap::new();
            for _ in 0..12 {
                let served = threads
                    .next_runtime()
                    .spawn(async { thread::current().id() });
                *connections.entry(served.await.unwrap()).or_insert(0) += 1;
            }

            let counts: Vec<usize> = connections.into_values().collect();
            assert_eq!(counts, vec![12 / expected; expected], "{cores} cores");
        }
    }
}
