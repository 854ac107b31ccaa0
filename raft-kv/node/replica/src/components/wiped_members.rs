//! Keeps track of members that came back with a new data directory, and so have lost their data.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::{Incarnation, MemberId, NodeId};

use super::local_node::ClusterPhase;
use super::{LocalNode, Outbox};
use crate::unstarted_members::UNSTARTED;
use crate::{ContactedNode, Notice};

/// The members that have come back with a new data directory.
#[derive(Debug, Default)]
pub(crate) struct WipedMembers {
    /// The new incarnation of each wiped member. Such a node makes contact many times a second, but
    /// is reported only once.
    new_incarnations: BTreeMap<NodeId, Incarnation>,
    /// The wiped members whose old incarnation has responded since. Two processes then run with the
    /// same node id.
    duplicate_ids: BTreeSet<NodeId>,
}

impl WipedMembers {
    /// The new incarnations that the leader may add in place of the members with their ids. If
    /// readmission is enabled, only connected nodes count, because a report may have been missed,
    /// or be outdated.
    pub(crate) fn readmission_candidates(
        &self,
        connections: &[ContactedNode],
        local: &LocalNode,
    ) -> Vec<MemberId> {
        if local.config.readmit_after_ticks.is_none() {
            return self.list(local).collect();
        }

        let connected = connections.iter().map(|node| node.member);
        connected
            .filter(|peer| {
                wiped_member(*peer, local).is_some_and(|old| old.incarnation != UNSTARTED)
            })
            .collect()
    }

    /// The new incarnations of the members whose data directory differs from the one in the
    /// membership.
    pub(crate) fn list(&self, local: &LocalNode) -> impl Iterator<Item = MemberId> {
        let known = |node| {
            let member = local.raft()?.membership().member(node)?;
            Some(member.incarnation).filter(|known| *known != UNSTARTED)
        };
        self.new_incarnations
            .iter()
            .filter(move |(node, current)| known(**node).is_some_and(|known| known != **current))
            // A second node with the id of a running member is a duplicate, not a wiped member.
            .filter(|(node, _)| !self.duplicate_ids.contains(node))
            .map(|(node, current)| MemberId {
                node: *node,
                incarnation: *current,
            })
    }

    /// Records that `current` has a member's node id, but another data directory. Returns whether
    /// this incarnation is new.
    pub(crate) fn on_wiped(&mut self, current: MemberId) -> bool {
        self.duplicate_ids.remove(&current.node);
        self.new_incarnations
            .insert(current.node, current.incarnation)
            != Some(current.incarnation)
    }

    /// Handles a message from a member, which proves that the member has not lost its data. Another
    /// incarnation with its id is then a duplicate node.
    pub(crate) fn on_message_from(&mut self, from: MemberId, local: &LocalNode) {
        let wiped = self.new_incarnations.get(&from.node);
        if wiped.is_some_and(|current| *current != from.incarnation)
            && let Some(raft) = local.raft()
            && raft.membership().contains(from)
        {
            self.duplicate_ids.insert(from.node);
        }
    }

    /// Whether `current` is already recorded as the new incarnation of a wiped member.
    pub(crate) fn is_known_as_wiped(&self, current: MemberId) -> bool {
        self.new_incarnations.get(&current.node) == Some(&current.incarnation)
    }

    /// Emits a notice, once, if `current` is a member with a new data directory.
    pub(crate) fn report_if_wiped(
        &mut self,
        current: MemberId,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        if let Some(member) = wiped_member(current, local)
            && self.on_wiped(current)
        {
            out.notify(Notice::MemberWiped {
                member,
                now: current,
            });
        }
    }
}

/// The member that has the node id of `current`, but another data directory. `None` if there is no
/// such member, or if this node's own membership is not durable yet.
pub(crate) fn wiped_member(current: MemberId, local: &LocalNode) -> Option<MemberId> {
    let ClusterPhase::Formed(member) = &local.phase else {
        return None;
    };

    let MemberId { node, .. } = current;
    let incarnation = member.core.membership().member(node)?.incarnation;
    let is_wiped = ![current.incarnation, UNSTARTED].contains(&incarnation);
    (member.is_durable && is_wiped).then_some(MemberId { node, incarnation })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::testing::{Actions, member, node, take_notices};

    const WIPED: MemberId = MemberId {
        node: NodeId(2),
        incarnation: Incarnation(99),
    };

    #[test]
    fn member_with_a_new_data_directory_is_reported_once() {
        let local = node(1);
        let mut wiped = WipedMembers::default();
        let mut out = Actions::new();

        for current in [member(2), member(9), WIPED, WIPED] {
            wiped.report_if_wiped(current, &local, &mut out);
        }
        assert_eq!(
            take_notices(&mut out),
            [Notice::MemberWiped {
                member: member(2),
                now: WIPED
            }]
        );
        assert!(wiped.list(&local).eq([WIPED]));
    }

    #[test]
    fn member_whose_old_incarnation_still_responds_is_not_listed_as_wiped() {
        let local = node(1);
        let mut wiped = WipedMembers::default();

        wiped.on_wiped(WIPED);
        wiped.on_message_from(member(2), &local);
        assert_eq!(wiped.list(&local).next(), None);
    }
}
