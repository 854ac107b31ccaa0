//! Lets a restored cluster, the *successor*, retire the clusters that it replaces.
//!
//! Nodes of different clusters exchange no frames, so the handshake carries the news. Either side
//! may be the only one that knows an address of the other:
//!
//! - An old node dials a member, and reaches the successor. It gets a [`refusal`].
//! - The successor dials the addresses in the backup, with a [`NOTICE`] in its hello.
//!
//! In both cases, the old node believes only the certificate of one of its own members. So neither
//! a client nor a removed node can retire it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::{ClusterId, NodeId};
use raft_net_tcp::{Dial, Link, Refusal, Role};
use raft_node_disk::Predecessors;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::config::NodeConfig;
use crate::peers::Dialer;
use crate::port::handshake::RETIRED;
use crate::port::security::NodeSecurity;

/// The application data of a hello that retires the cluster that it names.
const NOTICE: Bytes = Bytes::from_static(b"retire");

/// The pause between two notices to an address. An old node may return at any time.
const NOTICE_INTERVAL: Duration = Duration::from_secs(1);

/// The clusters that this node retires.
pub(crate) fn predecessors(config: &NodeConfig, security: &NodeSecurity) -> Predecessors {
    let predecessors = Predecessors::read(&config.data_dir).unwrap_or_else(|error| {
        let file = Predecessors::path(&config.data_dir);
        error!(%error, "cannot read {}, so this node retires no cluster; copy the file from another member, and restart this node", file.display());
        Predecessors::default()
    });

    for cluster in &predecessors.clusters {
        if !security.authenticates() {
            warn!(
                "this node cannot retire cluster {cluster} without TLS; keep the old nodes stopped"
            );
            return Predecessors::default();
        }
        info!("this node retires the nodes of cluster {cluster}");
    }
    predecessors
}

/// What the successor tells a node of this cluster. Release 0.1.0 only reports the message.
pub(crate) fn refusal(cluster: ClusterId) -> Refusal {
    Refusal::Application {
        code: RETIRED,
        message: format!(
            "a restored cluster has retired cluster {cluster}; stop all nodes of the old cluster"
        ),
    }
}

/// Whether a refusal says that the cluster of the refused node is retired.
pub(crate) fn is_retirement(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::Application { code: RETIRED, .. })
}

/// Sends notices to the nodes of the predecessors, until the result is dropped.
pub(crate) fn send_notices(
    predecessors: &Predecessors,
    config: &NodeConfig,
    dialer: &Dialer,
    security: &Arc<NodeSecurity>,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for cluster in &predecessors.clusters {
        let mut local = dialer.handshake.local();
        local.identity.cluster = cluster.0;
        local.application = NOTICE;
        // As a client, so that it replaces no connection of the old member with this node's id.
        let dial = Dial::new(dialer.config.clone(), Role::Client, move || local.clone());
        let dial = dial.transport(dialer.transport.clone());

        for (node, address) in &predecessors.nodes {
            let route = config.dial_override.get(&node.0).unwrap_or(address);
            let task = notify(
                dial.clone(),
                address.clone(),
                route.clone(),
                security.clone(),
            );
            tasks.spawn_on(task, &dialer.runtime);
        }
    }
    tasks
}

/// Sends notices to `address`, which this node reaches at `route`, unless a member uses it now.
async fn notify(dial: Dial, address: String, route: String, security: Arc<NodeSecurity>) {
    loop {
        if security.member_at(&address).is_none() {
            // Usually, nothing runs there.
            let _ = dial.connect(&route).await;
        }
        sleep(NOTICE_INTERVAL).await;
    }
}

/// A notice whose sender has the certificate of a node.
pub(crate) struct RetirementNotice {
    pub(crate) cluster: ClusterId,
    pub(crate) by: NodeId,
}

impl RetirementNotice {
    /// The notice in the handshake of an accepted connection, if it has an authentic one.
    pub(crate) fn of(link: &Link) -> Option<Self> {
        let sender = link.hello.identity;
        let certificate = link.security.certificate.as_ref()?;
        if link.hello.application != NOTICE || !certificate.is_node(sender.node) {
            return None;
        }

        Some(Self {
            cluster: ClusterId(sender.cluster),
            by: NodeId(sender.node),
        })
    }
}
