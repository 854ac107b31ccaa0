//! The interface between a node and its state, as far as that needs I/O.
//!
//! A snapshot may list *parts* that are in the files of the backend. This crate passes the list
//! on, and never looks into it.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use raft_core::{Incarnation, LogId};
use raft_log::{Failure, Files, FinishedSnapshot, SnapshotReader, Snapshots};
use raft_node_machine::wire::SnapshotFile;
use raft_node_protocol::StateKind;
use raft_node_replica::wire::FetchRequest;
use raft_node_replica::{Backend, Fatal, FormedDisk, FoundDamage, SnapshotRequest, WorkerResult};

use crate::{DirectoryError, Progress, WatchedFiles};

/// The files that a [`Backend`] keeps in an open data directory, on the file system `F`. Clones
/// refer to the same files.
pub trait BackendFiles<F: Files = WatchedFiles>: Clone + Send + 'static {
    /// The backend that decides about these files.
    type Backend: Backend;
    /// What each thread has, to do the jobs of the backend.
    type Worker: BackendWorker<Self::Backend, F>;

    /// The kind of state. A new directory records it, and one of another kind is refused.
    const KIND: StateKind;

    /// Opens the files with the settings of a backend, and removes what a crash has left. Damage is
    /// no error.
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

    /// Gives the files to the backend, after its state is loaded. `log` is none unless the node
    /// belongs to a cluster.
    fn attach(
        &self,
        backend: &mut Self::Backend,
        log: Option<&FormedDisk>,
    ) -> Result<(), DirectoryError>;

    /// Checks the files of a running node. The next [report](Backend::report) has the damaged ones.
    fn check(&self, list: &<Self::Backend as Backend>::FileList, depth: CheckDepth<'_>);

    /// Creates the worker for a thread.
    fn worker(&self) -> Self::Worker;
}

/// Works on the files of a backend, on one thread. If `is_cancelled` returns true, long work ends
/// early with an error.
pub trait BackendWorker<B: Backend, F: Files>: Send + 'static {
    /// Does a job. Returns none if it has no result.
    fn run(&mut self, job: B::Job, is_cancelled: &dyn Fn() -> bool) -> Option<WorkerResult<B>>;

    /// Writes a snapshot, with [`write_draft`](crate::snapshot::write_draft). It is durable with
    /// all its parts when this returns, but the log does not refer to it yet.
    fn write_snapshot(
        &self,
        snapshots: &Snapshots<F>,
        request: &SnapshotRequest,
        image: B::Image,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<FinishedSnapshot, TakeError<B::JobResult>>;

    /// Keeps the parts of these snapshots readable until the next call, also if newer snapshots
    /// replace them.
    fn hold(&mut self, snapshots: &BTreeSet<SnapshotFile>);

    /// Reads the blocks that a member asks for, with [`pack`](raft_node_replica::fetch::pack).
    fn read_blocks(&self, request: &FetchRequest, object: B::Object) -> Bytes;
}

/// The state in a file.
pub struct StateReader<'a, F: Files> {
    /// The state is the one after this entry.
    pub last: LogId,
    /// The encoded state. All of it must be read.
    pub content: &'a mut dyn Read,
    pub source: StateSource<F>,
    /// Whether to end early with an error.
    pub is_cancelled: &'a dyn Fn() -> bool,
}

/// The kind of file that a state is in.
pub enum StateSource<F: Files> {
    /// A snapshot in the data directory, with the list in its head.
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
    /// The next start repairs this.
    #[error(transparent)]
    MissingParts(Box<MissingParts>),
    /// Parts are missing, but that could not be recorded. The next start tries again.
    #[error(transparent)]
    Write(Failure),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The files of a backend lack parts of a snapshot.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub struct MissingParts {
    /// What is missing, in words.
    pub why: String,
    /// The file that is gone, if no damaged one explains it.
    pub absent_file: Option<FoundDamage>,
}

/// How much of the files a check looks at.
pub enum CheckDepth<'a> {
    /// Only whether they still have their names.
    Names,
    /// All their content, at this pace.
    Content(&'a mut dyn Progress),
}

/// Why a snapshot was not taken.
#[derive(Debug)]
pub enum TakeError<R> {
    /// The disk or the state machine has failed.
    Io(io::Error),
    /// The backend can remove the cause, when it gets this result.
    Backend(R),
    /// The node cannot go on.
    Fatal(Fatal),
}
