//! Routes each gRPC method of the etcd API to its handler.

use std::future::ready;

use raft_kv_api::Readability;
use tokio::time::timeout_at;

use crate::error::{self, NO_CONNECTION, NO_LEADER, REMOVED, Status};
use crate::requests::Requests;
use crate::stream::stream;
use crate::unary::{once, read, read_if};
use crate::{
    Answer, Call, WITHOUT_LEADER_MAX, keys, lease, login, maintenance, members, range, recipes,
    transaction, users, watch,
};

/// Whether a call of `method` may stay open for days. Such calls use the memory budget of streams,
/// so that they cannot starve short requests.
pub(crate) fn may_stay_open(method: &str) -> bool {
    matches!(
        method,
        "etcdserverpb.Watch/Watch"
            | "etcdserverpb.Lease/LeaseKeepAlive"
            | "v3lockpb.Lock/Lock"
            | "v3electionpb.Election/Campaign"
            | "v3electionpb.Election/Observe"
    )
}

/// Returns the error that makes a client retry `method` at another node. Only for a request that
/// this node has not begun to execute.
pub(crate) fn send_away(method: &str, why: Status) -> Status {
    match method.strip_prefix("etcdserverpb.KV/") {
        // etcd's Go client retries a write only after exactly this error text.
        Some("Put" | "DeleteRange" | "Txn" | "Compact") => NO_CONNECTION,
        _ => why,
    }
}

/// Calls the handler of a gRPC method, if this node can serve it.
pub(crate) fn dispatch(call: Call, method: &str, requests: Requests) -> Answer {
    // A removed member of etcd exits, and its clients use the others.
    if call.readability() == Readability::Removed {
        return Box::pin(ready(Err(send_away(method, REMOVED))));
    }
    if !call.needs_leader || *call.front_end.knows_leader.borrow() {
        return dispatch_service(call, method, requests);
    }

    let method = method.to_owned();
    Box::pin(async move {
        // After a restart, clients may connect before the leader does. A rejection would end their
        // watches for good.
        let until = call.front_end.started + WITHOUT_LEADER_MAX;
        let is_known = timeout_at(until, call.front_end.until_leader_is_known(true));
        is_known.await.map_err(|_| NO_LEADER)?;
        dispatch_service(call, &method, requests).await
    })
}

fn dispatch_service(call: Call, method: &str, requests: Requests) -> Answer {
    match method.split_once('/').unwrap_or_default() {
        ("etcdserverpb.KV", name) => dispatch_keys(call, name, requests),
        ("etcdserverpb.Watch", "Watch") => stream(call, requests, watch::watch),
        ("etcdserverpb.Lease", name) => dispatch_lease(call, name, requests),
        ("etcdserverpb.Cluster", name) => dispatch_members(call, name, requests),
        ("etcdserverpb.Maintenance", name) => dispatch_maintenance(call, name, requests),
        ("etcdserverpb.Auth", name) => dispatch_users(call, name, requests),
        ("grpc.health.v1.Health", "Check") => read(call, requests, maintenance::health),
        _ => dispatch_recipe(call, method, requests),
    }
}

fn dispatch_keys(call: Call, name: &str, mut requests: Requests) -> Answer {
    match name {
        "Range" => read(call, requests, range::range),
        "RangeStream" => read(call, requests, range::range_stream),
        "Put" => once(call, requests, keys::put),
        "DeleteRange" => once(call, requests, keys::delete_range),
        "Txn" => {
            requests.check = transaction::check_size;
            read_if(transaction::is_read_only, call, requests, transaction::txn)
        }
        "Compact" => once(call, requests, keys::compact),
        _ => refuse(requests),
    }
}

fn dispatch_lease(call: Call, name: &str, requests: Requests) -> Answer {
    match name {
        "LeaseGrant" => once(call, requests, lease::grant),
        "LeaseRevoke" => once(call, requests, lease::revoke),
        "LeaseKeepAlive" => stream(call, requests, lease::keep_alive),
        "LeaseTimeToLive" => read(call, requests, lease::time_to_live),
        "LeaseLeases" => read(call, requests, lease::leases),
        _ => refuse(requests),
    }
}

fn dispatch_members(call: Call, name: &str, requests: Requests) -> Answer {
    match name {
        "MemberList" => read(call, requests, members::list),
        "MemberAdd" => once(call, requests, members::add),
        "MemberRemove" => once(call, requests, members::remove),
        "MemberUpdate" => once(call, requests, members::update),
        "MemberPromote" => once(call, requests, members::promote),
        _ => refuse(requests),
    }
}

fn dispatch_maintenance(call: Call, name: &str, requests: Requests) -> Answer {
    match name {
        "Status" => read(call, requests, maintenance::status),
        "Hash" => once(call, requests, maintenance::hash),
        "HashKV" => once(call, requests, maintenance::hash_keys),
        "Alarm" => once(call, requests, maintenance::alarm),
        "Snapshot" => once(call, requests, maintenance::snapshot),
        "MoveLeader" => once(call, requests, maintenance::move_leader),
        "Defragment" => once(call, requests, maintenance::defragment),
        "Downgrade" => once(call, requests, maintenance::downgrade),
        _ => refuse(requests),
    }
}

fn dispatch_users(call: Call, name: &str, requests: Requests) -> Answer {
    match name {
        "Authenticate" => once(call, requests, login::authenticate),
        "AuthStatus" => once(call, requests, login::auth_status),
        "AuthEnable" => once(call, requests, users::enable),
        "AuthDisable" => once(call, requests, users::disable),
        "UserAdd" => once(call, requests, users::add_user),
        "UserGet" => read(call, requests, users::get_user),
        "UserList" => read(call, requests, users::list_users),
        "UserDelete" => once(call, requests, users::delete_user),
        "UserChangePassword" => once(call, requests, users::change_password),
        "UserGrantRole" => once(call, requests, users::grant_role),
        "UserRevokeRole" => once(call, requests, users::revoke_role),
        "RoleAdd" => once(call, requests, users::add_role),
        "RoleGet" => read(call, requests, users::get_role),
        "RoleList" => read(call, requests, users::list_roles),
        "RoleDelete" => once(call, requests, users::delete_role),
        "RoleGrantPermission" => once(call, requests, users::grant_permission),
        "RoleRevokePermission" => once(call, requests, users::revoke_permission),
        _ => refuse(requests),
    }
}

/// Calls the handler of a method of the Lock and Election services. As in etcd, all of their errors
/// have the code `Unknown`.
fn dispatch_recipe(call: Call, method: &str, requests: Requests) -> Answer {
    let answer = match method {
        "v3lockpb.Lock/Lock" => once(call, requests, recipes::lock),
        "v3lockpb.Lock/Unlock" => once(call, requests, recipes::unlock),
        "v3electionpb.Election/Campaign" => once(call, requests, recipes::campaign),
        "v3electionpb.Election/Proclaim" => once(call, requests, recipes::proclaim),
        "v3electionpb.Election/Leader" => read(call, requests, recipes::leader),
        "v3electionpb.Election/Resign" => once(call, requests, recipes::resign),
        "v3electionpb.Election/Observe" => stream(call, requests, recipes::observe),
        _ => return refuse(requests),
    };
    Box::pin(async { answer.await.map_err(Status::of_recipe) })
}

/// Rejects a request for a method that is not supported.
fn refuse(mut requests: Requests) -> Answer {
    Box::pin(async move {
        requests.discard().await;
        Err(error::NOT_SUPPORTED)
    })
}
