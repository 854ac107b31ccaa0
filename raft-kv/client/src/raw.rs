//! Low-level requests in the types of [`raft_kv_api`], for raft-cli, the etcd API and the
//! simulator. This module has no stable API. Applications use [`Client`].

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use raft_kv_api::{Admin, AdminReply, Header, Kv, KvError, NodeStatus};
use raft_net_tcp::Transport;
use raft_node_client::LocalNode;
pub use raft_node_client::PollPause;

pub use crate::cluster_admin::backup_from_first_endpoint;
pub use crate::lease::{all_leases, lease_request, ttl_minus_drift_margin};
pub use crate::lock::Contender;
pub use crate::read::{NO_KEYS, Readable, read, read_from_first_endpoint};
pub use crate::watch::{open_watch, watch_started};
pub use crate::write::write;
use crate::{AdminError, Client, ConnectError, EndpointState, Options, Update, Watch, WatchError};

/// The status of all known nodes, at about the same time.
pub type Overview = raft_node_client::Overview<KvError>;
/// One node's entry in an [`Overview`].
pub type Member = raft_node_client::Member<KvError>;

/// The queue of a lock or an election.
pub mod lock_queue {
    pub use crate::lock_queue::*;
}

/// The request machine, with the reads and watches of the store.
pub mod machine {
    pub use crate::request_machine::*;
}

/// Creates a client in the process of a node, with the node's transport.
///
/// # Errors
/// See [`ConnectError`].
pub fn in_process<E: Into<String>>(
    node: Arc<dyn LocalNode<Kv>>,
    transport: Arc<dyn Transport>,
    endpoints: impl IntoIterator<Item = E>,
    options: Options,
) -> Result<Client, ConnectError> {
    let inner = raft_node_client::Client::in_process(node, transport, endpoints, options)?;
    Ok(Client::new(inner))
}

/// Returns a client without the deadline of `client`, for tasks that continue after it. Each
/// request still has a timeout.
pub fn without_deadline(client: &Client) -> Client {
    client.without_deadline()
}

/// Sends an administrative request to the leader.
///
/// # Errors
/// See [`AdminError`].
pub async fn admin(client: &Client, admin: Admin) -> Result<AdminReply, AdminError> {
    client.inner.admin(admin).await
}

/// Polls [`Watch::next_or_progress`], for a task that serves many watches.
pub fn poll_watch(
    watch: &mut Watch,
    context: &mut Context<'_>,
) -> Poll<Result<Update, WatchError>> {
    watch.poll_update(context)
}

/// Waits until the client has chosen its cluster. Call it before acting on a status, because status
/// requests go to any cluster.
///
/// # Errors
/// If the endpoints lead to two clusters or to a copy, or if none has responded in time.
pub async fn choose_cluster(client: &Client) -> Result<(), crate::Failure> {
    client.inner.choose_cluster().await
}

/// Like [`Client::transfer_leadership`], but returns when the transfer has begun.
///
/// # Errors
/// See [`AdminError`].
pub async fn begin_leadership_transfer(
    client: &Client,
    to: Option<u64>,
) -> Result<u64, AdminError> {
    client.inner.begin_leadership_transfer(to).await
}

/// The endpoints for another client of the same cluster: the given ones that are not known to lead
/// elsewhere, and the other addresses that are connected.
#[must_use]
pub fn endpoints_of_cluster(client: &Client) -> Vec<String> {
    client.inner.endpoints_of_cluster()
}

/// Like [`Client::overview`], but returns the complete status of each node.
pub async fn overview(client: &Client) -> Overview {
    client.inner.overview().await
}

/// Like [`overview`], but waits only for `timeout` if the missing nodes seem to be down.
pub async fn overview_of_live_nodes(client: &Client, timeout: Duration) -> Overview {
    client.inner.overview_of_live_nodes(timeout).await
}

/// Like [`Client::status`], but returns the complete status of the node.
///
/// # Errors
/// The state of the endpoint, if it did not respond.
pub async fn status(client: &Client, address: &str) -> Result<NodeStatus, EndpointState> {
    client.inner.status(address).await
}

/// Like [`status`], but also returns the response header.
///
/// # Errors
/// The state of the endpoint, if it did not respond.
pub async fn status_with_header(
    client: &Client,
    address: &str,
) -> Result<(Header, NodeStatus), EndpointState> {
    client.inner.status_with_header(address).await
}

/// Whether the client has no connection, because the nodes reject its token or its certificate.
#[must_use]
pub fn are_credentials_rejected(client: &Client) -> bool {
    client.inner.are_credentials_rejected()
}
