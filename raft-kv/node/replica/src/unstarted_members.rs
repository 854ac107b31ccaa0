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
};

use crate::type_conversions;

/// The incarnation of a member whose node has not started yet.
pub const UNSTARTED: Incarnation = Incarnation::ZERO;

/// Whether a node was added as a member before it started, so that its incarnation is not known
/// yet.
pub fn is_unstarted(membership: &Membership, node: NodeId) -> bool {
    let member = membership.member(node);
    member.is_some_and(|member| member.incarnation == UNSTARTED)
}

/// The members whose nodes have not started yet, with their addresses.
pub fn unstarted_addresses(membership: &Membership) -> BTreeMap<NodeId, String> {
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
pub fn change_to_bind_incarnation(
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
