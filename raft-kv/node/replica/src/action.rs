//! The output of a replica: actions for the node loop, worker jobs, notices and errors.

use std::fmt;
use std::path::PathBuf;

use raft_core::{
    ClusterId, Event, FetchJob, Fork, Index, LogId, MemberId, Membership, NodeId, Outcome,
    PersistJob, ProposalId, Rejected, RoleName, StartError, Term,
};
use raft_node_machine::ApplyError;
use raft_node_machine::wire::SnapshotFile;
use raft_node_protocol::release::FormatVersions;
use raft_node_protocol::{Exclusion, MemberAddresses, Problem};

use crate::bootstrap::{BootstrapError, NodeAddresses};
use crate::fetch::Block;
use crate::wire::{FetchRequest, PeerMessage, RecordedOutputHashes};
use crate::{Backend, ObjectToRead, SnapshotRequest};

/// The addresses of the members in a committed membership, without unstarted members.
#[derive(Debug)]
pub struct CommittedMembers {
    /// The log index of the membership.
    pub membership_index: Index,
    /// The address of each member.
    pub addresses: NodeAddresses,
}

impl CommittedMembers {
    /// Converts the addresses into the list that a node announces to its clients.
    #[must_use]
    pub fn for_clients(&self) -> MemberAddresses {
        MemberAddresses {
            at: self.membership_index.0,
            addresses: self.addresses.values().cloned().collect(),
        }
    }
}

/// An action for the node loop. `W` and `R` are the *waiters* of writes and reads: the caller's
/// handles for delivering a result.
#[derive(Debug)]
#[must_use = "every action must be carried out"]
pub enum Action<B: Backend, W, R> {
    /// Send a message to another node. It may be lost.
    Send {
        /// The node to send the message to.
        to: NodeId,
        /// The message to send.
        message: PeerMessage,
    },
    /// Write the job to the log, atomically. Then call
    /// [`Replica::persisted`](crate::Replica::persisted).
    Persist(PersistJob),
    /// Read entries from the log. Then call [`Replica::fetched`](crate::Replica::fetched).
    FetchLog(FetchJob),
    /// Run a job on a worker thread.
    RunJob(WorkerJob<B>),
    /// Compact the log, because a snapshot covers its first entries.
    CompactLog {
        /// The last entry to remove.
        up_to: Index,
    },
    /// Continue the log in a new segment file, because the current files are corrupt: call the
    /// log's `retire_segments`, and report the result.
    RetireSegments,
    /// The addresses of the other nodes have changed. This is the complete list, which may contain
    /// this node too.
    UpdatePeerAddresses(NodeAddresses),
    /// Close the connections to this node, and open them again.
    Reconnect(NodeId),
    /// Open a new connection to this node, and close it again. If the node answers or refuses the
    /// handshake, pass [`PeerEvent::ProcessAnswered`](crate::PeerEvent::ProcessAnswered).
    CheckProcess(NodeId),
    /// The committed membership has changed: send the addresses of its members to the clients.
    AnnounceMembers(CommittedMembers),
    /// A command was applied.
    WriteApplied {
        /// The caller's handle for delivering the result of the write.
        waiter: W,
        /// The index and term of the command's log entry.
        at: LogId,
        /// The output of the state machine.
        output: B::Output,
    },
    /// A membership change has ended.
    MembershipChangeEnded {
        /// The id that [`Replica::change_membership`](crate::Replica::change_membership) returned.
        id: ProposalId,
        /// The log entry of the final membership, or that the outcome is unknown.
        outcome: Outcome,
    },
    /// A command was not applied, or its outcome is unknown.
    WriteFailed {
        /// The caller's handle for delivering the result of the write.
        waiter: W,
        /// Whether the command certainly failed, or may still be applied.
        reason: WriteFailure,
    },
    /// A read can be served from the state machine, now or later.
    ReadReady(R),
    /// A read cannot be served.
    ReadFailed {
        /// The caller's handle for delivering the result of the read.
        waiter: R,
        /// Why the read failed.
        reason: NotApplied,
    },
    /// Log an event. Nothing else needs to be done.
    Notice(Notice),
    /// Stop the node now, without any further acknowledgement. This is the last action.
    Fatal(Fatal),
}

