//! The members of a cluster, and which of them vote.
//!
//! Every membership is checked when it is created, wherever it comes from. A joint configuration
//! contains everything that is needed to leave it.
//!
//! - This file: `Membership`, which the paper calls the configuration (§6).
//! - `quorum.rs`: counts majorities, also during joint consensus.
//! - `log.rs`: the memberships in the log, and which of them is in force (thesis §4.1).
//! - `change.rs`: membership changes by joint consensus (paper §6).
//! - `promotion.rs`: promotes learners that have caught up (thesis §4.2.1).
//! - `removed_members.rs`: tells nodes that they were removed.

pub(crate) mod change;
pub(crate) mod log;
pub(crate) mod promotion;
pub(crate) mod quorum;
pub(crate) mod removed_members;

use alloc::sync::Arc;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;

use crate::types::{Incarnation, MemberId, NodeId};
use crate::util::small_map::SmallMap;

/// The attributes of a member. A [`Membership`] stores them under the member's node id.
#[derive(Clone, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Member {
    /// Identifies the member's data directory.
    pub incarnation: Incarnation,
    /// Data for the driver, such as an address. The core ignores it. At most
    /// [`Membership::CONTEXT_BYTES_MAX`] bytes.
    ///
    /// A node may have to respond to nodes that are not in its membership. See [rules for the
    /// driver](crate#rules-for-the-driver).
    pub context: Bytes,
    /// Voters with a higher priority are preferred as leaders. The default is 0.
    ///
    /// A voter with a lower priority waits longer before it starts an election, and is a worse
    /// target for leadership transfers. But any voter with an up-to-date log can win. The priority
    /// is part of the membership, so that all nodes compare the same values.
    pub priority: u8,
    /// Whether the leader promotes this learner to a voter when it has caught up (thesis §4.2.1).
    pub promote: bool,
}

impl Member {
    /// A member with priority 0 that is not promoted.
    #[must_use]
    pub const fn new(incarnation: Incarnation, context: Bytes) -> Self {
        Self {
            incarnation,
            context,
            priority: 0,
            promote: false,
        }
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{:x}", self.incarnation.0)
    }
}

/// A cluster configuration: the voters and learners (paper §6).
///
/// A joint configuration is the transition between two sets of voters. During this joint consensus,
/// every decision needs a majority of both sets.
///
/// Cloning is cheap, because clones share their data.
#[doc(alias = "configuration", alias = "ConfState")]
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Membership(Arc<MembershipData>);

/// The content of a [`Membership`], which its clones share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct MembershipData {
    members: SmallMap<NodeId, Member>,
    voters: Vec<NodeId>,
    outgoing: Vec<NodeId>,
    demoted: Vec<NodeId>,
    replaced: Vec<MemberId>,
    removed: Vec<NodeId>,
    /// The highest priority of a member.
    priority_max: u8,
}

/// The parts of a [`Membership`], for encoding and decoding.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct MembershipParts {
    /// All members. Each node id may occur once.
    pub members: Vec<(NodeId, Member)>,
    /// The voters, or the new voters during joint consensus. See [`Membership::voters`].
    pub voters: Vec<NodeId>,
    /// The old voters during joint consensus. See [`Membership::outgoing`].
    pub outgoing: Vec<NodeId>,
    /// The old voters that become learners after joint consensus. See [`Membership::demoted`].
    pub demoted: Vec<NodeId>,
    /// The old voters whose node id belongs to a new incarnation. See [`Membership::replaced`].
    pub replaced: Vec<MemberId>,
    /// The most recently removed nodes. See [`Membership::removed`].
    pub removed: Vec<NodeId>,
}

/// Why a membership is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MembershipError {
    /// The membership has no voter, so it could never decide anything.
    NoVoter,
    /// A node id is 0, or occurs twice.
    BadNode(NodeId),
    /// This voter is not a member.
    UnknownVoter(NodeId),
    /// The membership has more than [`Membership::MEMBERS_MAX`] members.
    TooMany(usize),
    /// The context of this member has more than [`Membership::CONTEXT_BYTES_MAX`] bytes.
    ContextTooLong(NodeId),
    /// The data for this node is contradictory. For example, it is a voter and waits for its
    /// promotion.
    Contradiction(NodeId),
}

