//! The five threads for the tasks that wait for the disk: on snapshots, on the files of the
//! storage, and repairs. The simulator calls [`Worker::run`] directly.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Instant;

use raft_node_disk::{Lane, NodeFiles, StorageFiles, Task, WatchedFiles, Worker, log_result};
use raft_node_replica::{DiskEvent, Storage};

use super::spawn_thread;
use crate::node_loop::inbox::{LocalEvent, LocalQueue};

/// Lowers the priority of the thread that takes snapshots, see nice(2).
#[cfg(target_os = "linux")]
const NICENESS: i32 = 10;

/// The threads, as the node loop sees them. Their queues need no limit: the node
/// writes one file of each kind at a time, and each member has a limited number of requests.
pub(crate) struct Workers<T: Storage> {
    lanes: [mpsc::Sender<Task<T>>; 5],
    stopping: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl<T: StorageFiles> Workers<T> {
    pub(crate) fn spawn(
        node: &NodeFiles<T>,
        dir: &Path,
        answers: &LocalQueue<T>,
    ) -> std::io::Result<Self> {
        let stopping = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::with_capacity(5);

        // A thread for each lane, so that a long task does not delay the others.
        let mut spawn = |lane: Lane| {
            let (tasks, to_do) = mpsc::channel();
            let node = node.clone();
            let worker = Worker::new(node.snapshots, node.data, node.files, dir);
            let answers = answers.clone();
            let stopping = stopping.clone();

            let name = lane.thread_name::<T>();
            threads.push(spawn_thread(name, answers.clone(), move || {
                // Taking a snapshot can wait, but requests cannot.
                if lane == Lane::Take {
                    lower_priority();
                }
                run_tasks(worker, &to_do, &answers, &stopping);
            })?);
            Ok::<_, std::io::Error>(tasks)
        };

        // In the order of `Lane`.
        let lanes = [
            spawn(Lane::Take)?,
            spawn(Lane::Send)?,
            spawn(Lane::Receive)?,
            spawn(Lane::StorageWrite)?,
            spawn(Lane::StorageRead)?,
        ];
        Ok(Self {
            lanes,
            stopping,
            threads,
        })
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
        let _ = lane.send(task);
    }

    /// Stops the threads. Incomplete files are removed. Another log may be opened in the directory
    /// only after this.
    pub(crate) fn stop(mut self) {
        self.stopping.store(true, Ordering::Relaxed);
        let threads = std::mem::take(&mut self.threads);
        // Closes the channels, which ends the threads.
        drop(self);
        for thread in threads {
            // The panic of a thread is in the log already.
            let _ = thread.join();
        }
    }
}

impl<T: Storage> Drop for Workers<T> {
    /// Makes the threads end even if the node ends without calling `stop`.
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::Relaxed);
    }
}

fn run_tasks<T: StorageFiles>(
    mut worker: Worker<T, WatchedFiles>,
    tasks: &mpsc::Receiver<Task<T>>,
    answers: &LocalQueue<T>,
    stopping: &AtomicBool,
) {
    let is_cancelled = || stopping.load(Ordering::Relaxed);
    for task in tasks {
        let begun = Instant::now();
        let answer = worker.run(task, &is_cancelled);
        // Discard the result and the remaining tasks.
        if is_cancelled() {
            return;
        }

        if let Some(answer) = answer {
            log_result(&answer, begun.elapsed());
            let answer = LocalEvent::Disk(DiskEvent::Worker(answer));
            if answers.send(answer).is_err() {
                return;
            }
        }
    }
}

/// Gives way to requests. Taking a snapshot needs much processor time and is not urgent. Sending
/// one to a follower is, so its thread keeps the normal priority.
fn lower_priority() {
    // On other systems, this would change the priority of the whole process.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::nice(NICENESS) {
        tracing::debug!(%error, "cannot lower the priority of the snapshot threads");
    }
}
