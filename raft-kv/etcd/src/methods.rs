//! Which function answers which method.

use raft_kv_api::Readability;
use tokio::time::sleep;

use crate::body::{Messages, Requests};
use crate::error::{self, NO_CONNECTION, NO_LEADER, REMOVED, Status};
use crate::proto::etcdserverpb::{MemberListRequest, RangeRequest, TxnRequest};
use crate::{
    Call, LOOK_EVERY, Queue, WITHOUT_LEADER_MAX, keys, lease, login, maintenance, members, one,
    queued, range, recipes, stream, transaction, users, watch,
};

/// The error for a request that this node has not begun, so that the client tries another one.
pub(crate) fn send_away(method: &str, why: Status) -> Status {
    match method.strip_prefix("etcdserverpb.KV/") {
        // etcd's client for Go repeats a write only after exactly this text.
        Some("Put" | "DeleteRange" | "Txn" | "Compact") => NO_CONNECTION,
        _ => why,
    }
}

/// Calls the function for a method.
pub(crate) async fn dispatch(
    call: Call,
    method: &str,
    requests: Requests,
) -> Result<Messages, Status> {
    // A removed member of etcd exits, and its clients use the others.
    if call.readability() == Readability::Removed {
        return Err(send_away(method, REMOVED));
    }

    while call.needs_leader && !call.front_end.knows_leader().await {
        // After a restart, clients may connect before the leader does. A refusal would end their
        // watches for good.
        if call.front_end.started.elapsed() >= WITHOUT_LEADER_MAX {
            return Err(NO_LEADER);
        }
        sleep(LOOK_EVERY).await;
    }

    match method.split_once('/').unwrap_or_default() {
        ("etcdserverpb.KV", name) => dispatch_keys(call, name, requests).await,
        ("etcdserverpb.Watch", "Watch") => Ok(stream(call, requests, watch::watch)),
        ("etcdserverpb.Lease", name) => dispatch_lease(call, name, requests).await,
        // In boxes, or every put would need the memory for these rare requests.
        ("etcdserverpb.Cluster", name) => Box::pin(dispatch_members(call, name, requests)).await,
        ("etcdserverpb.Maintenance", name) => {
            Box::pin(dispatch_maintenance(call, name, requests)).await
        }
        ("etcdserverpb.Auth", name) => Box::pin(dispatch_users(call, name, requests)).await,
        ("grpc.health.v1.Health", "Check") => {
            queued(|_| Queue::Node, call, requests, maintenance::health).await
        }
        _ => dispatch_recipe(call, method, requests).await,
    }
}

async fn dispatch_keys(call: Call, name: &str, mut requests: Requests) -> Result<Messages, Status> {
    let queue = |read: &RangeRequest| {
        if !read.range_end.is_empty() && !read.count_only {
            Queue::Lists
        } else if read.serializable {
            Queue::Node
        } else {
            Queue::Cluster
        }
    };

    match name {
        "Range" => queued(queue, call, requests, range::range).await,
        "RangeStream" => queued(queue, call, requests, range::range_stream).await,
        "Put" => one(call, requests, keys::put).await,
        "DeleteRange" => one(call, requests, keys::delete_range).await,
        "Txn" => {
            requests.check = transaction::check_size;
            let queue = |request: &TxnRequest| {
                if transaction::is_serializable(request) {
                    Queue::Node
                } else {
                    Queue::Cluster
                }
            };
            queued(queue, call, requests, transaction::txn).await
        }
        "Compact" => one(call, requests, keys::compact).await,
        _ => refuse(requests).await,
    }
}

async fn dispatch_lease(call: Call, name: &str, requests: Requests) -> Result<Messages, Status> {
    match name {
        "LeaseGrant" => one(call, requests, lease::grant).await,
        "LeaseRevoke" => one(call, requests, lease::revoke).await,
        "LeaseKeepAlive" => Ok(stream(call, requests, lease::keep_alive)),
        "LeaseTimeToLive" => one(call, requests, lease::time_to_live).await,
        "LeaseLeases" => one(call, requests, lease::leases).await,
        _ => refuse(requests).await,
    }
}

