//! Leader discovery and failover, and the opening and closing of connections.

use raft_node_protocol::{LeaderHint, NodeStatus, Protocol, Request};

use super::endpoint::{Endpoint, EndpointIndex, Link, Route};
use super::session::Session;
use super::{
    Ask, Attempt, ConnectionId, Extension, Leader, Machine, Output, Purpose, RequestKey, Time,
};
use crate::failure::{Cause, EndpointState};

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Whether the client must ask the endpoints who leads: a request is pending, and the leader is
    /// unknown or does not respond.
    pub(super) fn is_seeking(&self, now: Time) -> bool {
        let waits = self.has_leader_bound_waiting() || self.in_flight > 0;
        let suspect = self.suspect_at().is_some_and(|at| now >= at);
        (waits && (self.leader.is_none() || suspect))
            // Stale reads and streams can use any node.
            || ((!self.stale_reads.is_empty() || self.streams.any_waiting())
                && !self.endpoints.any_up())
    }

    /// The time at which a silent leader becomes suspect, so that the other endpoints are asked
    /// too.
    pub(super) fn suspect_at(&self) -> Option<Time> {
        let since = self.unanswered_since.filter(|_| self.in_flight > 0)?;
        Some(since + self.config.suspect_after)
    }

    pub(super) fn run_round_if_due(&mut self, now: Time) {
        if self.is_seeking(now) && now >= self.next_round_at {
            self.run_round(now);
        }
    }

    /// Asks all connected endpoints who leads, and connects to the others. The interval between
    /// rounds increases.
    pub(super) fn run_round(&mut self, now: Time) {
        self.next_round_at = now + self.seek_backoff.next(&mut self.rng);
        for index in 0..self.endpoints.len() {
            match self.endpoints.get(index).map(|endpoint| endpoint.link) {
                Some(Link::Down) => self.connect(index),
                Some(Link::Up(_)) => self.probe(now, index),
                Some(Link::Connecting(_)) | None => {}
            }
        }
    }

    pub(super) fn connect(&mut self, index: EndpointIndex) {
        let connection = ConnectionId(self.fresh_id());
        let cluster = self.cluster;
        let Some(endpoint) = self.endpoints.get_mut(index) else {
            return;
        };
        if endpoint.link != Link::Down {
            return;
        }

        endpoint.link = Link::Connecting(connection);
        endpoint.route = Route::Unknown;
        // Keep an earlier state, which is more informative than "connecting".
        if matches!(endpoint.state, EndpointState::NotAsked) {
            endpoint.state = EndpointState::Connecting;
        }

        let address = endpoint.address.clone();
        self.outputs.push_back(Output::Connect {
            connection,
            address,
            cluster,
        });
    }

    /// Asks a connected endpoint for its status, unless such a request is open.
    pub(super) fn probe(&mut self, now: Time, index: EndpointIndex) {
        let Some(endpoint) = self.endpoints.get(index) else {
            return;
        };
        // Only one status request at a time, so that a slow node is not flooded.
        let (Some(connection), None) = (endpoint.connection(), endpoint.probe) else {
            return;
        };

        let attempt = Attempt {
            endpoint: index,
            connection,
            purpose: Purpose::Probe,
            bytes: 0,
            to_leader: false,
        };
        let id = self.start(now, attempt, Request::Status);
        if let Some(endpoint) = self.endpoints.get_mut(index) {
            endpoint.probe = Some(id);
        }
    }

    /// Sends a request that is for one endpoint only. Connects first if needed.
    pub(super) fn ask_endpoint(&mut self, now: Time, index: EndpointIndex, key: RequestKey) {
        let Some(endpoint) = self.endpoints.get_mut(index) else {
            return;
        };
        let Some(connection) = endpoint.connection() else {
            // `connected` sends the request when the connection is open.
            endpoint.waiting.push(key);
            self.connect(index);
            self.connect_somehow(index, None);
            return;
        };

        let Some(open) = self.requests.get(&key) else {
            return;
        };

        let request = match &open.ask {
            Ask::Admin { admin, .. } => Request::Admin(admin.clone()),
            Ask::Backup {
                id, offset, here, ..
            } => Request::Backup {
                id: *id,
                offset: *offset,
                here: *here,
            },
            // Only reads and the status are left among the requests for one endpoint.
            ask => self.stale_request(ask).unwrap_or(Request::Status),
        };

        let attempt = Attempt {
            endpoint: index,
            connection,
            purpose: Purpose::Request(key),
            bytes: 0,
            // False even if this node leads, because the request must not move to a new leader.
            to_leader: false,
        };
        self.start(now, attempt, request);
    }

    /// Handles the status of a node, whether the machine or a caller has requested it.
    pub(super) fn on_status(
        &mut self,
        now: Time,
        index: EndpointIndex,
        connection: ConnectionId,
        status: &NodeStatus,
    ) {
        // A status reply shows that the node accepts this user.
        self.denials = 0;

        let leads = status.is_leader();
        if let Some(endpoint) = self.endpoints.get_mut(index) {
            let knows = leads || status.leader.is_some();
            // A partitioned node either does not know a leader or does not apply new entries.
            if knows && status.applied >= endpoint.wanted_applied {
                endpoint.proved_at = now;
            }
            endpoint.state = status.into();
        }

        // A term has only one leader, but a node may be known under several addresses. Keep the
        // current connection to the leader, or all requests on it would have to be sent again.
        let is_known = self.leader.is_some_and(|leader| leader.term == status.term);
        // A former leader may not know yet that it was replaced.
        if leads && status.term >= self.leader_term && !is_known {
            self.set_leader(Leader {
                endpoint: index,
                connection,
                term: status.term,
            });
        } else if !leads {
            self.unset_leader(index);
        }

        if self.is_seeking(now) {
            self.follow_hint(index, status.leader.as_ref());
            // A restarted node that cannot reach the others does not know which membership is
            // committed. But the newest one in its log is in its status.
            for member in &status.members {
                self.try_address(&member.address);
            }
        }
    }

    /// Connects to the leader that the node at `from` has named.
    pub(super) fn follow_hint(&mut self, from: EndpointIndex, leader: Option<&LeaderHint>) {
        let Some(leader) = leader else { return };
        self.try_address(&leader.address);

        // A leader names itself too, perhaps by another address.
        let leads = self.leader.is_some_and(|leader| leader.endpoint == from);
        if !leads && let Some(index) = self.endpoints.find(&leader.address) {
            self.connect_somehow(index, Some(from));
        }
    }

    /// Connects to an address that a node has named, unless it is known.
    fn try_address(&mut self, address: &str) {
        if self.endpoints.is_new(address) {
            let index = self.endpoints.index_of(address);
            self.connect(index);
        }
    }

    /// Sets the new leader. The requests in flight to the previous leader are sent again, with the
    /// same sequence numbers.
    fn set_leader(&mut self, leader: Leader) {
        let stranded: Vec<u64> = self
            .attempts
            .iter()
            .filter(|(_, attempt)| attempt.to_leader)
            .map(|(id, _)| *id)
            .collect();
        for id in stranded {
            self.lose_attempt(id);
        }

        self.leader = Some(leader);
        // The term is kept when the leader is lost, so that the client never follows an older
        // leader.
        self.leader_term = leader.term;
        self.unanswered_since = None;
    }

    /// Records that the node at this position is not the leader.
    pub(super) fn unset_leader(&mut self, index: EndpointIndex) {
        if self.leader.is_some_and(|leader| leader.endpoint == index) {
            self.leader = None;
        }
    }

    /// Resets the backoff of leader discovery, because the leader has served a request.
    pub(super) fn note_progress(&mut self) {
        self.next_round_at = Time::ZERO;
        self.seek_backoff.reset();
    }

    /// Closes a connection, and retries or fails the requests in flight on it.
    pub(super) fn disconnect(
        &mut self,
        now: Time,
        index: EndpointIndex,
        connection: ConnectionId,
        state: EndpointState<P::Error>,
    ) {
        self.outputs.push_back(Output::Disconnect { connection });
        self.drop_connection(now, index, connection, state);
    }

    /// Forgets a closed connection, and retries or fails the requests in flight on it.
    pub(super) fn drop_connection(
        &mut self,
        now: Time,
        index: EndpointIndex,
        connection: ConnectionId,
        state: EndpointState<P::Error>,
    ) {
        let mut waiting = Vec::new();
        let mut was_up = false;
        if let Some(endpoint) = self.endpoints.get_mut(index) {
            was_up = endpoint.connection().is_some();
            endpoint.link = Link::Down;
            endpoint.state = state.clone();
            endpoint.used_at = now;
            endpoint.silent_since = None;
            endpoint.cut_off_since = None;
            waiting = std::mem::take(&mut endpoint.waiting);
        }

        // The same node can lead on a connection to another of its addresses.
        if self
            .leader
            .is_some_and(|leader| leader.connection == connection)
        {
            self.leader = None;
        }

        let lost: Vec<u64> = self
            .attempts
            .iter()
            .filter(|(_, attempt)| attempt.connection == connection)
            .map(|(id, _)| *id)
            .collect();
        for id in lost {
            if let Some(key) = self.lose_attempt(id) {
                waiting.push(key);
            }
        }

        // These requests were only for this endpoint. All others are sent again.
        for key in waiting {
            self.fail(key, Cause::Endpoint(state.clone()));
        }

        self.note_unreachable(now, &state);
        if was_up {
            self.endpoints.presume_member(index);
        }
        self.endpoints.remove_unused(index);
        // If the connection was never open, `keep_connected` has scheduled the next attempt.
        if was_up {
            self.note_lost_contact(now);
        }
    }

    /// Handles an attempt that will get no response. Returns its request if that is for one
    /// endpoint only. Other requests are queued again.
    fn lose_attempt(&mut self, id: u64) -> Option<RequestKey> {
        let attempt = self.drop_attempt(id)?;
        match attempt.purpose {
            Purpose::Probe | Purpose::CloseStream => None,
            Purpose::Stream(key) => {
                self.restart_stream(key);
                None
            }
            Purpose::Register => {
                // If the session was opened nevertheless, it expires without use.
                self.session = Session::None;
                None
            }
            Purpose::Request(key) => {
                if self.is_for_one_endpoint(key) {
                    // An admin request may have been applied.
                    self.note_maybe_applied(key, true);
                    return Some(key);
                }
                self.requeue(key, true);
                None
            }
        }
    }

    pub(super) fn may_close_when_idle(&self, now: Time, endpoint: &Endpoint<P::Error>) -> bool {
        let Some(connection) = endpoint.connection() else {
            return false;
        };

        let leads = self
            .leader
            .is_some_and(|leader| leader.connection == connection);
        let busy = endpoint.in_flight > 0 || !endpoint.waiting.is_empty();
        // During leader discovery, every connection can help.
        !leads && !busy && !self.is_seeking(now) && !self.is_only_contact(connection)
    }

    pub(super) fn close_idle(&mut self, now: Time) {
        for index in 0..self.endpoints.len() {
            let Some(endpoint) = self.endpoints.get(index) else {
                continue;
            };
            let Some(connection) = endpoint.connection() else {
                continue;
            };

            if self.may_close_when_idle(now, endpoint)
                && now >= endpoint.used_at + self.config.idle_close
            {
                let state = endpoint.state.clone();
                self.disconnect(now, index, connection, state);
            }
        }
    }
}
