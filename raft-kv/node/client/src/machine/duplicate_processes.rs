//! Recognizes two processes of one member, of which one runs on a copy of the other's directory.
//!
//! Each process sends a random id in its handshake. A proxy passes that id on, so one process at two
//! addresses has one id. A node that restarts between two handshakes has two ids, but its processes
//! never run at the same time. So the proof of a copy is that both processes respond to requests
//! that were sent after both handshakes.

use raft_net_tcp::Hello;
use raft_node_protocol::Protocol;
use raft_node_protocol::release::decode_node_info;

use super::endpoint::{Endpoint, EndpointIndex};
use super::{ConnectionId, Extension, Machine, Time};
use crate::failure::{Cause, EndpointState};

/// One run of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeProcess {
    /// The id of the node.
    pub node: u64,
    /// The incarnation of the node's data directory, which a copy has too.
    pub incarnation: u64,
    /// The random number that the process has chosen at its start.
    pub id: u64,
}

impl NodeProcess {
    /// The process that has sent this handshake. None if the handshake does not say.
    #[must_use]
    pub fn from_hello(hello: &Hello) -> Option<Self> {
        let info = decode_node_info(hello.application.clone()).ok()?;
        Some(Self {
            node: hello.identity.node,
            incarnation: hello.identity.incarnation,
            id: info.process_id,
        })
    }

    pub(super) fn member(self) -> (u64, u64) {
        (self.node, self.incarnation)
    }

    fn is_duplicate_of(self, other: Self) -> bool {
        self.member() == other.member() && self.id != other.id
    }
}

/// Two endpoints whose connections lead to different processes of one member.
#[derive(Clone, Copy)]
pub(super) struct Duplicates {
    node: u64,
    /// The endpoint with the member address. If that does not decide, the older connection.
    original: EndpointIndex,
    copy: EndpointIndex,
}

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Reports the process that a connection leads to, before it is [`connected`](Self::connected).
    /// A forwarded connection has none, because its handshake is with the forwarding node.
    pub fn set_process(&mut self, connection: ConnectionId, process: NodeProcess) {
        let index = self.endpoint_of_ended_dial(self.now, connection);
        if let Some(endpoint) = index.and_then(|index| self.endpoints.get_mut(index)) {
            endpoint.process = Some(process);
        }
    }

    /// Finds duplicates among the endpoints that `is_compared` selects.
    pub(super) fn find_duplicates(
        &self,
        is_compared: impl Fn(&Endpoint<P::Error>) -> bool,
    ) -> Option<Duplicates> {
        let compared = |index| {
            let endpoint = self.endpoints.get(index).filter(|e| is_compared(e))?;
            Some((index, endpoint, endpoint.process?))
        };
        let all = || (0..self.endpoints.slot_count()).filter_map(compared);
        let rank = |endpoint: &Endpoint<P::Error>| (!endpoint.is_member, endpoint.connected_at_id);

        for (original, first, process) in all() {
            for (copy, second, other_process) in all() {
                if process.is_duplicate_of(other_process) && rank(first) <= rank(second) {
                    return Some(Duplicates {
                        node: process.node,
                        original,
                        copy,
                    });
                }
            }
        }
        None
    }

    /// Returns the failure if both processes have run at the same time. Otherwise asks them for a
    /// response. After a restart, the connection to the old process ends instead.
    pub(super) fn prove_duplicates(
        &mut self,
        now: Time,
        duplicates: Duplicates,
    ) -> Option<Cause<P::Error>> {
        let original = self.endpoints.get(duplicates.original)?;
        let copy = self.endpoints.get(duplicates.copy)?;
        let both_connected_at_id = original.connected_at_id.max(copy.connected_at_id);

        let unproven: Vec<EndpointIndex> =
            [(duplicates.original, original), (duplicates.copy, copy)]
                .into_iter()
                .filter(|(_, endpoint)| endpoint.newest_served_id <= both_connected_at_id)
                .map(|(index, _)| index)
                .collect();
        if unproven.is_empty() {
            let mut addresses = [original, copy].map(|endpoint| endpoint.address.as_str().into());
            addresses.sort();
            let node = duplicates.node;
            return Some(Cause::CopiedNode { node, addresses });
        }

        for index in unproven {
            self.probe_unless_backing_off(now, index);
        }
        None
    }

    /// Closes the connection that leads to the copy. That needs no proof: if the node has only
    /// restarted, the other connection ends soon, and the client connects again.
    pub(super) fn disconnect_duplicate(&mut self, now: Time, duplicates: Duplicates) {
        let copy = self.endpoints.get(duplicates.copy);
        if let Some(connection) = copy.and_then(Endpoint::connection) {
            let state = EndpointState::DuplicateProcess;
            self.disconnect(now, duplicates.copy, connection, state);
        }
    }
}
