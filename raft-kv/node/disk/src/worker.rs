//! `Worker`: runs the replica's jobs that block on disk I/O, for snapshots, the backend's files and
//! repairs. A node has a thread for each lane, and the simulator calls [`Worker::run`] directly.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raft_log::{Files, SnapshotReader, SnapshotWriteError, Snapshots};
use raft_node_machine::wire::SnapshotFile;
use raft_node_replica::wire::RecordedOutputHashes;
use raft_node_replica::{
    Backend, BlockWriteResult, Fatal, SnapshotRequest, WorkerJob, WorkerResult, type_conversions,
};
use tracing::{debug, info, warn};

use crate::fetch_block_reader::{ObjectReader, ReadBlocks};
use crate::snapshot::{self, Receiver};
use crate::{
    BackendFiles, BackendWorker, LoadError, TakeSnapshotError, members_file, output_hashes_file,
};

/// Runs the disk jobs of one thread, in order.
pub struct Worker<D: BackendFiles<F>, F: Files> {
    /// The backend's worker. It is dropped first, while `snapshots` still keeps the directory
    /// locked.
    backend: D::Worker,
    snapshots: Snapshots<F>,
    backend_files: D,
    reader: ObjectReader<F>,
    receiver: Receiver<F>,
    /// The snapshots that were offered to other members, and must stay readable for them.
    held_snapshots: BTreeSet<SnapshotFile>,
    disk: F,
    dir: PathBuf,
    /// Whether the last write of the file `outputs` has failed.
    has_unrecorded_outputs: bool,
}

impl<B: Backend, D: BackendFiles<F, Backend = B>, F: Files> Worker<D, F> {
    /// Creates a worker for the data directory `dir` on the file system `disk`.
    pub fn new(snapshots: Snapshots<F>, backend_files: D, disk: F, dir: &Path) -> Self {
        Self {
            reader: ObjectReader::new(disk.clone(), dir, snapshots.clone()),
            backend: backend_files.worker(),
            receiver: Receiver::new(snapshots.clone()),
            held_snapshots: BTreeSet::new(),
            snapshots,
            backend_files,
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
            WorkerJob::TakeSnapshot { request, image } => {
                self.take_snapshot(&request, image, is_cancelled)
            }
            WorkerJob::RestoreSnapshot { file, state } => {
                self.restore_snapshot(file, state, is_cancelled)
            }
            WorkerJob::DropState(state) => {
                drop(state);
                return None;
            }
            WorkerJob::Backend { job, .. } => self.backend.run(job, is_cancelled)?,
            WorkerJob::ReadBlocks {
                to,
                request,
                object,
            } => {
                let ReadBlocks { blocks, error } =
                    self.reader.read(&request, object, &self.backend);
                WorkerResult::BlocksRead {
                    to,
                    id: request.id,
                    blocks,
                    error,
                }
            }
            WorkerJob::PinSnapshot { file } => {
                self.hold_snapshot(file);
                return None;
            }
            WorkerJob::UnpinSnapshot { file } => {
                self.release_snapshot(file);
                return None;
            }
            WorkerJob::VerifySnapshot { file } => self.verify_snapshot(file),
            WorkerJob::WriteBlocks {
                file,
                transfer_id,
                cluster,
                blocks,
            } => WorkerResult::BlockWriteResult {
                file,
                transfer_id,
                written: self.receiver.write(file, cluster, &blocks),
            },
            WorkerJob::FinishSnapshot { file, transfer_id } => WorkerResult::BlockWriteResult {
                file,
                transfer_id,
                written: self.receiver.finish(),
            },
            WorkerJob::DiscardPartialSnapshot => {
                self.receiver.discard();
                return None;
            }
            WorkerJob::RecordOutputHashes(outputs) => {
                self.save_output_hashes(&outputs);
                return None;
            }
            WorkerJob::RecordMembers { at, membership } => {
                // Return a result only if the write fails, so that the replica tries again.
                let error = members_file::write(&self.disk, &self.dir, at, &membership).err()?;
                debug!(%error, "cannot write the file `members`; trying again later");
                WorkerResult::MembersNotRecorded {
                    at,
                    membership,
                    reason: error.to_string(),
                }
            }
        })
    }

    /// Writes the file `outputs`. A failure needs no retry, because the next write replaces the
    /// whole record.
    fn save_output_hashes(&mut self, outputs: &RecordedOutputHashes) {
        let written = output_hashes_file::write(&self.disk, &self.dir, outputs);
        if let Err(error) = &written
            && !self.has_unrecorded_outputs
        {
            warn!(%error, "cannot write the file `outputs`, so the next start cannot check the latest outputs");
        }
        self.has_unrecorded_outputs = written.is_err();
    }

    fn take_snapshot(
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
            Err(TakeSnapshotError::Io(error)) if is_snapshot_superseded(&error) => {
                return WorkerResult::SnapshotSuperseded { last };
            }
            Err(TakeSnapshotError::Io(error)) => Err(error.to_string()),
            Err(TakeSnapshotError::Backend(cause)) => {
                return WorkerResult::SnapshotNotTaken { last, cause };
            }
            Err(TakeSnapshotError::Fatal(why)) => return WorkerResult::Fatal(why),
        };
        WorkerResult::SnapshotTaken { last, finished }
    }

    fn restore_snapshot(
        &self,
        file: SnapshotFile,
        mut state: B::State,
        is_cancelled: &dyn Fn() -> bool,
    ) -> WorkerResult<B> {
        let last = file.last;
        match snapshot::restore(
            &self.snapshots,
            &self.backend_files,
            file,
            &mut state,
            is_cancelled,
        ) {
            Ok(()) => WorkerResult::SnapshotRestored { last, state },
            Err(LoadError::MissingParts(missing)) => WorkerResult::PartsLost(missing.why),
            // Report only the lost parts, so that the failed write does not keep the node down. The
            // next start tries the repair again.
            Err(LoadError::Write(failure)) => {
                WorkerResult::PartsLost(format!("parts of the snapshot are missing, and {failure}"))
            }
            // An intact but unsupported snapshot is fatal: neither another disk nor another node
            // would help.
            Err(LoadError::Io(error)) if error.kind() == ErrorKind::Unsupported => {
                let why = error.to_string();
                WorkerResult::Fatal(Fatal::OtherState { last, why })
            }
            Err(error) => WorkerResult::SnapshotNotRestored(error.to_string()),
        }
    }

    fn verify_snapshot(&self, file: SnapshotFile) -> WorkerResult<B> {
        let reader = self.snapshots.open(&type_conversions::snapshot_id(file));
        let result = reader
            .and_then(SnapshotReader::verify)
            .map_err(|error| error.to_string());
        WorkerResult::SnapshotVerified { file, result }
    }

    /// Keeps a snapshot and its parts readable for other members. The parts are held first: a
    /// snapshot is removed before its parts, so if it can still be opened, its parts are held.
    fn hold_snapshot(&mut self, file: SnapshotFile) {
        self.held_snapshots.insert(file);
        self.backend.keep_snapshots_readable(&self.held_snapshots);
        self.reader.hold_snapshot(file);
    }

    fn release_snapshot(&mut self, file: SnapshotFile) {
        self.held_snapshots.remove(&file);
        self.backend.keep_snapshots_readable(&self.held_snapshots);
        self.reader.release_snapshot(file);
    }
}

