//! The five threads for the tasks that wait for the disk: on snapshots, on the files of the
//! storage, and repairs. Each runs only while it has tasks. The simulator calls [`Worker::run`]
//! directly.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use raft_node_disk::{Lane, NodeFiles, StorageFiles, Task, WatchedFiles, Worker, log_result};
use raft_node_replica::{DiskEvent, Storage};

use super::on_demand::OnDemandThread;
use crate::node_loop::inbox::{LocalEvent, LocalQueue};
use crate::system;

/// The threads, as the node loop sees them. Their queues need no limit: the node
/// writes one file of each kind at a time, and each member has a limited number of requests.
pub(crate) struct Workers<T: Storage> {
    lanes: [OnDemandThread<Task<T>, T>; 5],
    stopping: Stopping,
}

/// Cancels all tasks when it is dropped, even if the node ends without calling [`Workers::stop`].
struct Stopping(Arc<AtomicBool>);

impl Drop for Stopping {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl<T: StorageFiles> Workers<T> {
    pub(crate) fn new(node: &NodeFiles<T>, dir: &Path, answers: &LocalQueue<T>) -> Self {
        let stopping = Arc::new(AtomicBool::new(false));

        // A thread for each lane, so that a long task does not delay the others.
        let thread = |lane: Lane| {
            let node = node.clone();
            let mut worker = Worker::new(node.snapshots, node.data, node.files, dir);
            let answers = answers.clone();
            let stopping = stopping.clone();

            OnDemandThread::new(lane.thread_name::<T>(), answers.clone(), move |task, _| {
                // Taking a snapshot can wait, but requests cannot.
                if lane == Lane::Take {
                    lower_priority();
                }
                run_task(&mut worker, task, &answers, &stopping);
            })
        };

        Self {
            // In the order of `Lane`.
            lanes: [
                Lane::Take,
                Lane::Send,
                Lane::Receive,
                Lane::StorageWrite,
                Lane::StorageRead,
            ]
            .map(thread),
            stopping: Stopping(stopping),
        }
    }

    /// Queues a task for its thread.
    pub(crate) fn submit(&self, task: Task<T>) {
        let [take, send, receive, write, read] = &self.lanes;
        let lane = match task.lane() {
            Lane::Take => take,
            Lane::Send => send,
            Lane::Receive => receive,
            Lane::StorageWrite => write,
            Lane::StorageRead => read,
        };
        lane.submit(task);
    }

    /// Stops the threads. Incomplete files are removed. Another log may be opened in the directory
    /// only after this.
    pub(crate) fn stop(self) {
        drop(self.stopping);
        for lane in self.lanes {
            lane.join();
        }
    }
}

fn run_task<T: StorageFiles>(
    worker: &mut Worker<T, WatchedFiles>,
    task: Task<T>,
    answers: &LocalQueue<T>,
    stopping: &AtomicBool,
) {
    let is_cancelled = || stopping.load(Ordering::Relaxed);
    if is_cancelled() {
        return;
    }

    let begun = Instant::now();
    if let Some(answer) = worker.run(task, &is_cancelled)
        && !is_cancelled()
    {
        log_result(&answer, begun.elapsed());
        // This fails only if the node has stopped.
        let _ = answers.send(LocalEvent::Disk(DiskEvent::Worker(answer)));
    }
}

/// Gives way to requests. Taking a snapshot needs much processor time and is not urgent. Sending
/// one to a follower is, so its thread keeps the normal priority.
fn lower_priority() {
    thread_local!(static IS_LOWERED: Cell<bool> = const { Cell::new(false) });
    // Each call would lower it further.
    if IS_LOWERED.replace(true) {
        return;
    }

    if let Err(error) = system::lower_thread_priority() {
        tracing::debug!(%error, "cannot lower the priority of the snapshot threads");
    }
}
