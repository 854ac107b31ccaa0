//! The status of a node, for operators and tests.

use alloc::vec::Vec;

use crate::membership::Membership;
use crate::membership::change::MemberRole;
use crate::raft::Raft;
use crate::repair;
use crate::replication::progress::{Mode, Progress};
use crate::role::{Role, RoleName};
use crate::types::{Identity, Index, LogId, MemberId, NodeId, Term};

/// The state of a node at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The identity of the node.
    pub identity: Identity,
    /// The node's current role.
    pub role: RoleName,
    /// The node's current term.
    pub term: Term,
    /// The candidate that the node has voted for in the current term.
    pub voted_for: Option<MemberId>,
    /// The leader, if the node knows one.
    pub leader: Option<NodeId>,
    /// Ticks until the node starts an election, unless it hears from a leader. None on a leader and
    /// on a node that may not campaign.
    pub election_in_ticks: Option<u32>,
    /// The first index of the log. Earlier entries are only in the snapshot.
    pub first: Index,
    /// The last entry of the log.
    pub last: LogId,
    /// The node's [claim](crate::HardState::claim), while its log lacks entries that it once had.
    pub claim: Option<LogId>,
    /// The last entry of the newest durable snapshot, or [`LogId::ZERO`] if there is no snapshot.
    pub snapshot: LogId,
    /// The last entry of the snapshot that is being taken.
    pub taking: Option<LogId>,
    /// The last entry of the snapshot that is replacing the state machine.
    pub installing: Option<LogId>,
    /// The last durable index of the log.
    pub durable: Index,
    /// The highest index that the node knows to be committed (`commitIndex`).
    pub commit: Index,
    /// The last index that the state machine has applied (`lastApplied`).
    #[doc(alias = "lastApplied")]
    pub applied: Index,
    /// The current membership, committed or not.
    pub membership: Membership,
    /// The role of this node in the membership. None if it is no member, or if another member said
    /// that it was removed ([`Event::Removed`](crate::Event::Removed)).
    pub member_role: Option<MemberRole>,
    /// The log entry of the membership.
    pub membership_at: LogId,
    /// Whether the membership is known to be committed. Until then, the leader accepts no change.
    pub membership_committed: bool,
    /// The target of a leadership transfer in progress.
    pub transfer_to: Option<NodeId>,
    /// The size of the entries in memory, in bytes.
    pub log_cache_bytes: usize,
    /// Whether the driver has reported a full disk.
    pub full: bool,
    /// The number of outgoing messages that are held until the state that they report is durable.
    pub held_messages: usize,
    /// The number of proposals without an outcome.
    pub open_proposals: usize,
    /// The number of pending reads. On the leader, this includes requests for follower reads.
    pub open_reads: usize,
    /// The replication progress of the other members. Empty unless this node is the leader.
    pub peers: Vec<PeerStatus>,
}

/// How the leader sends entries to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerState {
    /// The leader sends one `AppendEntries` request at a time, to find the last common entry.
    Probe,
    /// The leader pipelines `AppendEntries` requests, up to the limits in
    /// [`Config`](crate::Config).
    Replicate,
    /// The peer receives the snapshot that ends at this index, and no entries.
    Snapshot(Index),
}

impl PeerState {
    /// The name for operators, in lower case.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Probe => "probe",
            Self::Replicate => "replicate",
            Self::Snapshot(_) => "snapshot",
        }
    }
}

