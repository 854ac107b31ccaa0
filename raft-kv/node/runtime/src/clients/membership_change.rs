//! Validates an operator's member commands, and translates them into Raft membership changes.

use raft_core::{
    ChangeStep, Member, MemberId, MemberRole, Membership, MembershipChange, NodeId, Status,
};
use raft_node_protocol::{PAUSE_MS_MAX, ProblemKind};
use raft_node_replica::unstarted::{UNSTARTED, is_unstarted};
use raft_node_replica::wire::MemberContext;
use raft_node_replica::{NotApplied, convert, pause_replacements};

use crate::peers::FoundNode;
use crate::peers::verification::Process;

/// A membership change as an operator requests it.
#[derive(Clone, Debug)]
pub(crate) enum MemberCommand {
    Add {
        /// The node that responded at `address`.
        node: FoundNode,
        /// Whether the operator has given the id of the node. Some clients give only an address.
        is_named: bool,
        address: String,
        role: NewRole,
        /// Whether to replace a member even if it is still reachable.
        force: bool,
    },
    /// Adds a member at an address where no node is running yet.
    AddUnstarted {
        /// The new member's id. `None` lets the cluster choose the id.
        id: Option<NodeId>,
        address: String,
        role: NewRole,
        /// Why no node was found at `address`.
        why_silent: String,
    },
    Promote {
        id: u64,
    },
    Update {
        id: u64,
        address: String,
        /// The result of probing the new address. `None` if the update is forced.
        node: Option<Result<FoundNode, NotApplied>>,
    },
    Remove {
        id: u64,
        /// Whether to remove the member even if no quorum of the remaining voters is reachable.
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
    Pause {
        pause_ms: u64,
    },
}

/// The role that an operator asks for when adding a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NewRole {
    Voter,
    Standby,
    /// A learner. A node that is or was a member keeps its role instead.
    Learner,
}

/// The membership change to propose, or `None` if the membership is already as requested.
type Planned = Result<Option<MembershipChange>, NotApplied>;

impl MemberCommand {
    /// Computes the membership change from the leader's status. A member that has been silent for
    /// `unreachable_after_ticks` counts as unreachable. `process_of` returns the process at a
    /// member's address, if that member is the leader or is connected to the leader.
    pub(crate) fn plan(
        &self,
        status: &Status,
        unreachable_after_ticks: u64,
        process_of: impl Fn(NodeId) -> Option<Process>,
    ) -> Planned {
        let now = &status.membership;
        let answers = |node| answers(status, node, unreachable_after_ticks);

        // A member that has just stopped was heard a moment ago, but is no longer connected.
        let runs = |node| answers(node) && process_of(node).is_some();

        match self {
            Self::Add {
                node,
                is_named,
                address,
                role,
                force,
            } => {
                // A removed member of etcd exits. So scripts add its address again, and only then
                // delete its data. The old node must not become a voter in between.
                let was_removed = node.has_cluster && now.removed().contains(&node.member.node);
                if was_removed && !is_named {
                    let why = "a removed node still runs there";
                    return add_unstarted(now, id_for(now, address)?, address, *role, why);
                }

                let keeps = |node| !force && answers(node);
                add(now, node.member, address, *role, keeps)
            }
            Self::AddUnstarted {
                id,
                address,
                role,
                why_silent,
            } => {
                let node = id.map_or_else(|| id_for(now, address), Ok)?;
                if runs(node) {
                    check_same_address(now, node, address)?;
                }
                add_unstarted(now, node, address, *role, why_silent)
            }
            Self::Promote { id } => promote(now, *id),
            Self::Update { id, address, node } => {
                let change = update(now, *id, address)?;
                // A member that already has this address need not be reachable there.
                if let (Some(_), Some(node)) = (&change, node) {
                    let found = node.clone()?;
                    check_found(now, found.member, address)?;
                    check_not_copy(&found, process_of(found.member.node), address)?;
                }
                Ok(change)
            }
            Self::Remove { id, force } => remove(now, *id, *force, runs),
            Self::SetStandby { id, standby } => set_standby(now, *id, *standby),
            Self::SetPriority { id, priority } => {
                let (member, there) = find_member(now, *id)?;
                let step = ChangeStep::Priority(member, *priority);
                Ok((there.priority != *priority).then(|| MembershipChange::of(step)))
            }
            Self::Pause { pause_ms } if *pause_ms > PAUSE_MS_MAX => {
                refuse("a pause lasts at most 24h; pause again before it ends".into())
            }
            Self::Pause { pause_ms } => {
                let steps = pause_replacements(status, *pause_ms);
                Ok((!steps.is_empty()).then_some(MembershipChange { steps }))
            }
        }
    }
}

