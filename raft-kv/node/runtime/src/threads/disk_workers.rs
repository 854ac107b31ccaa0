//! The five worker threads for blocking disk jobs: snapshots, the backend's files, and repairs.
//! Each thread runs only while it has jobs. The simulator calls [`Worker::run`] directly.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use raft_node_disk::{BackendFiles, NodeFiles, ThreadRole, WatchedFiles, Worker, log_job_result};
use raft_node_replica::{Backend, DiskEvent, Lane, WorkerJob};

use super::on_demand_thread::OnDemandThread;
use crate::inbox::{LocalEvent, LocalQueue};
use crate::platform;

/// The job queues of the disk worker threads, one for each lane. The queues are unbounded: the node
/// writes one file of each kind at a time, and each member has a limited number of requests.
pub(crate) struct DiskWorkers<T: Backend> {
    lanes: [OnDemandThread<WorkerJob<T>, T>; 5],
    cancel_on_drop: CancelOnDrop,
}

/// Cancels all jobs when it is dropped, even if the node ends without calling
/// [`DiskWorkers::stop`].
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl<T: Backend> DiskWorkers<T> {
    pub(crate) fn new(
        node: &NodeFiles<impl BackendFiles<Backend = T>>,
        dir: &Path,
        events: &LocalQueue<T>,
    ) -> Self {
        let is_stopping = Arc::new(AtomicBool::new(false));

        // A thread for each lane, so that a long job does not delay the others.
        let thread = |lane: Lane| {
            let node = node.clone();
            let mut worker = Worker::new(node.snapshots, node.backend_files, node.files, dir);
            let events = events.clone();
            let is_stopping = is_stopping.clone();

            OnDemandThread::new(lane.thread_name(), events.clone(), move |job, _| {
                ThreadRole::Worker(lane).set_for_current_thread();
                // Take snapshots at a low priority, because they can wait and client requests
                // cannot.
                if lane == Lane::SnapshotTake {
                    lower_priority();
                }
                run_job(&mut worker, job, &events, &is_stopping);
            })
        };

        Self {
            lanes: Lane::ALL.map(thread),
            cancel_on_drop: CancelOnDrop(is_stopping),
        }
    }

    /// Queues a job for its thread.
    pub(crate) fn submit(&self, job: WorkerJob<T>) {
        let [take, send, receive, write, read] = &self.lanes;
        let lane = match job.lane() {
            Lane::SnapshotTake => take,
            Lane::BlockRead => send,
            Lane::SnapshotReceive => receive,
            Lane::StateWrite => write,
            Lane::StateRead => read,
        };
        lane.submit(job);
    }

    /// Cancels the jobs and joins the threads, which remove their incomplete files. Only afterwards
    /// may another log be opened in the directory.
    pub(crate) fn stop(self) {
        drop(self.cancel_on_drop);
        for lane in self.lanes {
            lane.join();
        }
    }
}

fn run_job<T: Backend>(
    worker: &mut Worker<impl BackendFiles<Backend = T>, WatchedFiles>,
    job: WorkerJob<T>,
    events: &LocalQueue<T>,
    is_stopping: &AtomicBool,
) {
    let is_cancelled = || is_stopping.load(Ordering::Relaxed);
    // A stopping node skips all jobs, except for recording its last command outputs.
    if is_cancelled() && !matches!(job, WorkerJob::RecordOutputHashes(_)) {
        return;
    }

    let started_at = Instant::now();
    if let Some(result) = worker.run(job, &is_cancelled)
        && !is_cancelled()
    {
        log_job_result(&result, started_at.elapsed());
        // Sending fails only if the node has stopped.
        let _ = events.send(LocalEvent::Disk(DiskEvent::Worker(result)));
    }
}

/// Lowers the priority of the thread that takes snapshots, which need much CPU time and are not
/// urgent. Sending a snapshot to a follower is urgent, so that thread keeps the normal priority.
fn lower_priority() {
    thread_local!(static IS_LOWERED: Cell<bool> = const { Cell::new(false) });
    // Lower the priority only once per thread, because the increments add up.
    if IS_LOWERED.replace(true) {
        return;
    }

    if let Err(error) = platform::lower_thread_priority() {
        tracing::debug!(%error, "cannot lower the priority of the snapshot threads");
    }
}
