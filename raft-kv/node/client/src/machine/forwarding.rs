//! Connection forwarding: reaches a node through another node. Also drops the connection if a load
//! balancer has chosen a partitioned node.
//!
//! A client may have a route to only one node, or to a load balancer. So when it needs the leader,
//! or has a request for one endpoint, it also asks a node that it has reached to forward the
//! connection. The direct attempt has a head start, and the first connection that opens is used.
//! All other decisions of the machine are the same for both kinds of connections.
//!
//! The client does not ask for forwarding to other members. Some of them may be down, and during an
//! election, each attempt of each client would cost the remaining nodes a TLS handshake.

use raft_node_protocol::{MemberStatus, Protocol};

use super::endpoint::{Endpoint, EndpointIndex, LinkState, Route};
use super::{ConnectionId, Extension, Machine, Output, Time};

/// After this multiple of `Config::suspect_after`, a node without a leader is probably cut off.
const CUT_OFF_TIMEOUT_FACTOR: u32 = 2;

/// How many times the timeout for a node that is cut off can double.
const CUT_OFF_DOUBLINGS_MAX: u32 = 3;

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Reports that a connection was opened through the node of an [`Output::Forward`], before it
    /// is [`connected`](Self::connected).
    pub fn set_forwarded(&mut self, connection: ConnectionId) {
        let index = self.endpoints.by_connection(connection);
        if let Some(endpoint) = index.and_then(|index| self.endpoints.get_mut(index)) {
            endpoint.route = Route::Forwarded;
        }
    }

    /// Reports that the attempt of an [`Output::Forward`] has failed, while the direct one is open.
    pub fn on_forwarding_failed(&mut self, connection: ConnectionId) {
        let index = self.endpoints.by_connection(connection);
        if let Some(endpoint) = index.and_then(|index| self.endpoints.get_mut(index)) {
            // Let the next leader hint start another forwarded attempt, because the direct attempt
            // may hang for seconds.
            endpoint.route = Route::Unknown;
        }
    }

    /// Races a direct and a forwarded connection to an endpoint that is not connected. Does nothing
    /// if no node can forward. `preferred` is a forwarder that is known to reach the endpoint.
    pub(super) fn connect_with_forwarding(
        &mut self,
        index: EndpointIndex,
        preferred: Option<EndpointIndex>,
    ) {
        let via = self.choose_forwarder(preferred);
        let Some(via) = via.map(|via| via.address.clone()) else {
            return;
        };

        self.connect(index);
        if let Some(endpoint) = self.endpoints.get_mut(index)
            && let LinkState::Connecting(connection) = endpoint.link
            && endpoint.route == Route::Unknown
        {
            endpoint.route = Route::Racing;
            self.outputs.push_back(Output::Forward { connection, via });
        }
    }

    /// Whether the direct connection to a node has ended a moment ago. The followers name a dead
    /// leader until they have elected another, and forwarding to it would only cost handshakes.
    pub(super) fn has_probably_just_died(&self, index: EndpointIndex) -> bool {
        let endpoint = self.endpoints.get(index);
        let lost_at = endpoint.and_then(|endpoint| endpoint.direct_route_lost_at);
        lost_at.is_some_and(|at| self.now < at + self.config.suspect_after * CUT_OFF_TIMEOUT_FACTOR)
    }

    /// Tries forwarding to each endpoint that has requests waiting for a connection, because the
    /// client has just reached a node that may forward.
    pub(super) fn forward_pending_connections(&mut self) {
        for index in 0..self.endpoints.slot_count() {
            let endpoint = self.endpoints.get(index);
            if endpoint.is_some_and(|endpoint| !endpoint.requests_awaiting_connection.is_empty()) {
                self.connect_with_forwarding(index, None);
            }
        }
    }

    /// An endpoint that the client has reached directly, and so can ask to forward. Its connection
    /// may have ended since.
    fn choose_forwarder(&self, preferred: Option<EndpointIndex>) -> Option<&Endpoint<P::Error>> {
        if !self.config.forwarding {
            return None;
        }

        let preferred = preferred.and_then(|index| self.endpoints.get(index));
        preferred
            .into_iter()
            .chain(self.endpoints.iter())
            .filter(|endpoint| endpoint.route == Route::Direct)
            .min_by_key(|endpoint| endpoint.connection().is_none())
    }

    /// Closes the connection to a node that has been cut off for a while, if its endpoint may be a
    /// load balancer. The next connection can then lead to another node. `members` are from the
    /// node's status, if it has given one.
    pub(super) fn disconnect_if_cut_off(
        &mut self,
        now: Time,
        index: EndpointIndex,
        node: u64,
        members: &[MemberStatus],
    ) {
        let Some(endpoint) = self.endpoints.get_mut(index) else {
            return;
        };
        let Some(connection) = endpoint.connection() else {
            return;
        };

        let is_member = endpoint.is_member
            || members
                .iter()
                .any(|member| member.address == endpoint.address);
        let is_in_contact = endpoint.cluster_contact_at == now;
        if !self.config.forwarding || is_member || is_in_contact {
            endpoint.cut_off_since = None;
            endpoint.cut_off_disconnects = 0;
            return;
        }

        // Without the members, the client cannot tell a load balancer from a node's own address,
        // where reconnecting is useless. So it backs off while it keeps reaching the same node.
        let may_be_own_address = members.is_empty() && endpoint.cut_off_node == Some(node);
        if !may_be_own_address {
            endpoint.cut_off_node = Some(node);
            endpoint.cut_off_disconnects = 0;
        }
        let doublings = endpoint.cut_off_disconnects.min(CUT_OFF_DOUBLINGS_MAX);
        let timeout = self.config.suspect_after * CUT_OFF_TIMEOUT_FACTOR * 2_u32.pow(doublings);

        let since = *endpoint.cut_off_since.get_or_insert(now);
        // Stay connected while requests are in flight, which would fail. Streams can simply resume.
        let has_requests = endpoint.in_flight > endpoint.stream_count;
        if now >= since + timeout && !has_requests {
            endpoint.cut_off_disconnects += 1;
            let state = endpoint.state.clone();
            self.disconnect(now, index, connection, state);
        }
    }
}