/// A job for a worker thread, because it may block on the disk.
#[must_use = "every job must be done"]
pub enum WorkerJob<B: Backend> {
    /// Write a snapshot: its head, then the image. Call
    /// [`Replica::snapshot_taken`](crate::Replica::snapshot_taken) when it is durable, or has
    /// failed.
    TakeSnapshot {
        /// The snapshot's head and garbage policy.
        request: SnapshotRequest,
        /// The point-in-time image of the state to write.
        image: B::Image,
    },
    /// Read the snapshot that the log refers to. Then call
    /// [`Replica::snapshot_restored`](crate::Replica::snapshot_restored). If that fails, the node
    /// must stop.
    RestoreSnapshot {
        /// The file to read.
        file: SnapshotFile,
        /// An empty state to read the snapshot into. The current state stays in use until then.
        state: B::State,
    },
    /// Drop the state that a snapshot has replaced. This may take long.
    DropState(B::State),
    /// Read the blocks that a member requests. The member may be this node itself.
    ReadBlocks {
        /// The member that requests the blocks.
        to: MemberId,
        /// The member's fetch request.
        request: FetchRequest,
        /// The object that the request names.
        object: ObjectToRead<B::Object>,
    },
    /// Keep a snapshot and the backend data that it refers to readable until
    /// [`WorkerJob::UnpinSnapshot`], even if a newer snapshot replaces it.
    PinSnapshot {
        /// The snapshot to keep readable.
        file: SnapshotFile,
    },
    /// Close the files of a snapshot that is not announced any more.
    UnpinSnapshot {
        /// The snapshot that was pinned.
        file: SnapshotFile,
    },
    /// Read a whole snapshot file and verify its checksums. Then call
    /// [`Replica::snapshot_verified`](crate::Replica::snapshot_verified).
    VerifySnapshot {
        /// The snapshot file to verify.
        file: SnapshotFile,
    },
    /// Write the next blocks of a snapshot that this node fetches.
    WriteBlocks {
        /// The snapshot that is being fetched.
        file: SnapshotFile,
        /// The id of the snapshot transfer, to pass back with the result.
        transfer_id: u64,
        /// The cluster that the snapshot must belong to.
        cluster: ClusterId,
        /// The fetched blocks, in file order.
        blocks: Vec<Block>,
    },
    /// Make a completely fetched snapshot file durable, and give it its final name.
    FinishSnapshot {
        /// The snapshot that is being fetched.
        file: SnapshotFile,
        /// The id of the snapshot transfer, to pass back with the result.
        transfer_id: u64,
    },
    /// Remove the incomplete file of the snapshot that this node was fetching.
    DiscardPartialSnapshot,
    /// Record a committed membership in the file `members`.
    RecordMembers {
        /// The log index of the membership.
        at: Index,
        /// The committed membership to write to the file.
        membership: Membership,
    },
    /// Write the hashes of command outputs to the file `outputs`, so that the log replay after a
    /// restart can be checked against them. This runs even if the node is stopping.
    RecordOutputHashes(Box<RecordedOutputHashes>),
    /// Run a job of the backend, on the files that it keeps beside its snapshot.
    Backend {
        /// The worker thread that runs the job.
        lane: Lane,
        /// The backend's job.
        job: B::Job,
    },
}

impl<B: Backend> WorkerJob<B> {
    /// The worker thread that runs this job.
    pub fn lane(&self) -> Lane {
        match self {
            Self::TakeSnapshot { .. } | Self::VerifySnapshot { .. } => Lane::SnapshotTake,
            Self::ReadBlocks { .. } | Self::PinSnapshot { .. } | Self::UnpinSnapshot { .. } => {
                Lane::BlockRead
            }
            Self::WriteBlocks { .. }
            | Self::FinishSnapshot { .. }
            | Self::DiscardPartialSnapshot
            | Self::RestoreSnapshot { .. }
            | Self::DropState(_)
            | Self::RecordMembers { .. }
            | Self::RecordOutputHashes(_) => Lane::SnapshotReceive,
            Self::Backend { lane, .. } => *lane,
        }
    }
}

