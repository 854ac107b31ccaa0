//! The errors, one type for each kind of operation.

use core::fmt;

use crate::config::ConfigError;
use crate::membership::MembershipError;
use crate::types::{
    Boot, ClusterId, Identity, Incarnation, Index, JobId, LogId, MemberId, NodeId, Term,
};

/// The string is not a valid [`MemberId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParseMemberIdError;

impl fmt::Display for ParseMemberIdError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("expected a node id with its hexadecimal incarnation, such as n2#9f3a")
    }
}

impl core::error::Error for ParseMemberIdError {}

/// Why a new node could not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StartError {
    /// The settings are invalid.
    Config(ConfigError),
    /// The first membership is invalid.
    Membership(MembershipError),
    /// The first membership does not contain this node.
    NotAMember(MemberId),
    /// The identity has no cluster id ([`ClusterId::UNKNOWN`](crate::ClusterId::UNKNOWN)).
    NoCluster,
    /// The snapshot that ends at this entry is invalid, or its last entry is not its membership.
    BadSnapshot(LogId),
}

/// Why a node could not start from its disk. Usually the driver has read or written something
/// wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecoverError {
    /// The settings are invalid.
    Config(ConfigError),
    /// The storage belongs to another cluster, another node, or another incarnation of this node.
    OtherOwner {
        /// The identity in the storage.
        stored: Identity,
        /// The identity of the node that is starting.
        given: Identity,
    },
    /// The boot number has not increased since the previous start, or is above [`Boot::MAX`].
    BadBoot {
        /// The boot number of the previous start.
        stored: Boot,
        /// The boot number of this start.
        given: Boot,
    },
    /// An entry does not have the next index, or has a lower term than the entry before it.
    OutOfOrder {
        /// The entry that is out of order.
        entry: LogId,
        /// The previous entry, or the end of the snapshot.
        after: LogId,
    },
    /// The state machine is behind the snapshot, or an in-memory state machine claims to be ahead
    /// of it.
    SnapshotNotLoaded {
        /// The last entry in the state machine.
        applied: LogId,
        /// The last entry in the snapshot.
        snapshot: LogId,
    },
    /// The state machine has applied this entry, but the log has another term at its index.
    AppliedOtherEntry(LogId),
    /// The runs of equal terms have gaps, are not in order, or do not fit the start and the end of
    /// the log.
    BadRuns {
        /// The start of the first wrong run. If a run is missing, the last index of the log.
        at: Index,
        /// The start of the run before the wrong one. For the first run, the index of `base`.
        before: Index,
    },
    /// The log contains an entry of a later term than the stored one.
    TermBehindLog {
        /// The stored term.
        stored: Term,
        /// The last entry of the log.
        last: LogId,
    },
    /// The commit index or the applied index is after the last entry of the log.
    BeyondLog {
        /// The commit index or the applied index.
        index: Index,
        /// The last entry of the log.
        last: LogId,
    },
    /// The snapshot that ends at this entry does not fit the log, or a snapshot is missing although
    /// the log does not start at index 1.
    BadSnapshot(LogId),
    /// The state machine needs entries that the log no longer contains.
    AppliedBehindLog {
        /// The last entry that the state machine has applied.
        applied: Index,
        /// The last compacted entry.
        base: LogId,
    },
    /// The log does not contain the entry of this membership, or the memberships are not in order.
    BadMembership(LogId),
    /// Neither the log nor the snapshot contains a membership.
    NoMembership,
    /// The identity has no cluster id ([`ClusterId::UNKNOWN`](crate::ClusterId::UNKNOWN)).
    NoCluster,
}

/// Why an envelope was rejected. A faulty peer can cause each of these. The envelope has changed
/// nothing, not even the term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Rejected {
    /// The envelope comes from another cluster, which has this id, or from a node without a cluster
    /// id.
    OtherCluster(ClusterId),
    /// The envelope is addressed to another node, which has this id.
    OtherNode(NodeId),
    /// The envelope is addressed to another incarnation (data directory) of this node.
    OtherIncarnation(Incarnation),
    /// The sender has the same node id as this node.
    FromSelf,
    /// The envelope's fields contradict each other, or a number is out of range.
    Malformed,
    /// The sender claims to be the leader of this term, but another node is.
    TwoLeadersSameTerm(Term),
    /// The message acknowledges an entry that this leader does not have.
    AckBeyondLog(Index),
    /// The message contradicts a committed entry.
    CommittedConflict(Index),
    /// This node has stopped after [`Effect::Forked`](crate::Effect::Forked).
    Forked,
}

/// Why a proposal was rejected. It was not appended to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProposeError {
    /// This node is not the leader.
    NotLeader {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// Too much data waits to be committed, or for the leader's disk. Try again soon.
    Busy,
    /// The leader's disk is full, or the voters with free space are not a quorum. In the first
    /// case, another node may soon become the leader.
    Full,
    /// The batch is empty, or a command is larger than
    /// [`Config::command_bytes_max`](crate::Config::command_bytes_max), or all together are larger
    /// than [`Config::uncommitted_bytes_max`](crate::Config::uncommitted_bytes_max). Trying again
    /// is useless. Propose smaller batches.
    BadBatch,
    /// A leadership transfer is in progress. Try again soon, on the new leader.
    Transferring,
}

