//! Runs the tasks that wait for the disk: on snapshots, on the files of the storage, and repairs.
//! A node has five threads for them, and the simulator calls [`Worker::run`] directly.

use std::path::{Path, PathBuf};
use std::time::Duration;

use raft_log::{Files, SnapshotReader, Snapshots};
use raft_node_machine::wire::{SnapshotFile, SnapshotHead};
use raft_node_replica::{Garbage, Storage, WorkerJob, WorkerResult, Written, convert};
use tracing::{debug, info, warn};

use crate::object_reader::{ObjectReader, ReadBlocks};
use crate::snapshot::{self, Receiver};
use crate::{StorageFiles, StorageWorker, TakeError, members_file};

/// Work for one of the threads.
pub enum Task<S: Storage> {
    Job(WorkerJob<S>),
    Restore {
        file: SnapshotFile,
        machine: S::Machine,
    },
    /// Drop the state that a restored snapshot has replaced. This may take long.
    Forget(S::Machine),
}

/// The threads. Tasks on different threads do not delay each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Takes and verifies snapshots, with a low priority.
    Take,
    /// Reads blocks for members.
    Send,
    /// Receives and restores snapshots, and frees memory.
    Receive,
    /// Only for the storage: saves what has happened between snapshots.
    StorageWrite,
    /// Only for the storage: loads what the next entry reads.
    StorageRead,
}

impl Lane {
    const ALL: [Self; 5] = [
        Self::Take,
        Self::Send,
        Self::Receive,
        Self::StorageWrite,
        Self::StorageRead,
    ];

    /// The name of its thread in a node with the storage `S`.
    pub fn thread_name<S: StorageFiles>(self) -> &'static str {
        match self {
            Self::Take => "snapshot-take",
            Self::Send => "block-read",
            Self::Receive => "snapshot-receive",
            Self::StorageWrite => S::WRITE_NAME,
            Self::StorageRead => S::READ_NAME,
        }
    }

    /// The lane of the thread with this name, if it has one.
    pub fn of_thread<S: StorageFiles>(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|lane| lane.thread_name::<S>() == name)
    }
}

impl<S: StorageFiles> Task<S> {
    pub fn lane(&self) -> Lane {
        let Self::Job(job) = self else {
            return Lane::Receive;
        };
        match job {
            WorkerJob::Take { .. } | WorkerJob::Verify { .. } => Lane::Take,
            WorkerJob::Read { .. } | WorkerJob::Hold { .. } | WorkerJob::Release { .. } => {
                Lane::Send
            }
            WorkerJob::Write { .. } | WorkerJob::Discard | WorkerJob::RecordMembers { .. } => {
                Lane::Receive
            }
            WorkerJob::Storage(job) => S::lane(job),
        }
    }
}

/// Runs the tasks of one thread, in their order.
pub struct Worker<S: StorageFiles, F: Files> {
    /// Dropped first, while `snapshots` still keeps the directory locked.
    storage: S::Worker<F>,
    snapshots: Snapshots<F>,
    data: S::Open<F>,
    reader: ObjectReader<S, F>,
    receiver: Receiver<F>,
    disk: F,
    dir: PathBuf,
}

impl<S: StorageFiles, F: Files> Worker<S, F> {
    /// `dir` is the data directory on `disk`.
    pub fn new(snapshots: Snapshots<F>, data: S::Open<F>, disk: F, dir: &Path) -> Self {
        Self {
            reader: ObjectReader::new(disk.clone(), dir, snapshots.clone()),
            storage: StorageWorker::new(data.clone()),
            receiver: Receiver::new(snapshots.clone()),
            snapshots,
            data,
            disk,
            dir: dir.to_path_buf(),
        }
    }

