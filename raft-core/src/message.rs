//! The messages between nodes.

use alloc::boxed::Box;
use core::fmt;

use crate::extensions::health::disk_stall::Stalls;
use crate::extensions::health::slow_leader_succession::SlowLeader;
use crate::extensions::health::slow_members::Delays;
use crate::log::entries::Entries;
use crate::snapshot::Snapshot;
use crate::types::{Boot, ClusterId, Index, LogId, MemberId, NodeId, Term};

/// The sender of an envelope.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Sender {
    /// The node and its data directory.
    pub member: MemberId,
    /// The current boot of the node.
    pub boot: Boot,
}

impl fmt::Debug for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/{}", self.member, self.boot)
    }
}

/// Identifies a request. The response echoes the id, so that a node can recognize stale responses
/// from an earlier boot, election or heartbeat round.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RequestId {
    /// The boot of the node that sent the request.
    pub boot: Boot,
    /// A number that increases within a boot. The requests of one election or round share it.
    pub number: u64,
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.boot, self.number)
    }
}

/// A message with its sender, receiver and term.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Envelope {
    /// The cluster of the sender.
    pub cluster: ClusterId,
    /// The sender.
    pub from: Sender,
    /// The receiver.
    pub to: MemberId,
    /// The sender's current term, which the sender has already persisted.
    pub term: Term,
    /// The request or response.
    pub message: Message,
}

/// A request or response of a Raft RPC. It travels in an [`Envelope`].
///
/// The enum is exhaustive, so the compiler tells a driver with its own encoding about new messages.
// The encoding is stable. Never change a released variant, and add a new one at the end.
#[doc(alias = "RPC")]
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Message {
    /// The `PreVote` request: asks whether the receiver would vote for the sender in the next term.
    /// It changes neither the receiver's term nor its vote (thesis §9.6).
    ///
    /// A learner that does not hear from a leader also sends this request, but only to find out
    /// whether it was removed ([`Message::NotAMember`]).
    #[cfg_attr(feature = "serde", serde(rename = "PreVoteRequest"))]
    PreVote {
        /// Identifies the campaign.
        id: RequestId,
        /// The last entry of the sender's log.
        last: LogId,
    },
    /// The response to a [`Message::PreVote`].
    PreVoteResponse {
        /// The id of the request.
        id: RequestId,
        /// Whether the receiver of the request would vote for its sender.
        granted: bool,
    },
    /// The `RequestVote` RPC: asks for a vote in the envelope's term (paper §5.2).
    #[cfg_attr(feature = "serde", serde(rename = "VoteRequest"))]
    RequestVote {
        /// Identifies the campaign.
        id: RequestId,
        /// The last entry of the candidate's log (`lastLogIndex` and `lastLogTerm`).
        #[doc(alias = "lastLogIndex", alias = "lastLogTerm")]
        last: LogId,
        /// Whether the election is part of a leadership transfer. If so, voters may grant their
        /// vote even though they still hear from the leader (thesis §3.10, §4.2.3).
        transfer: bool,
    },
    /// The response to a [`Message::RequestVote`].
    #[cfg_attr(feature = "serde", serde(rename = "VoteResponse"))]
    RequestVoteResponse {
        /// The id of the request.
        id: RequestId,
        /// Whether the sender has voted for the candidate.
        #[doc(alias = "voteGranted")]
        granted: bool,
    },
    /// The `AppendEntries` RPC: replicates log entries to a follower (paper §5.3). Without entries,
    /// it only runs the consistency check. Heartbeats use [`Message::Heartbeat`].
    #[cfg_attr(feature = "serde", serde(rename = "AppendRequest"))]
    AppendEntries {
        /// Identifies this request.
        id: RequestId,
        /// The entry that precedes the new entries (`prevLogIndex` and `prevLogTerm`).
        #[doc(alias = "prevLogIndex", alias = "prevLogTerm")]
        prev: LogId,
        /// The new entries, without gaps.
        entries: Entries,
        /// The leader's commit index.
        #[doc(alias = "leaderCommit")]
        commit: Index,
    },
    /// The `InstallSnapshot` RPC: describes a snapshot whose file the driver transfers separately
    /// (paper §7).
    ///
    /// Pass this message to the core only when the complete file is checked and durable. If the
    /// following effects contain no [`PersistJob`](crate::PersistJob) that records the snapshot,
    /// the node did not need it, and the file can be deleted.
    #[cfg_attr(feature = "serde", serde(rename = "SnapshotRequest"))]
    InstallSnapshot {
        /// Identifies the snapshot transfer.
        id: RequestId,
        /// The metadata of the snapshot: its last entry and its membership.
        snapshot: Snapshot,
    },
    /// The response to a [`Message::AppendEntries`] or a [`Message::InstallSnapshot`].
    #[cfg_attr(feature = "serde", serde(rename = "AppendResponse"))]
    AppendEntriesResponse {
        /// The id of the request.
        id: RequestId,
        /// Whether the entries were stored.
        result: AppendResult,
    },
    /// Asks the leader for a read index, so that the sender can serve follower reads (thesis §6.4).
    #[cfg_attr(feature = "serde", serde(rename = "ReadRequest"))]
    ReadIndex {
        /// Identifies this request. A retry has a new id.
        id: RequestId,
    },
    /// The response to a [`Message::ReadIndex`].
    #[cfg_attr(feature = "serde", serde(rename = "ReadResponse"))]
    ReadIndexResponse {
        /// The id of the request.
        id: RequestId,
        /// The read index: the leader's commit index at some time after the request arrived. Each
        /// node of a quorum was in this term at some time since the request was sent. `None` if the
        /// responding node is not the leader, or has too many pending reads.
        index: Option<Index>,
    },
    /// Tells a candidate that a committed membership no longer contains it. The message is valid
    /// regardless of its term.
    NotAMember {
        /// The id of the `RequestVote` or `PreVote` request.
        id: RequestId,
        /// The log entry of the committed membership that lacks the candidate.
        at: LogId,
    },
    /// The leader's heartbeat, which prevents elections (paper §5.2). Responses from a quorum also
    /// confirm the leadership for linearizable reads (thesis §6.4).
    #[cfg_attr(feature = "serde", serde(rename = "HeartbeatRequest"))]
    Heartbeat {
        /// Identifies the round. All heartbeats of a round have the same id.
        id: RequestId,
        /// The leader's commit index.
        commit: Index,
    },
    /// The response to a [`Message::Heartbeat`].
    HeartbeatResponse {
        /// The id of the heartbeat round.
        id: RequestId,
        /// The highest entry that is on the follower's disk and known to match the leader's log.
        match_index: Index,
        /// Whether the follower's disk has no space for commands.
        full: bool,
        /// Whether clients cannot connect to the follower.
        unusable: bool,
        /// For how long the follower's disk has recently made no progress.
        stalls: Stalls,
        /// The follower's fsync latency and CPU wait time.
        delays: Delays,
    },
    /// Asks the target of a leadership transfer to start an election at once (thesis §3.10).
    TimeoutNow {
        /// Identifies this request. It is valid until the target receives a later request of the
        /// leader.
        id: RequestId,
        /// Set if the leader is much slower than a quorum of the voters.
        slow: Option<SlowLeader>,
    },
    /// Asks a voter for its term and the state of its log. A node sends this after a restart, or
    /// when it has proof of split brain. See [Rollbacks](crate#rollbacks).
    SurveyRequest {
        /// Identifies the round of the survey.
        id: RequestId,
    },
    /// The response to a [`Message::SurveyRequest`].
    SurveyResponse {
        /// The id of the request.
        id: RequestId,
        /// The state of the sender's log. It is boxed to keep all envelopes small.
        report: Box<LogReport>,
    },
}

