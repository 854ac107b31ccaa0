//! What a state keeps beside its snapshot, as far as that needs I/O.
//!
//! A snapshot may list *parts* that are in the files of the storage. This crate passes the list
//! on, and never looks into it.

use std::fmt::Debug;
use std::io::{self, BufReader, Read};
use std::path::Path;

use bytes::Bytes;
use raft_core::{ClusterId, Incarnation, LogId};
use raft_log::{Failure, Files, FinishedSnapshot, SnapshotReader, Snapshots};
use raft_node_machine::StateMachine;
use raft_node_machine::wire::{SnapshotFile, SnapshotHead};
use raft_node_replica::fetch::Block;
use raft_node_replica::wire::{BlockId, FetchRequest};
use raft_node_replica::{Fatal, FoundDamage, Garbage, Storage, WorkerResult};

use crate::restored_state::BUFFER_BYTES;
use crate::verify::{IntactLog, StorageFindings};
use crate::{Lane, Progress};

/// The files of a [`Storage`]. The defaults are those of a state that has none.
#[expect(unused_variables, reason = "the defaults document their arguments")]
pub trait StorageFiles: Storage {
    /// The settings of the files.
    type FileConfig: Clone + Debug + Send + Sync + 'static;
    /// The files in an open directory. Clones refer to the same ones.
    type Open<F: Files>: Clone + Send + 'static;
    /// What each thread has, to work on the files.
    type Worker<F: Files>: StorageWorker<Self, F>;
    /// The decoded list of the parts of a snapshot.
    type PartList;
    /// The files that only the node loop knows, for a check.
    type Expected: Send + 'static;

    /// The name of the thread of [`Lane::StorageWrite`], and of its task in the metrics.
    const WRITE_NAME: &'static str;
    /// The name of the thread of [`Lane::StorageRead`].
    const READ_NAME: &'static str;

    // Starting.

    /// Opens the files in a directory, and removes what a crash has left. Damage is no error.
    fn open<F: Files>(
        files: F,
        dir: &Path,
        incarnation: Incarnation,
        config: Self::FileConfig,
    ) -> Result<Self::Open<F>, Failure>;

    /// Called when the log and its snapshot are loaded. `cluster` is the one that the log belongs
    /// to. An error says that the files do not fit, and what to do.
    fn start<F: Files>(data: &Self::Open<F>, cluster: Option<ClusterId>) -> io::Result<()> {
        Ok(())
    }

    /// Lets the storage of a replica know the open files.
    fn attach<F: Files>(&mut self, data: &Self::Open<F>) {}

    /// Reads all open files, to learn which are damaged.
    fn find_damage<F: Files>(data: &Self::Open<F>) {}

    /// Records which files are damaged, so that the next start does not rely on them.
    fn mark_damaged<F: Files>(data: &Self::Open<F>) -> Result<(), Failure> {
        Ok(())
    }

    // Restoring.

    /// Decodes the list in the head of a snapshot.
    fn decode_parts(list: Bytes) -> io::Result<Self::PartList>;

    /// Prepares an empty state machine to restore a snapshot, and gives it the listed parts.
    fn prepare_restore<F: Files>(
        data: &Self::Open<F>,
        file: SnapshotFile,
        parts: Option<Self::PartList>,
        machine: &mut Self::Machine,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        Ok(())
    }

    /// The parts that the files lack, if that has caused this error.
    fn missing_parts(error: &io::Error) -> Option<MissingParts> {
        None
    }

    /// Prepares an empty state machine to restore the initial state of a restored cluster. Takes
    /// two readers of its file, and returns the one to restore from.
    fn prepare_restored_state<F: Files>(
        data: &Self::Open<F>,
        reader: SnapshotReader<F>,
        other: SnapshotReader<F>,
        machine: &mut Self::Machine,
    ) -> Box<dyn Read> {
        Box::new(BufReader::with_capacity(BUFFER_BYTES, reader))
    }

    /// Reads that state, which is the one after the entry `at`.
    fn read_restored_state<F: Files>(
        data: &Self::Open<F>,
        at: LogId,
        from: &mut dyn Read,
        machine: &mut Self::Machine,
    ) -> io::Result<()> {
        machine.restore(at, from)
    }

    // Jobs, as the node loop sees them.

    /// The thread for a job.
    fn lane(job: &Self::Job) -> Lane;

    /// Whether requests wait for the thread of [`Lane::Take`] or [`Lane::StorageWrite`].
    fn holds_requests(&self, lane: Lane, machine: &Self::Machine) -> bool {
        false
    }