/// Why a membership change was rejected. It was not appended to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeError {
    /// The change replaces so many voters with new incarnations that the remaining voters are not a
    /// quorum, so it could never be committed. Replace the voters one at a time.
    ReplacesMajority,
    /// This node is not the leader.
    NotLeader {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// A leadership transfer is in progress. Try again soon, on the new leader.
    Transferring,
    /// This leader has not committed an entry of its term yet. Try again soon.
    NotReady,
    /// Another change is in progress.
    UnderWay {
        /// The log entry of the change in progress.
        at: LogId,
    },
    /// The membership has changed since the caller read it.
    Stale {
        /// The log entry of the current membership.
        actual: LogId,
    },
    /// The membership is already as requested.
    NoChange,
    /// The node id belongs to this member. To replace it, remove it in the same change.
    NodeTaken(MemberId),
    /// The change names a member that does not exist.
    UnknownMember(MemberId),
    /// This node cannot become a voter yet, because its log may not contain the current membership.
    /// Add it as a learner first.
    NotCaughtUp(MemberId),
    /// The change replaces the leader by a new incarnation, although the leader still has its disk.
    ReplacesLeader,
    /// The resulting membership is invalid.
    Membership(MembershipError),
}

/// Why a leadership transfer was not started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TransferError {
    /// This node is not the leader.
    NotLeader {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// The target is this node.
    LeadsAlready,
    /// The target is not a member.
    UnknownNode(NodeId),
    /// The target does not vote, or is about to lose its vote.
    NotAVoter(NodeId),
    /// The target [reaches no quorum](crate::repair::report_silences), so it could not win.
    LacksQuorum(NodeId),
    /// No suitable target exists: each other voter is silent for an election timeout, or reaches no
    /// quorum.
    NoTarget,
    /// A transfer to another node is in progress.
    UnderWay {
        /// The target of the transfer in progress.
        to: MemberId,
    },
}

/// Why a read was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadError {
    /// This node is not the leader, and knows no leader to ask for a read index.
    NotLeader {
        /// Always `None`, because a node that knows the leader asks it for the read index.
        leader: Option<NodeId>,
    },
    /// Too many reads are pending. Try again soon.
    Busy,
}

/// The driver has reported the completion of work that was not pending. This is a bug in the
/// driver, which must exit the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CompletionError {
    /// This job was never handed out, or was already reported as durable.
    UnknownJob(JobId),
    /// The core did not ask for this snapshot.
    UnknownSnapshot(LogId),
    /// This index was not handed out to apply, or a later one was already reported.
    UnknownApply(Index),
}

const NO_CLUSTER: &str = "the identity has no cluster id; set it before the node starts";

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config(error) => error.fmt(f),
            Self::Membership(error) => error.fmt(f),
            Self::NotAMember(member) => {
                write!(
                    f,
                    "the first membership does not contain this node, {member}"
                )
            }
            Self::NoCluster => f.write_str(NO_CLUSTER),
            Self::BadSnapshot(last) => write!(
                f,
                "a cluster cannot start from a snapshot that ends at {last}: the membership must be in that entry"
            ),
        }
    }
}

impl fmt::Display for RecoverError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config(error) => error.fmt(f),
            Self::OtherOwner { stored, given } => write!(
                f,
                "the storage belongs to {} of cluster {}, but was given to {} of cluster {}",
                stored.member, stored.cluster, given.member, given.cluster
            ),
            Self::BadBoot { stored, given } => write!(
                f,
                "boot {given} cannot follow the stored boot {stored}; raise it by one for each \
                 start, and load the storage before you store the new identity"
            ),
            Self::OutOfOrder { entry, after } => write!(
                f,
                "entry {entry} cannot follow {after}; pass the recorded snapshot, and all stored \
                 entries in the order of their indexes"
            ),
            Self::SnapshotNotLoaded { applied, snapshot } => write!(
                f,
                "the state machine is at entry {applied}, but the snapshot ends at {snapshot}; \
                 load the snapshot first, and pass its last entry as `applied`"
            ),
            Self::AppliedOtherEntry(applied) => write!(
                f,
                "the state machine has applied entry {applied}, which this log does not contain; \
                 check that both belong to the same node"
            ),
            Self::BadRuns { at, before } => write!(
                f,
                "the runs of equal terms are invalid at index {at}, after {before}: the first run must \
                 start right after `base`, and each later run must have a higher index and term"
            ),
            Self::AppliedBehindLog { applied, base } => write!(
                f,
                "the state machine has applied entries up to {applied}, but the log starts after \
                 {base}; load the snapshot first, and pass its last index as `applied`"
            ),
            Self::NoCluster => f.write_str(NO_CLUSTER),
            Self::TermBehindLog { stored, last } => {
                write!(
                    f,
                    "the stored term {stored} is lower than that of the last log entry {last}"
                )
            }
            Self::BeyondLog { index, last } => {
                write!(f, "index {index} is beyond the log's last entry {last}")
            }
            Self::BadSnapshot(last) => write!(
                f,
                "the snapshot, which ends at {last}, does not fit the log"
            ),
            Self::BadMembership(at) => write!(f, "the log has no membership at {at}"),
            Self::NoMembership => {
                f.write_str("neither the log nor its snapshot contains a membership")
            }
        }
    }
}

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OtherCluster(cluster) => {
                write!(f, "the envelope belongs to another cluster: {cluster:?}")
            }
            Self::OtherNode(node) => write!(f, "the envelope is for node {node}"),
            Self::OtherIncarnation(incarnation) => write!(
                f,
                "the envelope is for another incarnation of this node, {:x}",
                incarnation.0
            ),
            Self::FromSelf => f.write_str("the envelope claims to come from this node"),
            Self::Malformed => {
                f.write_str("the envelope's fields contradict each other, or are out of range")
            }
            Self::TwoLeadersSameTerm(term) => write!(f, "two nodes claim to lead term {term}"),
            Self::AckBeyondLog(index) => {
                write!(f, "it acknowledges an entry that does not exist: {index}")
            }
            Self::CommittedConflict(index) => {
                write!(f, "entry {index} is committed and would be overwritten")
            }
            Self::Forked => f.write_str("this node has stopped because of a fork"),
        }
    }
}