/// Logs the job results that an operator may want to know. `elapsed` is the duration of the job.
pub fn log_job_result<B: Backend>(result: &WorkerResult<B>, elapsed: Duration) {
    let took_ms = || u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
    match result {
        WorkerResult::SnapshotTaken { last, finished } => match finished {
            Ok(file) => {
                info!(%last, bytes = file.id().bytes, took_ms = took_ms(), "snapshot taken");
            }
            Err(error) => {
                warn!(%last, %error, "cannot take a snapshot; the log grows until this works again");
            }
        },
        WorkerResult::BlocksRead {
            to,
            error: Some(error),
            ..
        } => warn!(%to, %error, "cannot read a snapshot for another member"),
        WorkerResult::SnapshotVerified {
            result: Err(error), ..
        } => warn!(%error, "a snapshot is corrupt; taking a new one"),
        WorkerResult::BlockWriteResult { file, written, .. } => match written {
            BlockWriteResult::Blocks(_) | BlockWriteResult::Complete { .. } => {}
            BlockWriteResult::Durable(..) => {
                info!(last = %file.last, bytes = file.bytes, "snapshot received");
            }
            BlockWriteResult::Failed { reason: error, .. } => {
                warn!(last = %file.last, %error, "cannot receive a snapshot");
            }
        },
        WorkerResult::SnapshotRestored { last, .. } => {
            info!(%last, took_ms = took_ms(), "snapshot installed");
        }
        _ => {}
    }
}

/// Whether a snapshot has failed only because the log has a newer one by now.
fn is_snapshot_superseded(error: &std::io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(SnapshotWriteError::Superseded { index, newest }) if newest.index > *index)
}
