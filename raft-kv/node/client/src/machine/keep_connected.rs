//! Keeps a connection open to every member and every given endpoint, even while the client has no
//! requests.
//!
//! A change of leader then needs no new connection. Otherwise, all clients would begin a TLS
//! handshake with the new leader at the same moment, and their leases could expire in its queue.
//!
//! A node sends the addresses of all members when a connection opens, and again when the membership
//! changes. So the client also follows a cluster whose members move to new addresses, one after the
//! other. It uses the newest membership only, and stays with the cluster that it has chosen.

use raft_node_protocol::{Protocol, Reply, Response};

use super::backoff::Backoff;
use super::endpoint::{Endpoint, EndpointIndex};
use super::{ConnectionId, Extension, Machine, Time};
use crate::failure::EndpointState;

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Connects to the endpoints that lack a connection, each after its backoff. So a client that
    /// ends after one request opens no connections that it does not need.
    pub(super) fn keep_connected(&mut self, now: Time) {
        if !self.was_connected || self.config.connects_on_demand {
            return;
        }

        let (min, max) = self.config.reconnect_wait;
        for index in 0..self.endpoints.slot_count() {
            let endpoint = self.endpoints.get_mut(index);
            let Some(endpoint) = endpoint.filter(|endpoint| endpoint.lacks_connection()) else {
                continue;
            };

            let due_at = *endpoint.reconnect_at.get_or_insert_with(|| {
                now + Backoff::new(min, max).delay_after_retries(endpoint.reconnects, &mut self.rng)
            });
            if now >= due_at {
                endpoint.reconnect_at = None;
                endpoint.reconnects = endpoint.reconnects.saturating_add(1);
                self.connect(index);
            }
        }
    }

    pub(super) fn next_reconnect_at(&self) -> Option<Time> {
        self.endpoints
            .iter()
            .filter(|endpoint| endpoint.lacks_connection())
            .filter_map(|endpoint| endpoint.reconnect_at)
            .min()
    }

    /// Whether a request waits for a connection that is not open yet.
    pub(crate) fn is_waiting_for_connection(&self) -> bool {
        let mut endpoints = self.endpoints.iter();
        self.needs_leader_discovery(self.now)
            || !self.endpoints.is_any_connected()
            || endpoints.any(|endpoint| !endpoint.requests_awaiting_connection.is_empty())
    }

    /// Closes the connections that `is_unwanted` selects, unless they are in use or the leader's.
    pub(super) fn close_unused_connections(
        &mut self,
        now: Time,
        is_unwanted: impl Fn(EndpointIndex, &Endpoint<P::Error>) -> bool,
    ) {
        for index in 0..self.endpoints.slot_count() {
            if let Some(endpoint) = self.endpoints.get(index)
                && let Some(connection) = endpoint.connection()
                && is_unwanted(index, endpoint)
                && endpoint.in_flight == 0
                && self.leader.is_none_or(|leader| leader.endpoint != index)
            {
                let state = endpoint.state.clone();
                self.disconnect(now, index, connection, state);
            }
        }
    }

    /// Whether this connection is the only one that is open.
    pub(super) fn is_only_connection(&self, connection: ConnectionId) -> bool {
        let mut open = self.endpoints.iter().filter_map(Endpoint::connection);
        open.all(|other| other == connection)
    }

    /// Handles the unsolicited message in which a node sends the addresses of the members.
    pub(super) fn on_address_announcement(
        &mut self,
        now: Time,
        connection: ConnectionId,
        response: &Response<P>,
    ) {
        let Some(index) = self.endpoints.by_connection(connection) else {
            return;
        };

        if self.is_other_cluster(response.header.cluster) {
            self.disconnect(now, index, connection, EndpointState::OtherCluster);
        } else if let Ok(Reply::Addresses(members)) = &response.body {
            // Leave a removed node, which may keep running. The sender may be known by another name.
            if self.endpoints.set_members(members) {
                let is_removed =
                    |other, endpoint: &Endpoint<_>| other != index && !endpoint.is_wanted();
                self.close_unused_connections(now, is_removed);
            }
            self.check_duplicates_after_choice(now);

            // A node also sends the addresses when it learns of a leader. The previous one may be
            // frozen or cut off, and then never says that it was replaced.
            let term = response.header.term;
            if self.leader.is_some_and(|leader| leader.term < term) {
                self.leader = None;
            }

            // If a status request is open, its response follows this message, and so is new enough.
            let mut lacked_leader = false;
            if let Some(endpoint) = self.endpoints.get_mut(index) {
                endpoint.has_news = true;
                lacked_leader = endpoint.state.lacks_leader();
            }
            if lacked_leader || self.needs_leader_discovery(now) {
                self.probe_status(now, index);
            }
        }
        self.run_timers_and_send(now);
    }
}