    /// Whether a job has saved a file, or why it has failed to, as a line for the status. None if
    /// the result tells neither.
    fn outcome(result: &Self::JobResult) -> Option<Result<(), String>> {
        None
    }

    /// Whether this result may remove a file from [`damaged_files`](Self::damaged_files).
    fn may_replace_file(result: &Self::JobResult) -> bool {
        false
    }

    /// Logs the cause of a [`WorkerResult::NotTaken`].
    fn log_not_taken(last: LogId, cause: &Self::JobResult) {}

    // Checks.

    /// Whether the storage has found all its files. It begins when the node belongs to a cluster.
    fn knows_its_files(&self) -> bool {
        true
    }

    /// The files that a check should find now.
    fn expected(&self) -> Self::Expected;

    /// Checks that the files still have their names. The others count as damaged.
    fn check_names<F: Files>(data: &Self::Open<F>, expected: &Self::Expected) {}

    /// Reads all files of a running node.
    fn check_files<F: Files>(
        data: &Self::Open<F>,
        expected: &Self::Expected,
        progress: &mut dyn Progress,
    ) {
    }

    /// The files in use in which checks or readers have found damage.
    fn damaged_files(&self) -> Vec<FoundDamage> {
        Vec::new()
    }

    /// Whether a damaged file is one of the storage, and the next start would no longer need it.
    fn is_repaired(&self, found: &FoundDamage) -> bool {
        false
    }

    /// A line for the status about the files, such as what an operator can do about a damaged one
    /// that no member has replaced.
    fn file_problem(&self) -> Option<String> {
        None
    }

    /// Reads all files of a stopped node. `names` are those in its directory. `log` is none if the
    /// log is damaged.
    fn verify(
        dir: &Path,
        names: &[String],
        log: Option<&IntactLog<Self::PartList>>,
    ) -> StorageFindings {
        StorageFindings::default()
    }
}

/// The files of a storage lack parts of a snapshot.
#[derive(Debug)]
pub struct MissingParts {
    /// What is missing, in words.
    pub why: String,
    /// The file that is gone, if no damaged one explains it.
    pub absent_file: Option<FoundDamage>,
}

/// Works on the files of a storage, on one thread. If `is_cancelled` returns true, long work ends
/// early with an error.
pub trait StorageWorker<S: StorageFiles, F: Files>: Send + 'static {
    /// Keeps files readable, also if they are removed.
    type Held: Send + 'static;

    /// Creates it for the open files of a directory.
    fn new(data: S::Open<F>) -> Self;

    /// Runs a job. Returns none if it has no result.
    fn run(&mut self, job: S::Job, is_cancelled: &dyn Fn() -> bool) -> Option<WorkerResult<S>>;

    /// Writes a snapshot, with [`write_draft`](crate::snapshot::write_draft). It is durable with
    /// all its parts when this returns, but the log does not refer to it yet.
    fn take(
        &self,
        snapshots: &Snapshots<F>,
        head: &SnapshotHead,
        image: S::Image,
        garbage: Garbage,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<FinishedSnapshot, TakeError<S::JobResult>>;

    /// Holds the files with the parts of all snapshots that exist now.
    fn hold(&self) -> Self::Held;

    /// Reads the blocks that a member asks for.
    fn read<'a>(
        &self,
        request: &FetchRequest,
        object: S::Object,
        held: impl Iterator<Item = &'a Self::Held>,
    ) -> Bytes;

    /// Begins to receive the parts of a snapshot. Returns those that neither the files nor `base`
    /// have.
    fn receive(
        &self,
        parts: &S::PartList,
        base: Option<&S::Base>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<(Box<dyn PartReceiver>, Vec<BlockId>)>;
}

/// Why a snapshot was not taken.
#[derive(Debug)]
pub enum TakeError<R> {
    /// The disk or the state machine has failed.
    Io(io::Error),
    /// The storage can remove the cause, when it gets this result.
    Storage(R),
    /// The node cannot go on.
    Fatal(Fatal),
}

/// Stores the parts of a snapshot that this node fetches.
pub trait PartReceiver: Send {
    /// Adds missing parts, up to the first block with another content. Returns their number.
    fn add(&mut self, blocks: &[Block], is_cancelled: &dyn Fn() -> bool) -> io::Result<usize>;

    /// Whether all parts have arrived.
    fn is_complete(&self) -> bool;

    /// Makes all parts durable.
    fn finish(self: Box<Self>, is_cancelled: &dyn Fn() -> bool) -> io::Result<()>;

    /// Keeps the parts of an incomplete transfer for the next one.
    fn save(self: Box<Self>, is_cancelled: &dyn Fn() -> bool) -> io::Result<()>;
}
