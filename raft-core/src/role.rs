//! The role of a node, with the data that only this role needs.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};

use crate::effect::ProposalId;
use crate::election::transfer::Transfer;
use crate::extensions::health::slow_members::SlowMembers;
use crate::membership::change::PendingChange;
use crate::membership::promotion::CatchUpRound;
use crate::read::read_index::LeaderReads;
use crate::replication::progress::Progress;
use crate::types::{Index, JobId, NodeId};
use crate::util::small_map::SmallMap;

/// The role of a node, which the paper calls the server state (figure 4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RoleName {
    /// A voter that follows the leader, or waits for one.
    Follower,
    /// A non-voting member, which receives the log but does not count towards a quorum.
    Learner,
    /// A voter in the `PreVote` phase, which asks whether it could win an election (thesis §9.6).
    PreCandidate,
    /// A voter that asks for votes.
    Candidate,
    /// The leader.
    Leader,
}

impl RoleName {
    /// The name for operators, in lower case.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Follower => "follower",
            Self::Learner => "learner",
            Self::PreCandidate => "pre-candidate",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
        }
    }
}

/// The server state (paper fig. 4), with the volatile state that only this role has.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Role {
    /// Follows a leader or waits for one, as a voter or a learner.
    Follower,
    PreCandidate(Campaign),
    Candidate(Campaign),
    Leader(Box<Leadership>),
}

/// A candidate's round of `PreVote` or `RequestVote` requests.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Campaign {
    /// The request number of this campaign, which the responses echo.
    pub(crate) request_number: u64,
    /// Whether each node has granted its vote.
    pub(crate) votes: BTreeMap<NodeId, bool>,
    /// The pending write with the candidate's vote for itself. `None` for a pre-vote, and once the
    /// vote is durable.
    pub(crate) own_vote_job: Option<JobId>,
}

/// The volatile state on a leader (paper fig. 2), which lasts for one term.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Leadership {
    /// The replication progress of the other members, with `nextIndex[]` and `matchIndex[]` (paper
    /// fig. 2).
    pub(crate) peers: SmallMap<NodeId, Progress>,
    /// The index of the no-op of this term. When it is committed, the leader knows that all earlier
    /// entries are too (paper §5.4.2, §8).
    pub(crate) term_start: Index,
    /// The tick at which the next heartbeat is due.
    pub(crate) next_heartbeat_at: u64,
    /// The proposals that are not committed yet, in log order.
    pub(crate) pending_proposals: VecDeque<PendingProposal>,
    /// The total size of the uncommitted proposals.
    pub(crate) pending_proposal_bytes: usize,
    pub(crate) reads: LeaderReads,
    /// The membership change that is not complete yet.
    pub(crate) pending_change: Option<PendingChange>,
    /// The current catch-up round of each learner that is to be promoted (thesis §4.2.1).
    pub(crate) catch_up_rounds: BTreeMap<NodeId, CatchUpRound>,
    pub(crate) transfer: Option<Transfer>,
    pub(crate) slow_members: SlowMembers,
}

/// A proposal that is not committed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingProposal {
    pub(crate) id: ProposalId,
    pub(crate) bytes: usize,
    /// The tick at which the leader accepted it.
    pub(crate) proposed_at: u64,
}
