//! The interface between a replica and its state, as far as that needs no I/O.
//!
//! A [`Backend`] owns the state, wherever that is: in memory, in the files of the store, or in a
//! database. The replica asks it for results: the output of an entry, a snapshot, or the state of a
//! snapshot that has arrived. The backend decides on the steps. It lets threads do those that need
//! the disk, through its [`Context`].
//!
//! # Looking ahead
//!
//! A backend may begin work before the replica asks for its result. In [`Backend::poll`], it sees
//! the entries to come in [`Context::committed`], and the snapshot in [`Context::receiving`]. The
//! database does so for both. The replica still asks for each entry in order, unless it installs a
//! snapshot that covers the entry.
//!
//! # Receiving a snapshot
//!
//! 1. The replica fetches the file. [`IncomingSnapshot::parts`] is not known before it is complete.
//! 2. If [`BackendStatus::reuses_state`] is set, the replica applies its committed entries.
//! 3. It calls [`Backend::fetch_state`] in each round, until the state is durable or unavailable.
//! 4. It makes the file durable. If the core accepts it, [`Backend::install`] follows.
//!
//! A backend that begins before step 3 must itself notice if the log brings the state first. Its
//! work must also be harmless if it refuses the snapshot later.
//!
//! The replica may give a transfer up at any step, and makes no call for that. A transfer has ended
//! when [`Context::receiving`] no longer has its [number](IncomingSnapshot::transfer). Results of
//! its jobs may still arrive.

mod context;
mod incoming;
mod memory;

use std::fmt::Debug;
use std::task::Poll;

use bytes::Bytes;
use raft_core::{Entry, Index, LogId, Term};
use raft_node_machine::hash::Scanned;
use raft_node_machine::wire::SnapshotHead;
use raft_node_machine::{EntryReply, StateMachine, StateSnapshot};
use raft_node_protocol::Problem;
use raft_node_protocol::release::{FormatVersions, Release};

use crate::fetch::Download;
use crate::{Fatal, FoundDamage, Garbage, Lane, ObjectToRead};
pub use context::{Context, DiskSpace};
pub use incoming::{IncomingSnapshot, NotReceived, StateOfSnapshot};
pub use memory::{MemoryBackend, apply_entry, panic_message};

