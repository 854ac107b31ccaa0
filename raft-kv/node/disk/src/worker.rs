//! `Worker`: runs the replica's jobs that block on disk I/O, for snapshots, the backend's files and
//! repairs. A node has a thread for each lane, and the simulator calls [`Worker::run`] directly.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raft_log::{Files, SnapshotReader, SnapshotWriteError, Snapshots};
use raft_node_machine::wire::SnapshotFile;
use raft_node_replica::wire::RecordedOutputs;
use raft_node_replica::{
    Backend, Fatal, SnapshotRequest, WorkerJob, WorkerResult, Written, convert,
};
use tracing::{debug, info, warn};

use crate::object_reader::{ObjectReader, ReadBlocks};
use crate::snapshot::{self, Receiver};
use crate::{BackendFiles, BackendWorker, LoadError, TakeError, members_file, outputs_file};

/// Runs the disk jobs of one thread, in order.
pub struct Worker<D: BackendFiles<F>, F: Files> {
    /// The backend's worker. It is dropped first, while `snapshots` still keeps the directory
    /// locked.
    backend: D::Worker,
    snapshots: Snapshots<F>,
    data: D,
    reader: ObjectReader<F>,
    receiver: Receiver<F>,
    /// The snapshots that are announced to other members.
    held: BTreeSet<SnapshotFile>,
    disk: F,
    dir: PathBuf,
    /// Whether the last write of the file `outputs` has failed.
    has_unrecorded_outputs: bool,
}

impl<B: Backend, D: BackendFiles<F, Backend = B>, F: Files> Worker<D, F> {
    /// Creates a worker for the data directory `dir` on the file system `disk`.
    pub fn new(snapshots: Snapshots<F>, data: D, disk: F, dir: &Path) -> Self {
        Self {
            reader: ObjectReader::new(disk.clone(), dir, snapshots.clone()),
            backend: data.worker(),
            receiver: Receiver::new(snapshots.clone()),
            held: BTreeSet::new(),
            snapshots,
            data,
            disk,
            dir: dir.to_path_buf(),
            has_unrecorded_outputs: false,
        }
    }

    /// Runs a job. Returns `None` if the job has no result. If `is_cancelled` returns true, a long
    /// job ends early with an error.
    pub fn run(
        &mut self,
        job: WorkerJob<B>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Option<WorkerResult<B>> {
        Some(match job {
            WorkerJob::Take { request, image } => self.take(&request, image, is_cancelled),
            WorkerJob::Restore { file, state } => self.restore(file, state, is_cancelled),
            WorkerJob::Forget(state) => {
                drop(state);
                return None;
            }
            WorkerJob::Backend { job, .. } => self.backend.run(job, is_cancelled)?,
            WorkerJob::Read {
                to,
                request,
                object,
            } => {
                let ReadBlocks { blocks, error } =
                    self.reader.read(&request, object, &self.backend);
                WorkerResult::Read {
                    to,
                    id: request.id,
                    blocks,
                    error,
                }
            }
            WorkerJob::Hold { file } => {
                self.hold(file);
                return None;
            }
            WorkerJob::Release { file } => {
                self.release(file);
                return None;
            }
            WorkerJob::Verify { file } => self.verify(file),
            WorkerJob::Write {
                file,
                transfer,
                cluster,
                blocks,
            } => WorkerResult::Written {
                file,
                transfer,
                written: self.receiver.write(file, cluster, &blocks),
            },
            WorkerJob::Finish { file, transfer } => WorkerResult::Written {
                file,
                transfer,
                written: self.receiver.finish(),
            },
            WorkerJob::Discard => {
                self.receiver.discard();
                return None;
            }
            WorkerJob::RecordOutputs(outputs) => {
                self.record_outputs(&outputs);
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

    /// Writes the file `outputs`. A failure needs no retry, because the next write replaces the
    /// whole record.
    fn record_outputs(&mut self, outputs: &RecordedOutputs) {
        let written = outputs_file::write(&self.disk, &self.dir, outputs);
        if let Err(error) = &written
            && !self.has_unrecorded_outputs
        {
            warn!(%error, "cannot write the file `outputs`, so the next start cannot check the latest outputs");
        }
        self.has_unrecorded_outputs = written.is_err();
    }

    fn take(
        &self,
        request: &SnapshotRequest,
        image: B::Image,
        is_cancelled: &dyn Fn() -> bool,
    ) -> WorkerResult<B> {
        let last = request.head.snapshot.last;
        let taken = self
            .backend
            .write_snapshot(&self.snapshots, request, image, is_cancelled);
        let finished = match taken {
            Ok(finished) => Ok(finished),
            Err(TakeError::Io(error)) if is_superseded(&error) => {
                return WorkerResult::Superseded { last };
            }
            Err(TakeError::Io(error)) => Err(error.to_string()),
            Err(TakeError::Backend(cause)) => return WorkerResult::NotTaken { last, cause },
            Err(TakeError::Fatal(why)) => return WorkerResult::Fatal(why),
        };
        WorkerResult::Taken { last, finished }
    }

    fn restore(
        &self,
        file: SnapshotFile,
        mut state: B::State,
        is_cancelled: &dyn Fn() -> bool,
    ) -> WorkerResult<B> {
        let last = file.last;
        match snapshot::restore(&self.snapshots, &self.data, file, &mut state, is_cancelled) {
            Ok(()) => WorkerResult::Restored { last, state },
            Err(LoadError::MissingParts(missing)) => WorkerResult::PartsLost(missing.why),
            // The next start tries the repair again, so this failure must not keep the node down.
            Err(LoadError::Write(failure)) => {
                WorkerResult::PartsLost(format!("parts of the snapshot are missing, and {failure}"))
            }
            // The snapshot is intact, so neither another disk nor another node would help.
            Err(LoadError::Io(error)) if error.kind() == ErrorKind::Unsupported => {
                let why = error.to_string();
                WorkerResult::Fatal(Fatal::OtherState { last, why })
            }
            Err(error) => WorkerResult::NotRestored(error.to_string()),
        }
    }

    fn verify(&self, file: SnapshotFile) -> WorkerResult<B> {
        let reader = self.snapshots.open(&convert::snapshot_id(file));
        let sound = reader
            .and_then(SnapshotReader::verify)
            .map_err(|error| error.to_string());
        WorkerResult::Verified { file, sound }
    }

    /// Keeps a snapshot and its parts readable for other members. The parts are held first: a
    /// snapshot is removed before its parts, so if it can still be opened, its parts are held.
    fn hold(&mut self, file: SnapshotFile) {
        self.held.insert(file);
        self.backend.hold(&self.held);
        self.reader.hold(file);
    }

    fn release(&mut self, file: SnapshotFile) {
        self.held.remove(&file);
        self.backend.hold(&self.held);
        self.reader.release(file);
    }
}

/// Logs the job results that an operator may want to know. `elapsed` is the duration of the job.
pub fn log_result<B: Backend>(result: &WorkerResult<B>, took: Duration) {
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
        WorkerResult::Read {
            to,
            error: Some(error),
            ..
        } => warn!(%to, %error, "cannot read a snapshot for another member"),
        WorkerResult::Verified {
            sound: Err(error), ..
        } => warn!(%error, "a snapshot is corrupt; taking a new one"),
        WorkerResult::Written { file, written, .. } => match written {
            Written::Blocks(_) | Written::Complete { .. } => {}
            Written::Durable(..) => {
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

/// Whether a snapshot has failed only because the log has a newer one by now.
fn is_superseded(error: &std::io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(SnapshotWriteError::Superseded { index, newest }) if newest.index > *index)
}
