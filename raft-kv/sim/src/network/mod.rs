//! The simulated network: connections that behave like TCP.

mod connections;
mod dial;
mod outbound;
pub(crate) mod peers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use raft_core::NodeId;
use raft_net_tcp::advanced::Connection;
use raft_net_tcp::{Hello, ProcessIdentity, Role};
use raft_node_runtime::UnverifiedConnection;

use crate::event_queue::Time;

/// Identifies a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LinkId(pub(crate) u64);

/// Identifies a connection from one node to another. Snapshot files have a connection of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Channel {
    pub(crate) to: NodeId,
    pub(crate) bulk: bool,
}

impl Channel {
    /// The connection for everything except bulk data.
    pub(crate) fn messages(to: NodeId) -> Self {
        Self { to, bulk: false }
    }

    /// The connection for `AppendEntries` and fetched blocks.
    pub(crate) fn bulk(to: NodeId) -> Self {
        Self { to, bulk: true }
    }

    pub(crate) fn role(self) -> Role {
        if self.bulk {
            Role::PeerBulk
        } else {
            Role::Peer
        }
    }
}

/// A process that can open or accept connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Endpoint {
    Host(usize),
    Client(usize),
    /// A process that does not belong to the cluster.
    ForeignProcess,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Side {
    Dialer,
    Acceptor,
}

impl Side {
    pub(crate) fn other(self) -> Self {
        match self {
            Self::Dialer => Self::Acceptor,
            Self::Acceptor => Self::Dialer,
        }
    }
}

/// A unit of transport.
#[derive(Clone, Debug)]
pub(crate) enum Packet {
    Bytes(Vec<Bytes>),
    /// The sender has closed the connection.
    Closed,
    /// No process has the other end any more.
    Reset,
}

/// The state of one end of a connection.
pub(crate) struct LinkEnd {
    pub(crate) endpoint: Endpoint,
    /// The state machine of this end. `None` after the connection is closed or the process has
    /// ended.
    pub(crate) machine: Option<Connection>,
    /// The handshake of a peer that has connected.
    pub(crate) peer: Option<Hello>,
    /// The identity of the other end, after the handshake.
    pub(crate) remote: Option<ProcessIdentity>,
    /// The held messages of a peer that has connected, until it is verified.
    pub(crate) unverified: Option<UnverifiedConnection>,
    /// The time of the scheduled timer.
    pub(crate) timer: Option<Time>,
}

/// One direction of a connection.
#[derive(Debug, Default)]
pub(crate) struct Pipe {
    /// The time at which the last packet arrives. Later packets must not overtake it.
    pub(crate) last_arrival: Time,
    /// Packets that wait for the end of a partition.
    pub(crate) held_back: VecDeque<Packet>,
    /// Whether all packets are lost.
    pub(crate) black_hole: bool,
    /// Whether a byte of the next packet is changed.
    pub(crate) garbles: bool,
}

/// How the packets of a connection travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Path {
    Direct,
    /// The node on this machine forwards them.
    Through(usize),
    /// The dialer has no route to the address.
    Blocked,
}

/// A connection.
pub(crate) struct Link {
    pub(crate) path: Path,
    pub(crate) dialer: LinkEnd,
    pub(crate) acceptor: LinkEnd,
    pub(crate) to_acceptor: Pipe,
    pub(crate) to_dialer: Pipe,
    /// Whether the dialer still waits for a response.
    pub(crate) dialing: bool,
    /// The node that the dialer expects to reach.
    pub(crate) expected: Option<NodeId>,
    /// The role in which the dialer connects.
    pub(crate) role: Role,
}

impl Link {
    pub(crate) fn end(&mut self, side: Side) -> &mut LinkEnd {
        match side {
            Side::Dialer => &mut self.dialer,
            Side::Acceptor => &mut self.acceptor,
        }
    }

    pub(crate) fn end_ref(&self, side: Side) -> &LinkEnd {
        match side {
            Side::Dialer => &self.dialer,
            Side::Acceptor => &self.acceptor,
        }
    }

    /// Returns the direction that starts at `from`.
    pub(crate) fn pipe(&mut self, from: Side) -> &mut Pipe {
        match from {
            Side::Dialer => &mut self.to_acceptor,
            Side::Acceptor => &mut self.to_dialer,
        }
    }

    /// Returns the id of the node that accepted the connection.
    pub(crate) fn node(&self) -> Option<u64> {
        match self.acceptor.endpoint {
            Endpoint::Host(host) => Some(host as u64 + 1),
            Endpoint::Client(_) | Endpoint::ForeignProcess => None,
        }
    }

    /// Returns the dialer and its channel, if the connection leads from one node to another.
    pub(crate) fn channel(&self) -> Option<(Endpoint, Channel)> {
        let channel = Channel {
            to: self.expected?,
            bulk: self.role == Role::PeerBulk,
        };
        Some((self.dialer.endpoint, channel))
    }

    /// Returns the sender and the receiver of packets that start at `from`.
    pub(crate) fn route(&self, from: Side) -> (Endpoint, Endpoint) {
        (
            self.end_ref(from).endpoint,
            self.end_ref(from.other()).endpoint,
        )
    }
}

/// All connections, and the state of the network between endpoints.
#[derive(Default)]
pub(crate) struct Net {
    pub(crate) links: BTreeMap<LinkId, Link>,
    last_link_id: u64,
    /// Pairs of sender and receiver between which no packet arrives.
    pub(crate) partitioned_pairs: BTreeSet<(Endpoint, Endpoint)>,
    /// The nodes whose connections for bulk data lose all data after the handshake.
    pub(crate) stalled_entries: BTreeSet<Endpoint>,
    /// The nodes that receive no bulk data, although their connections open.
    pub(crate) starved_nodes: BTreeSet<Endpoint>,
    /// The connections that a machine cannot open, although the opposite ones work.
    pub(crate) blocked_channels: BTreeSet<(Endpoint, Channel)>,
    /// The additional latency between a sender and a receiver.
    pub(crate) delays: BTreeMap<(Endpoint, Endpoint), Duration>,
    /// Pairs of sender and receiver between which only small packets arrive.
    pub(crate) lossy_pairs: BTreeSet<(Endpoint, Endpoint)>,
}

impl Net {
    pub(crate) fn fresh_id(&mut self) -> LinkId {
        self.last_link_id += 1;
        LinkId(self.last_link_id)
    }

    /// Returns the id of the newest connection, for code that creates ids itself.
    pub(crate) fn last_id(&mut self) -> &mut u64 {
        &mut self.last_link_id
    }

    pub(crate) fn is_cut(&self, from: Endpoint, to: Endpoint) -> bool {
        self.partitioned_pairs.contains(&(from, to))
    }

    /// Returns whether a partition stops the packets of a connection that start at `from`.
    pub(crate) fn is_link_cut(&self, link: &Link, from: Side) -> bool {
        let (from, to) = link.route(from);
        match link.path {
            Path::Direct => self.is_cut(from, to),
            Path::Through(host) => {
                self.is_cut(from, Endpoint::Host(host)) || self.is_cut(Endpoint::Host(host), to)
            }
            Path::Blocked => true,
        }
    }

    /// Returns all connections of an endpoint.
    pub(crate) fn connections_of(&self, endpoint: Endpoint) -> Vec<(LinkId, Side)> {
        self.links
            .iter()
            .filter_map(|(&id, link)| {
                let side = if link.dialer.endpoint == endpoint {
                    Side::Dialer
                } else if link.acceptor.endpoint == endpoint {
                    Side::Acceptor
                } else {
                    return None;
                };
                Some((id, side))
            })
            .collect()
    }
}