impl<B: Backend> fmt::Debug for WorkerJob<B> {
    /// Formats a summary of the job, without the state and the blocks.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TakeSnapshot { request, .. } => {
                let SnapshotRequest { head, garbage } = request;
                write!(f, "Take({}, {garbage:?})", head.snapshot.last)
            }
            Self::RestoreSnapshot { file, .. } => write!(f, "Restore({})", file.last),
            Self::DropState(_) => f.write_str("Forget"),
            Self::ReadBlocks { to, request, .. } => write!(f, "Read({to}, {request:?})"),
            Self::PinSnapshot { file } => write!(f, "Hold({})", file.last),
            Self::UnpinSnapshot { file } => write!(f, "Release({})", file.last),
            Self::VerifySnapshot { file } => write!(f, "Verify({})", file.last),
            Self::WriteBlocks {
                file, transfer_id, ..
            } => write!(f, "Write({}, {transfer_id})", file.last),
            Self::FinishSnapshot { file, transfer_id } => {
                write!(f, "Finish({}, {transfer_id})", file.last)
            }
            Self::DiscardPartialSnapshot => f.write_str("Discard"),
            Self::RecordMembers { at, .. } => write!(f, "RecordMembers({at})"),
            Self::RecordOutputHashes(_) => f.write_str("RecordOutputs"),
            Self::Backend { job, .. } => job.fmt(f),
        }
    }
}

/// How much obsolete data a snapshot removes from the files of the backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GarbagePolicy {
    /// Remove only as much garbage as is worth the cost.
    RemoveSome,
    /// Remove all garbage, as a defragmentation requires.
    RemoveAll,
}

/// A worker thread with its job queue. Jobs of one lane run in order, and do not delay the jobs of
/// another lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Takes and verifies snapshots, with a low priority.
    SnapshotTake,
    /// Reads the blocks that members fetch from this node.
    BlockRead,
    /// Receives and restores snapshots, and frees memory.
    SnapshotReceive,
    /// Writes the backend's files between snapshots.
    StateWrite,
    /// Reads the backend's files.
    StateRead,
}

impl Lane {
    /// All lanes, in the order of their declaration.
    pub const ALL: [Self; 5] = [
        Self::SnapshotTake,
        Self::BlockRead,
        Self::SnapshotReceive,
        Self::StateWrite,
        Self::StateRead,
    ];

    /// The name of the lane's worker thread.
    #[must_use]
    pub fn thread_name(self) -> &'static str {
        match self {
            Self::SnapshotTake => "snapshot-take",
            Self::BlockRead => "block-read",
            Self::SnapshotReceive => "snapshot-receive",
            Self::StateWrite => "state-write",
            Self::StateRead => "state-read",
        }
    }
}

/// Why a request was rejected. The request is guaranteed to have had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotApplied {
    /// This node has not joined a cluster yet. The problem says what the node waits for.
    #[error("this node has not joined a cluster yet: {0}")]
    NotFormed(Box<Problem>),
    /// This node is not the leader.
    #[error("{}", match .leader {
        Some((node, address)) => {
            format!("this node is not the leader; the leader is node {node} at {address}")
        }
        None => "this node knows no leader".into(),
    })]
    NotLeader {
        /// The leader and its address, as far as this node knows.
        leader: Option<(NodeId, String)>,
    },
    /// Too many requests are in progress.
    #[error("too many requests are in progress; try again soon")]
    Busy,
    /// The disks of too many voters are full.
    #[error("the disk is full, on this node or on a majority")]
    DiskFull,
    /// The command is larger than the log allows.
    #[error("the command is too large")]
    TooLarge,
    /// The request is invalid, for the given reason.
    #[error("{0}")]
    Rejected(String),
    /// The request cannot be served now, but a retry may succeed soon.
    #[error("{0}")]
    NotNow(Box<Problem>),
    /// The request does not fit the state of a node or of the cluster, until an operator acts.
    #[error("{0}")]
    Conflict(Box<Problem>),
    /// The leader could not confirm its leadership, or the index was not applied in time.
    #[error("it could not be confirmed by a quorum; try again")]
    Unconfirmed,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
}

impl From<Exclusion> for NotApplied {
    /// A retry can succeed, because the client sends it to another node.
    fn from(exclusion: Exclusion) -> Self {
        Self::NotNow(Box::new(exclusion.into()))
    }
}

/// Why a write has failed: it was rejected, or its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteFailure {
    /// The write was not applied, and never will be.
    NotApplied(NotApplied),
    /// The write may have been applied, or may be applied later.
    Unknown,
}

