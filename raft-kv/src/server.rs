//! [`Server`]: starts and controls a node of the key-value store.

use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use raft_core::NodeId;
use raft_kv_service::{KvService, StoreConfig, StoreConfigError};
use raft_kv_state::backup::{BackupState, Summary};
use raft_node_runtime::{Handle, ServeHttp};
use tokio::sync::watch;

use crate::{ClusterView, Exit, LogTail, NodeError, NodeStartError, ServerConfig};

/// The status that a node reports.
pub type NodeInfo = raft_node_client::NodeInfo<NodeId>;
/// A member, as a node sees it.
pub type MemberInfo = raft_node_client::MemberInfo<NodeId>;
/// A change of the membership. The leader makes one at a time.
pub type MemberChange = raft_node_client::MemberChange<NodeId>;
/// The membership after a [`MemberChange`].
pub type Members = raft_node_client::Members<NodeId>;

/// A running node of the key-value store. A [`Client`](crate::client::Client) reads and writes its
/// keys.
///
/// Clones refer to the same node. It stops when the last one is dropped. Before you start a server
/// on the same directory again, call [`stop`](Self::stop), and wait for [`ended`](Self::ended).
#[derive(Clone, Debug)]
#[must_use = "the node stops as soon as its server is dropped"]
pub struct Server(Handle<KvService>);

/// Why a server cannot start.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting of the store is invalid.
    #[error(transparent)]
    Store(#[from] StoreConfigError),
    /// The node cannot start, because of its settings, its directory or its address.
    #[error(transparent)]
    Node(#[from] NodeStartError),
}

raft_node_protocol::debug_like_display!(StartError);

impl Server {
    /// Starts a node, and returns when it runs. [`ready`](Self::ready) waits for the cluster. Must
    /// be called in a tokio runtime with its time and I/O drivers enabled.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start(config: impl Into<ServerConfig>) -> Result<Self, StartError> {
        start(config.into()).await
    }

    /// Waits until the node belongs to a cluster that has a leader, and has applied everything that
    /// was acknowledged before. That may take as long as it takes to start the other nodes.
    ///
    /// # Errors
    /// The node has stopped.
    pub async fn ready(&self) -> Result<(), Exit> {
        self.0.ready().await
    }

    /// Tells the node to stop. It accepts no further requests, responds to pending ones, and closes
    /// its log. [`ended`](Self::ended) waits until it has stopped.
    pub fn stop(&self) {
        self.0.control().stop();
    }

    /// Waits until the node has stopped, and says why. Without a call of [`stop`](Self::stop), a
    /// node stops only after an error, so end the process then.
    pub async fn ended(&self) -> Exit {
        self.0.control().ended().await
    }

    /// The address on which the node listens.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.0.control().local_addr()
    }

    /// Looks for new certificates in [`tls_dir`](crate::NodeConfig::tls_dir) now. The node also
    /// does it every ten seconds.
    ///
    /// # Errors
    /// If the files cannot be used. The node then keeps its previous certificates.
    pub async fn reload_certificates(&self) -> std::io::Result<()> {
        self.0.control().reload_certificates().await
    }

    /// Reports that the application cannot write a file of its own, such as an audit log. For 15 s,
    /// the status shows `reason`, and `/health` fails. The metrics count a failure of the task
    /// `files`.
    pub fn report_file_failure(&self, reason: String) {
        self.0.control().report_file_failure(reason);
    }

    /// Whether the node loop works, as at `/livez`. If not, only a restart helps.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.0.control().is_live()
    }

    /// Whether the node has restarted, and still waits for the other voters to respond to its
    /// survey. Until then, it does not count towards a quorum.
    pub async fn awaits_voters(&self) -> bool {
        self.0.control().awaits_voters().await
    }

    /// The state of the node in a few words, such as `follows node 2`. None if it has stopped.
    pub async fn summary(&self) -> Option<String> {
        self.0.control().summary().await
    }

    /// Starts to follow the end of this node's log, as `raft-kv serve --print-entries` does. None
    /// if the node has stopped. To follow changes of keys, use a watch instead.
    pub async fn log_tail(&self) -> Option<LogTail> {
        self.0.log_tail().await
    }

    /// Watches the leader, the members and the version. The receiver always has the newest view,
    /// and `changed` waits for the next one.
    #[must_use]
    pub fn watch_cluster(&self) -> watch::Receiver<ClusterView> {
        self.0.control().watch_cluster()
    }

    /// Returns a handle whose requests may take this long, all attempts together. Default 10 s.
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self(self.0.timeout(timeout))
    }

    /// The status of this node.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn status(&self) -> Result<NodeInfo, NodeError> {
        self.0.control().status().await
    }

    /// Changes the membership. It is safe to repeat a change, because it does nothing if it is
    /// already in force.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn change_members(&self, change: MemberChange) -> Result<Members, NodeError> {
        self.0.control().change_members(change).await
    }

    /// Transfers leadership to a member, or to the most suitable one. Returns its id. It leads a
    /// moment later.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<NodeId, NodeError> {
        self.0.control().transfer_leadership(to).await
    }

    /// Saves a backup to a new file. It contains all writes that were acknowledged before this
    /// call. [`restore`](crate::backup::restore()) creates a new cluster from it.
    ///
    /// # Errors
    /// See [`NodeError`]. Then there is no file.
    pub async fn backup(&self, file: impl AsRef<Path>) -> Result<Summary, NodeError> {
        self.0.backup_as::<BackupState>(file).await
    }
}

/// Starts a server. The function is not generic and boxes its future, so that each caller does not
/// compile the whole node again.
fn start(config: ServerConfig) -> Pin<Box<dyn Future<Output = Result<Server, StartError>> + Send>> {
    Box::pin(async move {
        let store = config.store_config();
        store.validate()?;

        let mut application = KvService::application(&store, serve_http(&store));
        // gRPC uses HTTP/2.
        application.supports_http2 = cfg!(feature = "etcd");
        Ok(Server(Handle::start(config.node, application).await?))
    })
}

/// Serves health checks, metrics, the web UI and the etcd API.
#[cfg(feature = "etcd")]
fn serve_http(store: &StoreConfig) -> Option<ServeHttp<KvService>> {
    let progress_interval = store.watch_progress_notify_interval;
    Some(Box::new(move |port| {
        let etcd = crate::etcd_port::EtcdHandler::for_port(&port, progress_interval);
        let site = crate::web_ui::site(&port).with_handler(std::sync::Arc::new(etcd));
        raft_node_http::spawn(site, port.connections, &port.runtime)
    }))
}

/// Serves health checks, metrics and the web UI.
#[cfg(all(feature = "http", not(feature = "etcd")))]
fn serve_http(_: &StoreConfig) -> Option<ServeHttp<KvService>> {
    Some(Box::new(|port| {
        let why = "this raft-kv was built without the feature `etcd`";
        let site = crate::web_ui::site(&port).with_unsupported_prefix("/v3", why);
        raft_node_http::spawn(site, port.connections, &port.runtime)
    }))
}

/// Serves no HTTP in a build without the feature `http`. The node refuses HTTP connections.
#[cfg(not(feature = "http"))]
fn serve_http(_: &StoreConfig) -> Option<ServeHttp<KvService>> {
    None
}
