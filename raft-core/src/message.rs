//! The messages between nodes.

use alloc::boxed::Box;
use core::fmt;

use crate::disk_stall::Stalls;
use crate::entries::Entries;
use crate::slow_members::Delays;
use crate::snapshot::Snapshot;
use crate::succession::SlowLeader;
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

/// Identifies a request. The response repeats it, so that a response to an earlier boot, campaign
/// or heartbeat round does not count for the current one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RequestId {
    /// The boot of the node that sent the request.
    pub boot: Boot,
    /// Unique within that boot, and rising.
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
    /// The current term of the sender. It is durable there.
    pub term: Term,
    /// The content.
    pub message: Message,
}

/// The content of an [`Envelope`].
///
/// The enum is exhaustive, so the compiler tells a driver with its own encoding about new messages.
// The encoding is stable. Never change a released variant, and add a new one at the end.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Message {
    /// Asks whether the receiver would vote for the sender in the next term. This changes nothing
    /// on the receiver (thesis §9.6).
    ///
    /// A learner that hears no leader sends it too. It only wants to know whether it was removed
    /// ([`Message::NotAMember`]).
    PreVoteRequest {
        /// Identifies the campaign.
        id: RequestId,
        /// The last entry of the sender's log.
        last: LogId,
    },
    /// The response to a [`Message::PreVoteRequest`].
    PreVoteResponse {
        /// The request.
        id: RequestId,
        /// Whether the receiver of the request would vote for its sender.
        granted: bool,
    },
    /// Asks for a vote in the envelope's term (RequestVote, paper §5.2).
    VoteRequest {
        /// Identifies the campaign.
        id: RequestId,
        /// The last entry of the sender's log.
        last: LogId,
        /// Whether the leader has asked for this election. Voters then grant it even if they still
        /// hear that leader (thesis §3.10, §4.2.3).
        transfer: bool,
    },
    /// The response to a [`Message::VoteRequest`].
    VoteResponse {
        /// The request.
        id: RequestId,
        /// Whether the sender has voted for the candidate.
        granted: bool,
    },
    /// Appends entries to the log. Without entries, it only compares the logs (AppendEntries, paper
    /// §5.3).
    AppendRequest {
        /// Identifies this append.
        id: RequestId,
        /// The entry before the new ones.
        prev: LogId,
        /// The new entries, without gaps.
        entries: Entries,
        /// The leader's commit index.
        commit: Index,
    },
    /// Describes a snapshot that was sent as a file (InstallSnapshot, paper §7).
    ///
    /// Pass this message to the core only when the complete file is checked and durable. If the
    /// following effects contain no [`PersistJob`](crate::PersistJob) that records the snapshot,
    /// the node did not need it, and the file can be deleted.
    SnapshotRequest {
        /// Identifies the transfer.
        id: RequestId,
        /// What the snapshot covers.
        snapshot: Snapshot,
    },
    /// The response to a [`Message::AppendRequest`] or a [`Message::SnapshotRequest`].
    AppendResponse {
        /// The request.
        id: RequestId,
        /// Whether the entries were stored.
        result: AppendResult,
    },
    /// Asks the leader for the index at which the sender can serve its waiting reads (thesis §6.4).
    ReadRequest {
        /// Identifies this attempt.
        id: RequestId,
    },
    /// The response to a [`Message::ReadRequest`].
    ReadResponse {
        /// The request.
        id: RequestId,
        /// A commit index from after the request arrived. A majority has been in this term since
        /// the request was sent. None if the sender does not lead, or has too many reads.
        index: Option<Index>,
    },
    /// Tells a candidate that a committed membership no longer contains it. This is true in every
    /// term.
    NotAMember {
        /// The vote or pre-vote request.
        id: RequestId,
        /// The log entry of the membership.
        at: LogId,
    },
    /// Confirms the leadership (paper §5.2). For reads, the response confirms it too (thesis §6.4).
    HeartbeatRequest {
        /// Identifies the round. All heartbeats of a round have the same id.
        id: RequestId,
        /// The leader's commit index.
        commit: Index,
    },
    /// The response to a [`Message::HeartbeatRequest`].
    HeartbeatResponse {
        /// The round.
        id: RequestId,
        /// The highest entry that is on the follower's disk and known to match the leader's log.
        match_index: Index,
        /// Whether the follower's disk has no space for commands.
        full: bool,
        /// Whether clients cannot connect to the follower.
        unusable: bool,
        /// For how long the follower's disk has recently made no progress.
        stalls: Stalls,
        /// How long the follower waits for its machine.
        delays: Delays,
    },
    /// Asks the target of a leadership transfer to start an election at once (thesis §3.10).
    TimeoutNow {
        /// Identifies this request. It is valid until the target receives a later request of the
        /// leader.
        id: RequestId,
        /// Set if the leader is much slower than a majority.
        slow: Option<SlowLeader>,
    },
    /// Asks a voter about its log, after a restart or after proof of a fork. See
    /// [Rollbacks](crate#rollbacks).
    ///
    /// Version 0.1 lacks this message. Send such a node a [`Message::PreVoteRequest`] with the same
    /// id instead. Its response counts as an answer that tells only the term.
    SurveyRequest {
        /// Identifies the round.
        id: RequestId,
    },
    /// The response to a [`Message::SurveyRequest`].
    SurveyResponse {
        /// The request.
        id: RequestId,
        /// What the sender knows. It is boxed to keep all envelopes small.
        report: Box<LogReport>,
    },
}

/// What a voter says about its log in a [`Message::SurveyResponse`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogReport {
    /// The last entry of the voter's log, durable or not.
    pub last: LogId,
    /// The last entry that the voter knows to be committed.
    pub committed: LogId,
    /// The last committed entry that the asking node has acknowledged to this voter. 0 unless the
    /// voter leads.
    pub acknowledged: Index,
    /// The leader, if the voter knows one.
    pub leader: Option<NodeId>,
}

impl Message {
    /// Whether it belongs on a connection for bulk data, so that heartbeats and votes do not wait
    /// behind it. This holds for empty appends too, because an append that overtakes another one is
    /// refused.
    #[must_use]
    pub fn is_bulk(&self) -> bool {
        matches!(
            self,
            Self::AppendRequest { .. } | Self::SnapshotRequest { .. }
        )
    }
}

/// The result of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum AppendResult {
    /// The follower's log is on disk and matches the leader's log up to this index.
    Matched(Index),
    /// The same, but the follower's disk is full. It has rejected the entries after this index.
    Full(Index),
    /// The follower's log does not contain `prev`.
    Conflict {
        /// The index of `prev`.
        prev: Index,
        /// The last entry of the follower that the leader's log may contain (paper §5.3).
        hint: LogId,
        /// Whether the follower has a [claim](crate::HardState::claim). Only then does a leader
        /// of version 0.1 send acknowledged entries again. Later leaders always do.
        has_claim: bool,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A larger value is copied by a function call instead of a few instructions. An envelope is
    /// moved five times between two nodes.
    #[test]
    fn an_envelope_is_small() {
        assert!(size_of::<Envelope>() <= 128);
    }
}
