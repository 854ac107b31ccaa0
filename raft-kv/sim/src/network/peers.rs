//! Keeps the connections to other nodes open, like `raft_net_tcp::Peer`.

use std::collections::btree_map::Entry;
use std::time::Duration;

use raft_core::NodeId;
use raft_net_tcp::advanced::Connection;
use raft_net_tcp::{Hello, Role};
use raft_node_replica::bootstrap::NodeAddresses;
use raft_node_replica::{ContactedNode, PeerEvent};

use crate::app::App;
use crate::network::{Channel, Endpoint, LinkId, Side};
use crate::node::host::host_at;
use crate::random::random_duration;
use crate::world::{Event, NodeFrame, World};

/// A connection to another node, or the wait before the next attempt.
#[derive(Debug)]
pub(crate) struct PeerLink {
    pub(crate) address: String,
    pub(crate) link: Option<LinkId>,
    /// The node at the other end, while the connection is open.
    connected: Option<ContactedNode>,
    backoff: Duration,
    /// The frames that wait until a connection for bulk data is open.
    queued: Vec<NodeFrame>,
}

impl PeerLink {
    fn new(address: String, backoff: Duration) -> Self {
        Self {
            address,
            link: None,
            connected: None,
            backoff,
            queued: Vec::new(),
        }
    }
}

impl<A: App> World<A> {
    pub(crate) fn net_config(&self) -> raft_net_tcp::NetworkConfig {
        let tuning = &self.setup.tuning;
        raft_node_runtime::network_config_for_timeouts(tuning.election_timeout, tuning.heartbeat)
    }

    /// Connects to new members, and disconnects from those that are gone or have moved.
    pub(crate) fn update_peers(&mut self, host: usize, nodes: NodeAddresses) {
        let least = self.net_config().backoff.min;
        let Some(process) = &mut self.hosts[host].process else {
            return;
        };

        let identity = process.replica.identity();
        process
            .handshake
            .0
            .update_identity_and_members(identity, Some(nodes.clone()));
        let me = identity.member.node;

        // A member that has moved is disconnected, too.
        let gone: Vec<Channel> = process
            .peers
            .keys()
            .copied()
            .filter(|channel| nodes.get(&channel.to) != Some(&process.peers[channel].address))
            .collect();
        let mut closed = Vec::new();
        for channel in gone {
            closed.extend(process.peers.remove(&channel).and_then(|peer| peer.link));
        }

        let mut fresh = Vec::new();
        for (to, address) in nodes {
            for channel in [Channel::messages(to), Channel::bulk(to)] {
                if to != me
                    && let Entry::Vacant(vacant) = process.peers.entry(channel)
                {
                    vacant.insert(PeerLink::new(address.clone(), least));
                    fresh.push(channel);
                }
            }
        }

        for link in closed {
            self.close_end(link, Side::Dialer);
        }
        for channel in fresh {
            self.dial_peer(host, channel);
        }
        self.report_connections(host);
    }

    /// Closes the connections to another node, and opens them again.
    pub(crate) fn reconnect(&mut self, host: usize, to: NodeId) {
        for channel in [Channel::messages(to), Channel::bulk(to)] {
            let process = self.hosts[host].process.as_mut();
            let link = process.and_then(|process| process.peers.get_mut(&channel)?.link.take());
            if let Some(link) = link {
                self.close_end(link, Side::Dialer);
                self.dial_peer(host, channel);
            }
        }
        self.report_connections(host);
    }

    /// Lets the three round trips of a handshake pass. The simulator opens no connection for it.
    pub(crate) fn begin_process_check(&mut self, host: usize, peer: NodeId) {
        let Some(to) = self.host_of_peer(host, peer) else {
            return;
        };

        let (here, there) = (Endpoint::Host(host), Endpoint::Host(to));
        let mut delay = Duration::ZERO;
        for route in [(here, there), (there, here)].repeat(3) {
            delay += self.draw_latency() + self.net.delays.get(&route).copied().unwrap_or_default();
        }

        let epoch = self.hosts[host].epoch;
        self.events
            .schedule_in(delay, Event::ProcessChecked { host, epoch, peer });
    }

    /// Reports an answer if the peer's process runs, and packets pass in both directions.
    pub(crate) fn end_process_check(&mut self, host: usize, epoch: u64, peer: NodeId) {
        let Some(to) = self.host_of_peer(host, peer) else {
            return;
        };

        let (here, there) = (Endpoint::Host(host), Endpoint::Host(to));
        let is_cut = self.net.is_cut(here, there) || self.net.is_cut(there, here);
        let runs = self.hosts[to].process.is_some() && !self.hosts[to].paused;
        if runs && !is_cut && self.hosts[host].epoch == epoch {
            self.queue_peer_event(host, PeerEvent::ProcessAnswered { peer });
        }
    }

