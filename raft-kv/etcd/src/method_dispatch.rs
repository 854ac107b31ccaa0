//! Routes each gRPC method of the etcd API to its handler.

use std::future::ready;
use std::time::Duration;

use raft_node_protocol::connection_limit::Priority;
use tokio::time::{sleep, timeout_at};

use crate::error::{
    self, DEADLINE_EXCEEDED, NO_CONNECTION, NO_LEADER, Status, TOO_MANY_CONNECTIONS,
};
use crate::request_body::RequestReader;
use crate::streaming_calls::serve_stream;
use crate::unary_calls::{serve_retryable_read, serve_unary, serve_without_retry};
use crate::{
    Call, NO_LEADER_TIMEOUT, ResponseFuture, authentication, lease, locks_and_elections,
    maintenance, members, put_delete_compact, range, transaction, users_and_roles, watch,
};

/// How long a full node waits before it rejects a request. etcd's Go client retries after 25 ms.
const FULL_NODE_DELAY: Duration = Duration::from_millis(250);

/// Whether a call of `method` may stay open for days. Such calls use the memory budget of streams,
/// so that they cannot starve short requests.
pub(crate) fn is_long_lived(method: &str) -> bool {
    matches!(
        method,
        "etcdserverpb.Watch/Watch"
            | "etcdserverpb.Lease/LeaseKeepAlive"
            | "v3lockpb.Lock/Lock"
            | "v3electionpb.Election/Campaign"
            | "v3electionpb.Election/Observe"
    )
}

/// Classifies a method for the limit on connections.
fn priority(method: &str) -> Priority {
    match method.split_once('/').unwrap_or_default() {
        ("etcdserverpb.Lease", "LeaseGrant") => Priority::Grant,
        ("etcdserverpb.Lease", "LeaseKeepAlive") => Priority::Renewal,
        ("etcdserverpb.Maintenance", "Snapshot") => Priority::Operator,
        _ if is_long_lived(method) => Priority::Stream,
        _ => Priority::Ordinary,
    }
}

/// Returns the error that makes a client retry `method` at another node. Only for a request that
/// this node has not begun to execute.
pub(crate) fn retry_elsewhere_error(method: &str, reason: Status) -> Status {
    match method.strip_prefix("etcdserverpb.KV/") {
        // etcd's Go client retries a write only after exactly this error text.
        Some("Put" | "DeleteRange" | "Txn" | "Compact") => NO_CONNECTION,
        _ => reason,
    }
}

/// Calls the handler of a gRPC method, if this node can serve it.
pub(crate) fn dispatch(call: Call, method: &str, requests: RequestReader) -> ResponseFuture {
    // Send the clients of an excluded node to other nodes, and let its status say why.
    if let Some(exclusion) = call.availability().exclusion()
        && method != "etcdserverpb.Maintenance/Status"
    {
        return Box::pin(ready(Err(retry_elsewhere_error(method, exclusion.into()))));
    }

    if !call.connection.group.admits(priority(method)) {
        let error = retry_elsewhere_error(method, TOO_MANY_CONNECTIONS);
        return Box::pin(async {
            sleep(FULL_NODE_DELAY).await;
            Err(error)
        });
    }

    let deadline = call.caller_deadline;
    let response = if call.requires_leader && !*call.front_end.knows_leader.borrow() {
        dispatch_with_leader(call, method.to_owned(), requests)
    } else if let Some(name) = method.strip_prefix("etcdserverpb.KV/") {
        // Spare the most common requests a timer. Their client library keeps the deadline.
        return dispatch_kv(call, name, requests);
    } else {
        dispatch_service(call, method, requests)
    };

    match deadline {
        Some(deadline) => Box::pin(async move {
            let response = timeout_at(deadline, response).await;
            response.unwrap_or(Err(DEADLINE_EXCEEDED))
        }),
        None => response,
    }
}

/// Calls the handler of a gRPC method once this node knows a leader.
fn dispatch_with_leader(call: Call, method: String, requests: RequestReader) -> ResponseFuture {
    Box::pin(async move {
        // Shortly after a restart, wait for a leader instead of rejecting the call, which would end
        // the client's watches for good.
        let deadline = call.front_end.started_at + NO_LEADER_TIMEOUT;
        let leader_known = timeout_at(deadline, call.front_end.wait_until_leader_known(true));
        leader_known.await.map_err(|_| NO_LEADER)?;
        dispatch_service(call, &method, requests).await
    })
}

fn dispatch_service(call: Call, method: &str, requests: RequestReader) -> ResponseFuture {
    match method.split_once('/').unwrap_or_default() {
        ("etcdserverpb.KV", name) => dispatch_kv(call, name, requests),
        ("etcdserverpb.Watch", "Watch") => serve_stream(call, requests, watch::watch),
        ("etcdserverpb.Lease", name) => dispatch_lease(call, name, requests),
        ("etcdserverpb.Cluster", name) => dispatch_cluster(call, name, requests),
        ("etcdserverpb.Maintenance", name) => dispatch_maintenance(call, name, requests),
        ("etcdserverpb.Auth", name) => dispatch_auth(call, name, requests),
        ("grpc.health.v1.Health", "Check") => {
            serve_retryable_read(call, requests, maintenance::health_check)
        }
        _ => dispatch_lock_or_election(call, method, requests),
    }
}

