//! Tells nodes that they were removed from the cluster.
//!
//! The leader stops replicating to a member as soon as its removal is appended. Otherwise, a
//! removed node could read everything that is written later, if it never acknowledged its removal.
//! So the node hears no leader any more, and asks for votes.
//!
//! Every member that is asked for a vote responds with the committed membership that no longer
//! contains the candidate. What is committed stays committed, so this is true in every term. The
//! candidate then stops campaigning until a leader contacts it again.
//!
//! A wrong response must not keep a cluster without a leader. So the candidate believes it only
//! when it cannot win an election without the voters that say so:
//!
//! - It was really removed: its log lacks a committed entry, so a majority will never elect it
//!   (paper §5.4.1). The voters of that majority tell it why.
//! - A single voter is wrong, or is an impostor: the node still campaigns. If the cluster is so
//!   small that this voter is needed, the node could not lead without it anyway.
//! - A removed member lies: the node counts it as a voter only if its log lacks that removal, and
//!   then it cannot win either.
//!
//! In all cases, the node still votes for others, and the next leader corrects it.

use alloc::collections::BTreeMap;

use crate::effect::{Effect, Event};
use crate::membership::quorum::{self, Tally};
use crate::message::{Message, RequestId};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Index, LogId, MemberId, NodeId};

/// The voters that have responded that this node was removed. Empty while a leader is known,
/// because leaders send nothing to removed nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct RemovalReports {
    /// The entry of the membership that each voter has named.
    by_voter: BTreeMap<NodeId, LogId>,
}

impl RemovalReports {
    /// Forgets all reports, because this node has turned out to be a member.
    pub(crate) fn clear(&mut self) {
        self.by_voter.clear();
    }

    /// The removal reports by voter. Only the state space search uses this, to rename node ids.
    #[cfg(feature = "test-hooks")]
    pub(crate) fn by_voter_mut(&mut self) -> &mut BTreeMap<NodeId, LogId> {
        &mut self.by_voter
    }
}

/// Whether a node with this id belongs to the last committed membership or a later one, as far
/// as this node knows.
#[must_use]
pub fn may_know_as_member(raft: &Raft, node: NodeId) -> bool {
    // Fast path: the newest membership usually has the sender of a message.
    raft.membership().member(node).is_some() || raft.memberships.may_have_node(node, raft.commit)
}

impl Raft {
    /// Sends `NotAMember` to a candidate that a committed membership no longer contains.
    pub(crate) fn notify_if_removed(&mut self, from: MemberId, id: RequestId) {
        if let Some(at) = self
            .memberships
            .committed_log_id_without_member(from, self.commit)
        {
            self.send(from, Message::NotAMember { id, at }, None);
        }
    }

    /// Handles `NotAMember`: another member reports that the committed membership at `at` does not
    /// contain this node.
    pub(crate) fn on_not_a_member(&mut self, from: MemberId, at: LogId) {
        // Ignore the report if this node has a leader, has committed that index itself, or knows of
        // its removal.
        let is_news = self.leader.is_none() && at.index > self.commit && self.may_be_member();
        if !is_news || !self.membership().is_voter(from) {
            return;
        }

        self.removal_reports.by_voter.insert(from.node, at);
        // Emit the event only if the removal is certain. The reports may come from too few voters,
        // or the log may show that the node was added again.
        if !self.may_be_member() {
            self.outbox.push(Effect::Event(Event::Removed { at }));
        }

        // A removed node must not disturb the cluster with elections (thesis §4.2.3). That also
        // holds if it was added again as a learner.
        if !self.may_campaign() && !matches!(self.role, Role::Follower) {
            self.become_follower(self.term, None);
        }
    }

    /// Asks the voters whether this node is still a member. It uses a `PreVote` request, which
    /// changes nothing for them, and ignores their votes.
    pub(crate) fn ask_whether_removed(&mut self) {
        // No campaign uses this number, so granted pre-votes are ignored.
        let number = self.next_sequence_number();
        self.send_to_voters(&Message::PreVote {
            id: self.request_id(number),
            last: self.log.last(),
        });
    }

    /// Whether this node may start an election: it has lost no entries, and votes in the last
    /// committed membership or a later one.
    pub(crate) fn may_campaign(&self) -> bool {
        // Do not campaign after losing entries: this node would vote for its own log, which lacks
        // entries that it may have helped to commit.
        if self.claim.is_active() {
            return false;
        }
        let commit = self.known_commit_index();
        commit.is_some_and(|commit| self.memberships.may_campaign(self.me(), commit))
    }

    /// Whether this node belongs to the last committed membership or a later one.
    pub(crate) fn may_be_member(&self) -> bool {
        let commit = self.known_commit_index();
        commit.is_some_and(|commit| self.memberships.may_contain(self.me(), commit))
    }

    /// The highest index of this log that is known to be committed. None if the log lacks the
    /// committed entry that removed this node.
    fn known_commit_index(&self) -> Option<Index> {
        let reports = &self.removal_reports.by_voter;
        let Some(newest) = reports.values().max() else {
            return Some(self.commit);
        };

        let vote_of = |node| reports.contains_key(&node).then_some(false);
        match quorum::tally(self.membership(), vote_of) {
            // The voters have named a committed entry, so everything before it is committed too.
            Tally::Lost => self.log.contains(*newest).then_some(newest.index),
            Tally::Won | Tally::Undecided => Some(self.commit),
        }
    }
}
