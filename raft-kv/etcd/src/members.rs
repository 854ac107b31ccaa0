//! The Cluster service, which lists and changes members. A peer URL is the address of a node,
//! prefixed with a scheme.

use raft_kv_api::{Admin, AdminReply, Header, MemberStatus, NodeStatus, RequestError};
use raft_kv_client::{AdminError, raw};
use tokio::time::{Instant, timeout_at};

use crate::Call;
use crate::error::{
    CATCHING_UP, Code, INVALID_PEER_URLS, LEARNER_NOT_READY, MEMBER_NOT_FOUND, NO_LEADER,
    NOT_A_LEARNER, NOT_ENOUGH_MEMBERS, PEER_URL_EXISTS, Status, TIMED_OUT, UNEXPECTED_REPLY,
    UNHEALTHY,
};
use crate::maintenance::{local_status, wait_for_status, wait_until_readable_or_stuck};
use crate::proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
};

/// The most committed entries that a learner may lack and still be promoted.
const PROMOTION_LAG_ENTRIES_MAX: u64 = 5_000;

pub(crate) async fn list_members(
    call: Call,
    request: MemberListRequest,
) -> Result<MemberListResponse, Status> {
    wait_until_readable_or_stuck(&call).await?;

    // For a linearizable listing, this node must first apply the entry of the membership that was
    // current before the call.
    let applied_min = if request.linearizable {
        call.linearizable_header().await?.applied
    } else {
        0
    };
    let (header, status) = wait_for_status(&call.client, |node_status| {
        node_status.applied >= applied_min
    })
    .await?;
    // A node that may be a copy names no members, and clients would adopt the empty list.
    if status.members.is_empty() {
        return Err(CATCHING_UP);
    }
    Ok(member_list_response(&call, &header, &status.members))
}

/// Serves `MemberAdd`. A node that is running has its id already. Any other node has to be started
/// with the id in the response. The new member has no vote until it has caught up.
pub(crate) async fn add_member(
    call: Call,
    request: MemberAddRequest,
) -> Result<MemberAddResponse, Status> {
    let address = address_from_peer_urls(&request.peer_ur_ls)?;
    let (header, members_before) = linearizable_members(&call).await?;
    if members_before
        .iter()
        .any(|member| member.address == address)
    {
        return Err(PEER_URL_EXISTS);
    }

    // As in etcd, the voters that respond must still be a majority with one more voter.
    let leader = leader_status(&call).await?;
    let voters = leader.members.iter().filter(|member| member.voter).count();
    if voters > 1 && 2 * leader.responsive_voters().count() <= voters + 1 {
        return Err(UNHEALTHY);
    }

    let add = Admin::AddMember {
        id: 0,
        address: address.clone(),
        voter: !request.is_learner,
        standby: false,
        force: false,
    };
    let members = change_membership(&call, add).await?;

    let added = members.iter().find(|member| member.address == address);
    let MemberListResponse { header, members } = member_list_response(&call, &header, &members);
    Ok(MemberAddResponse {
        header,
        member: added.map(|added| to_etcd_member(&call, added)),
        members,
    })
}

pub(crate) async fn remove_member(
    call: Call,
    MemberRemoveRequest { id }: MemberRemoveRequest,
) -> Result<MemberListResponse, Status> {
    let (header, members_before) = linearizable_members(&call).await?;
    find_member(&members_before, id)?;
    if !members_before
        .iter()
        .any(|other| other.voter && other.id != id)
    {
        return Err(NOT_ENOUGH_MEMBERS);
    }

    let members = change_membership(&call, Admin::RemoveMember { id, force: false }).await?;
    Ok(member_list_response(&call, &header, &members))
}

pub(crate) async fn update_member(
    call: Call,
    request: MemberUpdateRequest,
) -> Result<MemberListResponse, Status> {
    let id = request.id;
    let address = address_from_peer_urls(&request.peer_ur_ls)?;
    let (header, members_before) = linearizable_members(&call).await?;
    find_member(&members_before, id)?;
    let mut others = members_before.iter().filter(|other| other.id != id);
    if others.any(|other| other.address == address) {
        return Err(PEER_URL_EXISTS);
    }

    // Force the update: etcd's operators change the address first, and then restart the member
    // there.
    let force = true;
    let members = change_membership(&call, Admin::UpdateMember { id, address, force }).await?;
    Ok(member_list_response(&call, &header, &members))
}

