//! The [`Backend`] trait: the I/O-free interface between a replica and its replicated state.
//!
//! A [`Backend`] owns the state, wherever that is: in memory, in the files of the store, or in a
//! database. The replica asks it for results: the output of an entry, a snapshot, or the state of a
//! snapshot that has arrived. The backend decides on the steps. It passes the steps that need the
//! disk to worker threads, through its [`Context`].
//!
//! # Looking ahead
//!
//! A backend may begin work before the replica asks for its result. In [`Backend::poll`], it sees
//! the entries to come in [`Context::committed_entries`], and the snapshot in
//! [`Context::incoming_snapshot`]. The database does so for both. The replica still asks for each
//! entry in order, unless it installs a snapshot that covers the entry.
//!
//! # Receiving a snapshot
//!
//! 1. The replica fetches the file. [`IncomingSnapshot::parts`] is not known before it is complete.
//! 2. If [`BackendStatus::reuses_state`] is set, the replica applies its committed entries.
//! 3. It calls [`Backend::fetch_state`] in each round, until the state is durable or unavailable.
//! 4. It makes the file durable. If the core accepts it, [`Backend::install`] follows.
//!
//! A backend that begins before step 3 must itself notice if the log brings the state first. Its
//! work must also be harmless if it rejects the snapshot later.
//!
//! The replica may abort a transfer at any step, without calling the backend. A transfer has ended
//! when [`Context::incoming_snapshot`] no longer has its [id](IncomingSnapshot::transfer_id).
//! Results of its jobs may still arrive.
//!
//! # A new backend
//!
//! The crate `raft-node-database` is a complete example. A backend needs:
//!
//! - [`Backend`] and `SessionBackend`, which run in the node loop. A `SessionTable` holds the
//!   client sessions, and is the first part of each snapshot and backup.
//! - `BackendFiles` and `BackendWorker` of the crate `raft-node-disk`, which run on threads. Add a
//!   variant of `StateKind` for its data directories, and of `FileKind` for its files.
//! - `BackupContent`, to verify and restore its backups.
//! - A call of `AnyService::with_backend` and `Handle::start` of the crate `raft-node-runtime`.
//!   Implement `Admit`, `Service` and `Protocol` only if remote clients have their own reads,
//!   streams or users.
//!
//! The node calls the methods for snapshots in this order:
//!
//! ```text
//! take a snapshot:        take_snapshot ─► the worker's write_snapshot
//! catch up:               the file arrives ─► fetch_state ─► empty_state ─► load ─► install
//! start from a snapshot:  open ─► empty_state ─► load ─► install ─► attach
//! ```

mod context;
mod incoming_snapshot;
mod memory;

use std::fmt::Debug;
use std::task::Poll;

use bytes::Bytes;
use raft_core::{Entry, Index, LogId, Term};
use raft_node_machine::hash::StateScanResult;
use raft_node_machine::wire::SnapshotHead;
use raft_node_machine::{EntryReply, StateMachine, StateSnapshot};
use raft_node_protocol::Problem;
use raft_node_protocol::release::{FormatVersions, Release};

use crate::fetch::Download;
use crate::{Corruption, Fatal, GarbagePolicy, Lane, ObjectToRead};
pub use context::{Context, DiskSpace};
pub use incoming_snapshot::{IncomingSnapshot, SnapshotReceiveError, SnapshotStateStatus};
pub use memory::{MemoryBackend, apply_entry, panic_message};