impl fmt::Display for MembershipError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoVoter => f.write_str("a membership needs at least one voter"),
            Self::BadNode(node) => {
                write!(f, "node id {node} is 0 or appears twice in the membership")
            }
            Self::UnknownVoter(node) => write!(f, "voter {node} is not a member"),
            Self::TooMany(count) => {
                write!(
                    f,
                    "{count} members; at most {} are supported",
                    Membership::MEMBERS_MAX
                )
            }
            Self::ContextTooLong(node) => {
                write!(
                    f,
                    "node {node}'s context is over {} bytes",
                    Membership::CONTEXT_BYTES_MAX
                )
            }
            Self::Contradiction(node) => {
                write!(f, "the membership has invalid data for node {node}")
            }
        }
    }
}

impl core::error::Error for MembershipError {}

impl Membership {
    /// The maximum number of members, including learners.
    pub const MEMBERS_MAX: usize = 64;
    /// The number of removed nodes that a membership remembers.
    pub const REMOVED_MAX: usize = 64;
    /// The maximum size of a member's context, in bytes.
    pub const CONTEXT_BYTES_MAX: usize = 1024;

    /// The empty membership of a joining node that has not received one yet.
    pub(crate) fn empty() -> Self {
        Self(Arc::default())
    }

    /// A membership in which every member votes.
    ///
    /// # Errors
    /// If there are no members or too many, or if a node id is 0 or occurs twice.
    pub fn of_voters(
        members: impl IntoIterator<Item = (MemberId, Bytes)>,
    ) -> Result<Self, MembershipError> {
        let members: Vec<(NodeId, Member)> = members
            .into_iter()
            .map(|(id, context)| (id.node, Member::new(id.incarnation, context)))
            .collect();
        Self::from_parts(MembershipParts {
            voters: members.iter().map(|&(node, _)| node).collect(),
            members,
            ..MembershipParts::default()
        })
    }

    /// Creates a membership from its parts.
    ///
    /// # Errors
    /// If the parts are invalid, see [`MembershipError`].
    pub fn from_parts(parts: MembershipParts) -> Result<Self, MembershipError> {
        // Limit the number of members, because the quorum calculation uses arrays of a fixed size.
        if parts.members.len() > Self::MEMBERS_MAX {
            return Err(MembershipError::TooMany(parts.members.len()));
        }

        let mut members = SmallMap::default();
        for (node, member) in parts.members {
            if member.context.len() > Self::CONTEXT_BYTES_MAX {
                return Err(MembershipError::ContextTooLong(node));
            }
            // Reject duplicate node ids, and id 0, which stands for "no node" elsewhere.
            if node == NodeId::ZERO || members.insert(node, member).is_some() {
                return Err(MembershipError::BadNode(node));
            }
        }

        // Without voters, nothing could be committed, not even a better membership.
        if parts.voters.is_empty() {
            return Err(MembershipError::NoVoter);
        }

        let mut data = MembershipData {
            priority_max: priority_max(&members),
            members,
            voters: parts.voters,
            outgoing: parts.outgoing,
            demoted: parts.demoted,
            replaced: parts.replaced,
            removed: parts.removed,
        };

        // Sort the lists, so that memberships with the same content are equal.
        data.replaced.sort_unstable();
        data.voters.sort_unstable();
        data.outgoing.sort_unstable();
        data.demoted.sort_unstable();
        let replaced: Vec<NodeId> = data.replaced.iter().map(|id| id.node).collect();

        let membership = Self(Arc::new(data));
        membership.check_node_list(&replaced)?;
        for list in [
            membership.voters(),
            membership.outgoing(),
            membership.demoted(),
        ] {
            membership.check_node_list(list)?;
        }

        membership.check_roles()?;
        membership.check_removed()?;
        Ok(membership)
    }

    /// The parts from which [`Membership::from_parts`] creates this membership again.
    #[must_use]
    pub fn to_parts(&self) -> MembershipParts {
        let data = &self.0;
        MembershipParts {
            members: data.members.clone().into_iter().collect(),
            voters: data.voters.clone(),
            outgoing: data.outgoing.clone(),
            demoted: data.demoted.clone(),
            replaced: data.replaced.clone(),
            removed: data.removed.clone(),
        }
    }