/// Serves `MemberPromote` for a learner that has caught up. Scripts retry the call until it
/// succeeds, and would fail if the leader promoted the learner later by itself.
pub(crate) async fn promote_member(
    call: Call,
    MemberPromoteRequest { id }: MemberPromoteRequest,
) -> Result<MemberListResponse, Status> {
    let leader = leader_status(&call).await?;
    let learner = find_member(&leader.members, id)?;
    if !is_learner(learner) {
        return Err(NOT_A_LEARNER);
    }
    if !leader.is_responsive(learner)
        || learner.match_index + PROMOTION_LAG_ENTRIES_MAX < leader.commit
    {
        return Err(LEARNER_NOT_READY);
    }

    change_membership(&call, Admin::PromoteMember { id }).await?;
    let promoted = wait_for_status(&call.client, |node_status| {
        find_member(&node_status.members, id).is_ok_and(|member| member.voter)
    });
    let promoted = timeout_at(call.effective_deadline, promoted).await;
    // The promotion has begun, so no error may look like a rejection.
    let Ok(Ok((header, status))) = promoted else {
        return Err(TIMED_OUT);
    };
    Ok(member_list_response(&call, &header, &status.members))
}

/// Returns the members, from a linearizable read.
async fn linearizable_members(call: &Call) -> Result<(Header, Vec<MemberStatus>), Status> {
    let applied = call.linearizable_header().await?.applied;
    let (header, status) =
        wait_for_status(&call.client, |node_status| node_status.applied >= applied).await?;
    Ok((header, status.members))
}

/// Fetches the status of the leader, which alone knows the replication progress of the members.
async fn leader_status(call: &Call) -> Result<NodeStatus, Status> {
    // Do a linearizable read first. After it, a new leader has heard from a majority, and this node
    // knows that leader.
    linearizable_members(call).await?;
    let (_, local) = local_status(&call.client).await?;
    if local.is_leader() {
        return Ok(local);
    }

    let address = local.leader.ok_or(NO_LEADER)?.address;
    let status = raw::status(&call.client, &address).await;
    status.ok().filter(NodeStatus::is_leader).ok_or(NO_LEADER)
}

/// Changes the membership, and returns the new members.
async fn change_membership(call: &Call, change: Admin) -> Result<Vec<MemberStatus>, Status> {
    // Use a shorter deadline, so that the reason for a rejection arrives before the caller gives
    // up.
    let now = Instant::now();
    let deadline = now + call.effective_deadline.saturating_duration_since(now) * 4 / 5;
    let is_removal = matches!(change, Admin::RemoveMember { .. });

    match raw::admin(&call.client.until(deadline), change).await {
        Ok(AdminReply::Members { members, .. }) => Ok(members),
        Ok(_) => Err(UNEXPECTED_REPLY),
        Err(AdminError::Rejected(RequestError::NotNow(_))) if is_removal => Err(UNHEALTHY),
        Err(AdminError::Rejected(
            error
            @ (RequestError::NotNow(_) | RequestError::Invalid(_) | RequestError::Conflict(_)),
        )) => Err(Status {
            code: Code::FailedPrecondition,
            text: error.to_string().into(),
            problem_kind: None,
        }),
        Err(error) => Err(error.into()),
    }
}

/// Whether a member is listed as a learner. As in etcd, an unstarted member that was added as a
/// voter is not. So a member that is listed as started, and not as a learner, really votes.
fn is_learner(member: &MemberStatus) -> bool {
    let is_unstarted_voter = member.is_unstarted() && member.promotable;
    !member.voter && !is_unstarted_voter
}

fn find_member(members: &[MemberStatus], id: u64) -> Result<&MemberStatus, Status> {
    let found = members.iter().find(|member| member.id == id);
    found.ok_or(MEMBER_NOT_FOUND)
}

/// Extracts the address from a list of peer URLs, which must have exactly one element.
fn address_from_peer_urls(urls: &[String]) -> Result<String, Status> {
    let [url] = urls else {
        return Err(INVALID_PEER_URLS);
    };
    match url.split_once("://") {
        Some(("http" | "https", address)) => Ok(address.trim_end_matches('/').to_owned()),
        _ => Err(INVALID_PEER_URLS),
    }
}

fn member_list_response(
    call: &Call,
    header: &Header,
    members: &[MemberStatus],
) -> MemberListResponse {
    MemberListResponse {
        // etcd sends no revision in the header of a member list.
        header: call.response_header(header, 0),
        members: members
            .iter()
            .map(|member_status| to_etcd_member(call, member_status))
            .collect(),
    }
}

fn to_etcd_member(call: &Call, member: &MemberStatus) -> Member {
    let scheme = if call.connection.security.tls {
        "https"
    } else {
        "http"
    };
    let url = vec![format!("{scheme}://{}", member.address)];
    let mut listed = Member {
        id: member.id,
        peer_ur_ls: url.clone(),
        is_learner: is_learner(member),
        ..Member::default()
    };

    // Tools of etcd recognize an unstarted member by its empty name.
    if !member.is_unstarted() {
        listed.name = format!("node-{}", member.id);
        // List the peer URL as the client URL too, because nodes and clients use the same port.
        listed.client_ur_ls = url;
    }
    listed
}
