//! The thread of a node's loop and connections, which the application's tasks cannot stall.

use std::io;
use std::panic::resume_unwind;

use raft_node_client::{RuntimeThread, paused_runtime};

/// Runs the tasks of one node. Dropping it ends them, and waits until they have closed their files.
pub(crate) struct NodeThread(Option<RuntimeThread>);

impl NodeThread {
    /// Starts the thread, unless a test has paused the clock of the current runtime.
    pub(crate) fn start() -> io::Result<Self> {
        if paused_runtime().is_some() {
            return Ok(Self(None));
        }
        let thread = RuntimeThread::start_with_current_subscriber("raft-node")?;
        Ok(Self(Some(thread)))
    }

    /// Runs a future on the thread, so that the tasks which it spawns run there too.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let Some(thread) = &self.0 else {
            return future.await;
        };
        // The thread outlives this call, so only a panic can fail the task.
        let joined = thread.runtime.spawn(future).await;
        joined.unwrap_or_else(|error| resume_unwind(error.into_panic()))
    }

    /// Keeps the thread until the node has `ended`, or the current runtime shuts down.
    pub(crate) fn keep_until(mut self, ended: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(async move {
            ended.await;
            // The node has closed its files, so do not block the application's runtime.
            drop(self.0.take());
            drop(self);
        });
    }
}

impl Drop for NodeThread {
    fn drop(&mut self) {
        if let Some(thread) = self.0.take() {
            thread.stop_and_wait();
        }
    }
}