    /// Checks that a sorted list contains only members, each once.
    fn check_node_list(&self, list: &[NodeId]) -> Result<(), MembershipError> {
        // A node that occurs twice would count twice in a majority.
        if let Some(pair) = list.windows(2).find(|pair| pair.first() == pair.last()) {
            return Err(MembershipError::BadNode(
                pair.first().copied().unwrap_or_default(),
            ));
        }

        match list.iter().find(|node| !self.0.members.contains_key(node)) {
            Some(&node) => Err(MembershipError::UnknownVoter(node)),
            None => Ok(()),
        }
    }

    /// Checks that the lists do not contradict each other.
    fn check_roles(&self) -> Result<(), MembershipError> {
        let data = &self.0;

        let is_promotable = |node: NodeId| self.member(node).is_some_and(|member| member.promote);
        if let Some(&node) = data.voters.iter().find(|&&node| is_promotable(node)) {
            return Err(MembershipError::Contradiction(node));
        }

        // Only a voter that is leaving the voters can become a learner.
        for node in &data.demoted {
            if data.voters.contains(node) || !data.outgoing.contains(node) {
                return Err(MembershipError::Contradiction(*node));
            }
        }

        // Check that the node id of each voter in `replaced` now belongs to another incarnation.
        for &id in &data.replaced {
            if self.contains(id) || data.outgoing.contains(&id.node) {
                return Err(MembershipError::Contradiction(id.node));
            }
        }

        Ok(())
    }

    /// Checks that the removed nodes are not members.
    fn check_removed(&self) -> Result<(), MembershipError> {
        let removed = self.removed();
        if removed.len() > Self::REMOVED_MAX {
            return Err(MembershipError::TooMany(removed.len()));
        }

        match removed.iter().find(|node| self.member(**node).is_some()) {
            Some(&node) => Err(MembershipError::Contradiction(node)),
            None => Ok(()),
        }
    }

    /// All members with their contexts, including learners, in the order of their node ids.
    pub fn members(&self) -> impl Iterator<Item = (MemberId, &Bytes)> {
        self.0.members.iter().map(|(&node, member)| {
            let id = MemberId {
                node,
                incarnation: member.incarnation,
            };
            (id, &member.context)
        })
    }

