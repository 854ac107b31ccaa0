//! Validates an operator's member commands, and translates them into Raft membership changes.
//!
//! Unless it is forced, no command leaves a cluster that cannot commit, as far as the leader knows.
//! [`VoterHealth`] says which voters count for that.

use raft_core::{
    ChangeStep, Member, MemberId, MemberRole, Membership, MembershipChange, NodeId, ProposalId,
    Status,
};
use raft_node_protocol::{PAUSE_MS_MAX, ProblemKind};

use crate::unstarted_members::{UNSTARTED, is_unstarted};
use crate::wire::MemberContext;
use crate::{
    ContactedNode, NodeProcess, NotApplied, VoterHealth, pause_replacements, type_conversions,
};

/// A membership change as an operator requests it.
#[derive(Clone, Debug)]
pub enum MemberCommand {
    Add {
        /// The node that responded at `address`.
        node: ContactedNode,
        /// Whether the operator has given the id of the node. Some clients give only an address.
        has_explicit_id: bool,
        address: String,
        role: NewMemberRole,
        /// Whether to replace a member even if it is still reachable.
        force: bool,
    },
    /// Adds a member at an address where no node is running yet.
    AddUnstarted {
        /// The new member's id. `None` lets the cluster choose the id.
        id: Option<NodeId>,
        address: String,
        role: NewMemberRole,
        /// Why no node was found at `address`.
        unreachable_reason: String,
    },
    Promote {
        id: u64,
    },
    Update {
        id: u64,
        address: String,
        /// The result of probing the new address. `None` if the update is forced.
        node: Option<Result<ContactedNode, NotApplied>>,
    },
    Remove {
        id: u64,
        /// Whether to remove the member even if the remaining voters could not commit.
        force: bool,
    },
    SetStandby {
        id: u64,
        standby: bool,
    },
    SetPriority {
        id: u64,
        priority: u8,
    },
    PauseReplacements {
        pause_ms: u64,
    },
}

/// The role that an operator asks for when adding a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewMemberRole {
    Voter,
    Standby,
    /// A learner. A node that is or was a member keeps its role instead.
    Learner,
}

/// What a leader has done with a [`MemberCommand`] that it has not rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberCommandProgress {
    /// The change is in the log. [`Action::MembershipChangeEnded`](crate::Action) follows.
    Proposed(ProposalId),
    /// The membership is already as requested.
    Unchanged,
    /// The command has to wait for this reason, which should end soon. Repeat it.
    Deferred(&'static str),
}

/// The membership change to propose, or `None` if the membership is already as requested.
type PlannedChange = Result<Option<MembershipChange>, NotApplied>;

impl MemberCommand {
    /// Computes the membership change from the leader's status. A member that has been silent for
    /// `unreachable_after_ticks` counts as unreachable. `process_of` returns the process at a
    /// member's address, if that member is the leader or is connected to the leader.
    pub(crate) fn plan(
        &self,
        status: &Status,
        unreachable_after_ticks: u64,
        health: &VoterHealth,
        process_of: impl Fn(NodeId) -> Option<NodeProcess>,
    ) -> PlannedChange {
        let current = &status.membership;
        let is_reachable = |node| is_recently_active(status, node, unreachable_after_ticks);

        // Require a connection too, because a member that has just stopped was still heard
        // recently.
        let is_running = |node| is_reachable(node) && process_of(node).is_some();

        match self {
            Self::Add {
                node,
                has_explicit_id,
                address,
                role,
                force,
            } => {
                // If a removed node still runs at the address, add an unstarted member instead, so
                // that the old node does not become a voter. Scripts for etcd, whose removed
                // members exit, add the address again before they delete the data.
                let was_removed = node.has_cluster && current.removed().contains(&node.member.node);
                if was_removed && !has_explicit_id {
                    let reason = "a removed node still runs there";
                    return plan_add_unstarted(
                        current,
                        choose_node_id(current, address)?,
                        address,
                        *role,
                        reason,
                    );
                }

                let is_protected = |node| !force && is_reachable(node);
                plan_add(current, node.member, address, *role, is_protected)
            }
            Self::AddUnstarted {
                id,
                address,
                role,
                unreachable_reason,
            } => {
                let node = id.map_or_else(|| choose_node_id(current, address), Ok)?;
                if is_running(node) {
                    check_same_address(current, node, address)?;
                }
                plan_add_unstarted(current, node, address, *role, unreachable_reason)
            }
            Self::Promote { id } => plan_promote(current, *id),
            Self::Update { id, address, node } => {
                let change = plan_address_update(current, *id, address)?;
                // Check the node at the new address only if the address really changes.
                if let (Some(_), Some(node)) = (&change, node) {
                    let found = node.clone()?;
                    check_same_incarnation(current, found.member, address)?;
                    check_not_copied_directory(&found, process_of(found.member.node), address)?;
                    check_leader_may_move(current, found.member.node, health)?;
                }
                Ok(change)
            }
            Self::Remove { id, force } => plan_remove(current, *id, *force, health),
            Self::SetStandby { id, standby } => plan_set_standby(current, *id, *standby),
            Self::SetPriority { id, priority } => {
                let (member, existing) = find_member(current, *id)?;
                let step = ChangeStep::Priority(member, *priority);
                Ok((existing.priority != *priority).then(|| MembershipChange::of(step)))
            }
            Self::PauseReplacements { pause_ms } if *pause_ms > PAUSE_MS_MAX => {
                reject("a pause lasts at most 24h; pause again before it ends".into())
            }
            Self::PauseReplacements { pause_ms } => {
                let steps = pause_replacements(status, *pause_ms);
                Ok((!steps.is_empty()).then_some(MembershipChange { steps }))
            }
        }
    }
}

