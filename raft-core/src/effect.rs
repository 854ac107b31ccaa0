//! What the core asks its driver to do.

use crate::entries::Entries;
use crate::fork::Fork;
use crate::message::Envelope;
use crate::role::RoleName;
use crate::snapshot::Snapshot;
use crate::types::{Boot, HardState, Index, JobId, LogId, MemberId, NodeId, Term};

/// Identifies a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId {
    /// The boot of the node that accepted it.
    pub boot: Boot,
    /// Unique within that boot.
    pub number: u64,
}

/// Identifies the proposals of a batch. Their numbers are consecutive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ProposalIds {
    /// The first proposal.
    pub first: ProposalId,
    /// The number of proposals.
    pub count: u64,
}

impl ProposalIds {
    /// Iterates over the ids, in the order of the batch.
    pub fn iter(&self) -> impl Iterator<Item = ProposalId> + use<> {
        let first = self.first;
        (0..self.count).map(move |i| ProposalId {
            boot: first.boot,
            number: first.number + i,
        })
    }
}

/// Identifies a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId {
    /// The boot of the node that accepted it.
    pub boot: Boot,
    /// Unique within that boot.
    pub number: u64,
}

/// Something for the driver to do.
///
/// Some effects need an answer, which names the effect's job or id. The enum is exhaustive, so the
/// compiler tells drivers about new effects.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[must_use = "the node stops working if effects are dropped"]
pub enum Effect {
    /// Send this envelope. It may be lost, duplicated or delivered out of order.
    ///
    /// The receiver may not be in this node's membership. See [rules for the
    /// driver](crate#rules-for-the-driver).
    Send(Envelope),
    /// Write this job and sync it, completely or not at all. Then call
    /// [`Raft::persisted`](crate::Raft::persisted).
    Persist(PersistJob),
    /// Apply these entries in order. Then call [`Raft::applied`](crate::Raft::applied).
    Apply(ApplyJob),
    /// Read these entries from the log. Then call [`Raft::fetched`](crate::Raft::fetched).
    FetchLog(FetchJob),
    /// Take a snapshot of the state machine, after the last [`Effect::Apply`] and before the next
    /// one. Then call [`Raft::snapshot_taken`](crate::Raft::snapshot_taken) when the file is
    /// durable, or [`Raft::snapshot_failed`](crate::Raft::snapshot_failed).
    ///
    /// Writing the file may take long. Entries can be applied meanwhile. Occurs only if
    /// [`Config::snapshots`](crate::Config::snapshots) is set.
    TakeSnapshot(Snapshot),
    /// Send the file of the newest snapshot to the envelope's receiver, and then this envelope. At
    /// the end, call [`Raft::snapshot_transfer_ended`](crate::Raft::snapshot_transfer_ended), even
    /// if the transfer has failed.
    ///
    /// Open the file at once, because a newer snapshot may replace it. The envelope contains a
    /// [`Message::SnapshotRequest`](crate::Message::SnapshotRequest).
    ///
    /// With [snapshots on demand](crate#snapshots-on-demand), send the state after the last
    /// [`Effect::Apply`] and before the next one instead.
    SendSnapshot(Envelope),
    /// Replace the state machine with this snapshot, which was received from the leader. Then call
    /// [`Raft::snapshot_installed`](crate::Raft::snapshot_installed).
    ///
    /// Do this after all earlier [`Effect::Apply`]. Until the answer, nothing is applied and no
    /// read becomes ready. Open the file at once, because a newer snapshot may replace it.
    InstallSnapshot(Snapshot),
    /// The log is not needed any more up to this entry, because a durable snapshot covers it. The
    /// driver may remove all of it, a part, or nothing, at any time.
    CompactLog {
        /// The last entry that may be removed.
        up_to: LogId,
    },
    /// Answer this read from the state machine. The result is linearizable (thesis §6.4).
    ReadReady(ReadId),
    /// This read has failed. The client should repeat it, on the current leader.
    ReadFailed(ReadId),
    /// The result of a proposal. Each proposal has exactly one, which comes before its
    /// [`Effect::Apply`].
    Outcome(ProposalId, Outcome),
    /// The node has proof of a second history, and has stopped: it rejects all envelopes, proposals
    /// and reads. See [Rollbacks](crate#rollbacks).
    ///
    /// Serve nothing more from the state machine. Record the fork durably, and do not start from
    /// this disk again. Keep its data, which may be the only copy of committed entries.
    Forked(Fork),
    /// Something that an operator may want to know.
    Event(Event),
}

/// Data that must become durable together: all of it, or nothing. Apply the fields in their order.
///
/// Several jobs in a row may be merged into one write.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PersistJob {
    /// The number of the job. It is one higher than that of the job before.
    pub id: JobId,
    /// Store this hard state.
    pub hard_state: Option<HardState>,
    /// Record this snapshot, whose file is durable, so that the next start uses it.
    pub snapshot: Option<Snapshot>,
    /// Remove all entries, because the snapshot of this job replaces the log. The next entry
    /// follows the snapshot's last one.
    pub replaces_log: bool,
    /// Remove the entry with this index, and all after it. Unless the log is replaced, the job's
    /// first entry has this index.
    pub truncate_from: Option<Index>,
    /// Append these entries. The first one follows the last one that is left.
    pub entries: Entries,
    /// Store the entries even though the disk is full, in the space that is reserved for elections.
    /// The cluster needs them to elect a leader.
    pub use_reserve: bool,
}