/// Owns the replicated state, applies entries to it, and manages its files. No method may block.
pub trait Backend: Send + Sized + 'static {
    /// The result of a command.
    type Output: Send + 'static;
    /// The state at one moment, which a thread writes to a snapshot.
    type Image: Send;
    /// The state that a worker thread restores from a snapshot, for [`install`](Self::install).
    type State: Send;
    /// A job on the backend's files, which a worker thread runs.
    type Job: Debug + Send;
    /// The result of a job.
    type JobResult: Send;
    /// An object that a member fetches, with the data that a worker thread needs to read it.
    type Object: Send;
    /// The list of the backend's own files that a scrub expects to find.
    type FileList: Send + 'static;

    /// Whether different hashes prove that two states differ. That does not hold for an
    /// application's state, whose serialization may depend on more than its content.
    const HAS_EXACT_STATE_HASH: bool;

    // Methods that report the backend's status.

    /// The release of this binary, with the versions that it supports. The result never changes.
    fn release(&self) -> Release;

    /// The flags and versions that control the replica. It calls this several times in each round,
    /// so this must be cheap.
    fn status(&self) -> BackendStatus;

    /// Reports the health of the backend's state and files. Called a few times for each tick.
    fn report(&self) -> BackendReport;

    /// A hash of the current state, if that is cheap. Otherwise, divergence checks scan the state.
    fn state_hash(&self) -> Option<u64>;

    // Methods that check, apply and create commands.

    /// Checks a valid command before a leader proposes it. An error says why no node could apply
    /// it, which would stop the cluster.
    fn check_command(&self, command: &Bytes) -> Result<(), String>;

    /// Applies the next committed entry, and returns its result once it has taken effect.
    /// `following` are some of the entries after it.
    ///
    /// After [`Poll::Pending`], [`BackendStatus::is_waiting_for_job`] must be set. When that flag
    /// is cleared, the replica passes the same entry again.
    fn apply(
        &mut self,
        entry: &Entry,
        following: &[Entry],
        context: &mut Context<'_, Self>,
    ) -> Poll<Result<Applied<Self::Output>, Fatal>>;

    /// Advances the state machine's clock, and returns the commands that a leader should now
    /// propose. See [`StateMachine::tick`](raft_node_machine::StateMachine::tick).
    fn tick(&mut self, leading: Option<Term>, elapsed_ms: u32) -> Vec<Bytes>;

    /// The command that upgrades the cluster version to `version`.
    fn upgrade_command(&self, version: u16) -> Option<Bytes>;

    // Methods that take, fetch and install snapshots.

    /// Takes an image of the present state, and passes it to [`Context::write_snapshot`], now or
    /// later.
    fn take_snapshot(&mut self, request: SnapshotRequest, context: &mut Context<'_, Self>);

    /// Fetches the state that a received snapshot keeps outside its file. The replica calls this in
    /// each round while the fetch is in progress, unless it aborts the transfer.
    fn fetch_state(
        &mut self,
        snapshot: &IncomingSnapshot,
        context: &mut Context<'_, Self>,
    ) -> SnapshotStateStatus;

    /// Creates an empty state, into which a worker thread restores a snapshot.
    fn empty_state(&self) -> Self::State;

    /// Replaces the state. Returns the old one, because dropping it may take long.
    fn install(&mut self, state: Self::State) -> Self::State;

    // Methods that serve, download and maintain the backend's files.

    /// Looks up the object that a fetch request names. Returns `None` if the backend cannot tell
    /// now whether it has blocks of the object.
    fn object_to_read(&mut self, name: &[u8]) -> Option<ObjectToRead<Self::Object>>;

    /// The backend's downloads from other members, the most urgent first. The replica sends the
    /// requests, and adds the blocks that arrive.
    fn downloads(&mut self, priority: DownloadPriority) -> impl Iterator<Item = &mut Download>;

    /// The files that a scrub should find now.
    fn file_list(&self) -> Self::FileList;

    /// Handles the result of a worker job. Returns an event if it affects the divergence check.
    fn on_job_result(
        &mut self,
        result: Self::JobResult,
        context: &mut Context<'_, Self>,
    ) -> Option<HashEvent<Self::Job>>;

    /// Starts the jobs that are due. Called at the end of each round, once the node belongs to a
    /// cluster.
    fn poll(&mut self, context: &mut Context<'_, Self>);
}

/// A backend that deduplicates commands with client sessions. Serving clients requires such a
/// backend.
pub trait SessionBackend: Backend<Output = EntryReply> {
    /// The number of open client sessions.
    fn session_count(&self) -> usize;

    /// The state for a backup. It begins with an empty table of sessions, see
    /// [`SessionTable::write_before_state`](raft_node_machine::SessionTable::write_before_state).
    /// `last` is the last applied entry. Writing it fails if it would not restore.
    fn backup(&self, last: LogId) -> StateSnapshot;
}

/// The result of applying a log entry.
#[derive(Debug)]
pub enum Applied<O> {
    /// The output of a command, with its hash for the divergence check.
    Output { output: O, hash: u64 },
    /// The entry has no command, or the state already had its effect, so the output is not known.
    NoOutput,
}

impl<O> Applied<O> {
    /// Wraps the output that [`apply_entry`] has just returned for `machine`, together with its
    /// hash for the divergence check.
    pub fn with_hash(output: Option<O>, machine: &impl StateMachine) -> Self {
        match output {
            Some(output) => Self::Output {
                output,
                hash: machine.output_hash().unwrap_or(0),
            },
            None => Self::NoOutput,
        }
    }
}

/// The effect of a job's result on the hashes for the divergence check.
#[derive(Debug)]
pub enum HashEvent<J> {
    /// A worker thread has prepared a job that hashes the whole state. The replica starts the job.
    ScanPrepared(J),
    /// The scan that hashes the state at the given index has ended, with a hash or an error.
    ScanEnded(Index, Result<StateScanResult, String>),
    /// The state was replaced, so the hashes of earlier command outputs no longer describe it.
    StateReplaced,
}

/// The flags and versions of a backend that the replica checks in each round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackendStatus {
    /// The active cluster version and toolkit version.
    pub versions: FormatVersions,
    /// Whether the next entry cannot be applied until a worker job ends.
    pub is_waiting_for_job: bool,
    /// Whether a worker thread is applying entries. A leader accepts requests meanwhile, for the
    /// next batch.
    pub is_applying: bool,
    /// Whether entries are applied on a worker thread. Then a follower must limit its unapplied
    /// entries, because slow applying does not block the node loop.
    pub applies_on_thread: bool,
    /// Whether so much data waits to be written that a leader should accept no requests.
    pub has_write_backlog: bool,
    /// Whether a fault prevents applying entries. Writes are rejected meanwhile.
    pub is_blocked: bool,
    /// Whether another member would serve clients better. A leader then transfers leadership.
    pub is_unusable: bool,
    /// Whether a snapshot transfer reuses the local state, so that applying more entries first
    /// leaves less to fetch.
    pub reuses_state: bool,
    /// The log index at which the state was copied from another member; zero if it was not copied.
    pub copied_at: Index,
}