/// Whether `member` is the leader itself, or has recently sent a message to the leader.
fn is_recently_active(status: &Status, member: NodeId, unreachable_after_ticks: u64) -> bool {
    member == status.identity.member.node
        || status.peers.iter().any(|peer| {
            let is_recent = |ticks| ticks <= unreachable_after_ticks;
            peer.member.node == member && peer.silent_ticks.is_some_and(is_recent)
        })
}

/// Checks that the node at the new address of a member is that member, and not one with another
/// data directory.
fn check_same_incarnation(
    current: &Membership,
    found: MemberId,
    address: &str,
) -> Result<(), NotApplied> {
    let is_member = current.contains(found) || is_unstarted(current, found.node);
    match (is_member, found.node) {
        (true, _) => Ok(()),
        (false, id) => conflict_error(
            ProblemKind::MemberReplaced {
                node: id.0,
                address: address.to_owned(),
                standby: false,
            },
            &format!(
                "node {id} at {address} has a different data directory than the member; to replace the member, add the node"
            ),
        ),
    }
}

/// Rejects moving a member to a process with a copy of its data directory while `original` runs.
fn check_not_copied_directory(
    found: &ContactedNode,
    original: Option<NodeProcess>,
    address: &str,
) -> Result<(), NotApplied> {
    if original.is_none_or(|original| original == found.process) {
        return Ok(());
    }

    // The error is retryable, because the original process may have just been stopped.
    let node = found.member.node;
    retry_later_error(
        ProblemKind::NeedsForce,
        &format!(
            "node {node} still runs at its old address, so the process at {address} is a copy; stop one of them"
        ),
    )
}

/// Rejects a new address for the leader if the other voters cannot commit without it. The leader
/// has only reached itself at that address, and the others may not, as with a loopback address.
fn check_leader_may_move(
    current: &Membership,
    node: NodeId,
    health: &VoterHealth,
) -> Result<(), NotApplied> {
    let voters = current.voters();
    if node != health.leader() || voters.len() == 1 || health.can_commit_without_leader(voters) {
        return Ok(());
    }

    // The error is retryable, because a new leader has not heard from all members yet.
    retry_later_error(
        ProblemKind::NeedsForce,
        &format!(
            "node {node} leads, so no other node has tried its new address, and the other voters could not commit without it; move the leadership to another voter first"
        ),
    )
}

