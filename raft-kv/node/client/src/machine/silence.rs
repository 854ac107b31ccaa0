//! Notices connections that have died, for example because a firewall has forgotten them.
//!
//! Idle connections have few pings, so silence counts only after a request. A node that is alive
//! then sends at least a ping each second. If all nodes are silent, they have probably stalled
//! together, and thousands of new handshakes and streams would only make that worse. So the client
//! waits longer, and then keeps the silent connection until its attempt to open a new one has
//! ended. The response may still come first.

use std::time::Duration;

use raft_node_protocol::Protocol;

use super::endpoint::{Endpoint, EndpointIndex, LinkState, Route};
use super::{ConnectionId, Extension, Machine, Output, Time};
use crate::failure::EndpointState;

/// The silence after which a client turns away from a node, if that may help.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// The silence after which it reconnects in any case, unless a renewal cannot wait as long.
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// A sign of life after this much silence is the end of a stall.
pub(super) const STALL_MIN: Duration = Duration::from_secs(2);

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Reports when a connection last received bytes, which need not be a response. Call this before
    /// each [`tick`](Self::tick).
    pub fn received_bytes(&mut self, at: Time, connection: ConnectionId) {
        if let Some(index) = self.endpoints.by_connection(connection) {
            self.record_sign_of_life(at, index);
        }
    }

    pub(super) fn record_response_time(
        &mut self,
        now: Time,
        index: EndpointIndex,
        request_id: u64,
    ) {
        self.record_sign_of_life(now, index);
        if let Some(endpoint) = self.endpoints.get_mut(index)
            && endpoint.probe_id == Some(request_id)
        {
            endpoint.awaited_since = None;
        }
    }

    fn record_sign_of_life(&mut self, at: Time, index: EndpointIndex) {
        let Some(endpoint) = self.endpoints.get_mut(index) else {
            return;
        };
        endpoint.heard_at = endpoint.heard_at.max(at);
        let Some(since) = endpoint.awaited_since.filter(|since| *since <= at) else {
            return;
        };
        // No further status request follows an open one, so keep waiting for that.
        endpoint.awaited_since = endpoint.probe_id.map(|_| at);
        self.abandon_replacement(index);

        // The other nodes may have stalled too, and get as much time to recover.
        if at >= since + STALL_MIN {
            for other in self.endpoints.iter_mut() {
                other.awaited_since = other.awaited_since.map(|since| since.max(at));
            }
        }
    }

    /// Closes the silent connections that keep requests waiting, and moves their streams.
    pub(super) fn check_silent_connections(&mut self, now: Time) {
        for index in 0..self.endpoints.slot_count() {
            let Some(endpoint) = self.endpoints.get(index) else {
                continue;
            };
            let (Some(_), Some(since)) = (endpoint.connection(), endpoint.awaited_since) else {
                continue;
            };
            if now < since + SILENCE_TIMEOUT {
                continue;
            }

            if self.may_reconnecting_help(index, endpoint, since) {
                self.close_silent_connection(now, index);
                continue;
            }

            if self.may_moving_streams_help(endpoint, since) {
                self.move_streams(now, index, |_, _, _| true);
            } else if endpoint.stream_count > 0 {
                self.ask_another_for_sign_of_life(now, index);
            }
            self.open_replacement_if_due(now, index, since);
        }
    }

    fn close_silent_connection(&mut self, now: Time, index: EndpointIndex) {
        if let Some(endpoint) = self.endpoints.get(index)
            && let Some(connection) = endpoint.connection()
        {
            let silence = now.saturating_sub(endpoint.awaited_since.unwrap_or(now));
            let reason = format!("nothing was received for {} s", silence.as_secs());
            self.disconnect(now, index, connection, EndpointState::Lost(reason));
        }
    }

    fn open_replacement_if_due(&mut self, now: Time, index: EndpointIndex, since: Time) {
        let replace_at = self.replace_at(since);
        let connection = ConnectionId(self.next_id());
        let Some(endpoint) = self.endpoints.get_mut(index) else {
            return;
        };

        endpoint.replace_at = replace_at;
        if now < replace_at || endpoint.replacement.is_some() {
            return;
        }

        // A replacement is dialed directly, which has not worked for this node.
        if endpoint.route == Route::Forwarded {
            self.close_silent_connection(now, index);
        } else {
            endpoint.replacement = Some(connection);
            self.outputs.push_back(Output::Connect {
                connection,
                address: endpoint.address.clone(),
                cluster: self.cluster_id,
            });
        }
    }

    pub(super) fn abandon_replacement(&mut self, index: EndpointIndex) {
        let endpoint = self.endpoints.get_mut(index);
        if let Some(connection) = endpoint.and_then(|endpoint| endpoint.replacement.take()) {
            self.outputs.push_back(Output::Disconnect { connection });
        }
    }

    /// Finds the endpoint of an attempt to connect that has ended, with or without success. If the
    /// attempt is a replacement, it now takes the place of the silent connection.
    pub(super) fn endpoint_of_ended_dial(
        &mut self,
        now: Time,
        connection: ConnectionId,
    ) -> Option<EndpointIndex> {
        for index in 0..self.endpoints.slot_count() {
            if let Some(endpoint) = self.endpoints.get_mut(index)
                && endpoint.replacement == Some(connection)
            {
                endpoint.replacement = None;
                self.close_silent_connection(now, index);
                match self.endpoints.get_mut(index) {
                    Some(endpoint) => endpoint.link = LinkState::Connecting(connection),
                    // The node is no longer a member.
                    None => self.outputs.push_back(Output::Disconnect { connection }),
                }
            }
        }
        self.endpoints.by_connection(connection)
    }

    /// Decides when a silent connection is replaced at the latest. A renewal keeps a third of its
    /// time for a new connection.
    fn replace_at(&self, since: Time) -> Time {
        let renewals = self.requests.values();
        let renewals = renewals.filter(|open| open.submission.is_urgent());
        let patience = renewals.map(|open| open.deadline.saturating_sub(since) / 3 * 2);
        since + patience.fold(SILENCE_MAX, Duration::min)
    }

    fn may_reconnecting_help(
        &self,
        index: EndpointIndex,
        endpoint: &Endpoint<P::Error>,
        since: Time,
    ) -> bool {
        // A load balancer may choose another node.
        if !endpoint.is_member {
            return true;
        }

        let is_needed = match self.leader {
            // After a stall, a whole fleet waits for renewals. Those have time until `replace_at`.
            Some(leader) => {
                let mut waiting = self.requests.values();
                leader.endpoint == index && waiting.any(|open| !open.submission.is_urgent())
            }
            None => self.needs_leader_discovery(self.now),
        };
        let is_alive = |other: &Endpoint<_>| other.heard_at >= since + STALL_MIN;
        is_needed && self.endpoints.iter().any(is_alive)
    }

    fn may_moving_streams_help(&self, endpoint: &Endpoint<P::Error>, since: Time) -> bool {
        let mut connected = self.endpoints.iter().filter(|e| e.connection().is_some());
        endpoint.stream_count > 0 && connected.any(|other| other.heard_at >= since + STALL_MIN)
    }

    /// Finds out whether only one node is silent. A request that is open elsewhere does that too.
    pub(super) fn ask_another_for_sign_of_life(&mut self, now: Time, silent: EndpointIndex) {
        let others = || {
            let slots = (0..self.endpoints.slot_count()).filter(|index| *index != silent);
            let endpoints = slots.filter_map(|index| Some((index, self.endpoints.get(index)?)));
            endpoints.filter(|(_, endpoint)| endpoint.connection().is_some())
        };
        if others().all(|(_, other)| other.awaited_since.is_none())
            && let Some((index, _)) = others().min_by_key(|(_, other)| other.heard_at)
        {
            self.probe_status(now, index);
        }
    }

    pub(super) fn next_silence_check(&self, now: Time) -> Option<Time> {
        let check_at = |endpoint: &Endpoint<_>| {
            let since = endpoint.awaited_since?;
            let first = since + SILENCE_TIMEOUT;
            if first > now || self.may_moving_streams_help(endpoint, since) {
                return Some(first);
            }
            if endpoint.replacement.is_some() {
                return None;
            }
            Some(first.max(endpoint.replace_at))
        };
        self.endpoints.iter().filter_map(check_at).min()
    }
}