/// Committed entries to apply. Each is handed out only once per boot.
/// [`StateMachineKind`](crate::StateMachineKind) says whether they are durable on this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ApplyJob {
    /// The entries, at least one. They include no-ops and memberships, so that there are no gaps.
    pub entries: Entries,
}

/// Entries that the core no longer has in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FetchJob {
    /// The id for the answer.
    pub id: FetchId,
    /// The first index to read.
    pub from: Index,
    /// The last index to read. The answer may end earlier, after at least one entry.
    pub to: Index,
    /// Stop after about this many bytes of payload, but not before the first entry.
    pub bytes_max: usize,
}

/// Identifies a [`FetchJob`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FetchId(pub u64);

/// The result of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The proposal is committed in this log entry.
    Committed(LogId),
    /// The node lost its leadership first. The proposal may still be committed, or never.
    Unknown,
}

/// Something that an operator may want to know. The driver does not have to react.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Event {
    /// The role, the term or the known leader has changed.
    RoleChanged {
        /// The current term.
        term: Term,
        /// The current role.
        role: RoleName,
        /// The leader, if the node knows one.
        leader: Option<NodeId>,
    },
    /// The leader has stepped down, because no majority answered for an election timeout (thesis
    /// §6.2).
    QuorumLost {
        /// The term that it led.
        term: Term,
    },
    /// The leader's disk holds up requests, and makes no progress.
    DiskStalled {
        /// For how long.
        ticks: u64,
        /// Whether the leader has stepped down. It continues if no other voter is better off.
        stepped_down: bool,
    },
    /// The leader has found that a member is much slower than a majority. If that is the leader
    /// itself, a leadership transfer usually follows. See
    /// [`Raft::set_delays`](crate::Raft::set_delays).
    MemberSlow {
        /// The slow member.
        node: NodeId,
        /// What it waits for.
        why: crate::Slowness,
    },
    /// A member of an [`Event::MemberSlow`] is no longer slow, or no longer answers.
    MemberNoLongerSlow {
        /// The member.
        node: NodeId,
    },
    /// A node has the id of a member, but another incarnation: it has lost its data directory, or
    /// uses a wrong one. Its votes and acknowledgements are ignored.
    PeerReplaced {
        /// The member in the membership.
        member: MemberId,
        /// The node that has sent a message.
        now: MemberId,
    },
    /// A member no longer has entries that it had acknowledged, after corruption or a rollback. The
    /// leader sends them again.
    EntriesLost {
        /// The member.
        member: MemberId,
    },
    /// The leader has proved that this node's disk has forgotten entries. The node repairs its log
    /// as after corruption, until [`Event::ClaimEnded`].
    EntriesForgotten {
        /// The new [claim](HardState::claim) of this node.
        claim: LogId,
    },
    /// A voter has not answered the [survey](crate#rollbacks) in time. If this node has forgotten
    /// entries that only this voter has, they may be lost.
    VoterSilent {
        /// The voter.
        member: MemberId,
    },
    /// The voter with the best log in the [survey](crate#rollbacks) was not elected in time. This
    /// node now helps to elect other logs too.
    BestLogAbandoned {
        /// The last entry of that log.
        last: LogId,
    },
    /// This node has received what its disk had lost, and may campaign again. The next
    /// [`PersistJob`] stores that.
    ClaimEnded {
        /// The last entry of its log.
        last: LogId,
    },
    /// A peer has contradicted the protocol. Its message was ignored.
    ProtocolViolation {
        /// The peer.
        member: MemberId,
        /// What was wrong.
        why: crate::error::Rejected,
    },
    /// The process was paused: more than two heartbeat intervals have passed at once. Only one
    /// counts towards an election.
    Paused {
        /// The length of the pause.
        elapsed_ticks: u32,
    },
    /// A membership is committed. This includes steps that the leader takes by itself: it leaves a
    /// joint membership, or promotes a learner.
    MembershipCommitted {
        /// The log entry of the membership.
        at: LogId,
    },
    /// A committed membership no longer contains this node. Reported once per boot.
    ///
    /// The node does not campaign any more, but still answers others. Its process can be stopped at
    /// any time. If it is the leader, wait for the next [`Event::RoleChanged`], because it
    /// transfers leadership first.
    ///
    /// If the node's own log contains that membership, its role is [`RoleName::Learner`] from now
    /// on. Otherwise other members have told it, and its log may still give it a vote. It then
    /// stays [`RoleName::Follower`], and asks again after a restart. In both cases,
    /// [`Status::member_role`](crate::Status::member_role) is none.
    Removed {
        /// The log entry of the membership.
        at: LogId,
    },
    /// The leader has started a leadership transfer. It refuses proposals until the transfer ends.
    TransferStarted {
        /// The target.
        to: MemberId,
    },
    /// A leadership transfer has failed.
    TransferAborted {
        /// The target.
        to: MemberId,
        /// The reason.
        why: AbortReason,
    },
}

/// Why a leadership transfer has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum AbortReason {
    /// The target did not take over within an election timeout. The leader accepts proposals again.
    TimedOut,
    /// The leader stepped down before it asked the target to start an election.
    SteppedDown,
}