/// Plans the addition of a node, which replaces a member with the same id and another incarnation.
/// `is_protected` tells whether a member must not be replaced, because it is still reachable.
fn plan_add(
    current: &Membership,
    member: MemberId,
    address: &str,
    new_role: NewMemberRole,
    is_protected: impl Fn(NodeId) -> bool,
) -> PlannedChange {
    check_address_unused(current, member.node, address)?;

    let role = |should_vote| {
        if should_vote {
            MemberRole::Promotable
        } else {
            MemberRole::Learner
        }
    };
    let voter = new_role == NewMemberRole::Voter;
    let is_standby = new_role == NewMemberRole::Standby;
    let mut context = MemberContext {
        address: address.to_owned(),
        is_standby,
        ..MemberContext::default()
    };

    let Some(existing) = current.member(member.node) else {
        return Ok(Some(MembershipChange::of(ChangeStep::add(
            member,
            context.encode(),
            role(voter),
        ))));
    };

    let existing_id = member_id(member.node, existing);
    // The node has the member's data directory, so only its role may change.
    if existing_id == member {
        let current_address = address_of(existing);
        if current_address != address {
            let node = member.node.0;
            let reason = format!(
                "node {node} is already a member, at {current_address}; change its address"
            );
            let address = address.to_owned();
            return conflict_error(ProblemKind::MemberMoved { node, address }, &reason);
        }
        return if is_standby {
            plan_set_standby(current, member.node.0, true)
        } else if voter {
            Ok(promotion_change(current, member, existing))
        } else {
            Ok(None)
        };
    }

    if is_standby {
        check_not_voter(current, existing_id)?;
    }
    if is_protected(member.node) {
        // The error is retryable, because a member that has just stopped still seems reachable.
        return retry_later_error(
            ProblemKind::NeedsForce,
            &format!(
                "member {} still answers at {}, and this is another node, which would replace it; give the new node another id",
                member.node,
                address_of(existing)
            ),
        );
    }

    // The node lost its data directory, so it is a new member. It gets the same role as before, or
    // the one that it was waiting for.
    let should_vote = voter || (existing.promote && !is_standby) || current.is_voter(existing_id);
    context.is_standby |= type_conversions::member_context(&existing.context).is_standby;
    let add_again = ChangeStep::Add {
        member,
        context: context.encode(),
        role: role(should_vote),
        priority: existing.priority,
    };
    Ok(Some(MembershipChange {
        steps: vec![ChangeStep::Remove(existing_id), add_again],
    }))
}

/// Chooses the id for an unstarted node: the id of the member at `address`, or else one more than
/// the highest id that the cluster remembers.
fn choose_node_id(current: &Membership, address: &str) -> Result<NodeId, NotApplied> {
    if let Some(node) = node_at(current, address) {
        return Ok(node);
    }

    let members = current.members().map(|(member, _)| member.node);
    let highest = members.chain(current.removed().iter().copied()).max();
    match highest.unwrap_or_default().0.checked_add(1) {
        Some(id) => Ok(NodeId(id)),
        None => conflict_error(
            ProblemKind::MustJoin,
            "no higher id is left; start the node first",
        ),
    }
}

/// Rejects adding a running member again at another address, where no node responds.
fn check_same_address(current: &Membership, node: NodeId, address: &str) -> Result<(), NotApplied> {
    match current.member(node).map(address_of) {
        Some(current_address) if current_address != address => conflict_error(
            ProblemKind::Other,
            &format!(
                "node {node} is a member already, and runs at {current_address}; no node answers at {address}; give a new node another id"
            ),
        ),
        _ => Ok(()),
    }
}

/// Plans the addition of an unstarted member. It never replaces a member that has a data directory.
fn plan_add_unstarted(
    current: &Membership,
    node: NodeId,
    address: &str,
    role: NewMemberRole,
    unreachable_reason: &str,
) -> PlannedChange {
    if current.member(node).is_some() && !is_unstarted(current, node) {
        // The error is retryable, because the node may have just been started.
        return retry_later_error(
            ProblemKind::MustJoin,
            &format!(
                "node {node} is a member already, and cannot be reached: {unreachable_reason}; to replace the member, first start the new node, or remove the member"
            ),
        );
    }

    let member = MemberId {
        node,
        incarnation: UNSTARTED,
    };
    plan_add(current, member, address, role, |_| false)
}

fn plan_promote(current: &Membership, id: u64) -> PlannedChange {
    let (member, existing) = find_member(current, id)?;
    Ok(promotion_change(current, member, existing))
}

/// Returns the change that promotes a learner as soon as it has caught up. `None` if the member is
/// already a voter, or already waits for its promotion.
fn promotion_change(
    current: &Membership,
    member: MemberId,
    existing: &Member,
) -> Option<MembershipChange> {
    let is_plain_learner = !current.is_voter(member) && !existing.promote;
    is_plain_learner.then(|| MembershipChange::of(ChangeStep::Role(member, MemberRole::Promotable)))
}

fn plan_address_update(current: &Membership, id: u64, address: &str) -> PlannedChange {
    let (member, existing) = find_member(current, id)?;
    check_address_unused(current, member.node, address)?;
    let is_new_address = address_of(existing) != address;
    let mut context = type_conversions::member_context(&existing.context);
    address.clone_into(&mut context.address);
    Ok(is_new_address.then(|| MembershipChange::of(ChangeStep::Context(member, context.encode()))))
}

