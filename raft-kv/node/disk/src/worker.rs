//! Runs the tasks that wait for the disk: on snapshots, data files and history files, and repairs.
//! The node has five threads for them, and the simulator calls [`Worker::run`] directly.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Instant;

use raft_log::{Files, SnapshotReader, Snapshots};
use tokio::sync::mpsc::UnboundedSender;
use tracing::{debug, info, warn};

use super::object_reader::{ObjectReader, ReadBlocks};
use super::snapshot::Receiver;
use crate::convert;
use crate::node::data::{DataFiles, Garbage, LostValues, MissingItems};
use crate::node::disk::names::NodeFiles;
use crate::node::history::{HistoryTask, HistoryWorker};
use crate::node::inbox::{LocalEvent, spawn_thread};
use crate::node::replica::WorkerJob;
use crate::node::replica::events::{DiskEvent, WorkerResult, Written};
use crate::node::watched_files::WatchedFiles;
use crate::node::{NodeMachine, ReplicaState, StateSnapshot, members_file, snapshot};
use crate::store::Item;
use crate::wire::{SnapshotFile, SnapshotHead};

/// Work for one of the threads.
pub enum Task<S> {
    Job(WorkerJob),
    Restore {
        file: SnapshotFile,
        machine: S,
    },
    /// Drop the state that a restored snapshot has replaced. This may take long.
    Forget(S),
    History(HistoryTask),
}

/// The threads. Tasks on different threads do not delay each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    Take,
    Send,
    Receive,
    History,
    Load,
}

impl<S> Task<S> {
    pub fn lane(&self) -> Lane {
        match self {
            Self::Job(
                WorkerJob::Take { .. } | WorkerJob::Verify { .. } | WorkerJob::RemoveRetired { .. },
            ) => Lane::Take,
            Self::Job(
                WorkerJob::Read { .. } | WorkerJob::Hold { .. } | WorkerJob::Release { .. },
            ) => Lane::Send,
            Self::Job(WorkerJob::LoadValues { .. } | WorkerJob::GiveUpValues { .. }) => Lane::Load,
            Self::Job(
                WorkerJob::Write { .. }
                | WorkerJob::Discard
                | WorkerJob::RemoveStaged
                | WorkerJob::RecordMembers { .. },
            )
            | Self::Restore { .. }
            | Self::Forget(_)
            | Self::History(HistoryTask::Free(_)) => Lane::Receive,
            Self::History(_) => Lane::History,
        }
    }
}

/// Runs the tasks of one thread, in their order.
pub struct Worker<F: Files> {
    files: Snapshots<F>,
    data: DataFiles<F>,
    reader: ObjectReader<F>,
    receiver: Receiver<F>,
    history: HistoryWorker<F>,
    disk: F,
    dir: PathBuf,
}

impl<F: Files> Worker<F> {
    /// `dir` is the data directory on `disk`.
    pub fn new(files: Snapshots<F>, data: DataFiles<F>, disk: F, dir: &Path) -> Self {
        Self {
            reader: ObjectReader::new(disk.clone(), dir, files.clone(), data.catalog.clone()),
            history: HistoryWorker::new(disk.clone(), dir),
            receiver: Receiver::new(files.clone(), data.clone()),
            files,
            data,
            disk,
            dir: dir.to_path_buf(),
        }
    }