fn dispatch_kv(call: Call, name: &str, mut requests: RequestReader) -> ResponseFuture {
    match name {
        "Range" => serve_retryable_read(call, requests, range::range),
        "RangeStream" => serve_retryable_read(call, requests, range::range_stream),
        "Put" => serve_without_retry(call, requests, put_delete_compact::put),
        "DeleteRange" => serve_without_retry(call, requests, put_delete_compact::delete_range),
        "Txn" => {
            requests.validate_encoded = transaction::check_operation_count;
            serve_unary(transaction::is_read_only, call, requests, transaction::txn)
        }
        "Compact" => serve_without_retry(call, requests, put_delete_compact::compact),
        _ => reject_unsupported(requests),
    }
}

fn dispatch_lease(call: Call, name: &str, requests: RequestReader) -> ResponseFuture {
    match name {
        "LeaseGrant" => serve_without_retry(call, requests, lease::grant),
        "LeaseRevoke" => serve_without_retry(call, requests, lease::revoke),
        "LeaseKeepAlive" => serve_stream(call, requests, lease::keep_alive),
        "LeaseTimeToLive" => serve_retryable_read(call, requests, lease::time_to_live),
        "LeaseLeases" => serve_retryable_read(call, requests, lease::list_leases),
        _ => reject_unsupported(requests),
    }
}

fn dispatch_cluster(call: Call, name: &str, requests: RequestReader) -> ResponseFuture {
    match name {
        "MemberList" => serve_retryable_read(call, requests, members::list_members),
        "MemberAdd" => serve_without_retry(call, requests, members::add_member),
        "MemberRemove" => serve_without_retry(call, requests, members::remove_member),
        "MemberUpdate" => serve_without_retry(call, requests, members::update_member),
        "MemberPromote" => serve_without_retry(call, requests, members::promote_member),
        _ => reject_unsupported(requests),
    }
}

fn dispatch_maintenance(call: Call, name: &str, requests: RequestReader) -> ResponseFuture {
    match name {
        "Status" => serve_retryable_read(call, requests, maintenance::status),
        "Hash" => serve_without_retry(call, requests, maintenance::hash),
        "HashKV" => serve_without_retry(call, requests, maintenance::hash_keys),
        "Alarm" => serve_without_retry(call, requests, maintenance::alarm),
        "Snapshot" => serve_without_retry(call, requests, maintenance::snapshot),
        "MoveLeader" => serve_without_retry(call, requests, maintenance::move_leader),
        "Defragment" => serve_without_retry(call, requests, maintenance::defragment),
        "Downgrade" => serve_without_retry(call, requests, maintenance::downgrade),
        _ => reject_unsupported(requests),
    }
}

fn dispatch_auth(call: Call, name: &str, requests: RequestReader) -> ResponseFuture {
    match name {
        "Authenticate" => serve_without_retry(call, requests, authentication::authenticate),
        "AuthStatus" => serve_without_retry(call, requests, authentication::auth_status),
        "AuthEnable" => serve_without_retry(call, requests, users_and_roles::enable_auth),
        "AuthDisable" => serve_without_retry(call, requests, users_and_roles::disable_auth),
        "UserAdd" => serve_without_retry(call, requests, users_and_roles::add_user),
        "UserGet" => serve_retryable_read(call, requests, users_and_roles::get_user),
        "UserList" => serve_retryable_read(call, requests, users_and_roles::list_users),
        "UserDelete" => serve_without_retry(call, requests, users_and_roles::delete_user),
        "UserChangePassword" => {
            serve_without_retry(call, requests, users_and_roles::change_password)
        }
        "UserGrantRole" => serve_without_retry(call, requests, users_and_roles::grant_role),
        "UserRevokeRole" => serve_without_retry(call, requests, users_and_roles::revoke_role),
        "RoleAdd" => serve_without_retry(call, requests, users_and_roles::add_role),
        "RoleGet" => serve_retryable_read(call, requests, users_and_roles::get_role),
        "RoleList" => serve_retryable_read(call, requests, users_and_roles::list_roles),
        "RoleDelete" => serve_without_retry(call, requests, users_and_roles::delete_role),
        "RoleGrantPermission" => {
            serve_without_retry(call, requests, users_and_roles::grant_permission)
        }
        "RoleRevokePermission" => {
            serve_without_retry(call, requests, users_and_roles::revoke_permission)
        }
        _ => reject_unsupported(requests),
    }
}

/// Calls the handler of a method of the Lock and Election services. As in etcd, their own errors
/// have the code `Unknown`.
fn dispatch_lock_or_election(call: Call, method: &str, requests: RequestReader) -> ResponseFuture {
    let response = match method {
        "v3lockpb.Lock/Lock" => serve_without_retry(call, requests, locks_and_elections::lock),
        "v3lockpb.Lock/Unlock" => serve_without_retry(call, requests, locks_and_elections::unlock),
        "v3electionpb.Election/Campaign" => {
            serve_without_retry(call, requests, locks_and_elections::campaign)
        }
        "v3electionpb.Election/Proclaim" => {
            serve_without_retry(call, requests, locks_and_elections::proclaim)
        }
        "v3electionpb.Election/Leader" => {
            serve_retryable_read(call, requests, locks_and_elections::current_leader)
        }
        "v3electionpb.Election/Resign" => {
            serve_without_retry(call, requests, locks_and_elections::resign)
        }
        "v3electionpb.Election/Observe" => {
            serve_stream(call, requests, locks_and_elections::observe)
        }
        _ => return reject_unsupported(requests),
    };
    Box::pin(async { response.await.map_err(Status::into_lock_service_error) })
}

/// Rejects a request for a method that is not supported.
fn reject_unsupported(mut requests: RequestReader) -> ResponseFuture {
    Box::pin(async move {
        requests.discard_remaining().await;
        Err(error::NOT_SUPPORTED)
    })
}
