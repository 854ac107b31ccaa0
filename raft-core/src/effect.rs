//! Effects: the I/O tasks and events that the core hands to its driver.

use crate::extensions::rollback::fork::Fork;
use crate::log::entries::Entries;
use crate::message::Envelope;
use crate::role::RoleName;
use crate::snapshot::Snapshot;
use crate::types::{Boot, HardState, Index, JobId, LogId, MemberId, NodeId, Term};

/// Identifies a proposal by its log entry.
///
/// Keep the client of a command under [`entry`](Self::entry). Reply when [`Effect::Apply`] has the
/// entry with that id, or at the proposal's [`Effect::Outcome`].
///
/// A membership change may need a second entry. It is complete only at its [`Effect::Outcome`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId {
    /// The entry that the leader has appended. No other proposal gets the same index and term.
    pub entry: LogId,
}

/// Identifies the proposals of a batch. Their entries are consecutive.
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
        let LogId { index, term } = self.first.entry;
        (0..self.count).map(move |offset| {
            let index = index.plus(offset);
            ProposalId {
                entry: LogId { index, term },
            }
        })
    }
}

/// Identifies a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId {
    /// The boot number of the node that accepted the read.
    pub boot: Boot,
    /// A number that is unique until the node restarts.
    pub number: u64,
}

/// A task for the driver, the code that does the I/O for a [`Raft`](crate::Raft) node.
///
/// For some effects, the driver must report completion with the effect's id. The enum is
/// exhaustive, so the compiler tells drivers about new effects.
#[doc(alias = "Ready")]
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[must_use = "the node stops working if effects are dropped"]
pub enum Effect {
    /// Send this envelope. It may be lost, duplicated or delivered out of order.
    ///
    /// The receiver may not be in this node's membership. See [rules for the
    /// driver](crate#rules-for-the-driver).
    Send(Envelope),
    /// Write this job atomically and fsync it. Then call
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
    /// [`Message::InstallSnapshot`](crate::Message::InstallSnapshot).
    ///
    /// With [snapshots on demand](crate#snapshots-on-demand), send the state after the last
    /// [`Effect::Apply`] and before the next one instead.
    SendSnapshot(Envelope),
    /// Replace the state machine with this snapshot, which was received from the leader. Then call
    /// [`Raft::snapshot_installed`](crate::Raft::snapshot_installed).
    ///
    /// Finish every earlier [`Effect::Apply`] first. Until you report completion, no entry is
    /// applied and no read becomes ready. Open the file at once, because a newer snapshot may
    /// replace it.
    InstallSnapshot(Snapshot),
    /// Compact the log up to this entry, which a durable snapshot covers. The driver may remove
    /// all, some or none of these entries, at any time.
    CompactLog {
        /// The last entry that may be removed.
        up_to: LogId,
    },
    /// Serve this read from the state machine. The result is linearizable (thesis §6.4).
    ReadReady(ReadId),
    /// This read has failed. The client should retry it on the current leader.
    ReadFailed(ReadId),
    /// The outcome of a proposal. Each proposal gets exactly one.
    ///
    /// A committed command gets it after the [`Effect::Apply`] that has its
    /// [entry](ProposalId::entry). That job may contain later commands too.
    Outcome(ProposalId, Outcome),
    /// The node has proof of split brain (two different committed histories) and has stopped. It
    /// rejects all envelopes, proposals and reads. See [Rollbacks](crate#rollbacks).
    ///
    /// Serve nothing more from the state machine. Record the fork durably, and do not start from
    /// this disk again. Keep its data, which may be the only copy of committed entries.
    Forked(Fork),
    /// An informational event, which the driver may log or ignore.
    Event(Event),
}

/// One atomic write to stable storage. Carry out the fields in the order of their declaration.
///
/// Several jobs in a row may be merged into one write.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PersistJob {
    /// The sequence number of the job, which is one higher than the previous job's.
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
    /// Append these entries. They directly follow what remains of the log after any truncation.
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

/// A request to read log entries that the core no longer has in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FetchJob {
    /// The id to pass to [`Raft::fetched`](crate::Raft::fetched).
    pub id: FetchId,
    /// The first index to read.
    pub from: Index,
    /// The last index to read. The driver may stop earlier, after at least one entry.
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
    /// The proposal is committed in this log entry. For a membership change, that is the entry of
    /// the final membership.
    Committed(LogId),
    /// The node lost its leadership before it could commit the proposal, and a later leader may or
    /// may not commit it. Or the node has since received a snapshot, which skips the entry.
    Unknown,
}