/// The replication progress of a peer, as the leader knows it.
#[doc(alias = "Progress")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerStatus {
    /// The identity of the peer.
    pub member: MemberId,
    /// The highest entry that is known to be on the peer's disk (paper fig. 2).
    #[doc(alias = "matchIndex")]
    pub match_index: Index,
    /// The next entry to send (paper fig. 2).
    #[doc(alias = "nextIndex")]
    pub next_index: Index,
    /// How the leader sends entries to the peer.
    pub state: PeerState,
    /// The number of in-flight `AppendEntries` requests. See
    /// [`Config::inflight_appends_max`](crate::Config::inflight_appends_max).
    pub inflight_appends: usize,
    /// The size of the in-flight entries, in bytes. See
    /// [`Config::inflight_bytes_max`](crate::Config::inflight_bytes_max).
    pub inflight_bytes: usize,
    /// Whether the peer has reported a full disk.
    pub full: bool,
    /// Whether the peer has reported that it is [unusable](crate::health::set_unusable).
    pub unusable: bool,
    /// Ticks since the peer's last response. None if it has not responded in this term.
    pub silent_ticks: Option<u64>,
}

impl Raft {
    fn member_role(&self) -> Option<MemberRole> {
        let me = self.me();
        let membership = self.membership();
        // Report no role after a removal, even if only other members have reported it and this log
        // does not show it yet.
        if !self.may_be_member() || !membership.contains(me) {
            return None;
        }

        let promote = membership
            .member(me.node)
            .is_some_and(|member| member.promote);
        if membership.is_voter(me) {
            Some(MemberRole::Voter)
        } else if promote {
            Some(MemberRole::Promotable)
        } else {
            Some(MemberRole::Learner)
        }
    }

    /// Returns the state of this node. This is more expensive than [`Raft::role`] and similar
    /// methods.
    #[must_use]
    pub fn status(&self) -> Status {
        let last = self.log.last();
        let leadership = match &self.role {
            Role::Leader(leadership) => Some(leadership),
            _ => None,
        };

        Status {
            identity: self.identity,
            role: self.role_name(),
            term: self.term,
            voted_for: self.voted_for,
            leader: self.leader_node(),
            election_in_ticks: (leadership.is_none() && self.may_campaign()).then(|| {
                u32::try_from(self.next_election_at().saturating_sub(self.now)).unwrap_or(u32::MAX)
            }),
            first: self.log.base().index.next(),
            last,
            claim: repair::claim(self),
            snapshot: self
                .snapshots
                .durable
                .as_ref()
                .map_or(LogId::ZERO, |snapshot| snapshot.last),
            taking: self.snapshots.being_taken(),
            installing: self.snapshots.being_installed(),
            durable: self.pending_writes.durable_index(last.index),
            commit: self.commit,
            applied: self.apply.applied,
            membership: self.membership().clone(),
            member_role: self.member_role(),
            membership_at: self.memberships.current_log_id(),
            membership_committed: self.memberships.current_log_id().index <= self.commit,
            transfer_to: leadership
                .and_then(|leadership| leadership.transfer)
                .map(|transfer| transfer.to.node),
            log_cache_bytes: self.log.cache_bytes(),
            full: self.disk_full.is_full(),
            held_messages: self.outbox.held_count(),
            open_proposals: leadership.map_or(0, |leadership| leadership.pending_proposals.len()),
            open_reads: self.forwarded_reads.count()
                + leadership.map_or(0, |leadership| leadership.reads.count()),
            peers: leadership.map_or_else(Vec::new, |leadership| {
                let peers = leadership.peers.values();
                peers.map(|peer| peer_status(peer, self.now)).collect()
            }),
        }
    }
}

fn peer_status(peer: &Progress, now: u64) -> PeerStatus {
    let (inflight_appends, inflight_bytes) = peer.in_flight();
    PeerStatus {
        member: peer.member,
        match_index: peer.match_index,
        next_index: peer.next_index,
        state: match peer.mode {
            Mode::Probe(_) => PeerState::Probe,
            Mode::Replicate => PeerState::Replicate,
            Mode::Snapshot { last, .. } => PeerState::Snapshot(last),
        },
        inflight_appends,
        inflight_bytes,
        full: peer.health.is_disk_full,
        unusable: peer.health.is_unusable == Some(true),
        silent_ticks: peer
            .has_responded
            .then(|| now.saturating_sub(peer.last_response_at)),
    }
}
