//! Lists and changes members. A peer URL is the address of a node, with a scheme before it.

use raft_kv_api::{Admin, AdminReply, Header, MemberStatus, NodeStatus, RequestError};
use raft_kv_client::{AdminError, raw};
use tokio::time::{Instant, timeout_at};

use crate::Call;
use crate::error::{
    BAD_URLS, Code, LEARNER_NOT_READY, MEMBER_NOT_FOUND, NO_LEADER, NOT_A_LEARNER,
    NOT_ENOUGH_MEMBERS, PEER_URL_EXISTS, Status, TIMED_OUT, UNEXPECTED, UNHEALTHY,
};
use crate::maintenance::{own_status, status_when, until_status_is_shown};
use crate::proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
};

/// A learner that lacks more committed entries is not promoted.
const LAG_MAX: u64 = 5_000;

pub(crate) async fn list(
    call: Call,
    request: MemberListRequest,
) -> Result<MemberListResponse, Status> {
    until_status_is_shown(&call).await?;

    // A membership that was in force before the call must be in the answer, so this node has to
    // apply its entry first.
    let applied_min = if request.linearizable {
        call.now().await?.applied
    } else {
        0
    };
    let (header, status) = status_when(&call.client, |now| now.applied >= applied_min).await?;
    Ok(response(&call, &header, &status.members))
}

/// Adds a node. If it runs, it has its id already. Otherwise it has to be started with the id in
/// the response. It has no vote until it has caught up.
pub(crate) async fn add(
    call: Call,
    request: MemberAddRequest,
) -> Result<MemberAddResponse, Status> {
    let address = address(&request.peer_ur_ls)?;
    let (header, before) = current(&call).await?;
    if before.iter().any(|member| member.address == address) {
        return Err(PEER_URL_EXISTS);
    }

    // As in etcd, the voters that answer must be a majority also with one more voter.
    let leader = leader_status(&call).await?;
    let voters = leader.members.iter().filter(|member| member.voter).count();
    if voters > 1 && 2 * leader.voters_heard().count() <= voters + 1 {
        return Err(UNHEALTHY);
    }

    let add = Admin::AddMember {
        id: 0,
        address: address.clone(),
        voter: !request.is_learner,
        standby: false,
        force: false,
    };
    let members = change(&call, add).await?;

    let added = members.iter().find(|member| member.address == address);
    let MemberListResponse { header, members } = response(&call, &header, &members);
    Ok(MemberAddResponse {
        header,
        member: added.map(|added| member(&call, added)),
        members,
    })
}

pub(crate) async fn remove(
    call: Call,
    MemberRemoveRequest { id }: MemberRemoveRequest,
) -> Result<MemberListResponse, Status> {
    let (header, before) = current(&call).await?;
    find(&before, id)?;
    if !before.iter().any(|other| other.voter && other.id != id) {
        return Err(NOT_ENOUGH_MEMBERS);
    }

    let members = change(&call, Admin::RemoveMember { id, force: false }).await?;
    Ok(response(&call, &header, &members))
}

pub(crate) async fn update(
    call: Call,
    request: MemberUpdateRequest,
) -> Result<MemberListResponse, Status> {
    let id = request.id;
    let address = address(&request.peer_ur_ls)?;
    let (header, before) = current(&call).await?;
    find(&before, id)?;
    let mut others = before.iter().filter(|other| other.id != id);
    if others.any(|other| other.address == address) {
        return Err(PEER_URL_EXISTS);
    }

    // Operators of etcd change the address first, and then restart the member there.
    let force = true;
    let members = change(&call, Admin::UpdateMember { id, address, force }).await?;
    Ok(response(&call, &header, &members))
}

