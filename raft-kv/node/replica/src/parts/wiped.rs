//! Keeps track of members that came back with a new data directory, and so have lost their data.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::{Incarnation, MemberId, NodeId};

use super::local_node::Phase;
use super::{LocalNode, Outbox};
use crate::Notice;
use crate::unstarted::UNSTARTED;

#[derive(Debug, Default)]
pub(crate) struct WipedMembers {
    /// The incarnation of the new data directory of each. Such a node asks many times a second, but
    /// is reported only once.
    new_data_directories: BTreeMap<NodeId, Incarnation>,
    /// Members in `new_data_directories` that have answered with their old data directory since. So
    /// two nodes run with the same id.
    duplicate_ids: BTreeSet<NodeId>,
    /// The nodes that this node is connected to now.
    connected: Vec<MemberId>,
}

impl WipedMembers {
    pub(crate) fn set_connected(&mut self, connected: Vec<MemberId>) {
        self.connected = connected;
    }

    /// The nodes that the leader may add in place of the member with their id. For readmissions,
    /// only what runs now counts, because a report may have been missed, or be outdated.
    pub(crate) fn candidates(&self, local: &LocalNode) -> Vec<MemberId> {
        if local.config.readmit_after_ticks.is_none() {
            return self.list(local).collect();
        }

        let connected = self.connected.iter().copied();
        connected
            .filter(|it| wiped_member(*it, local).is_some_and(|old| old.incarnation != UNSTARTED))
            .collect()
    }

    /// Members that came back with another data directory than the membership has, as they are now.
    pub(crate) fn list(&self, local: &LocalNode) -> impl Iterator<Item = MemberId> {
        let known = |node| {
            let member = local.raft()?.membership().member(node)?;
            Some(member.incarnation).filter(|known| *known != UNSTARTED)
        };
        self.new_data_directories
            .iter()
            .filter(move |(node, now)| known(**node).is_some_and(|known| known != **now))
            // A second node with the id of a running member is another problem.
            .filter(|(node, _)| !self.duplicate_ids.contains(node))
            .map(|(node, now)| MemberId {
                node: *node,
                incarnation: *now,
            })
    }

    /// `now` has the id of a member, but another data directory. Returns whether that is new.
    pub(crate) fn on_wiped(&mut self, now: MemberId) -> bool {
        self.duplicate_ids.remove(&now.node);
        self.new_data_directories.insert(now.node, now.incarnation) != Some(now.incarnation)
    }

    /// A member that was heard has not lost its data. If a node with its id and another data
    /// directory was seen, that is a second node.
    pub(crate) fn on_heard(&mut self, from: MemberId, local: &LocalNode) {
        let wiped = self.new_data_directories.get(&from.node);
        if wiped.is_some_and(|now| *now != from.incarnation)
            && let Some(raft) = local.raft()
            && raft.membership().contains(from)
        {
            self.duplicate_ids.insert(from.node);
        }
    }

    /// Whether this data directory was seen before.
    pub(crate) fn knows(&self, now: MemberId) -> bool {
        self.new_data_directories.get(&now.node) == Some(&now.incarnation)
    }

    /// Reports a node if it is a member with a new data directory.
    pub(crate) fn check(&mut self, now: MemberId, local: &LocalNode, out: &mut impl Outbox) {
        if let Some(member) = wiped_member(now, local)
            && self.on_wiped(now)
        {
            out.notify(Notice::Wiped { member, now });
        }
    }
}

/// The member that had the id of `now` before, with another data directory. None if there is no
/// such member, or if this node's own membership is not durable yet.
pub(crate) fn wiped_member(now: MemberId, local: &LocalNode) -> Option<MemberId> {
    let Phase::Formed(member) = &local.phase else {
        return None;
    };

    let MemberId { node, .. } = now;
    let incarnation = member.core.membership().member(node)?.incarnation;
    let is_wiped = ![now.incarnation, UNSTARTED].contains(&incarnation);
    (member.durable && is_wiped).then_some(MemberId { node, incarnation })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parts::testing::{Actions, member, node, notices};

    const WIPED: MemberId = MemberId {
        node: NodeId(2),
        incarnation: Incarnation(99),
    };

    #[test]
    fn a_new_data_directory_is_reported_once() {
        let local = node(1);
        let mut wiped = WipedMembers::default();
        let mut out = Actions::new();

        for now in [member(2), member(9), WIPED, WIPED] {
            wiped.check(now, &local, &mut out);
        }
        assert_eq!(
            notices(&mut out),
            [Notice::Wiped {
                member: member(2),
                now: WIPED
            }]
        );
        assert!(wiped.list(&local).eq([WIPED]));
    }

    #[test]
    fn a_member_that_still_answers_is_not_wiped() {
        let local = node(1);
        let mut wiped = WipedMembers::default();

        wiped.on_wiped(WIPED);
        wiped.on_heard(member(2), &local);
        assert_eq!(wiped.list(&local).next(), None);
    }
}