/// A replicated state, with all decisions about its files. No method may wait.
pub trait Backend: Send + Sized + 'static {
    /// The result of a command.
    type Output: Send + 'static;
    /// The state at one moment, which a thread writes to a snapshot.
    type Image: Send;
    /// What a thread reads from a snapshot, for [`install`](Self::install).
    type State: Send;
    /// Work on the files, for a thread.
    type Job: Debug + Send;
    /// The result of a job.
    type JobResult: Send;
    /// An object that a member asks for, with what a thread needs to read it.
    type Object: Send;
    /// The files that a check should find, as far as only the backend knows them.
    type FileList: Send + 'static;

    // Condition.

    /// The versions that this program supports. They never change.
    fn release(&self) -> Release;

    /// What the replica decides by. It asks several times in each round, so this must be cheap.
    fn status(&self) -> BackendStatus;

    /// What the node needs to know about the files, a few times for each tick.
    fn report(&self) -> BackendReport;

    /// A hash of the present state, if that is cheap. Otherwise, members compare it by scans.
    fn state_hash(&self) -> Option<u64>;

    // Commands.

    /// Checks a valid command before a leader proposes it. An error says why no node could apply
    /// it, which would stop the cluster.
    fn check_command(&self, command: &Bytes) -> Result<(), String>;

    /// Returns the result of the next committed entry, once the state has its effect. `following`
    /// are some of the entries after it.
    ///
    /// After [`Poll::Pending`], [`BackendStatus::is_waiting`] must be set. When it is no longer,
    /// the replica asks for the same entry again.
    fn apply(
        &mut self,
        entry: &Entry,
        following: &[Entry],
        context: &mut Context<'_, Self>,
    ) -> Poll<Result<Applied<Self::Output>, Fatal>>;

    /// Passes the time, and returns the commands that a leader proposes because of it. See
    /// [`StateMachine::tick`](raft_node_machine::StateMachine::tick).
    fn tick(&mut self, leading: Option<Term>, elapsed_ms: u32) -> Vec<Bytes>;

    /// The command that raises the version in force to this one.
    fn upgrade_command(&self, version: u16) -> Option<Bytes>;

    // Snapshots.

    /// Takes an image of the present state, and passes it to [`Context::write_snapshot`], now or
    /// later.
    fn take_snapshot(&mut self, request: SnapshotRequest, context: &mut Context<'_, Self>);

    /// Gets what a snapshot of another member needs besides its file. The replica asks in each
    /// round while the state is coming, unless it gives the snapshot up.
    fn fetch_state(
        &mut self,
        snapshot: &IncomingSnapshot,
        context: &mut Context<'_, Self>,
    ) -> StateOfSnapshot;

    /// The state before the first entry. A thread reads a snapshot into it.
    fn empty_state(&self) -> Self::State;

    /// Replaces the state. Returns the old one, because dropping it may take long.
    fn install(&mut self, state: Self::State) -> Self::State;

    // Files.

    /// The object of the backend that has this name. None if the backend cannot tell now whether it
    /// has blocks of it.
    fn object(&mut self, name: &[u8]) -> Option<ObjectToRead<Self::Object>>;

    /// What the backend fetches from other members, the most urgent first. The replica sends the
    /// requests, and adds the blocks that arrive.
    fn downloads(&mut self, priority: Priority) -> impl Iterator<Item = &mut Download>;

    /// The files that a check should find now.
    fn file_list(&self) -> Self::FileList;

    /// Passes the result of a job. Returns what it means for comparing members, if anything.
    fn on_result(
        &mut self,
        result: Self::JobResult,
        context: &mut Context<'_, Self>,
    ) -> Option<HashEvent<Self::Job>>;

    /// Starts the jobs that are due. Called at the end of each round, once the node belongs to a
    /// cluster.
    fn poll(&mut self, context: &mut Context<'_, Self>);
}

/// A backend whose commands have sessions. A replica runs any backend, but clients need this.
pub trait WithSessions: Backend<Output = EntryReply> {
    /// How many sessions are open.
    fn session_count(&self) -> usize;

    /// The state for a backup. It begins with an empty table of sessions, see
    /// [`SessionTable::write_before_state`](raft_node_machine::SessionTable::write_before_state).
    /// `last` is the last applied entry. Writing it fails if it would not restore.
    fn backup(&self, last: LogId) -> StateSnapshot;
}

/// The result of an entry whose effect the state has.
#[derive(Debug)]
pub enum Applied<O> {
    /// The command has this output. Members compare its hash.
    Output { output: O, hash: u64 },
    /// The entry has no command, or the state already had its effect, so the output is not known.
    NoOutput,
}

impl<O> Applied<O> {
    /// Adds the hash to the output that [`apply_entry`] has just returned for this state machine.
    pub fn hashed(output: Option<O>, machine: &impl StateMachine) -> Self {
        match output {
            Some(output) => Self::Output {
                output,
                hash: machine.output_hash().unwrap_or(0),
            },
            None => Self::NoOutput,
        }
    }
}

/// What the result of a job means for the hashes that members compare.
#[derive(Debug)]
pub enum HashEvent<J> {
    /// A thread has prepared this job, which hashes the whole state. The replica starts it.
    ScanPrepared(J),
    /// The scan of the state after this entry has ended. An error says why it has no result.
    ScanEnded(Index, Result<Scanned, String>),
    /// The state was replaced, so it no longer comes from the outputs that the replica has seen.
    StateReplaced,
}

/// What the replica needs to know about a backend in each round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackendStatus {
    /// The versions in force.
    pub versions: FormatVersions,
    /// The next entry waits for a job.
    pub is_waiting: bool,
    /// A thread applies entries. A leader takes requests meanwhile, for the next batch.
    pub is_applying: bool,
    /// Applying does not hold up the node loop, so the log of a follower needs a limit.
    pub applies_on_thread: bool,
    /// So much waits to be written that a leader should take no requests.
    pub is_behind: bool,
    /// No entry can be applied until a fault is gone. Writes are refused.
    pub is_blocked: bool,
    /// Another member would serve clients better. A leader transfers leadership.
    pub is_unusable: bool,
    /// The more entries the state has, the less of a snapshot's state has to be fetched.
    pub reuses_state: bool,
    /// The entry up to which the state is a copy of another member's; zero if it is no copy.
    pub copied_at: Index,
}

/// The condition of a backend's state and files.
#[derive(Debug)]
pub struct BackendReport {
    /// What an operator has to solve. If the backend is blocked, the first one says why.
    pub problems: Vec<Problem>,
    /// The damaged files that the next start would still need.
    pub damaged_files: Vec<FoundDamage>,
    /// Whether [`Backend::file_list`] is complete.
    pub knows_its_files: bool,
    /// The lanes that write, and that requests wait for at present.
    pub awaited_lanes: Vec<Lane>,
    /// The oldest snapshot that has made files obsolete which still take space.
    pub garbage_since: Option<Index>,
    /// At least how many times less often than configured snapshots should be taken.
    pub snapshot_interval_factor: u64,
    /// See [`StateMachine::hash_format`](raft_node_machine::StateMachine::hash_format).
    pub hash_format: u64,
    /// No snapshot should be taken before the next version is in force.
    pub defers_snapshots: bool,
}

/// A snapshot that the replica wants.
#[derive(Debug)]
pub struct SnapshotRequest {
    /// The start of the file.
    pub head: Box<SnapshotHead>,
    /// What to do with garbage in the files of the backend.
    pub garbage: Garbage,
}

/// Which downloads get the node's bandwidth first. Those of the replica are between the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// A command may wait for it.
    High,
    Low,
}
