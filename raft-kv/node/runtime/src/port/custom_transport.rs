//! `CustomTransport`: runs a node over the application's connections instead of its own port.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft_net_tcp::{Transport, Tunnel, Tunnels};
use raft_node_client::open_in;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tracing::debug;

use crate::config::NodeConfigError;

/// Limit on the tunnels that wait for their handshake to begin.
const BACKLOG: usize = 128;

/// Lets a node use your application's connections instead of its own port. Put a clone into
/// [`NodeConfig::transport`](crate::NodeConfig::transport), and keep another clone to
/// [`accept`](Self::accept) connections. Each node needs its own transport.
///
/// These connections are the node's only sign of life. If your application stops serving them for
/// some 300 ms, the other nodes [replace it](crate::NodeConfig::election_timeout) as the leader.
///
/// ```no_run
/// # use raft_node_runtime::{CustomTransport, NodeConfig, Remote, Tunnel};
/// use tokio::net::TcpStream;
///
/// /// Your code: connects, and makes sure that one of your nodes answers.
/// async fn connect(address: &str) -> std::io::Result<TcpStream> { TcpStream::connect(address).await }
///
/// /// Returns the settings of node 1, and the transport for your server.
/// fn configure() -> (NodeConfig, CustomTransport) {
///     let transport = CustomTransport::new(|address| async move {
///         Ok(Tunnel::new(connect(&address).await?, Remote::AnyNode))
///     });
///     let nodes = [(1, "a:443/bank"), (2, "b:443/bank"), (3, "c:443/bank")];
///     let mut config = NodeConfig::new(1, "data", nodes);
///     config.transport = Some(transport.clone());
///     (config, transport)
/// }
///
/// /// Your server calls this when a caller has proven that it is node 2.
/// fn accept(transport: &CustomTransport, stream: TcpStream) {
///     transport.accept(Tunnel::new(stream, Remote::Node(2)));
/// }
/// ```
///
/// - **Your application secures the streams.** It must authenticate both sides, and encrypt the
///   traffic on an untrusted network. It must also limit unauthenticated connections, because a node
///   stops if its process runs out of file descriptors. The node trusts the identity in each
///   [`Tunnel`]: it gives full access to other nodes and to `Remote::User("admin")`, and rejects all
///   other users. It validates everything that it receives, and limits its connections.
/// - **The streams belong to your runtime.** Heartbeats wait while that runtime is blocked. If your
///   handlers block, start the node and accept its connections in a separate runtime.
/// - **You define the address format.** The node passes each member's address unchanged to the
///   function that you gave to [`new`](Self::new).
/// - **Several nodes can share a port**, each with a transport and an address of its own. Use
///   different secrets or certificates for clusters that do not trust each other.
/// - **The node serves no HTTP.** Serve health checks from your own server, by calling `is_live` and
///   `status` on the node's handle.
#[derive(Clone, Debug)]
pub struct CustomTransport {
    tunnels: Tunnels,
    /// The application's runtime, in which the tunnels open. None until the node starts.
    runtime: Option<Handle>,
    /// The queue for incoming tunnels of the node that was last started with this transport.
    incoming_queue: Arc<Mutex<Option<mpsc::Sender<Tunnel>>>>,
}

impl CustomTransport {
    /// Creates a transport. The node calls `open` with a member's address, such as
    /// `10.0.0.2:8080/orders`, to get a connection ([`Tunnel`]) to that member. The application at
    /// that address passes its end of the connection to [`accept`](Self::accept).
    ///
    /// `open` runs in the tokio runtime that starts the node. The node retries if `open` fails or
    /// times out. The timeout is two heartbeat intervals, but at least half a second.
    pub fn new<F>(open: impl Fn(String) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<Tunnel>> + Send + 'static,
    {
        Self {
            tunnels: Tunnels::new(open),
            runtime: None,
            incoming_queue: Arc::default(),
        }
    }

    /// Passes an incoming connection to the node, without blocking. The connection is closed if the
    /// node is not running, or if 128 connections are already queued. The peer then retries.
    ///
    /// A peer that the tunnel identifies as a node has full access. If the peer is a user, a node
    /// of `raft-node` serves it only if that user is `admin`.
    pub fn accept(&self, tunnel: Tunnel) {
        let queue = self.incoming_queue().clone();
        if queue.is_none_or(|queue| queue.try_send(tunnel).is_err()) {
            debug!("a tunnel is closed, because its node does not run or is busy");
        }
    }

    pub(crate) fn open_in_current_runtime(&mut self) {
        self.runtime = Some(Handle::current());
    }

    /// Returns the transport with which the node opens tunnels, and reads their identities.
    pub(crate) fn tunnels(&self) -> Arc<dyn Transport> {
        open_in(self.runtime.clone(), self.tunnels.clone())
    }

    /// Attaches a node to this transport, and returns the queue of the tunnels accepted from now
    /// on.
    pub(crate) fn attach(&self) -> Result<mpsc::Receiver<Tunnel>, NodeConfigError> {
        let mut queue = self.incoming_queue();
        if queue.as_ref().is_some_and(|queue| !queue.is_closed()) {
            return Err(NodeConfigError::TransportInUse);
        }

        let (sender, tunnels) = mpsc::channel(BACKLOG);
        *queue = Some(sender);
        Ok(tunnels)
    }

    /// Locks the node's queue. The lock is never poisoned, because no holder panics.
    fn incoming_queue(&self) -> MutexGuard<'_, Option<mpsc::Sender<Tunnel>>> {
        self.incoming_queue
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Two transports are equal only if one is a clone of the other.
impl PartialEq for CustomTransport {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.incoming_queue, &other.incoming_queue)
    }
}

impl Eq for CustomTransport {}