/// The state of a voter's log, as reported in a [`Message::SurveyResponse`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogReport {
    /// The last entry of the voter's log, durable or not.
    pub last: LogId,
    /// The last entry that the voter knows to be committed.
    pub committed: LogId,
    /// The last committed entry that the requesting node has acknowledged to this voter. It is 0
    /// unless the voter is the leader.
    pub acknowledged: Index,
    /// The leader, if the voter knows one.
    pub leader: Option<NodeId>,
}

impl Message {
    /// Whether to send this message on a separate connection for bulk data, so that it does not
    /// delay heartbeats and votes. This includes empty `AppendEntries` requests, because a follower
    /// rejects a request that overtakes an earlier one.
    #[must_use]
    pub fn is_bulk(&self) -> bool {
        matches!(
            self,
            Self::AppendEntries { .. } | Self::InstallSnapshot { .. }
        )
    }
}

/// A follower's result for an `AppendEntries` or `InstallSnapshot` request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum AppendResult {
    /// The follower's log is on disk and matches the leader's log up to this index.
    Matched(Index),
    /// Like [`Matched`](Self::Matched), but the follower's disk is full. The follower has rejected
    /// the entries after this index.
    Full(Index),
    /// The consistency check failed: the follower's log does not contain the request's `prev`
    /// entry.
    Conflict {
        /// The index of the request's `prev` entry (`prevLogIndex`).
        prev: Index,
        /// The last entry of the follower that the leader's log may contain (paper §5.3).
        hint: LogId,
        /// Whether the follower has lost entries and holds a [claim](crate::HardState::claim) for
        /// them. A leader of version 0.1 resends acknowledged entries only if this is set. Later
        /// versions always resend them.
        has_claim: bool,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An envelope is moved five times between two nodes. Above 128 bytes, each move is a function
    /// call instead of a few instructions.
    #[test]
    fn envelope_fits_in_128_bytes() {
        assert!(size_of::<Envelope>() <= 128);
    }
}