    /// Runs a task. Returns none if the task has no result. If `is_cancelled` returns true, a long
    /// task ends early with an error.
    pub fn run<S: ReplicaState>(
        &mut self,
        task: Task<S>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Option<WorkerResult<S>> {
        let result = match task {
            Task::Job(job) => self.run_job(job, is_cancelled),
            Task::Restore { file, mut machine } => {
                // Into a new state machine, because the node still answers reads from the old one.
                let restored =
                    snapshot::restore(&self.files, &self.data, file, &mut machine, is_cancelled);
                Some(match restored {
                    Ok(()) => WorkerResult::Restored {
                        last: file.last,
                        machine,
                    },
                    // Unlike other failures, this one is repaired by the next start.
                    Err(error) if MissingItems::in_error(&error).is_some() => {
                        WorkerResult::ItemsLost(error.to_string())
                    }
                    Err(error) => WorkerResult::NotRestored(error.to_string()),
                })
            }
            Task::Forget(machine) => {
                drop(machine);
                None
            }
            Task::History(task) => {
                let result = self.history.run(task, is_cancelled);
                result.map(WorkerResult::History)
            }
        };
        // The node stops because of this result. If marking fails, it finds the damage again.
        if let Some(WorkerResult::ItemsLost(_)) = result {
            let _ = self.data.mark_damaged();
        }
        result
    }

    fn take<S>(
        &self,
        head: &SnapshotHead,
        image: StateSnapshot,
        garbage: Garbage,
        is_cancelled: &dyn Fn() -> bool,
    ) -> WorkerResult<S> {
        let last = head.snapshot.last;
        let taken = snapshot::take(&self.files, &self.data, head, image, garbage, is_cancelled);
        // Lost values get their own result, because the replica can fetch them from other nodes.
        match taken.map_err(io::Error::downcast::<LostValues>) {
            Ok(finished) => WorkerResult::Taken {
                last,
                finished: Ok(finished),
            },
            Err(Ok(lost)) => WorkerResult::LacksValues { last, lost },
            Err(Err(error)) => WorkerResult::Taken {
                last,
                finished: Err(error.to_string()),
            },
        }
    }

    fn run_job<S>(
        &mut self,
        job: WorkerJob,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Option<WorkerResult<S>> {
        Some(match job {
            WorkerJob::Take {
                head,
                image,
                garbage,
            } => self.take(&head, image, garbage, is_cancelled),
            WorkerJob::RemoveRetired { recorded } => {
                self.data.remove_retired(recorded);
                return None;
            }
            WorkerJob::LoadValues { items } => {
                let loaded = items.iter().try_for_each(Item::load_value);
                // Loading stops at the first failure. The result names the other unreadable values
                // too, so that one repair fetches them together.
                WorkerResult::ValuesLoaded(
                    loaded.map_err(|error| self.data.lost_values(&items, &error)),
                )
            }
            WorkerJob::GiveUpValues { why } => WorkerResult::ItemsLost(why),
            WorkerJob::Read {
                to,
                request,
                object,
            } => {
                let ReadBlocks { blocks, error } = self.reader.read(&request, object);
                WorkerResult::Read {
                    to,
                    id: request.id,
                    blocks,
                    error,
                }
            }
            WorkerJob::Hold { file } => {
                self.reader.hold(file);
                return None;
            }
            WorkerJob::Release { file } => {
                self.reader.release(file);
                return None;
            }
            WorkerJob::Verify { file } => {
                let reader = self.files.open(&convert::snapshot_id(file));
                let sound = reader.and_then(SnapshotReader::verify);
                let sound = sound.map_err(|error| error.to_string());
                WorkerResult::Verified { file, sound }
            }
            WorkerJob::Write {
                file,
                run,
                received,
            } => {
                let written = self.receiver.write(file, received, is_cancelled);
                WorkerResult::Written { file, run, written }
            }
            WorkerJob::Discard => {
                self.receiver.discard(is_cancelled);
                return None;
            }
            WorkerJob::RemoveStaged => {
                self.data.remove_staged();
                return None;
            }
            WorkerJob::RecordMembers { at, membership } => {
                // Only a failure needs a result, which makes the replica try again.
                let error = members_file::write(&self.disk, &self.dir, at, &membership).err()?;
                debug!(%error, "cannot write the file `members`; trying again later");
                WorkerResult::MembersNotRecorded {
                    at,
                    membership,
                    why: error.to_string(),
                }
            }
        })
    }
}

/// Lowers the priority of the thread that takes snapshots, see nice(2).
#[cfg(target_os = "linux")]
const NICENESS: i32 = 10;

/// The threads, as the node loop sees them. Their queues need no limit: the node
/// writes one file of each kind at a time, and each member has a limited number of requests.
pub(crate) struct Workers {
    lanes: [mpsc::Sender<Task<NodeMachine>>; 5],
    stopping: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Workers {
    pub(crate) fn spawn(
        node: &NodeFiles,
        dir: &Path,
        answers: &UnboundedSender<LocalEvent>,
    ) -> std::io::Result<Self> {
        let stopping = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::with_capacity(5);
        // A thread for each lane, so that a long task does not delay the others.
        let mut lane = |name: &'static str, low_priority: bool| {
            let (tasks, to_do) = mpsc::channel();
            let node = node.clone();
            let worker = Worker::new(node.snapshots, node.data, node.files, dir);
            let answers = answers.clone();
            let stopping = stopping.clone();
            threads.push(spawn_thread(name, answers.clone(), move || {
                // Taking a snapshot can wait, but requests cannot.
                if low_priority {
                    lower_priority();
                }
                run_tasks(worker, &to_do, &answers, &stopping);
            })?);
            Ok::<_, std::io::Error>(tasks)
        };
        // In the order of `Lane`.
        let lanes = [
            lane("snapshot-take", true)?,
            lane("block-read", false)?,
            lane("snapshot-receive", false)?,
            lane("history", false)?,
            lane("value-load", false)?,
        ];
        Ok(Self {
            lanes,
            stopping,
            threads,
        })
    }

    /// Queues a task for its thread.
    pub(crate) fn submit(&self, task: Task<NodeMachine>) {
        let [take, send, receive, history, load] = &self.lanes;
        let lane = match task.lane() {
            Lane::Take => take,
            Lane::Send => send,
            Lane::Receive => receive,
            Lane::History => history,
            Lane::Load => load,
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

impl Drop for Workers {
    /// Makes the threads end even if the node ends without calling `stop`.
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::Relaxed);
    }
}

fn run_tasks(
    mut worker: Worker<WatchedFiles>,
    tasks: &mpsc::Receiver<Task<NodeMachine>>,
    answers: &UnboundedSender<LocalEvent>,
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
            log_result(&answer, begun);
            let answer = LocalEvent::Disk(DiskEvent::Snapshot(answer));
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

/// Logs results that an operator may want to know.
fn log_result(answer: &WorkerResult<NodeMachine>, begun: Instant) {
    let took_ms = || u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    match answer {
        WorkerResult::Taken { last, finished } => match finished {
            Ok(file) => {
                info!(%last, bytes = file.id().bytes, took_ms = took_ms(), "snapshot taken");
            }
            Err(error) => {
                warn!(%last, %error, "cannot take a snapshot; the log grows until this works again");
            }
        },
        WorkerResult::LacksValues { last, lost } => {
            warn!(%last, values = lost.items.len(), "a snapshot needs damaged values; asking the other nodes for them: {lost}");
        }
        WorkerResult::Read {
            to,
            error: Some(error),
            ..
        } => warn!(%to, %error, "cannot read a snapshot for another member"),
        WorkerResult::Verified {
            sound: Err(error), ..
        } => warn!(%error, "a snapshot is damaged; taking a new one"),
        WorkerResult::Written { file, written, .. } => match written {
            Written::Blocks(_) | Written::Lacks(_) => {}
            Written::Whole(..) => {
                info!(last = %file.last, bytes = file.bytes, "snapshot received");
            }
            Written::Failed { why: error, .. } => {
                warn!(last = %file.last, %error, "cannot receive a snapshot");
            }
        },
        WorkerResult::Restored { last, .. } => {
            info!(%last, took_ms = took_ms(), "snapshot installed");
        }
        _ => {}
    }
}
