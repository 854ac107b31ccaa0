//! Tracks which peers have connected to this node, for its log messages, its status and its
//! readiness. [`process_verification`](crate::peers::process_verification) decides whose messages are accepted.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::NodeId;
use raft_node_machine::wire::MEMBERS_MAX;
use raft_node_protocol::{Problem, ProblemKind};
use raft_node_replica::PeerEvent;
use tracing::warn;

use super::NodeLoop;
use crate::peers::{Peers, is_ip_address};
use crate::service::Service;

/// An unverified process is reported after this number of election timeouts, and forgotten when it
/// has been silent for twice as long.
const UNVERIFIED_WARN_AFTER_TIMEOUTS: u64 = 2;

/// How long after its start a node's readiness may wait for voters to connect: 35 seconds, because
/// Kubernetes caches a name for 30.
const VOTER_CONNECT_WAIT_TICKS_MAX: u64 = 3_500;

/// The verification state of the peers that have connected to this node.
#[derive(Debug, Default)]
pub(super) struct InboundPeers {
    unverified: BTreeMap<NodeId, UnverifiedProcess>,
    /// The nodes from which a verified process has connected since the start.
    verified: BTreeSet<NodeId>,
    /// Whether the node's readiness no longer waits for connections.
    has_finished_readiness_wait: bool,
}

/// A process that has connected with the id of a peer, but does not respond at the peer's address.
#[derive(Debug)]
struct UnverifiedProcess {
    /// The address that the process advertises.
    address: String,
    first_heard_tick: u64,
    last_heard_tick: u64,
    is_reported: bool,
}

impl UnverifiedProcess {
    /// Describes this process, which claims to be `node`. Returns `None` if `node` is not a peer.
    fn describe(&self, node: NodeId, peers: &Peers) -> Option<Problem> {
        let address = &self.address;
        let expected = peers.address(node)?;
        let description = format!(
            "ignoring a process at {address} that claims to be node {node}, because this node does not find it at {expected}; if the process is a copy, stop it"
        );

        let is_dns_name = !is_ip_address(expected) && !expected.starts_with("localhost:");
        let suspect = if address == expected {
            "the network"
        } else if peers.has_dial_override(node) {
            // A new address in the membership would not change where this node dials.
            "this node's `dial_override`, which sets that address"
        } else if is_dns_name && is_ip_address(address) {
            // A pod's IP address is temporary, so it must not replace the name.
            "what that name resolves to"
        } else {
            let kind = ProblemKind::MemberMoved {
                node: node.0,
                address: address.clone(),
            };
            return Some(kind.with_text(format!(
                "{description}; if the member has moved there for good, update its address; if this node has no leader, first restart it with that address in `dial_override`"
            )));
        };
        Some(Problem::other(format!(
            "{description}; otherwise, check {suspect}"
        )))
    }
}

impl<S: Service> NodeLoop<S> {
    /// Records that a peer's process has connected, has sent an unverified message, or was
    /// verified.
    pub(super) fn track_inbound_peer(&mut self, event: &PeerEvent) {
        let now = self.node.replica.ticks();
        let inbound = &mut self.inbound_peers;
        match event {
            PeerEvent::Connected {
                from,
                address: Some(address),
            } => {
                self.node.peers.restore_resolved_name(from.node, address);

                let earlier = inbound.unverified.get(&from.node);
                let process = UnverifiedProcess {
                    address: address.clone(),
                    first_heard_tick: earlier.map_or(now, |earlier| earlier.first_heard_tick),
                    last_heard_tick: now,
                    is_reported: earlier.is_some_and(|earlier| earlier.is_reported),
                };
                // A node that joins does not know its peers yet, so any node id is tracked.
                if earlier.is_some() || inbound.unverified.len() < MEMBERS_MAX {
                    inbound.unverified.insert(from.node, process);
                }
            }
            PeerEvent::Unverified { from, .. } => {
                if let Some(process) = inbound.unverified.get_mut(&from.node) {
                    process.last_heard_tick = now;
                }
            }
            PeerEvent::Verified { from, .. } => {
                inbound.unverified.remove(&from.node);
                inbound.verified.insert(from.node);
            }
            _ => {}
        }
    }

    /// Logs the processes that have stayed unverified, and forgets those that are gone.
    pub(super) fn poll_inbound_peers(&mut self) {
        let replica = &self.node.replica;
        let now = replica.ticks();
        let timeout = UNVERIFIED_WARN_AFTER_TIMEOUTS * u64::from(replica.election_timeout_ticks());

        let unverified = &mut self.inbound_peers.unverified;
        unverified.retain(|node, process| {
            now - process.last_heard_tick < 2 * timeout && !replica.is_former_member(*node)
        });
        for (&node, process) in unverified {
            if !process.is_reported
                && process.last_heard_tick - process.first_heard_tick >= timeout
                && let Some(problem) = process.describe(node, &self.node.peers)
            {
                process.is_reported = true;
                warn!("{}", self.node.advisor.advise(problem));
            }
        }

        if now >= VOTER_CONNECT_WAIT_TICKS_MAX
            || (replica.has_caught_up() && self.voter_yet_to_connect().is_none())
        {
            self.inbound_peers.has_finished_readiness_wait = true;
        }
    }

    /// Describes the processes that have stayed unverified.
    pub(super) fn unverified_process_problems(&self) -> impl Iterator<Item = Problem> {
        self.inbound_peers
            .unverified
            .iter()
            .filter(|(_, process)| process.is_reported)
            .filter_map(|(&node, process)| process.describe(node, &self.node.peers))
    }

    /// Returns a running voter that has not connected since this node's start. The voter may still
    /// resolve this node's name to an earlier IP address, so the two could not form a quorum yet.
    pub(super) fn voter_yet_to_connect(&self) -> Option<NodeId> {
        let inbound = &self.inbound_peers;
        if inbound.has_finished_readiness_wait {
            return None;
        }

        let membership = self.node.replica.raft()?.membership();
        let voter = self.node.peers.find_connected_member(|member| {
            membership.is_voter(member) && !inbound.verified.contains(&member.node)
        })?;
        Some(voter.node)
    }
}
