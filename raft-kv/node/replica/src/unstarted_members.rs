//! Members that were added before their nodes run.
//!
//! Such a member is a learner with the incarnation [`UNSTARTED`], which no data directory has. So
//! no node responds for it, it never catches up, and it counts in no majority. The core needs no
//! rule for it.
//!
//! When the leader reaches a node with the member's id at the member's address, it *binds* the
//! member: one change replaces the incarnation by that of the node, and keeps everything else.
//! Binding is irreversible, so only an operator can move the member to another data directory. If
//! the entry is truncated, the node has never been a voter, and the next leader binds the member
//! again.

use std::collections::BTreeMap;

use raft_core::{
    ChangeStep, Incarnation, Member, MemberId, MemberRole, Membership, MembershipChange, NodeId,
    RoleName,
};

use crate::components::{LocalNode, Outbox};
use crate::{Action, ContactedNode, type_conversions};

/// The incarnation of a member whose node has not started yet.
pub const UNSTARTED: Incarnation = Incarnation::ZERO;

/// The leader's wait for the nodes of the unstarted members.
#[derive(Debug, Default)]
pub(crate) struct UnstartedMembers {
    /// The unstarted members at the last tick, with their addresses.
    addresses: BTreeMap<NodeId, String>,
    /// Why the node at the address of an unstarted member cannot become that member.
    pub(crate) rejection: Option<String>,
}

impl UnstartedMembers {
    /// Returns the connected nodes that an unstarted member waits for, if this node leads. The
    /// handshake has checked their ids, and that they belong to no other cluster.
    pub(crate) fn find_started_nodes(
        &mut self,
        connections: &mut Vec<ContactedNode>,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) -> Vec<ContactedNode> {
        // A follower's log may be stale, and a member that it lists as unstarted may already lead.
        let addresses = match local.raft() {
            Some(raft) if raft.role() == RoleName::Leader => unstarted_addresses(raft.membership()),
            _ => BTreeMap::new(),
        };

        // An earlier connection may lead to a removed node with the same id.
        for (&node, address) in &addresses {
            if self.addresses.get(&node) != Some(address) {
                connections.retain(|connected| connected.member.node != node);
                out.push(Action::Reconnect(node));
            }
        }
        self.addresses = addresses;

        let is_awaited = |node: &&ContactedNode| self.addresses.contains_key(&node.member.node);
        connections.iter().filter(is_awaited).cloned().collect()
    }
}

/// Whether a node was added as a member before it started, so that its incarnation is not known
/// yet.
pub fn is_unstarted(membership: &Membership, node: NodeId) -> bool {
    let member = membership.member(node);
    member.is_some_and(|member| member.incarnation == UNSTARTED)
}

/// The members whose nodes have not started yet, with their addresses.
fn unstarted_addresses(membership: &Membership) -> BTreeMap<NodeId, String> {
    membership
        .members()
        .filter(|(member, _)| member.incarnation == UNSTARTED)
        .filter_map(|(member, context)| {
            Some((member.node, type_conversions::member_address(context)?))
        })
        .collect()
}

/// The members whose nodes have started, so that their incarnations are known.
pub fn started_members(membership: &Membership) -> impl Iterator<Item = MemberId> {
    let members = membership.members().map(|(member, _)| member);
    members.filter(|member| member.incarnation != UNSTARTED)
}

/// The membership change that binds an unstarted member to the incarnation of its started node.
/// Returns `None` unless the member is unstarted.
pub(crate) fn change_to_bind_incarnation(
    membership: &Membership,
    started: MemberId,
) -> Option<MembershipChange> {
    let member = membership.member(started.node)?;
    if member.incarnation != UNSTARTED {
        return None;
    }

    let unstarted = MemberId {
        incarnation: UNSTARTED,
        ..started
    };
    let steps = steps_to_change_incarnation(unstarted, started, member);
    Some(MembershipChange { steps })
}

/// The steps that give a learner another incarnation, and keep everything else.
pub(crate) fn steps_to_change_incarnation(
    old: MemberId,
    new: MemberId,
    member: &Member,
) -> Vec<ChangeStep> {
    let role = if member.promote {
        MemberRole::Promotable
    } else {
        MemberRole::Learner
    };
    let add = ChangeStep::Add {
        member: new,
        context: member.context.clone(),
        role,
        priority: member.priority,
    };
    vec![ChangeStep::Remove(old), add]
}
