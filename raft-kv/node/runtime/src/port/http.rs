//! Where an HTTP server is attached to the port of a node.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use raft_net_tcp::Secured;
use tokio::runtime;
use tokio::sync::{mpsc, oneshot, watch};

use super::handshake::HandshakePolicy;
use super::security::NodeSecurity;
use crate::clients::forwarding::ForwardingCheck;
use crate::clients::in_process::LocalClients;
use crate::config::NodeConfig;
use crate::monitoring::{Liveness, SendRequest};
use crate::service::Service;

/// Starts an HTTP server. It ends when [`HttpPort::connections`] is closed and its requests are
/// answered. Then it drops the sender of the returned channel.
pub type ServeHttp<S> = Box<dyn FnOnce(HttpPort<S>) -> oneshot::Receiver<Infallible> + Send>;

/// What an HTTP server gets of its node.
pub struct HttpPort<S: Service> {
    /// The connections that speak HTTP. They belong to `runtime`.
    pub connections: mpsc::Receiver<Secured>,
    pub config: NodeConfig,
    /// Where the node listens.
    pub local_addr: SocketAddr,
    /// The limit on the connections of the node's own clients.
    pub client_connections_max: usize,
    pub handshake: Arc<HandshakePolicy>,
    pub forwarding: ForwardingCheck,
    pub security: Arc<NodeSecurity>,
    pub liveness: Arc<Liveness>,
    /// The thread of the handshakes, which neither the node loop nor clients keep busy.
    pub runtime: runtime::Handle,
    /// Asks the node loop.
    pub send: SendRequest,
    /// Makes clients in this process.
    pub clients: LocalClients<S>,
    /// Becomes true when a graceful stop begins. The node then keeps working until all receivers
    /// are dropped, for a few seconds at most. A request subscribes if it has to clean up.
    pub draining: watch::Sender<bool>,
}
