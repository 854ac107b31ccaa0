//! How a node reaches other members on behalf of clients.
//!
//! It connects to the IP address at which its Raft connection is open. So forwarding needs no name
//! server, and works wherever Raft has found a member. The node's own clients, such as the etcd API,
//! take the same route as the connections that it [forwards](crate::clients::forwarding).

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use raft_core::NodeId;
use raft_net_tcp::{ConnectError, PeerStatus, Secured, Security, Socket, Transport};
use tokio::sync::watch;

/// What is at the address of a member.
#[derive(Clone)]
pub(super) enum Destination {
    Here,
    Peer(NodeId, watch::Receiver<PeerStatus>),
}

/// The way to a member that can be reached now.
pub(crate) enum Route {
    /// The member is this node.
    Here,
    /// Raft is connected to the member at this address, which needs no lookup.
    Peer { node: NodeId, address: String },
}

/// The transport of a node, which replaces the addresses of members by their routes.
pub(crate) struct Routes {
    transport: Arc<dyn Transport>,
    /// See [`NodeConfig::dial_override`](crate::NodeConfig::dial_override).
    overrides: BTreeMap<u64, String>,
    /// By the addresses in the membership, and by those that replace them.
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
    pub(super) fn override_of(&self, node: NodeId) -> Option<&str> {
        self.overrides.get(&node.0).map(String::as_str)
    }

    /// None if no member has this address, or if Raft is not connected to that member.
    pub(crate) fn find(&self, address: &str) -> Option<Route> {
        let Destination::Peer(node, status) = self.members().get(address)?.clone() else {
            return Some(Route::Here);
        };

        let connected = status.borrow().connected.clone()?;
        let address = if self.transport.uses_tcp() {
            connected.remote.to_string()
        } else {
            connected.address.clone()
        };
        Some(Route::Peer { node, address })
    }

    /// The address to dial instead of `address`, if there is a better one.
    fn replacement(&self, address: &str) -> Option<String> {
        if let Some(Route::Peer { address, .. }) = self.find(address) {
            return Some(address);
        }
        match self.members().get(address)? {
            Destination::Peer(node, _) => self.override_of(*node).map(str::to_owned),
            Destination::Here => None,
        }
    }

    /// Never poisoned, because no code panics while it holds the lock.
    fn members(&self) -> MutexGuard<'_, BTreeMap<String, Destination>> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl Transport for Routes {
    async fn open(&self, address: &str) -> Result<Socket, ConnectError> {
        let replacement = self.replacement(address);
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