/// A summary of a node's Raft state, for the header of every response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeView {
    /// The cluster id, which is unknown until the cluster is formed.
    pub cluster: ClusterId,
    /// The id of this node.
    pub node: NodeId,
    /// The node's current term.
    pub term: Term,
    /// The node's current role.
    pub role: RoleName,
    /// The last entry that the node's state machine has applied.
    pub applied: Index,
    /// The term of that entry.
    pub applied_term: Term,
    /// Whether the node is the leader, or has heard from a leader within an election timeout.
    pub has_live_leader: bool,
}

/// An event that the node loop should log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notice {
    /// An event that `raft-core` has reported.
    Core(Event),
    /// The core has rejected a message from another node.
    MessageRejected {
        /// The member that sent the rejected message.
        from: MemberId,
        /// Why the core rejected the message.
        reason: Rejected,
    },
    /// The leader is presumed dead, because neither its connections nor a new one show any life.
    LeaderSilent {
        /// The leader.
        node: NodeId,
        /// For how long it has sent nothing, in milliseconds.
        silent_ms: u64,
    },
    /// A follower could not be sent a snapshot. The leader tries again, after a longer pause each
    /// time.
    SnapshotNotSent {
        /// The follower that needs the snapshot.
        to: MemberId,
        /// Why the snapshot was not sent.
        reason: &'static str,
    },
    /// The backend could not store the state of a snapshot that this node fetches.
    SnapshotNotStored {
        /// The last entry of the snapshot.
        last: LogId,
        /// Why the state was not stored.
        reason: String,
    },
    /// A warning of the backend that is only logged, and not shown in the status.
    Warning(Box<Problem>),
    /// The backend has saved one of its files.
    StateSaved,
    /// The backend could not save one of its files, and tries again later.
    StateNotSaved {
        /// What has failed, and why.
        reason: String,
    },
    /// Corrupt parts of this node's state were repaired with copies from another node.
    PartsRepaired {
        /// The number of repaired parts.
        count: usize,
    },
    /// The cluster version or the toolkit version was upgraded.
    VersionUpgraded {
        /// The cluster version and the toolkit version that are active now.
        versions: FormatVersions,
    },
    /// This leader has begun to swap the roles of a dead voter and a standby.
    ReplacingVoter {
        /// The voter, which becomes a standby.
        voter: MemberId,
        /// The standby, which becomes a voter.
        standby: MemberId,
    },
    /// A voter has been silent for long enough, but is not replaced. Reported when the reason
    /// changes.
    VoterNotReplaced {
        /// The silent voter.
        voter: MemberId,
        /// Why the voter is not replaced.
        reason: String,
    },
    /// This leader re-adds a standby that has come back with a new data directory.
    StandbyRejoins {
        /// The standby, with its new incarnation.
        standby: MemberId,
    },
    /// This leader readmits a member that has a new data directory.
    ReadmittingMember {
        /// The member, with its old incarnation.
        old: MemberId,
        /// The member, with its new incarnation.
        new: MemberId,
    },
    /// This leader transfers leadership to a voter with a higher priority.
    ReturningLeadership {
        /// The voter with the higher priority.
        to: NodeId,
    },
    /// The node of a member that was added in advance has started, and this leader records its
    /// incarnation in the membership.
    MemberStarted {
        /// The member, with the incarnation of its started node.
        member: MemberId,
    },
    /// An operator's pause of automatic voter replacement has expired.
    ReplacementPauseEnded,
    /// The cluster is formed, and this disk holds its first membership.
    ClusterFormed {
        /// The id of the new cluster.
        cluster: ClusterId,
    },
    /// A member came back with a new data directory and tried to bootstrap the cluster again. It
    /// was told that the cluster exists. Reported once for each such directory.
    MemberWiped {
        /// The member, with the incarnation that the membership records.
        member: MemberId,
        /// The member, with the incarnation of its new data directory.
        now: MemberId,
    },
}

