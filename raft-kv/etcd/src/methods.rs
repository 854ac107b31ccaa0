//! Which function answers which method.

use std::future::ready;

use raft_kv_api::Readability;
use tokio::time::sleep;

use crate::body::Requests;
use crate::error::{self, NO_CONNECTION, NO_LEADER, REMOVED, Status};
use crate::proto::etcdserverpb::{MemberListRequest, RangeRequest, TxnRequest};
use crate::{
    Answer, Call, LOOK_EVERY, Queue, WITHOUT_LEADER_MAX, keys, lease, login, maintenance, members,
    one, queued, range, recipes, stream, transaction, users, watch,
};

/// The error for a request that this node has not begun, so that the client tries another one.
pub(crate) fn send_away(method: &str, why: Status) -> Status {
    match method.strip_prefix("etcdserverpb.KV/") {
        // etcd's client for Go repeats a write only after exactly this text.
        Some("Put" | "DeleteRange" | "Txn" | "Compact") => NO_CONNECTION,
        _ => why,
    }
}

/// Calls the function for a method, if this node can serve it.
pub(crate) fn dispatch(call: Call, method: &str, requests: Requests) -> Answer {
    // A removed member of etcd exits, and its clients use the others.
    if call.readability() == Readability::Removed {
        return Box::pin(ready(Err(send_away(method, REMOVED))));
    }
    if !call.needs_leader {
        return dispatch_service(call, method, requests);
    }

    let method = method.to_owned();
    Box::pin(async move {
        while !call.front_end.knows_leader().await {
            // After a restart, clients may connect before the leader does. A refusal would end
            // their watches for good.
            if call.front_end.started.elapsed() >= WITHOUT_LEADER_MAX {
                return Err(NO_LEADER);
            }
            sleep(LOOK_EVERY).await;
        }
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
        ("grpc.health.v1.Health", "Check") => {
            queued(|_| Queue::Node, call, requests, maintenance::health)
        }
        _ => dispatch_recipe(call, method, requests),
    }
}

fn dispatch_keys(call: Call, name: &str, mut requests: Requests) -> Answer {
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
        "Range" => queued(queue, call, requests, range::range),
        "RangeStream" => queued(queue, call, requests, range::range_stream),
        "Put" => one(call, requests, keys::put),
        "DeleteRange" => one(call, requests, keys::delete_range),
        "Txn" => {
            requests.check = transaction::check_size;
            let queue = |request: &TxnRequest| {
                if transaction::is_serializable(request) {
                    Queue::Node
                } else {
                    Queue::Cluster
                }
            };
            queued(queue, call, requests, transaction::txn)
        }
        "Compact" => one(call, requests, keys::compact),
        _ => refuse(requests),
    }
}

fn dispatch_lease(call: Call, name: &str, requests: Requests) -> Answer {
    match name {
        "LeaseGrant" => one(call, requests, lease::grant),
        "LeaseRevoke" => one(call, requests, lease::revoke),
        "LeaseKeepAlive" => stream(call, requests, lease::keep_alive),
        "LeaseTimeToLive" => one(call, requests, lease::time_to_live),
        "LeaseLeases" => one(call, requests, lease::leases),
        _ => refuse(requests),
    }
}

fn dispatch_members(call: Call, name: &str, requests: Requests) -> Answer {
    let queue = |list: &MemberListRequest| {
        if list.linearizable {
            Queue::Cluster
        } else {
            Queue::Node
        }
    };

    match name {
        "MemberList" => queued(queue, call, requests, members::list),
        "MemberAdd" => one(call, requests, members::add),
        "MemberRemove" => one(call, requests, members::remove),
        "MemberUpdate" => one(call, requests, members::update),
        "MemberPromote" => one(call, requests, members::promote),
        _ => refuse(requests),
    }
}

fn dispatch_maintenance(call: Call, name: &str, requests: Requests) -> Answer {
    match name {
        "Status" => queued(|_| Queue::Node, call, requests, maintenance::status),
        "Hash" => queued(|_| Queue::Lists, call, requests, maintenance::hash),
        "HashKV" => queued(|_| Queue::Lists, call, requests, maintenance::hash_keys),
        "Alarm" => one(call, requests, maintenance::alarm),
        "Snapshot" => one(call, requests, maintenance::snapshot),
        "MoveLeader" => one(call, requests, maintenance::move_leader),
        "Defragment" => queued(|_| Queue::Lists, call, requests, maintenance::defragment),
        "Downgrade" => one(call, requests, maintenance::downgrade),
        _ => refuse(requests),
    }
}

fn dispatch_users(call: Call, name: &str, requests: Requests) -> Answer {
    match name {
        "Authenticate" => queued(|_| Queue::None, call, requests, login::authenticate),
        "AuthStatus" => one(call, requests, login::auth_status),
        "AuthEnable" => one(call, requests, users::enable),
        "AuthDisable" => one(call, requests, users::disable),
        "UserAdd" => one(call, requests, users::add_user),
        "UserGet" => one(call, requests, users::get_user),
        "UserList" => one(call, requests, users::list_users),
        "UserDelete" => one(call, requests, users::delete_user),
        "UserChangePassword" => one(call, requests, users::change_password),
        "UserGrantRole" => one(call, requests, users::grant_role),
        "UserRevokeRole" => one(call, requests, users::revoke_role),
        "RoleAdd" => one(call, requests, users::add_role),
        "RoleGet" => one(call, requests, users::get_role),
        "RoleList" => one(call, requests, users::list_roles),
        "RoleDelete" => one(call, requests, users::delete_role),
        "RoleGrantPermission" => one(call, requests, users::grant_permission),
        "RoleRevokePermission" => one(call, requests, users::revoke_permission),
        _ => refuse(requests),
    }
}

/// Calls the function for a method of the lock and election services. All of its errors have the
/// same code.
fn dispatch_recipe(call: Call, method: &str, requests: Requests) -> Answer {
    let answer = match method {
        "v3lockpb.Lock/Lock" => queued(|_| Queue::None, call, requests, recipes::lock),
        "v3lockpb.Lock/Unlock" => queued(|_| Queue::None, call, requests, recipes::unlock),
        "v3electionpb.Election/Campaign" => {
            queued(|_| Queue::None, call, requests, recipes::campaign)
        }
        "v3electionpb.Election/Proclaim" => {
            queued(|_| Queue::None, call, requests, recipes::proclaim)
        }
        "v3electionpb.Election/Leader" => queued(|_| Queue::None, call, requests, recipes::leader),
        "v3electionpb.Election/Resign" => queued(|_| Queue::None, call, requests, recipes::resign),
        "v3electionpb.Election/Observe" => stream(call, requests, recipes::observe),
        _ => return refuse(requests),
    };
    Box::pin(async { answer.await.map_err(Status::of_recipe) })
}

/// Answers a request for a method that does not exist.
fn refuse(mut requests: Requests) -> Answer {
    Box::pin(async move {
        requests.discard().await;
        Err(error::NOT_SUPPORTED)
    })
}
