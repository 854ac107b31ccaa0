//! Exchanges nodes in a state, so that a search can skip states that differ only in node ids.
//!
//! The core only compares ids for equality, and iterates over them in order. The order decides
//! nothing once timeouts are arbitrary and messages can overtake each other. So whatever can happen
//! to a cluster can also happen to the same cluster with its nodes exchanged.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::canonical_state::read_origins_mut;
use crate::invariants::CheckedState;
use crate::message::{Envelope, Message};
use crate::raft::Raft;
use crate::read::read_index::ReadOrigin;
use crate::role::{Campaign, Role};
use crate::types::{MemberId, NodeId};

/// A permutation of members, as pairs of a member and its replacement. All other members are
/// unchanged.
#[derive(Clone, Debug)]
pub struct Permutation(pub Vec<(MemberId, MemberId)>);

impl Permutation {
    /// The member that replaces `member`.
    #[must_use]
    pub fn member(&self, member: MemberId) -> MemberId {
        let pair = self.0.iter().find(|(old, _)| *old == member);
        pair.map_or(member, |&(_, new)| new)
    }

    fn node(&self, node: NodeId) -> NodeId {
        let pair = self.0.iter().find(|(old, _)| old.node == node);
        pair.map_or(node, |(_, new)| new.node)
    }

    fn permute_keys<V>(&self, map: &mut BTreeMap<NodeId, V>) {
        let old = core::mem::take(map).into_iter();
        *map = old.map(|(node, value)| (self.node(node), value)).collect();
    }
}

#[doc(hidden)]
impl Envelope {
    /// Exchanges the sender, the receiver, and the leader that a report names.
    pub fn permute(&mut self, permutation: &Permutation) {
        self.from.member = permutation.member(self.from.member);
        self.to = permutation.member(self.to);
        if let Message::SurveyResponse { report, .. } = &mut self.message {
            report.leader = report.leader.map(|node| permutation.node(node));
        }
    }
}

#[doc(hidden)]
impl Raft {
    /// Exchanges nodes in a canonical state. The permutation must not change any membership.
    pub fn permute(&mut self, permutation: &Permutation) {
        let optional = |member: &mut Option<MemberId>| {
            *member = member.map(|member| permutation.member(member));
        };

        self.identity.member = permutation.member(self.identity.member);
        optional(&mut self.voted_for);
        optional(&mut self.pending_writes.durable_term_and_vote.1);
        for (_, (_, vote)) in &mut self.pending_writes.pending_terms_and_votes {
            optional(vote);
        }
        optional(&mut self.leader);

        permutation.permute_keys(&mut self.reported_incarnations);
        permutation.permute_keys(self.removal_reports.by_voter_mut());
        let reported = &mut self.reported_role.leader;
        *reported = reported.map(|node| permutation.node(node));

        if let Some(responders) = self.survey.responders_mut() {
            *responders = responders
                .iter()
                .map(|&node| permutation.node(node))
                .collect();
        }

        for held in &mut self.outbox.held {
            held.envelope.permute(permutation);
        }
        // The messages are sorted by their receivers, which have changed.
        self.sort_held_messages();

        match &mut self.role {
            Role::Follower => {}
            Role::PreCandidate(Campaign { votes, .. })
            | Role::Candidate(Campaign { votes, .. }) => permutation.permute_keys(votes),
            Role::Leader(leadership) => {
                for (node, mut peer) in core::mem::take(&mut leadership.peers) {
                    peer.member = permutation.member(peer.member);
                    leadership.peers.insert(permutation.node(node), peer);
                }
                permutation.permute_keys(&mut leadership.catch_up_rounds);
                for origin in read_origins_mut(&mut leadership.reads) {
                    if let ReadOrigin::Remote(requester, _) = origin {
                        *requester = permutation.member(*requester);
                    }
                }
            }
        }

        // The next check must not report the exchange as a violation.
        self.last_checked = CheckedState::of(self);
    }
}
