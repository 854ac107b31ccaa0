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
    cuts: BTreeSet<(NodeId, NodeId)>,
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
        self.0.send_modify(|topology| topology.cuts.extend(links));
    }

    /// Returns a guard that reverts all later changes of the links.
    pub(super) fn save_links(&self) -> SavedLinks<'_> {
        SavedLinks {
            network: self,
            cuts: self.0.borrow().cuts.clone(),
        }
    }

    pub(super) fn heal(&self) {
        self.0.send_modify(|topology| topology.cuts.clear());
    }

    pub(super) fn is_cut(&self, one: NodeId, other: NodeId) -> bool {
        self.0.borrow().cuts.contains(&(one, other))
    }
}

/// Restores the links of a network when it is dropped.
pub(super) struct SavedLinks<'a> {
    network: &'a Network,
    cuts: BTreeSet<(NodeId, NodeId)>,
}

impl Drop for SavedLinks<'_> {
    fn drop(&mut self) {
        let cuts = std::mem::take(&mut self.cuts);
        self.network.0.send_modify(|topology| topology.cuts = cuts);
    }
}

impl Topology {
    fn is_cut(&self, caller: &Remote, callee: NodeId) -> bool {
        matches!(caller, Remote::Node(id) if self.cuts.contains(&(NodeId(*id), callee)))
    }
}

/// Opens a connection, which lasts until its link is cut.
fn connect(
    topology: &watch::Sender<Topology>,
    caller: Remote,
    address: &str,
) -> io::Result<Tunnel> {
    let mut topology = topology.subscribe();
    let found = topology.borrow().nodes.get(address).cloned();
    let (callee, transport) = found.ok_or(io::ErrorKind::HostUnreachable)?;
    if topology.borrow().is_cut(&caller, callee) {
        return Err(io::Error::other("the test has cut this link"));
    }

    let (near, mut from_near) = duplex(BUFFER_BYTES);
    let (far, mut from_far) = duplex(BUFFER_BYTES);
    transport.accept(Tunnel::new(far, caller.clone()));
    tokio::spawn(async move {
        tokio::select! {
            // Check for a cut first, so that no bytes pass after it.
            biased;
            _ = topology.wait_for(|now| now.is_cut(&caller, callee)) => {}
            _ = copy_bidirectional(&mut from_near, &mut from_far) => {}
        }
    });
    Ok(Tunnel::new(near, Remote::Node(callee.0)))
}