/// Why a node must stop.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Fatal {
    /// The node found an existing cluster during bootstrap, and cannot take part in it.
    #[error(transparent)]
    CannotBootstrap(#[from] BootstrapError),
    /// `raft-core` rejects the initial membership.
    #[error("the first membership is invalid: {0}")]
    Bootstrap(StartError),
    /// The state machine cannot apply an entry.
    #[error("this node stops before entry {at}, which it cannot apply: {error}")]
    Apply {
        /// The index and term of the entry.
        at: LogId,
        /// The error that the state machine returned.
        error: ApplyError,
    },
    /// The state machine panicked when it applied an entry.
    #[error(
        "the state machine panicked when it applied entry {at}: {message}. This node stopped before the entry, and so will every other member. \
         Correct the program and start it again: it continues from this entry"
    )]
    ApplyPanicked {
        /// The index and term of the entry.
        at: LogId,
        /// The message of the panic.
        message: String,
    },
    /// The state machine does not support the state in the snapshot of another member.
    #[error("this node stops before the snapshot at {last}, which it cannot read: {why}")]
    OtherState {
        /// The last entry in the snapshot.
        last: LogId,
        /// Why the state machine cannot read the snapshot.
        why: String,
    },
    /// The database has failed, or does not belong to the log. The text says what to do.
    #[error("this node stopped because of its database: {0}")]
    Database(String),
    /// The file of a snapshot that should be installed does not exist.
    #[error(
        "cannot install the snapshot at {0}: its file is missing; restart the node. If this happens again, replace the node"
    )]
    NoFile(LogId),
    /// The first snapshot of a restored cluster could not be written.
    #[error(
        "the first snapshot of the restored cluster, at {0}, could not be written; the log of this process says why. \
         The restored data is unchanged: free some space or repair the disk, then start the node again"
    )]
    NoInitialSnapshot(LogId),
    /// The node has detected split brain: two histories with different committed entries. It does
    /// not start again until an operator removes the file `halted` from its data directory.
    #[error("split brain: {0}. {HALTED}")]
    Forked(Fork),
    /// A cluster that was restored from a backup has replaced this node's cluster, and told this
    /// node to halt. The node does not start again until an operator removes the file `halted` from
    /// its data directory.
    #[error("{RETIRED} {by}. {HALTED}")]
    Retired {
        /// The node of the restored cluster that told this node to halt.
        by: NodeId,
    },
}

/// The start of the message of [`Fatal::Retired`].
const RETIRED: &str = "a restored cluster has retired this cluster, through its node";
/// The advice at the end of each error that halts a node.
const HALTED: &str = "This node has halted, and refuses to start again. \
    Its data directory may hold the only copy of acknowledged writes, so keep it and recover its data";

impl Fatal {
    /// Returns why the node must not start again on its data directory, or `None` if it may.
    #[doc(hidden)]
    #[must_use]
    pub fn reason_to_halt(&self) -> Option<String> {
        match self {
            Self::Forked(fork) => Some(format!("split brain: {fork}")),
            Self::Retired { by } => Some(format!("{RETIRED} {by}")),
            _ => None,
        }
    }
}

/// Why a node has stopped.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Exit {
    /// The node was told to stop. Its log is closed cleanly.
    #[error("stopped")]
    Stopped,
    /// An operation on the write-ahead log failed. The node has acknowledged nothing since.
    #[error(
        "cannot use the log, so this node stopped; check the disk and start the node again: {0}"
    )]
    Log(String),
    /// An fsync failed, so any file may have lost writes. The node has made nothing durable since.
    #[error("a sync failed, so this node stopped; check the disk and start the node again: {0}")]
    Sync(String),
    /// A log entry that the node has not yet applied is corrupt. The next start repairs the log.
    #[error("the log is corrupt, so this node stopped; start it again, which repairs the log: {0}")]
    Corrupt(String),
    /// The node needs parts of its state that are corrupt on its disk, and that the other nodes no
    /// longer have. The next start repairs the data directory with a snapshot from the other nodes.
    #[error(
        "a data file is corrupt, so this node stopped; start it again, and it fetches a snapshot from the other nodes: {0}"
    )]
    PartsLost(String),
    /// The data directory was deleted or replaced while the node used it.
    #[error(
        "the data directory {} was deleted or replaced, so this node stopped; put the directory back before you start the node again, or replace the node", .0.display()
    )]
    DirectoryLost(PathBuf),
    /// The snapshot before the first log entry cannot be read.
    #[error(
        "cannot read the snapshot that the log continues from, so this node stopped; check the disk, or replace the node: {0}"
    )]
    Snapshot(String),
    /// The replica has hit a fatal error.
    #[error(transparent)]
    Fatal(#[from] Fatal),
    /// A thread of the node panicked, outside of `apply`. The log is intact.
    #[error("the node panicked: {0}")]
    Panicked(String),
    /// The tokio runtime of the node was shut down.
    #[error("the runtime of the node was shut down")]
    RuntimeEnded,
}

raft_node_protocol::debug_like_display!(Exit);
