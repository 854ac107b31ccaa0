//! Merges the responses from all addresses into one [`Member`] for each node.

use raft_node_protocol::{AppError, MemberStatus, NodeStatus};

use super::{Member, are_rival_leaders, is_duplicate_process, is_same_incarnation};
use crate::failure::EndpointState;

/// An address with the status of its node, or the reason why there is none.
pub(super) type StatusResponse<E> = (String, Result<NodeStatus, EndpointState<E>>);

/// Merges the responses into one entry per node, even if it responded at two addresses or at none.
pub(super) fn merge_responses<E: AppError>(responses: Vec<StatusResponse<E>>) -> Vec<Member<E>> {
    let mut listed_members: Vec<MemberStatus> = Vec::new();
    let mut statuses: Vec<&NodeStatus> = responses
        .iter()
        .filter_map(|(_, status)| status.as_ref().ok())
        .collect();
    // Prefer the membership of the leader, then the newest one.
    statuses
        .sort_by_key(|status| std::cmp::Reverse((status.is_leader(), status.term, status.commit)));
    let leader = statuses.first().filter(|status| status.is_leader());
    for member in statuses.iter().flat_map(|status| &status.members) {
        if !listed_members.iter().any(|listed| listed.id == member.id) {
            listed_members.push(member.clone());
        }
    }

    // A node with a member's id but another incarnation may have replaced a lost disk. But if the
    // member is still running, the node is an impostor.
    let is_impostor = |status: &NodeStatus| {
        let member = listed_members.iter().find(|member| member.id == status.id);
        member.is_some_and(|member| {
            let is_running = statuses
                .iter()
                .any(|other| is_same_incarnation(member, other));
            !is_same_incarnation(member, status)
                && (is_running || leader.is_some_and(|leader| leader.is_responsive(member)))
        })
    };

    // Without a response, only the address says which member this is.
    let membership_entry = |id: Option<u64>, address: &str| {
        listed_members
            .iter()
            .find(|listed| id.map_or(listed.address == address, |id| listed.id == id))
            .cloned()
    };

    let mut members = Vec::<Member<E>>::new();
    let mut silent = Vec::<Member<E>>::new();
    for (address, status) in &responses {
        if let Ok(impostor) = status
            && (is_impostor(impostor) || is_duplicate_process(impostor))
        {
            members.push(Member {
                address: address.clone(),
                id: None,
                membership_entry: None,
                status: status.clone(),
            });
            continue;
        }

        let id = status.as_ref().ok().map(|status| status.id);
        let membership_entry = membership_entry(id, address);
        let id = id.or(membership_entry
            .as_ref()
            .map(|membership_entry| membership_entry.id));
        let member = Member {
            address: address.clone(),
            id,
            membership_entry,
            status: status.clone(),
        };

        // Silent addresses are added below, once it is known which nodes have responded.
        if member.status.is_err() {
            silent.push(member);
        } else if let Some(first) = members.iter_mut().find(|other| other.id == id) {
            // List rival leaders with one id separately: a copy of a node may run beside the
            // original.
            if matches!((&first.status, status), (Ok(a), Ok(b)) if are_rival_leaders(a, b)) {
                members.push(member);
            } else if leader_term(&member) > leader_term(first) {
                *first = member;
            }
        } else {
            members.push(member);
        }
    }

    let newest = statuses
        .first()
        .into_iter()
        .flat_map(|status| &status.members);
    silent.extend(
        newest
            .filter(|member| member.is_unstarted())
            .map(uncontacted_member),
    );
    add_silent_members(&mut members, silent);

    members.sort_by_key(|member| (member.id.is_none(), member.id));
    members
}

/// Adds the addresses that gave no status. A node that has responded at one address is not missing
/// because it is silent at another. But an address of another cluster always gets a row.
fn add_silent_members<E: AppError>(members: &mut Vec<Member<E>>, silent: Vec<Member<E>>) {
    for member in silent {
        if member.id.is_none() || !members.iter().any(|other| other.id == member.id) {
            members.push(member);
        } else if matches!(member.status, Err(EndpointState::OtherCluster)) {
            members.push(Member::new(member.address, None, None, member.status));
        }
    }
}

/// The term that a member says it leads. Returns `None`, which sorts first, for any other member.
fn leader_term<E: AppError>(member: &Member<E>) -> Option<u64> {
    match &member.status {
        Ok(status) if status.is_leader() => Some(status.term),
        _ => None,
    }
}

fn uncontacted_member<E: AppError>(member: &MemberStatus) -> Member<E> {
    Member {
        address: member.address.clone(),
        id: Some(member.id),
        membership_entry: Some(member.clone()),
        status: Err(EndpointState::NotAsked),
    }
}
