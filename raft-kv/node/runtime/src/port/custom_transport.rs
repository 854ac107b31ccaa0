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
/// Your application must authenticate the peer of both incoming and outgoing connections, and
/// encrypt the streams if the network is not trusted. The node validates everything that it
/// receives, and limits its connections.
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
