//! The traits through which a node loads, saves and scrubs the files of its backend.
//!
//! A snapshot may list *parts* that are in the files of the backend. This crate passes the list
//! on, and never looks into it.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use raft_core::{Incarnation, LogId};
use raft_log::{Failure, Files, FinishedSnapshot, Reader, SnapshotReader, Snapshots};
use raft_node_machine::wire::SnapshotFile;
use raft_node_protocol::StateKind;
use raft_node_replica::wire::FetchRequest;
use raft_node_replica::{
    Backend, Corruption, Exit, ExpectedOutputs, Fatal, RecoveredDisk, SnapshotRequest, WorkerResult,
};

use crate::{DirectoryError, ScrubProgress, WatchedFiles};

/// The files that a [`Backend`] keeps in an open data directory, on the file system `F`. Clones
/// refer to the same files.
pub trait BackendFiles<F: Files = WatchedFiles>: Clone + Send + 'static {
    /// The sans-I/O backend that manages these files.
    type Backend: Backend;
    /// The per-thread worker that runs the jobs of the backend.
    type Worker: BackendWorker<Self::Backend, F>;

    /// The kind of state machine. A new directory records it, and a directory of another kind is
    /// rejected.
    const KIND: StateKind;

    /// Opens the files with the settings of a backend, and removes what a crash has left.
    /// Corruption is not an error here.
    fn open(
        files: F,
        dir: &Path,
        incarnation: Incarnation,
        backend: &Self::Backend,
    ) -> Result<Self, Failure>;

    /// Reads a snapshot or a backup into an [empty state](Backend::empty_state).
    fn load(
        &self,
        from: StateReader<'_, F>,
        state: &mut <Self::Backend as Backend>::State,
    ) -> Result<(), LoadError>;

    /// Attaches the files to the backend, after its state is loaded. `log` is `None` unless the
    /// node belongs to a cluster.
    fn attach(
        &self,
        backend: &mut Self::Backend,
        log: Option<&RecoveredDisk>,
    ) -> Result<(), DirectoryError>;

    /// Replays the log before the node starts, if applying entries writes the backend's files. If
    /// an output differs from the `expected` one, the files stay unchanged, and `expected` has the
    /// divergence. A state in memory needs nothing here, because the replica compares its replay.
    fn replay_into_files(
        _backend: &mut Self::Backend,
        _log: &Reader<F>,
        _expected: &mut ExpectedOutputs,
    ) -> Result<(), Exit> {
        Ok(())
    }

    /// Scrubs the backend's files on a running node. The next [report](Backend::report) lists the
    /// corrupt files.
    fn scrub(&self, list: &<Self::Backend as Backend>::FileList, depth: ScrubDepth<'_>);

    /// Creates the worker for a thread.
    fn worker(&self) -> Self::Worker;
}

/// Runs the jobs of a backend on one thread. If `is_cancelled` returns true, long work ends early
/// with an error.
pub trait BackendWorker<B: Backend, F: Files>: Send + 'static {
    /// Runs a job of the backend. Returns `None` if the job has no result.
    fn run(&mut self, job: B::Job, is_cancelled: &dyn Fn() -> bool) -> Option<WorkerResult<B>>;

    /// Writes a snapshot, with [`write_draft`](crate::snapshot::write_draft). It is durable with
    /// all its parts when this returns, but the log does not refer to it yet.
    fn write_snapshot(
        &self,
        snapshots: &Snapshots<F>,
        request: &SnapshotRequest,
        image: B::Image,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<FinishedSnapshot, TakeSnapshotError<B::JobResult>>;

    /// Keeps the parts that the given snapshots list readable until the next call, even if newer
    /// snapshots replace them.
    fn keep_snapshots_readable(&mut self, snapshots: &BTreeSet<SnapshotFile>);

    /// Reads the blocks that a member asks for, with
    /// [`pack_blocks`](raft_node_replica::fetch::pack_blocks).
    fn read_blocks(&self, request: &FetchRequest, object: B::Object) -> Bytes;
}

/// A reader for the encoded state in a snapshot or a backup.
pub struct StateReader<'a, F: Files> {
    /// The last entry that the state includes.
    pub last: LogId,
    /// The encoded state. All of it must be read.
    pub content: &'a mut dyn Read,
    pub source: StateSource<F>,
    /// Returns true if loading should end early with an error.
    pub is_cancelled: &'a dyn Fn() -> bool,
}

/// The kind of file that a state is in.
pub enum StateSource<F: Files> {
    /// A snapshot in the data directory. `parts` is the list in its head, which names the data in
    /// the backend's files.
    Snapshot { parts: Option<Bytes> },
    /// The backup that a new cluster starts with. The state may keep `file`, to read large values
    /// from it until the first snapshot. `offset` is where the state begins in its payload.
    Backup {
        file: Box<SnapshotReader<F>>,
        offset: u64,
    },
}

/// Why a state was not loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The backend's files lack parts of the snapshot. The node repairs that at its next start.
    #[error(transparent)]
    MissingParts(Box<MissingParts>),
    /// Parts of the snapshot are missing, and recording that on disk has failed. The next start
    /// tries again.
    #[error(transparent)]
    Write(Failure),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The files of a backend lack parts of a snapshot.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub struct MissingParts {
    /// A description of the missing parts, for the error message.
    pub why: String,
    /// The missing file, if no corrupt file explains the missing parts.
    pub absent_file: Option<Corruption>,
}

/// How thoroughly a scrub examines the files.
pub enum ScrubDepth<'a> {
    /// Only check that the files still exist under their names.
    Existence,
    /// Read the whole content of the files, at the rate that the given progress tracker sets.
    Content(&'a mut dyn ScrubProgress),
}

/// Why a snapshot was not taken.
#[derive(Debug)]
pub enum TakeSnapshotError<R> {
    /// The disk or the state machine has failed.
    Io(io::Error),
    /// The backend can remove the cause of the failure, when it receives this job result.
    Backend(R),
    /// The failure is fatal, and the node must stop.
    Fatal(Fatal),
}