/// The health of a backend's state and files.
#[derive(Debug)]
pub struct BackendReport {
    /// The problems that need an operator. If the backend is blocked, the first problem says why.
    pub problems: Vec<Problem>,
    /// The corrupt files that the next start would still need.
    pub corrupt_files: Vec<Corruption>,
    /// Whether [`Backend::file_list`] is complete.
    pub is_file_list_complete: bool,
    /// The worker lanes whose disk writes currently delay requests.
    pub awaited_lanes: Vec<Lane>,
    /// The index of the oldest snapshot whose obsolete files still take disk space.
    pub garbage_since: Option<Index>,
    /// The minimum factor by which to lengthen the configured interval between snapshots.
    pub snapshot_interval_factor: u64,
    /// The version of the hash computation. Members compare hashes only if their formats are equal.
    /// See [`StateMachine::hash_format`](raft_node_machine::StateMachine::hash_format).
    pub hash_format: u64,
    /// Whether snapshots must wait until the cluster version has been upgraded.
    pub defers_snapshots: bool,
    /// Whether a snapshot must replace the log after an upgrade of the cluster version, because the
    /// next release may be unable to read the older entries.
    pub compacts_after_upgrade: bool,
}

/// The replica's request that the backend take a snapshot.
#[derive(Debug)]
pub struct SnapshotRequest {
    /// The metadata at the start of the snapshot file.
    pub head: Box<SnapshotHead>,
    /// How much obsolete data the snapshot removes from the files of the backend.
    pub garbage: GarbagePolicy,
}

/// The priority of a backend's downloads for the node's bandwidth. The replica's own downloads rank
/// between the two levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DownloadPriority {
    /// For downloads that a command may be waiting for.
    High,
    Low,
}