    fn host_of_peer(&self, host: usize, peer: NodeId) -> Option<usize> {
        let process = self.hosts[host].process.as_ref()?;
        let to = host_at(&process.peers.get(&Channel::messages(peer))?.address)?;
        (to < self.hosts.len()).then_some(to)
    }

    /// Tells a node which nodes it is connected to.
    pub(crate) fn report_connections(&mut self, host: usize) {
        let Some(process) = &mut self.hosts[host].process else {
            return;
        };

        let peers = process.peers.iter().filter(|(channel, _)| !channel.bulk);
        let connected = peers.filter_map(|(_, peer)| peer.connected.clone());
        process.replica.set_connections(connected.collect());
    }

    fn dial_peer(&mut self, host: usize, channel: Channel) {
        let link = self.net.fresh_id();
        let Some(process) = &mut self.hosts[host].process else {
            return;
        };
        let Some(peer) = process.peers.get_mut(&channel) else {
            return;
        };
        let Some(to) = host_at(&peer.address) else {
            return;
        };

        peer.link = Some(link);
        peer.connected = None;

        self.dial(
            link,
            Endpoint::Host(host),
            to,
            Some(channel.to),
            channel.role(),
        );
    }

    pub(crate) fn redial(&mut self, host: usize, epoch: u64, channel: Channel) {
        let waits = self
            .process(host, epoch)
            .and_then(|process| process.peers.get(&channel))
            .is_some_and(|peer| peer.link.is_none());
        if waits {
            self.dial_peer(host, channel);
        }
    }

    /// A connection to another node was lost or could not be opened. The next attempt follows after
    /// a backoff.
    pub(crate) fn peer_lost(&mut self, host: usize, link: LinkId) {
        let most = self.net_config().backoff.max;
        let machine = &mut self.hosts[host];
        let epoch = machine.epoch;
        let Some(process) = &mut machine.process else {
            return;
        };
        let Some((&channel, peer)) = process
            .peers
            .iter_mut()
            .find(|(_, peer)| peer.link == Some(link))
        else {
            return;
        };

        let was_open = peer.connected.take().is_some();
        peer.link = None;
        peer.queued.clear();

        let full = peer.backoff;
        peer.backoff = (full * 2).min(most);
        // The delay is random, so that the nodes do not retry in step.
        let delay = random_duration(&mut self.rngs.net, full / 2, full);
        self.events.schedule_in(
            delay,
            Event::Redial {
                host,
                epoch,
                channel,
            },
        );

        // A real node dials the connection for bulk data only while the main one is open.
        let main = Channel {
            bulk: false,
            ..channel
        };
        let is_main_open = process
            .peers
            .get(&main)
            .is_some_and(|main| main.connected.is_some());
        let peer = channel.to;
        if channel.bulk && (was_open || is_main_open) {
            self.queue_peer_event(host, PeerEvent::BulkConnectionLost { peer });
        } else if !channel.bulk && !was_open {
            self.queue_peer_event(host, PeerEvent::Unreachable { peer });
        }
    }

    pub(crate) fn peer_open(&mut self, host: usize, link: LinkId, hello: &Hello) {
        let least = self.net_config().backoff.min;
        let Some(process) = &mut self.hosts[host].process else {
            return;
        };
        let mut peers = process.peers.iter_mut();
        let Some((&channel, peer)) = peers.find(|(_, peer)| peer.link == Some(link)) else {
            return;
        };

        peer.connected = Some(ContactedNode::from_hello(hello));
        peer.backoff = least;

        for frame in std::mem::take(&mut peer.queued) {
            self.send_frame(host, channel, frame);
        }
    }

    /// Sends a frame to another node. Without a connection, a message is dropped. Bulk data
    /// waits for the attempt to connect.
    pub(crate) fn send_frame(&mut self, host: usize, channel: Channel, frame: NodeFrame) {
        let process = self.hosts[host].process.as_mut();
        let Some(peer) = process.and_then(|process| process.peers.get_mut(&channel)) else {
            return;
        };
        let Some(link) = peer.link.filter(|_| peer.connected.is_some()) else {
            if channel.bulk {
                peer.queued.push(frame);
            }
            return;
        };

        let (kind, body) = frame;
        if let Some(connection) = self.connection(link, Side::Dialer) {
            // A connection that has just closed drops the frame.
            let _ = connection.send(kind, 0, &body.into());
            self.transmit(link, Side::Dialer);
        }
    }

    pub(crate) fn connection(&mut self, link: LinkId, side: Side) -> Option<&mut Connection> {
        self.net.links.get_mut(&link)?.end(side).machine.as_mut()
    }

    pub(crate) fn role_of(&self, link: LinkId) -> Role {
        self.net
            .links
            .get(&link)
            .map_or(Role::Peer, |link| link.role)
    }
}
