//! The interface for attaching an HTTP server to a node's port.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use raft_net_tcp::advanced::Secured;
use raft_node_protocol::connection_limit::ConnectionLimit;
use tokio::runtime;
use tokio::sync::{mpsc, oneshot, watch};

use super::handshake::HandshakePolicy;
use super::security::NodeSecurity;
use crate::clients::forwarding::ForwardingCheck;
use crate::clients::in_process::LocalClients;
use crate::config::NodeConfig;
use crate::monitoring::{Liveness, SendMonitorRequest};
use crate::service::Service;

/// A function that starts an HTTP server. The server ends when [`HttpPort::connections`] is closed
/// and its requests have completed. Then it drops the sender of the returned channel.
pub type ServeHttp<S> = Box<dyn FnOnce(HttpPort<S>) -> oneshot::Receiver<Infallible> + Send>;

/// The connections and handles that a node provides to its HTTP server.
pub struct HttpPort<S: Service> {
    /// The connections that speak HTTP. They belong to `runtime`.
    pub connections: mpsc::Receiver<Secured>,
    pub config: NodeConfig,
    /// The address on which the node listens.
    pub local_addr: SocketAddr,
    /// The limit on the connections of clients, which all protocols share.
    pub connection_limit: Arc<ConnectionLimit>,
    pub handshake: Arc<HandshakePolicy>,
    pub forwarding: ForwardingCheck,
    pub security: Arc<NodeSecurity>,
    pub liveness: Arc<Liveness>,
    /// The runtime of the handshake thread, which neither the node loop nor clients keep busy.
    pub runtime: runtime::Handle,
    /// Sends monitoring requests to the node loop.
    pub send_request: SendMonitorRequest,
    /// Creates in-process clients of the node.
    pub clients: LocalClients<S>,
    /// Becomes true when a graceful stop begins. The node then keeps working until all receivers
    /// are dropped, for a few seconds at most. A request subscribes if it has to clean up.
    pub draining: watch::Sender<bool>,
}