    /// Runs a task. Returns none if the task has no result. If `is_cancelled` returns true, a long
    /// task ends early with an error.
    pub fn run(
        &mut self,
        task: Task<S>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Option<WorkerResult<S>> {
        let result = match task {
            Task::Job(job) => self.run_job(job, is_cancelled),
            Task::Restore { file, machine } => Some(self.restore(file, machine, is_cancelled)),
            Task::Forget(machine) => {
                drop(machine);
                None
            }
        };

        // The node stops because of this result. If marking fails, it finds the damage again.
        if let Some(WorkerResult::PartsLost(_)) = result {
            let _ = S::mark_damaged(&self.data);
        }
        result
    }

    /// Restores into a new state machine, because the node still answers reads from the old one.
    fn restore(
        &self,
        file: SnapshotFile,
        mut machine: S::Machine,
        is_cancelled: &dyn Fn() -> bool,
    ) -> WorkerResult<S> {
        match snapshot::restore::<S, F>(
            &self.snapshots,
            &self.data,
            file,
            &mut machine,
            is_cancelled,
        ) {
            Ok(()) => WorkerResult::Restored {
                last: file.last,
                machine,
            },
            // Unlike other failures, this one is repaired by the next start.
            Err(error) if S::missing_parts(&error).is_some() => {
                WorkerResult::PartsLost(error.to_string())
            }
            Err(error) => WorkerResult::NotRestored(error.to_string()),
        }
    }

    fn take(
        &self,
        head: &SnapshotHead,
        image: S::Image,
        garbage: Garbage,
        is_cancelled: &dyn Fn() -> bool,
    ) -> WorkerResult<S> {
        let last = head.snapshot.last;
        let taken = self
            .storage
            .take(&self.snapshots, head, image, garbage, is_cancelled);
        let finished = match taken {
            Ok(finished) => Ok(finished),
            Err(TakeError::Io(error)) => Err(error.to_string()),
            Err(TakeError::Storage(cause)) => return WorkerResult::NotTaken { last, cause },
            Err(TakeError::Fatal(why)) => return WorkerResult::Fatal(why),
        };
        WorkerResult::Taken { last, finished }
    }

    fn run_job(
        &mut self,
        job: WorkerJob<S>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Option<WorkerResult<S>> {
        Some(match job {
            WorkerJob::Take {
                head,
                image,
                garbage,
            } => self.take(&head, image, garbage, is_cancelled),
            WorkerJob::Storage(job) => self.storage.run(job, is_cancelled)?,
            WorkerJob::Read {
                to,
                request,
                object,
            } => {
                let ReadBlocks { blocks, error } =
                    self.reader.read(&request, object, &self.storage);
                WorkerResult::Read {
                    to,
                    id: request.id,
                    blocks,
                    error,
                }
            }
            WorkerJob::Hold { file } => {
                self.reader.hold(file, &self.storage);
                return None;
            }
            WorkerJob::Release { file } => {
                self.reader.release(file);
                return None;
            }
            WorkerJob::Verify { file } => {
                let reader = self.snapshots.open(&convert::snapshot_id(file));
                let sound = reader.and_then(SnapshotReader::verify);
                let sound = sound.map_err(|error| error.to_string());
                WorkerResult::Verified { file, sound }
            }
            WorkerJob::Write {
                file,
                run,
                received,
            } => {
                let written = self
                    .receiver
                    .write::<S>(file, received, &self.storage, is_cancelled);
                WorkerResult::Written { file, run, written }
            }
            WorkerJob::Discard => {
                self.receiver.discard(is_cancelled);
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

/// Logs results that an operator may want to know. `took` is the time of the task.
pub fn log_result<S: StorageFiles>(result: &WorkerResult<S>, took: Duration) {
    let took_ms = || u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
    match result {
        WorkerResult::Taken { last, finished } => match finished {
            Ok(file) => {
                info!(%last, bytes = file.id().bytes, took_ms = took_ms(), "snapshot taken");
            }
            Err(error) => {
                warn!(%last, %error, "cannot take a snapshot; the log grows until this works again");
            }
        },
        WorkerResult::NotTaken { last, cause } => S::log_not_taken(*last, cause),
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
