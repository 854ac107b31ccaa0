//! Lets a restored cluster, the *successor*, retire the clusters that it replaces.
//!
//! Nodes of different clusters exchange no frames, so the retirement is announced in the handshake.
//! Either side may be the only one that knows an address of the other:
//!
//! - An old node dials a member, and reaches the successor. Its connection is refused.
//! - The successor dials the addresses in the backup, with a [`RETIREMENT_NOTICE`] in its hello.
//!
//! In both cases, the old node trusts only the certificate of one of its own members. So a client
//! cannot retire it. A removed node can retire it only if the old node has missed the removal, or
//! has lost it in a repair and has no leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::{ClusterId, NodeId};
use raft_net_tcp::{Dial, Link, Refusal, Role};
use raft_node_disk::Predecessors;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::config::NodeConfig;
use crate::peers::{Dialer, Peers};
use crate::port::handshake::RETIRED;
use crate::port::security::NodeSecurity;

/// The payload that marks a handshake's hello as a retirement notice for the cluster that it names.
const RETIREMENT_NOTICE: Bytes = Bytes::from_static(b"retire");

/// The interval between retirement notices to one address. An old node may restart at any time.
const RETIREMENT_NOTICE_INTERVAL: Duration = Duration::from_secs(1);

/// Reads the predecessor clusters that this node retires. Returns none if the file is unreadable,
/// or if connections are not authenticated.
pub(crate) fn read_predecessors(config: &NodeConfig, security: &NodeSecurity) -> Predecessors {
    let predecessors = Predecessors::read(&config.data_dir).unwrap_or_else(|error| {
        let file = Predecessors::path(&config.data_dir);
        error!(
            %error,
            "cannot read {}, so this node retires no cluster; copy the file from another member, \
             and restart this node",
            file.display()
        );
        Predecessors::default()
    });

    for cluster in &predecessors.clusters {
        if !security.can_authenticate() {
            warn!(
                "this node cannot retire cluster {cluster} without TLS; keep the old nodes stopped"
            );
            return Predecessors::default();
        }
        info!("this node retires the nodes of cluster {cluster}");
    }
    predecessors
}

/// Returns the refusal with which the successor tells a node of `cluster` that it is retired.
pub(crate) fn retirement_refusal(cluster: ClusterId) -> Refusal {
    Refusal::Application {
        code: RETIRED,
        message: format!(
            "a restored cluster has retired cluster {cluster}; stop all nodes of the old cluster"
        ),
    }
}

/// Whether a refusal says that the cluster of the refused node is retired.
pub(crate) fn is_retirement_refusal(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::Application { code: RETIRED, .. })
}

/// The tasks that send retirement notices to predecessor clusters. Dropping this aborts them.
pub(crate) struct RetirementNotifiers {
    tasks: JoinSet<()>,
    /// The addresses at which members of this node's own cluster are connected.
    connected_addresses: watch::Sender<BTreeSet<String>>,
}

impl RetirementNotifiers {
    /// Excludes the currently connected members from retirement notices, because they would refuse
    /// and log each one.
    pub(crate) fn skip_connected_members(&self, peers: &Peers) {
        if !self.tasks.is_empty() {
            self.connected_addresses
                .send_replace(peers.connected_addresses());
        }
    }
}

/// Sends retirement notices to the nodes of the predecessor clusters, until the result is dropped.
pub(crate) fn spawn_notifiers(
    predecessors: &Predecessors,
    config: &NodeConfig,
    dialer: &Dialer,
    security: &Arc<NodeSecurity>,
) -> RetirementNotifiers {
    let connected_addresses = watch::Sender::new(BTreeSet::new());
    let mut tasks = JoinSet::new();
    for cluster in &predecessors.clusters {
        let mut local = dialer.handshake.local_hello();
        local.identity.cluster = cluster.0;
        local.application = RETIREMENT_NOTICE;
        // Dial as a client, so that the notice replaces no connection of the old member with this
        // node's id.
        let dial = Dial::new(dialer.config.clone(), Role::Client, move || local.clone())
            .transport(dialer.transport.clone());

        for (node, address) in &predecessors.nodes {
            let route = config.dial_override.get(&node.0).unwrap_or(address);
            let notifier = RetirementNotifier {
                local_node: NodeId(config.id),
                dial: dial.clone(),
                address: address.clone(),
                dial_address: route.clone(),
                security: security.clone(),
                connected_addresses: connected_addresses.subscribe(),
            };
            tasks.spawn_on(notifier.run(), &dialer.runtime);
        }
    }
    RetirementNotifiers {
        tasks,
        connected_addresses,
    }
}

/// Sends retirement notices to one address. The address may belong to a current member, whose
/// machine could boot from its old disk.
struct RetirementNotifier {
    local_node: NodeId,
    dial: Dial,
    address: String,
    /// The address that is actually dialed: `address`, or its entry in `dial_override`.
    dial_address: String,
    security: Arc<NodeSecurity>,
    connected_addresses: watch::Receiver<BTreeSet<String>>,
}

impl RetirementNotifier {
    async fn run(self) {
        // Delay the first notice to a current member's address, because this node has just started,
        // and needs a moment to connect to that member.
        if self.security.member_at(&self.address).is_some() {
            sleep(RETIREMENT_NOTICE_INTERVAL).await;
        }

        loop {
            let is_own = self.security.member_at(&self.address) == Some(self.local_node);
            let is_connected = self
                .connected_addresses
                .borrow()
                .contains(&self.dial_address);
            if !is_own && !is_connected {
                // Errors are expected, because usually no node listens at the old address.
                let _ = self.dial.connect(&self.dial_address).await;
            }
            sleep(RETIREMENT_NOTICE_INTERVAL).await;
        }
    }
}

/// A received retirement notice whose sender has presented a node's certificate.
pub(crate) struct RetirementNotice {
    pub(crate) cluster: ClusterId,
    pub(crate) sender: NodeId,
}

impl RetirementNotice {
    /// Extracts an authenticated retirement notice from an accepted connection's handshake.
    pub(crate) fn from_handshake(link: &Link) -> Option<Self> {
        let sender = link.hello.identity;
        let certificate = link.security.certificate.as_ref()?;
        if link.hello.application != RETIREMENT_NOTICE || !certificate.is_node(sender.node) {
            return None;
        }

        Some(Self {
            cluster: ClusterId(sender.cluster),
            sender: NodeId(sender.node),
        })
    }
}
