//! Enforces the quotas on accepted connections, by giving each connection a slot.
//!
//! Clients share a quota. A node has a slot of its own with each role, so that no other node can
//! take it. When a node reconnects, it takes its slot back: the earlier connection may be broken,
//! and this side may not know yet.

use std::convert::Infallible;
use std::future::pending;
use std::sync::{Arc, Mutex};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::config::NetworkConfig;
use crate::handshake::{Hello, Policy, Role};
use crate::lock_and_waker::lock;
use crate::refusal::Refusal;

/// The number of incarnations (data directories) of a node that may be connected with the same
/// role. After a disk was replaced, the earlier process may still run, and must not displace the
/// new one.
const INCARNATIONS_PER_NODE_MAX: usize = 2;

/// A connection's slot in the quota of its role. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) enum Slot {
    Client {
        _permit: OwnedSemaphorePermit,
    },
    Node {
        /// Completes with an error when a newer connection takes the slot.
        replaced: oneshot::Receiver<Infallible>,
    },
}

impl Slot {
    /// Waits until a newer connection of the same node takes the slot.
    pub(crate) async fn wait_until_replaced(self) {
        match self {
            Slot::Client { _permit } => pending().await,
            Slot::Node { replaced } => {
                let _ = replaced.await;
            }
        }
    }
}

/// The connection slots of a listener: a shared quota for clients, and a list for nodes.
#[derive(Debug)]
pub(crate) struct ConnectionSlots {
    client_permits: Arc<Semaphore>,
    node_slots: Mutex<Vec<NodeSlot>>,
}

#[derive(Debug)]
struct NodeSlot {
    hello: Hello,
    is_known: bool,
    /// The channel to the connection's [`Slot`]. Dropping this sender ends the connection, and the
    /// channel closes when the connection has ended.
    connection: oneshot::Sender<Infallible>,
}

impl NodeSlot {
    fn has_same_node_and_role(&self, remote: &Hello) -> bool {
        self.hello.role == remote.role && self.hello.identity.node == remote.identity.node
    }
}

impl ConnectionSlots {
    pub(crate) fn new(config: &NetworkConfig) -> ConnectionSlots {
        let clients = config.client.connections_max.min(Semaphore::MAX_PERMITS);
        ConnectionSlots {
            client_permits: Arc::new(Semaphore::new(clients)),
            node_slots: Mutex::default(),
        }
    }

    /// Takes a slot for a connection that the policy has accepted. No limit applies to known nodes.
    pub(crate) fn acquire(
        &self,
        remote: &Hello,
        policy: &dyn Policy,
        config: &NetworkConfig,
    ) -> Result<Slot, Refusal> {
        let role = remote.role;
        let refusal = Refusal::TooManyConnections { role };
        if role == Role::Client {
            return match self.client_permits.clone().try_acquire_owned() {
                Ok(permit) => Ok(Slot::Client { _permit: permit }),
                Err(_) => Err(refusal),
            };
        }

        let is_known = policy.knows(remote);
        let mut nodes = lock(&self.node_slots);
        nodes.retain(|slot| !slot.connection.is_closed());

        for slot in nodes.iter() {
            if slot.hello.identity.node == remote.identity.node {
                policy.admit_duplicate(remote, &slot.hello)?;
            }
        }

        let is_replaced = |slot: &NodeSlot| {
            slot.has_same_node_and_role(remote)
                && slot.hello.identity.incarnation == remote.identity.incarnation
        };
        // Dropping the slot of the earlier connection ends it.
        nodes.retain(|slot| !is_replaced(slot));

        let incarnation_count = nodes
            .iter()
            .filter(|slot| slot.has_same_node_and_role(remote))
            .count();
        let unknown_node_slots = nodes
            .iter()
            .filter(|slot| slot.hello.role == role && !slot.is_known);
        if incarnation_count >= INCARNATIONS_PER_NODE_MAX {
            // A node can make up any number of incarnations. Its oldest connection is evicted, so
            // that the node cannot take the slots of other nodes.
            if let Some(oldest) = nodes
                .iter()
                .position(|slot| slot.has_same_node_and_role(remote))
            {
                nodes.remove(oldest);
            }
        } else if !is_known && unknown_node_slots.count() >= config.role(role).connections_max {
            return Err(refusal);
        }

        let (connection, replaced) = oneshot::channel();
        nodes.push(NodeSlot {
            hello: remote.clone(),
            is_known,
            connection,
        });
        Ok(Slot::Node { replaced })
    }
}