/// Promotes a learner that has caught up. Scripts repeat this until it succeeds, and would fail if
/// the leader promoted the learner later by itself.
pub(crate) async fn promote(
    call: Call,
    MemberPromoteRequest { id }: MemberPromoteRequest,
) -> Result<MemberListResponse, Status> {
    let leader = leader_status(&call).await?;
    let learner = find(&leader.members, id)?;
    if !is_learner(learner) {
        return Err(NOT_A_LEARNER);
    }
    if !leader.hears(learner) || learner.match_index + LAG_MAX < leader.commit {
        return Err(LEARNER_NOT_READY);
    }

    change(&call, Admin::PromoteMember { id }).await?;
    let promoted = status_when(&call.client, |now| {
        find(&now.members, id).is_ok_and(|member| member.voter)
    });
    let promoted = timeout_at(call.ends, promoted).await;
    let (header, status) = promoted.map_err(|_| TIMED_OUT)??;
    Ok(response(&call, &header, &status.members))
}

/// The members at a time after the call.
async fn current(call: &Call) -> Result<(Header, Vec<MemberStatus>), Status> {
    let applied = call.now().await?.applied;
    let (header, status) = status_when(&call.client, |now| now.applied >= applied).await?;
    Ok((header, status.members))
}

/// The status of the leader. Only that says how far the members are.
async fn leader_status(call: &Call) -> Result<NodeStatus, Status> {
    // After this, a new leader has heard from a majority, and this node knows it.
    current(call).await?;
    let (_, own) = own_status(&call.client).await?;
    if own.is_leader() {
        return Ok(own);
    }

    let address = own.leader.ok_or(NO_LEADER)?.address;
    let status = raw::status(&call.client, &address).await;
    status.ok().filter(NodeStatus::is_leader).ok_or(NO_LEADER)
}

/// Changes the membership, and returns the new one.
async fn change(call: &Call, change: Admin) -> Result<Vec<MemberStatus>, Status> {
    // The reason for a refusal must arrive before the caller gives up.
    let now = Instant::now();
    let ends = now + call.ends.saturating_duration_since(now) * 4 / 5;
    let removes = matches!(change, Admin::RemoveMember { .. });

    match raw::admin(&call.client.until(ends), change).await {
        Ok(AdminReply::Members { members, .. }) => Ok(members),
        Ok(_) => Err(UNEXPECTED),
        Err(AdminError::Refused(RequestError::NotNow(_))) if removes => Err(UNHEALTHY),
        Err(AdminError::Refused(
            error
            @ (RequestError::NotNow(_) | RequestError::Invalid(_) | RequestError::Conflict(_)),
        )) => Err(Status {
            code: Code::FailedPrecondition,
            text: error.to_string().into(),
            kind: None,
        }),
        Err(error) => Err(error.into()),
    }
}

/// Whether a member is listed as a learner. As in etcd, an unstarted one that was added as a voter
/// is not. So a member that is listed as started and as no learner really votes.
fn is_learner(member: &MemberStatus) -> bool {
    let is_unstarted_voter = member.is_unstarted() && member.promotable;
    !member.voter && !is_unstarted_voter
}

fn find(members: &[MemberStatus], id: u64) -> Result<&MemberStatus, Status> {
    let found = members.iter().find(|member| member.id == id);
    found.ok_or(MEMBER_NOT_FOUND)
}

/// The address in a list of peer URLs. A node has only one.
fn address(urls: &[String]) -> Result<String, Status> {
    let [url] = urls else {
        return Err(BAD_URLS);
    };
    match url.split_once("://") {
        Some(("http" | "https", address)) => Ok(address.trim_end_matches('/').to_owned()),
        _ => Err(BAD_URLS),
    }
}

fn response(call: &Call, header: &Header, members: &[MemberStatus]) -> MemberListResponse {
    MemberListResponse {
        // etcd sends no revision here.
        header: call.header(header, 0),
        members: members.iter().map(|one| member(call, one)).collect(),
    }
}

fn member(call: &Call, member: &MemberStatus) -> Member {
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
        // Nodes and clients use the same port.
        listed.client_ur_ls = url;
    }
    listed
}