/// Makes a learner a standby, which cancels its promotion, or an ordinary learner again.
fn plan_set_standby(current: &Membership, id: u64, standby: bool) -> PlannedChange {
    let (member, existing) = find_member(current, id)?;
    check_not_voter(current, member)?;

    let mut context = type_conversions::member_context(&existing.context);
    let mut steps = Vec::new();
    if std::mem::replace(&mut context.is_standby, standby) != standby {
        steps.push(ChangeStep::Context(member, context.encode()));
    }
    if standby && existing.promote {
        steps.push(ChangeStep::Role(member, MemberRole::Learner));
    }

    Ok((!steps.is_empty()).then_some(MembershipChange { steps }))
}

/// Rejects making a voter a standby, because the cluster would have fewer voters.
fn check_not_voter(current: &Membership, member: MemberId) -> Result<(), NotApplied> {
    match (current.is_voter(member), member.node) {
        (true, id) => reject(format!(
            "node {id} is a voter; only a learner can be a standby"
        )),
        (false, _) => Ok(()),
    }
}

/// Plans the removal of a member. Unless `force` is set, the remaining voters must be able to
/// commit.
fn plan_remove(current: &Membership, id: u64, force: bool, health: &VoterHealth) -> PlannedChange {
    if current.removed().contains(&NodeId(id)) {
        return Ok(None);
    }

    let (member, _) = find_member(current, id)?;
    let remaining_voters: Vec<NodeId> = current
        .voters()
        .iter()
        .copied()
        .filter(|voter| *voter != member.node)
        .collect();

    // A cluster without voters could never commit anything, not even with --force.
    if remaining_voters.is_empty() {
        return reject(format!(
            "node {id} is the only voter; a cluster needs at least one"
        ));
    }

    if current.is_voter(member) && !force {
        check_commits_after_removal(id, current.voters(), &remaining_voters, health)?;
    }
    Ok(Some(MembershipChange::of(ChangeStep::Remove(member))))
}

/// Checks both quorums of the joint configuration that removes the voter `id`. The errors are
/// retryable, because a new leader has not heard from any member yet.
fn check_commits_after_removal(
    id: u64,
    voters: &[NodeId],
    remaining_voters: &[NodeId],
    health: &VoterHealth,
) -> Result<(), NotApplied> {
    let reason = if !health.can_commit(remaining_voters) {
        format!(
            "without node {id}, the remaining voters would have no quorum, so the cluster would be unavailable: {}",
            health.describe_faults(remaining_voters)
        )
    } else if !health.can_store_membership(voters) {
        format!(
            "the removal of node {id} needs a quorum of the present voters: {}",
            health.describe_faults(voters)
        )
    } else {
        return Ok(());
    };
    retry_later_error(
        ProblemKind::NeedsForce,
        &format!("{reason}; solve that first"),
    )
}

fn conflict_error<T>(kind: ProblemKind, reason: &str) -> Result<T, NotApplied> {
    Err(NotApplied::Conflict(kind.with_text(reason).into()))
}

fn retry_later_error<T>(kind: ProblemKind, reason: &str) -> Result<T, NotApplied> {
    Err(NotApplied::NotNow(kind.with_text(reason).into()))
}

fn reject<T>(reason: String) -> Result<T, NotApplied> {
    Err(NotApplied::Rejected(reason))
}

fn member_id(node: NodeId, member: &Member) -> MemberId {
    let incarnation = member.incarnation;
    MemberId { node, incarnation }
}

fn find_member(current: &Membership, id: u64) -> Result<(MemberId, &Member), NotApplied> {
    let node = NodeId(id);
    let member = current.member(node).ok_or_else(|| {
        let members: Vec<String> = current
            .members()
            .map(|(id, _)| id.node.to_string())
            .collect();
        NotApplied::Rejected(format!(
            "node {id} is not a member; the members are {}",
            members.join(", ")
        ))
    })?;
    Ok((member_id(node, member), member))
}

fn address_of(member: &Member) -> String {
    type_conversions::member_address(&member.context).unwrap_or_default()
}

fn node_at(current: &Membership, address: &str) -> Option<NodeId> {
    let has_address =
        |context| type_conversions::member_address(context).as_deref() == Some(address);
    let (member, _) = current
        .members()
        .find(|(_, context)| has_address(context))?;
    Some(member.node)
}

/// Rejects an address that belongs to another member.
fn check_address_unused(
    current: &Membership,
    node: NodeId,
    address: &str,
) -> Result<(), NotApplied> {
    match node_at(current, address) {
        Some(other) if other != node => reject(format!("{address} is the address of node {other}")),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
