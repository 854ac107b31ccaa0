//! The routes by which a node reaches other members on behalf of clients.
//!
//! The node dials the IP address of its open Raft connection. So forwarding needs no DNS, and works
//! wherever Raft has found a member. The node's own clients, such as the etcd API, take the same
//! route as the connections that it [forwards](crate::clients::forwarding).

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use raft_core::NodeId;
use raft_net_tcp::advanced::{Secured, Socket};
use raft_net_tcp::{ConnectError, PeerStatus, Security, Transport};
use tokio::sync::watch;

/// The node that a member address belongs to: this node, or a peer with its connection status.
#[derive(Clone)]
pub(super) enum Destination {
    ThisNode,
    Peer(NodeId, watch::Receiver<PeerStatus>),
}

/// The route to a member that is currently reachable.
pub(crate) enum Route {
    /// The member is this node.
    ThisNode,
    Peer(PeerRoute),
}

/// The connection that Raft has to another member.
#[derive(Clone)]
pub(crate) struct PeerRoute {
    pub(crate) node: NodeId,
    /// The address of the member, which needs no DNS lookup.
    pub(crate) address: String,
    /// The newest protocol version that both nodes speak.
    pub(crate) version: u16,
}

/// A wrapper around the node's transport that dials each member by its route.
pub(crate) struct Routes {
    transport: Arc<dyn Transport>,
    /// The addresses to dial instead of the members' own, by node id. See
    /// [`NodeConfig::dial_override`](crate::NodeConfig::dial_override).
    overrides: BTreeMap<u64, String>,
    /// The members, keyed by their addresses in the membership.
    members: Mutex<BTreeMap<String, Destination>>,
}

impl Routes {
    pub(crate) fn new(transport: Arc<dyn Transport>, overrides: BTreeMap<u64, String>) -> Self {
        Self {
            transport,
            overrides,
            members: Mutex::default(),
        }
    }

    pub(super) fn set_members(&self, members: BTreeMap<String, Destination>) {
        *self.members() = members;
    }

    /// The address that replaces the address of a member in all connections, if there is one.
    pub(super) fn dial_override_of(&self, node: NodeId) -> Option<&str> {
        self.overrides.get(&node.0).map(String::as_str)
    }

    pub(crate) fn is_member(&self, address: &str) -> bool {
        self.members().contains_key(address)
    }

    /// Returns the route to the member at `address`. `None` if no member has that address, or if
    /// Raft is not connected to the member.
    pub(crate) fn find(&self, address: &str) -> Option<Route> {
        let Destination::Peer(node, status) = self.members().get(address)?.clone() else {
            return Some(Route::ThisNode);
        };

        let connected = status.borrow().connected.clone()?;
        let address = if self.transport.uses_tcp() {
            connected.remote.to_string()
        } else {
            connected.address.clone()
        };
        Some(Route::Peer(PeerRoute {
            node,
            address,
            version: connected.version,
        }))
    }

    /// The address to dial instead of `address`, if there is a better one.
    fn replacement_address(&self, address: &str) -> Option<String> {
        if let Some(Route::Peer(route)) = self.find(address) {
            return Some(route.address);
        }
        match self.members().get(address)? {
            Destination::Peer(node, _) => self.dial_override_of(*node).map(str::to_owned),
            Destination::ThisNode => None,
        }
    }

    /// Locks the table of members. The lock is never poisoned, because no holder panics.
    fn members(&self) -> MutexGuard<'_, BTreeMap<String, Destination>> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl Transport for Routes {
    async fn open(&self, address: &str) -> Result<Socket, ConnectError> {
        let replacement = self.replacement_address(address);
        let address = replacement.as_deref().unwrap_or(address);
        self.transport.open(address).await
    }

    fn uses_tcp(&self) -> bool {
        self.transport.uses_tcp()
    }

    async fn accept(&self, socket: Socket) -> io::Result<Secured> {
        self.transport.accept(socket).await
    }

    async fn connect(&self, socket: Socket, node: Option<u64>) -> io::Result<Secured> {
        self.transport.connect(socket, node).await
    }

    async fn outdated(&self, security: &Security) {
        self.transport.outdated(security).await;
    }
}