fn not_leader(f: &mut fmt::Formatter<'_>, leader: Option<NodeId>) -> fmt::Result {
    match leader {
        Some(node) => write!(f, "this node is not the leader; node {node} is"),
        None => f.write_str("this node is not the leader, and knows no leader"),
    }
}

impl fmt::Display for ProposeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader { leader } => not_leader(f, *leader),
            Self::Busy => {
                f.write_str("too many bytes wait to be committed or written; try again soon")
            }
            Self::Transferring => f.write_str(TRANSFERRING),
            Self::Full => f.write_str("the disk is full, on this node or on a majority"),
            Self::BadBatch => f.write_str(
                "the batch is empty, a command is larger than `command_bytes_max`, or all \
                     commands together are larger than `uncommitted_bytes_max`",
            ),
        }
    }
}

const TRANSFERRING: &str = "a leadership transfer is in progress; try again soon";

impl fmt::Display for ChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader { leader } => not_leader(f, *leader),
            Self::ReplacesMajority => f.write_str(
                "this replaces too many voters at once: the others form no quorum; replace them one \
                 after another",
            ),
            Self::Transferring => f.write_str(TRANSFERRING),
            Self::NotReady => {
                f.write_str("this leader has committed nothing in its term yet; try again soon")
            }
            Self::UnderWay { at } => {
                write!(
                    f,
                    "the change at {at} is in progress; try again when it is committed"
                )
            }
            Self::Stale { actual } => write!(
                f,
                "the membership has changed and is now at {actual}; read it and try again"
            ),
            Self::NoChange => f.write_str("the membership is already as requested"),
            Self::NodeTaken(member) => write!(
                f,
                "node {} is a member as {member}; remove that one in the same change to replace it",
                member.node
            ),
            Self::UnknownMember(member) => write!(f, "{member} is not a member"),
            Self::NotCaughtUp(member) => write!(
                f,
                "{member} has not caught up, so it cannot vote yet; add it as a learner first"
            ),
            Self::ReplacesLeader => f.write_str(
                "this would replace the leader itself; transfer leadership first",
            ),
            Self::Membership(error) => error.fmt(f),
        }
    }
}

impl fmt::Display for TransferError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader { leader } => not_leader(f, *leader),
            Self::LeadsAlready => f.write_str("this node is already the leader"),
            Self::UnknownNode(node) => write!(f, "node {node} is not a member"),
            Self::NotAVoter(node) => write!(f, "node {node} has no vote, or is losing it"),
            Self::LacksQuorum(node) => write!(f, "node {node} reaches no quorum of the voters"),
            Self::NoTarget => f.write_str("no other voter answers and reaches a quorum"),
            Self::UnderWay { to } => write!(f, "a transfer to {to} is in progress"),
        }
    }
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader { leader } => not_leader(f, *leader),
            Self::Busy => f.write_str("too many pending reads; try again later"),
        }
    }
}

impl fmt::Display for CompletionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnknownJob(job) => write!(f, "job {job} was answered, but is not outstanding"),
            Self::UnknownSnapshot(last) => write!(
                f,
                "a snapshot at {last} was answered, but was not asked for"
            ),
            Self::UnknownApply(index) => write!(
                f,
                "index {index} was answered as applied, but was not handed out"
            ),
        }
    }
}

impl core::error::Error for StartError {}
impl core::error::Error for RecoverError {}
impl core::error::Error for Rejected {}
impl core::error::Error for ProposeError {}
impl core::error::Error for ChangeError {}
impl core::error::Error for TransferError {}
impl core::error::Error for ReadError {}
impl core::error::Error for CompletionError {}