/// An informational event for logs and metrics. The driver does not have to react.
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
    /// This node has rejected a vote or a pre-vote. A candidate repeats its request in each
    /// election timeout, so log each reason only once.
    VoteRejected {
        /// The node that has requested the vote.
        candidate: MemberId,
        /// The first voting rule that the request has failed.
        reason: crate::VoteRejection,
    },
    /// The leader has stepped down, because no quorum responded for an election timeout
    /// (`CheckQuorum`, thesis §6.2).
    #[doc(alias = "CheckQuorum")]
    QuorumLost {
        /// The term in which this node was the leader.
        term: Term,
    },
    /// The leader has stepped down, because a quorum responded to its heartbeats, but did not
    /// receive its entries. See
    /// [`health::bulk_connection_lost`](crate::health::bulk_connection_lost).
    ReplicationStalled {
        /// The term in which this node was the leader.
        term: Term,
    },
    /// The leader's disk has stalled: it blocks requests, and makes no progress.
    DiskStalled {
        /// The duration of the stall, in ticks.
        ticks: u64,
        /// Whether the leader has stepped down. It remains the leader if no healthier voter can
        /// take over.
        stepped_down: bool,
    },
    /// The leader has found that a member is much slower than a quorum of the voters. If that
    /// member is the leader itself, a leadership transfer usually follows. See
    /// [`health::set_delays`](crate::health::set_delays).
    MemberSlow {
        /// The slow member.
        node: NodeId,
        /// Whether the member's CPU or its disk is the cause.
        why: crate::health::Slowness,
    },
    /// A member that [`Event::MemberSlow`] reported is no longer slow, or no longer responds.
    MemberNoLongerSlow {
        /// The member.
        node: NodeId,
    },
    /// A node has the id of a member, but another incarnation: it has lost its data directory, or
    /// uses a wrong one. Its votes and acknowledgements are ignored.
    PeerReplaced {
        /// The member, with the incarnation that the membership lists.
        member: MemberId,
        /// The sender, with the incarnation that it has now.
        now: MemberId,
    },
    /// A member no longer has entries that it had acknowledged, after corruption or a rollback. The
    /// leader sends them again.
    EntriesLost {
        /// The member.
        member: MemberId,
    },
    /// The leader's response proves that this node's disk has lost entries that it had
    /// acknowledged. The node repairs its log as it would after corruption, and then reports
    /// [`Event::ClaimEnded`].
    EntriesForgotten {
        /// The new [claim](HardState::claim) of this node.
        claim: LogId,
    },
    /// A voter has not responded to the [survey](crate#rollbacks) in time. If this node has
    /// forgotten entries that only this voter has, they may be lost.
    VoterSilent {
        /// The voter that has not responded.
        member: MemberId,
    },
    /// The voter with the most up-to-date log in the [survey](crate#rollbacks) was not elected in
    /// time. This node may now also vote for candidates with older logs.
    BestLogAbandoned {
        /// The last entry of the most up-to-date log.
        last: LogId,
    },
    /// This node has recovered the entries that its disk had lost, and may campaign again. The next
    /// [`PersistJob`] clears the stored [claim](HardState::claim).
    ClaimEnded {
        /// The last entry of the repaired log.
        last: LogId,
    },
    /// A peer has violated the protocol. Its message was ignored.
    ProtocolViolation {
        /// The peer that has sent the message.
        member: MemberId,
        /// Why the message was rejected.
        why: crate::error::Rejected,
    },
    /// The process was paused: a single tick reported more than two heartbeat intervals. Only one
    /// interval counts towards the election timeout.
    Paused {
        /// The length of the pause.
        elapsed_ticks: u32,
    },
    /// A membership is committed. This includes the changes that the leader makes automatically:
    /// leaving joint consensus, and promoting a learner.
    MembershipCommitted {
        /// The log entry of the membership.
        at: LogId,
    },
    /// A committed membership no longer contains this node. Reported once per boot.
    ///
    /// The node does not campaign any more, but still responds to requests. Its process can be
    /// stopped at any time. If it is the leader, wait for the next [`Event::RoleChanged`], because
    /// it transfers leadership first.
    ///
    /// If the node's own log contains that membership, its role is [`RoleName::Learner`] from now
    /// on. Otherwise it has learned of its removal from other members, and its log may still list
    /// it as a voter. It then stays a [`RoleName::Follower`], and asks them again after a restart.
    /// In both cases, [`Status::member_role`](crate::Status::member_role) is `None`.
    Removed {
        /// The log entry of the membership.
        at: LogId,
    },
    /// The leader has started a leadership transfer. It rejects proposals until the transfer ends.
    TransferStarted {
        /// The target of the transfer.
        to: MemberId,
    },
    /// A leadership transfer has failed.
    TransferAborted {
        /// The target of the transfer.
        to: MemberId,
        /// Why the transfer has failed.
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
