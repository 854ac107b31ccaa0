//! A network in memory, whose links can be cut.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::io;
use std::sync::Arc;

use raft_net_tcp::Tunnels;
use tokio::io::{copy_bidirectional, duplex};
use tokio::sync::watch;

use crate::{CustomTransport, NodeId, Remote, Tunnel};

/// The buffer size of an in-memory connection in each direction, in bytes.
const BUFFER_BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct Network(Arc<watch::Sender<Topology>>);

#[derive(Debug, Default)]
struct Topology {
    /// The id and the transport of each node, keyed by its address.
    nodes: BTreeMap<String, (NodeId, CustomTransport)>,
    /// The links that are cut. Each appears in both directions.
    cut_links: BTreeSet<(NodeId, NodeId)>,
}

pub(super) fn address_of(node: NodeId) -> String {
    format!("in-process/{}", node.0)
}

impl Network {
    /// Adds a node, and returns its transport.
    pub(super) fn attach(&self, node: NodeId) -> CustomTransport {
        // Hold a weak reference to avoid a cycle, because the topology owns the transport.
        let topology = Arc::downgrade(&self.0);
        let transport = CustomTransport::new(move |address| {
            ready(match topology.upgrade() {
                Some(topology) => connect(&topology, Remote::Node(node.0), &address),
                None => Err(io::ErrorKind::NetworkDown.into()),
            })
        });

        self.0.send_modify(|topology| {
            let attached = (node, transport.clone());
            topology.nodes.insert(address_of(node), attached);
        });
        transport
    }

    /// The tunnels for an admin client, which reaches all nodes even if links are cut.
    pub(super) fn admin_tunnels(&self) -> Tunnels {
        let topology = self.0.clone();
        let admin = Remote::User("admin".into());
        Tunnels::new(move |address| ready(connect(&topology, admin.clone(), &address)))
    }

    pub(super) fn cut(&self, one: NodeId, other: NodeId) {
        let links = [(one, other), (other, one)];
        self.0
            .send_modify(|topology| topology.cut_links.extend(links));
    }

    /// Returns a guard that reverts all later changes of the links.
    pub(super) fn restore_links_on_drop(&self) -> SavedLinks<'_> {
        SavedLinks {
            network: self,
            cut_links: self.0.borrow().cut_links.clone(),
        }
    }

    pub(super) fn heal(&self) {
        self.0.send_modify(|topology| topology.cut_links.clear());
    }

    pub(super) fn is_cut(&self, one: NodeId, other: NodeId) -> bool {
        self.0.borrow().cut_links.contains(&(one, other))
    }
}

/// Restores the links of a network when it is dropped.
pub(super) struct SavedLinks<'a> {
    network: &'a Network,
    cut_links: BTreeSet<(NodeId, NodeId)>,
}

impl Drop for SavedLinks<'_> {
    fn drop(&mut self) {
        let cuts = std::mem::take(&mut self.cut_links);
        self.network
            .0
            .send_modify(|topology| topology.cut_links = cuts);
    }
}

impl Topology {
    fn is_cut(&self, caller: &Remote, callee: NodeId) -> bool {
        matches!(caller, Remote::Node(id) if self.cut_links.contains(&(NodeId(*id), callee)))
    }
}

/// Opens a connection, which lasts until its link is cut.
fn connect(
    topology: &watch::Sender<Topology>,
    caller: Remote,
    address: &str,
) -> io::Result<Tunnel> {
    let mut topology = topology.subscribe();
    let attached_node = topology.borrow().nodes.get(address).cloned();
    let (callee, transport) = attached_node.ok_or(io::ErrorKind::HostUnreachable)?;
    if topology.borrow().is_cut(&caller, callee) {
        return Err(io::Error::other("the test has cut this link"));
    }

    let (caller_stream, mut caller_relay) = duplex(BUFFER_BYTES);
    let (callee_stream, mut callee_relay) = duplex(BUFFER_BYTES);
    transport.accept(Tunnel::new(callee_stream, caller.clone()));
    // Relay on another thread, so that a test that blocks does not cut the links.
    raft_node_client::client_runtime()?.spawn(async move {
        tokio::select! {
            // Check for a cut first, so that no bytes pass after it.
            biased;
            _ = topology.wait_for(|now| now.is_cut(&caller, callee)) => {}
            _ = copy_bidirectional(&mut caller_relay, &mut callee_relay) => {}
        }
    });
    Ok(Tunnel::new(caller_stream, Remote::Node(callee.0)))
}
