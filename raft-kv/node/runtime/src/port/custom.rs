//! A transport of the program, instead of a port of the node.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft_net_tcp::{Tunnel, Tunnels};
use tokio::sync::mpsc;
use tracing::debug;

use crate::config::NodeConfigError;

/// Limit on the tunnels that wait for their handshake to begin.
const BACKLOG: usize = 128;

/// Lets a node use connections of the program, instead of a port of its own. Put a clone into
/// [`NodeConfig::transport`](crate::NodeConfig::transport), and keep one to
/// [`accept`](Self::accept) connections. Each node needs its own.
///
/// The program authenticates the other side in both directions, and encrypts the streams if the
/// network is not trusted. The node checks all that it receives, and limits its connections.
#[derive(Clone, Debug)]
pub struct CustomTransport {
    pub(crate) tunnels: Tunnels,
    /// The queue of the node that was started last.
    node: Arc<Mutex<Option<mpsc::Sender<Tunnel>>>>,
}

impl CustomTransport {
    /// `open` opens a tunnel to the node at an address of the membership, such as
    /// `10.0.0.2:8080/orders`. The program there passes its end to [`accept`](Self::accept).
    ///
    /// `open` runs in the runtime that starts the node. After an error, or after two heartbeats but
    /// at least half a second, the node tries again.
    pub fn new<F>(open: impl Fn(String) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<Tunnel>> + Send + 'static,
    {
        Self {
            tunnels: Tunnels::new(open),
            node: Arc::default(),
        }
    }

    /// Passes a connection to the node, and returns at once. The connection is closed if the node
    /// does not run, or if 128 others wait. The other side then tries again.
    ///
    /// A node may do everything. Of the users, only `admin` may use a node of `raft-node`.
    pub fn accept(&self, tunnel: Tunnel) {
        let node = self.node().clone();
        if node.is_none_or(|node| node.try_send(tunnel).is_err()) {
            debug!("a tunnel is closed, because its node does not run or is busy");
        }
    }

    /// Returns the tunnels that are accepted from now on.
    pub(crate) fn attach(&self) -> Result<mpsc::Receiver<Tunnel>, NodeConfigError> {
        let mut node = self.node();
        if node.as_ref().is_some_and(|node| !node.is_closed()) {
            return Err(NodeConfigError::TransportInUse);
        }

        let (sender, tunnels) = mpsc::channel(BACKLOG);
        *node = Some(sender);
        Ok(tunnels)
    }

    /// Never poisoned, because no code panics while it holds the lock.
    fn node(&self) -> MutexGuard<'_, Option<mpsc::Sender<Tunnel>>> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Only clones are equal.
impl PartialEq for CustomTransport {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.node, &other.node)
    }
}

impl Eq for CustomTransport {}