/// Whether `member` is the leader itself, or has recently sent a message to the leader.
fn answers(status: &Status, member: NodeId, unreachable_after_ticks: u64) -> bool {
    member == status.identity.member.node
        || status.peers.iter().any(|peer| {
            let lately = |ticks| ticks <= unreachable_after_ticks;
            peer.member.node == member && peer.silent_ticks.is_some_and(lately)
        })
}

/// Checks that the node at the new address of a member is that member, and not one with another
/// data directory.
fn check_found(now: &Membership, found: MemberId, address: &str) -> Result<(), NotApplied> {
    let is_member = now.contains(found) || is_unstarted(now, found.node);
    match (is_member, found.node) {
        (true, _) => Ok(()),
        (false, id) => conflict(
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
fn check_not_copy(
    found: &FoundNode,
    original: Option<Process>,
    address: &str,
) -> Result<(), NotApplied> {
    if original.is_none_or(|original| original == found.process) {
        return Ok(());
    }

    // The error is retryable, because the original process may have just been stopped.
    let node = found.member.node;
    not_now(
        ProblemKind::NeedsForce,
        &format!(
            "node {node} still runs at its old address, so the process at {address} is a copy; stop one of them"
        ),
    )
}

/// Plans the addition of a node, which replaces a member with the same id and another incarnation.
/// `is_protected` tells whether a member must not be replaced, because it is still reachable.
fn add(
    now: &Membership,
    member: MemberId,
    address: &str,
    new_role: NewRole,
    keeps: impl Fn(NodeId) -> bool,
) -> Planned {
    check_address_unused(now, member.node, address)?;

    let role = |votes| {
        if votes {
            MemberRole::Promotable
        } else {
            MemberRole::Learner
        }
    };
    let voter = new_role == NewRole::Voter;
    let standby = new_role == NewRole::Standby;
    let mut context = MemberContext {
        address: address.to_owned(),
        standby,
        ..MemberContext::default()
    };

    let Some(there) = now.member(member.node) else {
        return Ok(Some(MembershipChange::of(ChangeStep::add(
            member,
            context.encode(),
            role(voter),
        ))));
    };

    let there_id = member_id(member.node, there);
    // The node has the member's data directory, so only its role may change.
    if there_id == member {
        let at = address_of(there);
        if at != address {
            let node = member.node.0;
            let why = format!("node {node} is already a member, at {at}; change its address");
            let address = address.to_owned();
            return conflict(ProblemKind::MemberMoved { node, address }, &why);
        }
        return if standby {
            set_standby(now, member.node.0, true)
        } else if voter {
            Ok(promotion(now, member, there))
        } else {
            Ok(None)
        };
    }

    if standby {
        check_not_voter(now, there_id)?;
    }
    if keeps(member.node) {
        // The error is retryable, because a member that has just stopped still seems reachable.
        return not_now(
            ProblemKind::NeedsForce,
            &format!(
                "member {} still answers at {}, and this is another node, which would replace it; give the new node another id",
                member.node,
                address_of(there)
            ),
        );
    }

    // The node lost its data directory, so it is a new member. It gets the same role as before, or
    // the one that it was waiting for.
    let votes = voter || (there.promote && !standby) || now.is_voter(there_id);
    context.standby |= convert::context(&there.context).standby;
    let again = ChangeStep::Add {
        member,
        context: context.encode(),
        role: role(votes),
        priority: there.priority,
    };
    Ok(Some(MembershipChange {
        steps: vec![ChangeStep::Remove(there_id), again],
    }))
}

/// Chooses the id for an unstarted node: the id of the member at `address`, or else one more than
/// the highest id that the cluster remembers.
fn id_for(now: &Membership, address: &str) -> Result<NodeId, NotApplied> {
    if let Some(node) = node_at(now, address) {
        return Ok(node);
    }

    let members = now.members().map(|(member, _)| member.node);
    let highest = members.chain(now.removed().iter().copied()).max();
    match highest.unwrap_or_default().0.checked_add(1) {
        Some(id) => Ok(NodeId(id)),
        None => conflict(
            ProblemKind::MustJoin,
            "no higher id is left; start the node first",
        ),
    }
}

/// Rejects adding a running member again at another address, where no node responds.
fn check_same_address(now: &Membership, node: NodeId, address: &str) -> Result<(), NotApplied> {
    match now.member(node).map(address_of) {
        Some(at) if at != address => conflict(
            ProblemKind::Other,
            &format!(
                "node {node} is a member already, and runs at {at}; no node answers at {address}; give a new node another id"
            ),
        ),
        _ => Ok(()),
    }
}

/// Plans the addition of an unstarted member. It never replaces a member that has a data directory.
fn add_unstarted(
    now: &Membership,
    node: NodeId,
    address: &str,
    role: NewRole,
    why_silent: &str,
) -> Planned {
    if now.member(node).is_some() && !is_unstarted(now, node) {
        // The error is retryable, because the node may have just been started.
        return not_now(
            ProblemKind::MustJoin,
            &format!(
                "node {node} is a member already, and cannot be reached: {why_silent}; to replace the member, first start the new node, or remove the member"
            ),
        );
    }

    let member = MemberId {
        node,
        incarnation: UNSTARTED,
    };
    add(now, member, address, role, |_| false)
}

fn promote(now: &Membership, id: u64) -> Planned {
    let (member, there) = find_member(now, id)?;
    Ok(promotion(now, member, there))
}

/// Returns the change that promotes a learner as soon as it has caught up. `None` if the member is
/// already a voter, or already waits for its promotion.
fn promotion(now: &Membership, member: MemberId, there: &Member) -> Option<MembershipChange> {
    let learns = !now.is_voter(member) && !there.promote;
    learns.then(|| MembershipChange::of(ChangeStep::Role(member, MemberRole::Promotable)))
}

fn update(now: &Membership, id: u64, address: &str) -> Planned {
    let (member, there) = find_member(now, id)?;
    check_address_unused(now, member.node, address)?;
    let moves = address_of(there) != address;
    let mut context = convert::context(&there.context);
    address.clone_into(&mut context.address);
    Ok(moves.then(|| MembershipChange::of(ChangeStep::Context(member, context.encode()))))
}

/// Makes a learner a standby, which cancels its promotion, or an ordinary learner again.
fn set_standby(now: &Membership, id: u64, standby: bool) -> Planned {
    let (member, there) = find_member(now, id)?;
    check_not_voter(now, member)?;

    let mut context = convert::context(&there.context);
    let mut steps = Vec::new();
    if std::mem::replace(&mut context.standby, standby) != standby {
        steps.push(ChangeStep::Context(member, context.encode()));
    }
    if standby && there.promote {
        steps.push(ChangeStep::Role(member, MemberRole::Learner));
    }

    Ok((!steps.is_empty()).then_some(MembershipChange { steps }))
}

/// Rejects making a voter a standby, because the cluster would have fewer voters.
fn check_not_voter(now: &Membership, member: MemberId) -> Result<(), NotApplied> {
    match (now.is_voter(member), member.node) {
        (true, id) => refuse(format!(
            "node {id} is a voter; only a learner can be a standby"
        )),
        (false, _) => Ok(()),
    }
}

/// Plans the removal of a member. Unless `force` is set, a quorum of the remaining voters must be
/// reachable.
fn remove(now: &Membership, id: u64, force: bool, answers: impl Fn(NodeId) -> bool) -> Planned {
    if now.removed().contains(&NodeId(id)) {
        return Ok(None);
    }

    let (member, _) = find_member(now, id)?;
    let left: Vec<NodeId> = now
        .voters()
        .iter()
        .copied()
        .filter(|voter| *voter != member.node)
        .collect();

    // A cluster without voters could never commit anything, not even with --force.
    if left.is_empty() {
        return refuse(format!(
            "node {id} is the only voter; a cluster needs at least one"
        ));
    }

    let answering = left.iter().filter(|voter| answers(**voter)).count();
    if now.is_voter(member) && answering * 2 <= left.len() && !force {
        // The error is retryable, because a new leader has not heard from any member yet.
        return not_now(
            ProblemKind::NeedsForce,
            &format!(
                "only {answering} of the {} remaining voters can be reached, which is not a quorum, so the cluster would be unavailable; \
             start the others first",
                left.len()
            ),
        );
    }

    Ok(Some(MembershipChange::of(ChangeStep::Remove(member))))
}

fn conflict<T>(kind: ProblemKind, why: &str) -> Result<T, NotApplied> {
    Err(NotApplied::Conflict(kind.with_text(why).into()))
}

fn not_now<T>(kind: ProblemKind, why: &str) -> Result<T, NotApplied> {
    Err(NotApplied::NotNow(kind.with_text(why).into()))
}

fn refuse<T>(why: String) -> Result<T, NotApplied> {
    Err(NotApplied::Refused(why))
}

fn member_id(node: NodeId, member: &Member) -> MemberId {
    let incarnation = member.incarnation;
    MemberId { node, incarnation }
}

fn find_member(now: &Membership, id: u64) -> Result<(MemberId, &Member), NotApplied> {
    let node = NodeId(id);
    let member = now.member(node).ok_or_else(|| {
        let members: Vec<String> = now.members().map(|(id, _)| id.node.to_string()).collect();
        NotApplied::Refused(format!(
            "node {id} is not a member; the members are {}",
            members.join(", ")
        ))
    })?;
    Ok((member_id(node, member), member))
}

fn address_of(member: &Member) -> String {
    convert::address(&member.context).unwrap_or_default()
}

fn node_at(now: &Membership, address: &str) -> Option<NodeId> {
    let is_there = |context| convert::address(context).as_deref() == Some(address);
    let (member, _) = now.members().find(|(_, context)| is_there(context))?;
    Some(member.node)
}

/// Rejects an address that belongs to another member.
fn check_address_unused(now: &Membership, node: NodeId, address: &str) -> Result<(), NotApplied> {
    match node_at(now, address) {
        Some(other) if other != node => refuse(format!("{address} is the address of node {other}")),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{Incarnation, MembershipParts};

    use super::NewRole::{Learner, Standby, Voter};
    use super::*;

    const HERE: &str = "127.0.0.1:7103";

    fn id(node: u64, incarnation: u64) -> MemberId {
        MemberId {
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
        }
    }

    /// Nodes 1 and 2 are voters, and node 3 has the given role. The incarnation of each is its id,
    /// and the ports are 7101 to 7103.
    fn membership(third: MemberRole, priority: u8) -> Membership {
        let member = |node: u64| {
            let context = format!("127.0.0.1:{}", 7100 + node).into();
            (NodeId(node), Member::new(Incarnation(node), context))
        };
        let mut members: Vec<(NodeId, Member)> = (1..=3).map(member).collect();
        members[2].1.promote = third == MemberRole::Promotable;
        members[2].1.priority = priority;
        let votes = |node: &NodeId| node.0 < 3 || third == MemberRole::Voter;
        Membership::from_parts(MembershipParts {
            voters: (1..=3).map(NodeId).filter(votes).collect(),
            members,
            ..MembershipParts::default()
        })
        .unwrap()
    }

    #[test]
    fn a_wiped_member_gets_its_former_role_back() {
        for (was, role, becomes) in [
            (MemberRole::Voter, Learner, MemberRole::Promotable),
            (MemberRole::Promotable, Learner, MemberRole::Promotable),
            (MemberRole::Learner, Learner, MemberRole::Learner),
            (MemberRole::Learner, Voter, MemberRole::Promotable),
        ] {
            let planned = add(&membership(was, 7), id(3, 0x3e3), HERE, role, |_| false);
            let again = ChangeStep::Add {
                member: id(3, 0x3e3),
                context: HERE.into(),
                role: becomes,
                priority: 7,
            };
            let steps = vec![ChangeStep::Remove(id(3, 3)), again];
            assert_eq!(
                planned,
                Ok(Some(MembershipChange { steps })),
                "{was:?}, {role:?}"
            );
        }
    }

    #[test]
    fn a_change_without_effect_is_not_proposed() {
        let now = membership(MemberRole::Voter, 0);
        assert_eq!(add(&now, id(3, 3), HERE, Voter, |_| false), Ok(None));
        assert_eq!(promote(&now, 3), Ok(None));
        assert_eq!(update(&now, 3, HERE), Ok(None));
        let waiting = membership(MemberRole::Promotable, 0);
        assert_eq!(add(&waiting, id(3, 3), HERE, Voter, |_| false), Ok(None));
        assert_eq!(promote(&waiting, 3), Ok(None));
        let learner = membership(MemberRole::Learner, 0);
        assert_eq!(add(&learner, id(3, 3), HERE, Learner, |_| false), Ok(None));
        let rises = MembershipChange::of(ChangeStep::Role(id(3, 3), MemberRole::Promotable));
        assert_eq!(
            add(&learner, id(3, 3), HERE, Voter, |_| false),
            Ok(Some(rises))
        );
    }

    #[test]
    fn a_standby_stays_one_at_a_new_address_and_with_a_new_disk() {
        let context = |address: &str| {
            let address = address.to_owned();
            let standby = true;
            let context = MemberContext {
                address,
                standby,
                ..MemberContext::default()
            };
            context.encode()
        };
        let steps = |planned: Planned| planned.unwrap().unwrap().steps;
        let learner = membership(MemberRole::Learner, 0);
        let marked = [ChangeStep::Context(id(3, 3), context(HERE))];
        assert_eq!(steps(set_standby(&learner, 3, true)), marked);
        assert_eq!(
            steps(add(&learner, id(3, 3), HERE, Standby, |_| false)),
            marked
        );
        assert_eq!(set_standby(&learner, 3, false), Ok(None));

        let now = Membership::from_parts(MembershipParts {
            members: vec![
                (NodeId(1), Member::new(Incarnation(1), "h:1".into())),
                (NodeId(3), Member::new(Incarnation(3), context(HERE))),
            ],
            voters: vec![NodeId(1)],
            ..MembershipParts::default()
        })
        .unwrap();
        let moved = [ChangeStep::Context(id(3, 3), context("h:3"))];
        assert_eq!(steps(update(&now, 3, "h:3")), moved);
        let again = ChangeStep::add(id(3, 9), context(HERE), MemberRole::Learner);
        assert_eq!(
            steps(add(&now, id(3, 9), HERE, Learner, |_| false))[1],
            again
        );
        let plain = [ChangeStep::Context(id(3, 3), HERE.into())];
        assert_eq!(steps(set_standby(&now, 3, false)), plain);
    }

    #[test]
    fn invalid_changes_are_refused() {
        let now = membership(MemberRole::Voter, 0);
        let refused = |planned: Planned, why: &str| {
            let said = match planned {
                Err(NotApplied::Refused(said)) => said,
                Err(NotApplied::Conflict(problem)) => problem.text,
                other => panic!("{other:?}"),
            };
            assert!(said.contains(why), "{said}");
        };
        refused(
            add(&now, id(4, 4), HERE, Voter, |_| false),
            "is the address of node 3",
        );
        refused(update(&now, 1, HERE), "is the address of node 3");
        refused(
            add(&now, id(3, 3), "h:1", Voter, |_| false),
            "is already a member",
        );
        refused(set_standby(&now, 3, true), "is a voter");
        refused(add(&now, id(3, 9), HERE, Standby, |_| false), "is a voter");
        refused(promote(&now, 4), "the members are 1, 2, 3");
    }

    #[test]
    fn a_node_that_does_not_run_gets_a_new_id_and_replaces_nobody() {
        let now = Membership::from_parts(MembershipParts {
            members: vec![(NodeId(1), Member::new(Incarnation(1), HERE.into()))],
            voters: vec![NodeId(1)],
            removed: vec![NodeId(5), NodeId(2)],
            ..MembershipParts::default()
        })
        .unwrap();
        assert_eq!(id_for(&now, "h:1"), Ok(NodeId(6)));

        for address in [HERE, "h:1"] {
            let refused = add_unstarted(&now, NodeId(1), address, Voter, "no answer");
            assert!(matches!(refused, Err(NotApplied::NotNow(_))), "{refused:?}");
        }
    }

    #[test]
    fn a_member_that_answers_is_not_replaced() {
        let now = membership(MemberRole::Voter, 0);
        let answers = |node: NodeId| node.0 == 3;
        let refused = add(&now, id(3, 9), "h:1", Voter, answers);
        assert!(
            matches!(refused, Err(NotApplied::NotNow(why)) if why.kind == ProblemKind::NeedsForce)
        );
        // The reachable member's role may still change, and other nodes can be added.
        assert_eq!(add(&now, id(3, 3), HERE, Voter, answers), Ok(None));
        assert!(matches!(
            add(&now, id(4, 4), "h:1", Voter, answers),
            Ok(Some(_))
        ));
    }

    #[test]
    fn a_removal_that_leaves_no_reachable_majority_needs_force() {
        let now = membership(MemberRole::Voter, 0);
        let gone = Ok(Some(MembershipChange::of(ChangeStep::Remove(id(3, 3)))));
        assert_eq!(remove(&now, 3, false, |_| true), gone);
        let one = |voter: NodeId| voter.0 == 1;
        let refused = remove(&now, 3, false, one);
        assert!(
            matches!(refused, Err(NotApplied::NotNow(why)) if why.kind == ProblemKind::NeedsForce)
        );
        assert_eq!(remove(&now, 3, true, one), gone);
        // The removal of a learner leaves all voters.
        let learner = membership(MemberRole::Learner, 0);
        assert_eq!(remove(&learner, 3, false, one), gone);
        let alone = Membership::of_voters([(id(1, 1), "h:1".into())]).unwrap();
        assert!(remove(&alone, 1, true, |_| true).is_err());
    }
}
