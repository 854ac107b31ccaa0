//! Applies `NodeConfig::dial_override` to the requests that a node passes on to other members.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use raft_net_tcp::{ConnectError, Secured, Security, Socket, Transport};

use crate::port::security::NodeSecurity;

/// The transport of the node, with other addresses for some members.
pub(super) struct WithOverrides {
    pub(super) security: Arc<NodeSecurity>,
    pub(super) overrides: BTreeMap<u64, String>,
}

#[async_trait]
impl Transport for WithOverrides {
    async fn open(&self, address: &str) -> Result<Socket, ConnectError> {
        let member = self.security.member_at(address);
        let other = member.and_then(|node| self.overrides.get(&node.0));
        let address = other.map_or(address, String::as_str);
        self.security.transport.open(address).await
    }

    fn uses_tcp(&self) -> bool {
        self.security.transport.uses_tcp()
    }

    async fn accept(&self, socket: Socket) -> io::Result<Secured> {
        self.security.transport.accept(socket).await
    }

    async fn connect(&self, socket: Socket, node: Option<u64>) -> io::Result<Secured> {
        self.security.transport.connect(socket, node).await
    }

    async fn outdated(&self, security: &Security) {
        self.security.transport.outdated(security).await;
    }
}