    /// The member with this node id.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.0.members.get(&node)
    }

    /// Whether `id` is a member, in the same incarnation.
    #[must_use]
    pub fn contains(&self, id: MemberId) -> bool {
        self.member(id.node)
            .is_some_and(|member| member.incarnation == id.incarnation)
    }

    /// Whether `id` is a voter. During joint consensus, this includes both old and new voters.
    #[must_use]
    pub fn is_voter(&self, id: MemberId) -> bool {
        self.contains(id)
            && (self.0.voters.contains(&id.node) || self.0.outgoing.contains(&id.node))
    }

    /// Whether this member needs no other vote to win an election.
    #[must_use]
    pub fn is_only_voter(&self, id: MemberId) -> bool {
        // This runs for every message, so the cheap checks come first.
        self.0.voters.len() == 1 && self.0.outgoing.is_empty() && self.is_voter(id)
    }

    /// The voters in ascending order. During joint consensus, these are the new voters.
    #[must_use]
    pub fn voters(&self) -> &[NodeId] {
        &self.0.voters
    }

    /// The old voters during joint consensus, except for [`Membership::replaced`]. Empty at other
    /// times.
    #[must_use]
    pub fn outgoing(&self) -> &[NodeId] {
        &self.0.outgoing
    }

    /// The old voters that become learners. The other old voters become new voters, or leave the
    /// cluster.
    #[must_use]
    pub fn demoted(&self) -> &[NodeId] {
        &self.0.demoted
    }

    /// The old voters whose node id already belongs to a new incarnation. They count as voters that
    /// never respond, because nobody knows what was on their lost disks.
    #[must_use]
    pub fn replaced(&self) -> &[MemberId] {
        &self.0.replaced
    }

    /// The most recently removed nodes that were not added again, in the order of their removal.
    ///
    /// The core ignores this list. It lets a driver reject a removed node even if the driver does
    /// not know the newest members.
    #[must_use]
    pub fn removed(&self) -> &[NodeId] {
        &self.0.removed
    }

    /// Whether this is a joint configuration, in which decisions need a majority of both the old
    /// and the new voters (joint consensus, paper §6).
    #[doc(alias = "joint_consensus")]
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.0.outgoing.is_empty() || !self.0.replaced.is_empty()
    }

    /// The members that do not vote, in ascending order.
    pub fn learners(&self) -> impl Iterator<Item = NodeId> {
        let votes = |node: &NodeId| self.0.voters.contains(node) || self.0.outgoing.contains(node);
        self.0
            .members
            .keys()
            .copied()
            .filter(move |node| !votes(node))
    }

    pub(crate) fn member_map(&self) -> &SmallMap<NodeId, Member> {
        &self.0.members
    }

    /// The voters with their incarnations. In a joint configuration, the new ones.
    pub(crate) fn voter_ids(&self) -> impl Iterator<Item = MemberId> {
        self.members()
            .map(|(id, _)| id)
            .filter(|id| self.0.voters.contains(&id.node))
    }

    /// The joint configuration that leads from this one to `target` (Cold,new in the paper).
    pub(crate) fn joint_with(&self, target: Self) -> Result<Self, MembershipError> {
        // With the same voters, any two majorities overlap. A direct change is safe.
        if self.voter_ids().eq(target.voter_ids()) {
            return Ok(target);
        }

        let mut parts = MembershipParts {
            members: target.0.members.clone().into_iter().collect(),
            voters: target.0.voters.clone(),
            ..MembershipParts::default()
        };

        for id in self.voter_ids() {
            // A voter that is removed stays a member until the joint configuration ends.
            let Some(member) = target.member(id.node) else {
                if let Some(member) = self.member(id.node) {
                    parts.members.push((id.node, member.clone()));
                }
                parts.outgoing.push(id.node);
                continue;
            };

            if member.incarnation != id.incarnation {
                // Keep counting the old incarnation among the old voters, because its lost disk may
                // have been part of earlier majorities.
                parts.replaced.push(id);
                continue;
            }

            parts.outgoing.push(id.node);
            // This voter stays in the cluster as a learner.
            if !target.voters().contains(&id.node) {
                parts.demoted.push(id.node);
            }
        }

        // Do not list outgoing voters as removed yet. That happens when the joint configuration
        // ends.
        let stays = |node: &&NodeId| !parts.outgoing.contains(*node);
        parts.removed = target.removed().iter().filter(stays).copied().collect();
        Self::from_parts(parts)
    }

    /// The membership that follows this joint configuration (Cnew in the paper).
    pub(crate) fn leave_joint(&self) -> Self {
        // Old voters leave, unless they vote in the new configuration or become learners.
        let leaves = |node: &NodeId| {
            self.0.outgoing.contains(node)
                && !self.0.voters.contains(node)
                && !self.0.demoted.contains(node)
        };

        // Removed voters were members only to complete the joint configuration.
        let mut members = self.0.members.clone();
        members.retain(|node, _| !leaves(node));

        let mut removed = self.0.removed.clone();
        removed.extend(self.0.members.keys().filter(|node| leaves(node)));
        limit_removed_nodes(&mut removed);

        Self(Arc::new(MembershipData {
            priority_max: priority_max(&members),
            members,
            removed,
            voters: self.0.voters.clone(),
            ..MembershipData::default()
        }))
    }

    /// Whether any member has a [priority](Member::priority) above 0.
    #[must_use]
    pub fn has_priorities(&self) -> bool {
        self.0.priority_max > 0
    }

    /// The priority of a node, or 0 if it is no member.
    pub(crate) fn priority(&self, node: NodeId) -> u8 {
        self.member(node).map_or(0, |member| member.priority)
    }

    /// The approximate size in bytes, for flow control.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.0
            .members
            .values()
            .map(|member| member.context.len() + 26)
            .sum::<usize>()
            + 8 * (self.0.voters.len() + self.0.outgoing.len() + self.0.demoted.len())
            + 8 * self.0.removed.len()
            + 16 * self.0.replaced.len()
    }
}

/// Drops the oldest removed nodes beyond [`Membership::REMOVED_MAX`].
pub(crate) fn limit_removed_nodes(removed: &mut Vec<NodeId>) {
    removed.drain(..removed.len().saturating_sub(Membership::REMOVED_MAX));
}

fn priority_max(members: &SmallMap<NodeId, Member>) -> u8 {
    members
        .values()
        .fold(0, |max, member| max.max(member.priority))
}