async fn dispatch_members(call: Call, name: &str, requests: Requests) -> Result<Messages, Status> {
    let queue = |list: &MemberListRequest| {
        if list.linearizable {
            Queue::Cluster
        } else {
            Queue::Node
        }
    };

    match name {
        "MemberList" => queued(queue, call, requests, members::list).await,
        "MemberAdd" => one(call, requests, members::add).await,
        "MemberRemove" => one(call, requests, members::remove).await,
        "MemberUpdate" => one(call, requests, members::update).await,
        "MemberPromote" => one(call, requests, members::promote).await,
        _ => refuse(requests).await,
    }
}

async fn dispatch_maintenance(
    call: Call,
    name: &str,
    requests: Requests,
) -> Result<Messages, Status> {
    match name {
        "Status" => queued(|_| Queue::Node, call, requests, maintenance::status).await,
        "Hash" => queued(|_| Queue::Lists, call, requests, maintenance::hash).await,
        "HashKV" => queued(|_| Queue::Lists, call, requests, maintenance::hash_keys).await,
        "Alarm" => one(call, requests, maintenance::alarm).await,
        "Snapshot" => one(call, requests, maintenance::snapshot).await,
        "MoveLeader" => one(call, requests, maintenance::move_leader).await,
        "Defragment" => queued(|_| Queue::Lists, call, requests, maintenance::defragment).await,
        "Downgrade" => one(call, requests, maintenance::downgrade).await,
        _ => refuse(requests).await,
    }
}

async fn dispatch_users(call: Call, name: &str, requests: Requests) -> Result<Messages, Status> {
    match name {
        "Authenticate" => queued(|_| Queue::None, call, requests, login::authenticate).await,
        "AuthStatus" => one(call, requests, login::auth_status).await,
        "AuthEnable" => one(call, requests, users::enable).await,
        "AuthDisable" => one(call, requests, users::disable).await,
        "UserAdd" => one(call, requests, users::add_user).await,
        "UserGet" => one(call, requests, users::get_user).await,
        "UserList" => one(call, requests, users::list_users).await,
        "UserDelete" => one(call, requests, users::delete_user).await,
        "UserChangePassword" => one(call, requests, users::change_password).await,
        "UserGrantRole" => one(call, requests, users::grant_role).await,
        "UserRevokeRole" => one(call, requests, users::revoke_role).await,
        "RoleAdd" => one(call, requests, users::add_role).await,
        "RoleGet" => one(call, requests, users::get_role).await,
        "RoleList" => one(call, requests, users::list_roles).await,
        "RoleDelete" => one(call, requests, users::delete_role).await,
        "RoleGrantPermission" => one(call, requests, users::grant_permission).await,
        "RoleRevokePermission" => one(call, requests, users::revoke_permission).await,
        _ => refuse(requests).await,
    }
}

/// Calls the function for a method of the lock and election services. All of its errors have the
/// same code.
async fn dispatch_recipe(call: Call, method: &str, requests: Requests) -> Result<Messages, Status> {
    let answer = match method {
        "v3lockpb.Lock/Lock" => queued(|_| Queue::None, call, requests, recipes::lock).await,
        "v3lockpb.Lock/Unlock" => queued(|_| Queue::None, call, requests, recipes::unlock).await,
        "v3electionpb.Election/Campaign" => {
            queued(|_| Queue::None, call, requests, recipes::campaign).await
        }
        "v3electionpb.Election/Proclaim" => {
            queued(|_| Queue::None, call, requests, recipes::proclaim).await
        }
        "v3electionpb.Election/Leader" => {
            queued(|_| Queue::None, call, requests, recipes::leader).await
        }
        "v3electionpb.Election/Resign" => {
            queued(|_| Queue::None, call, requests, recipes::resign).await
        }
        "v3electionpb.Election/Observe" => Ok(stream(call, requests, recipes::observe)),
        _ => return refuse(requests).await,
    };
    answer.map_err(Status::of_recipe)
}

/// Answers a request for a method that does not exist.
async fn refuse(mut requests: Requests) -> Result<Messages, Status> {
    requests.discard().await;
    Err(error::NOT_SUPPORTED)
}
