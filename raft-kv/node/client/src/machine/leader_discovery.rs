//! Leader discovery and failover, and the opening and closing of connections.
//!
//! A silent node may only be overloaded, and a fleet that keeps asking who leads would keep it so.
//! A node announces each new leader by itself, so the client asks sparingly while it waits.

use std::time::Duration;

use raft_node_protocol::{LeaderHint, NodeStatus, Protocol, Request};

use super::cluster_choice::Step;
use super::endpoint::{EndpointIndex, LinkState, Route};
use super::session::Session;
use super::silence::STALL_MIN;
use super::{
    Attempt, AttemptPurpose, ConnectionId, Extension, KnownLeader, Machine, Output, RequestKey,
    Submission, Time,
};
use crate::failure::{Cause, EndpointState};

/// The longest interval between two discovery rounds while a node is slow to respond.
const SLOW_ROUND_INTERVAL_MAX: Duration = Duration::from_secs(1);

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Whether the client must ask the endpoints who leads: a request is pending, and the leader is
    /// unknown or does not respond.
    pub(super) fn needs_leader_discovery(&self, now: Time) -> bool {
        self.lacks_node_for_requests(now) || self.leader_suspect_at().is_some_and(|at| now >= at)
    }

    /// Whether a request waits because the client knows no node that could take it.
    fn lacks_node_for_requests(&self, now: Time) -> bool {
        let has_pending = self.has_requests_queued_for_leader() || self.in_flight > 0;
        (has_pending && self.leader.is_none())
            // Stale reads and streams can use any node, so they need discovery only if none serves.
            || ((!self.stale_reads.is_empty() || self.streams.has_streams_to_start())
                && !self.endpoints.iter().any(|endpoint| endpoint.may_serve(now)))
            || self.needs_statuses_for_choice()
    }

    /// The time at which a silent leader becomes suspect, so that the other endpoints are asked
    /// too.
    pub(super) fn leader_suspect_at(&self) -> Option<Time> {
        Some(self.leader_awaited_since()? + self.config.suspect_after)
    }

    fn leader_awaited_since(&self) -> Option<Time> {
        self.leader_silent_since.filter(|_| self.in_flight > 0)
    }

    /// When the next discovery round may begin. A renewal gets in even at a full node.
    pub(super) fn discovery_due_at(&self) -> Time {
        let mut due_at = self.next_discovery_at;
        if self.urgent_reads.is_empty() {
            due_at = due_at.max(self.turned_away_until);
        }

        // While a response is outstanding, wait until its delay has doubled.
        let probed = self.endpoints.iter().filter(|e| e.probe_id.is_some());
        let awaited_since = probed.filter_map(|endpoint| endpoint.awaited_since);
        if let Some(since) = awaited_since.chain(self.leader_awaited_since()).min() {
            let delay = self.last_discovery_at.saturating_sub(since);
            due_at = due_at.max(self.last_discovery_at + delay.min(SLOW_ROUND_INTERVAL_MAX));
        }
        due_at
    }

    pub(super) fn discover_leader_if_due(&mut self, now: Time) {
        if !self.needs_leader_discovery(now) || now < self.discovery_due_at() {
            return;
        }

        if self.config.connects_on_demand {
            // The client's own node names the leader, and `follow_leader_hint` connects to it.
            self.connect(0);
            self.probe_connected_endpoints(now);
        } else {
            self.run_discovery_round(now);
        }
    }

    /// Asks the connected endpoints who leads, and connects to the others.
    pub(super) fn run_discovery_round(&mut self, now: Time) {
        for index in 0..self.endpoints.slot_count() {
            self.connect(index);
        }
        self.probe_connected_endpoints(now);
    }

    /// Asks the connected endpoints who leads. The interval between such rounds increases.
    fn probe_connected_endpoints(&mut self, now: Time) {
        self.last_discovery_at = now;
        self.next_discovery_at = now + self.discovery_backoff.next_delay(&mut self.rng);
        let leader = self.leader.filter(|leader| {
            !self.lacks_node_for_requests(now) && !self.is_only_connection(leader.connection)
        });

        // A client that knows a leader asks only the nodes that may know more than they have said.
        for index in 0..self.endpoints.slot_count() {
            let endpoint = self.endpoints.get(index);
            if leader.is_none() || endpoint.is_some_and(|endpoint| endpoint.has_news) {
                self.probe_status(now, index);
            }
        }

        if let (Some(leader), Some(since)) = (leader, self.leader_awaited_since())
            && now >= since + STALL_MIN
        {
            self.ask_another_for_sign_of_life(now, leader.endpoint);
        }
    }

    /// Begins to connect to an endpoint, unless it is connected or connecting.
    pub(super) fn connect(&mut self, index: EndpointIndex) {
        let connection = ConnectionId(self.next_id());
        let cluster = self.cluster_id;
        let Some(endpoint) = self.endpoints.get_mut(index) else {
            return;
        };
        if endpoint.link != LinkState::Down {
            return;
        }

        endpoint.link = LinkState::Connecting(connection);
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
        self.record_step(self.now, index, Step::Dialed);
    }

    /// Asks a connected endpoint for its status, unless such a request is open.
    pub(super) fn probe_status(&mut self, now: Time, index: EndpointIndex) {
        let Some(endpoint) = self.endpoints.get(index) else {
            return;
        };
        // Only one status request at a time, so that a slow node is not flooded.
        let (Some(connection), None) = (endpoint.connection(), endpoint.probe_id) else {
            return;
        };

        let attempt = Attempt {
            endpoint: index,
            connection,
            purpose: AttemptPurpose::Probe,
            bytes: 0,
            to_leader: false,
        };
        let id = self.start_attempt(now, attempt, Request::Status);
        if let Some(endpoint) = self.endpoints.get_mut(index) {
            endpoint.probe_id = Some(id);
        }
    }

    /// Like [`probe_status`](Self::probe_status), for a caller that repeats it after each input. A
    /// request that cannot be sent is such an input, and starts the backoff.
    pub(super) fn probe_unless_backing_off(&mut self, now: Time, index: EndpointIndex) {
        if now >= self.leader_backoff_until {
            self.probe_status(now, index);
        }
    }

    /// Sends a request that is for one endpoint only. Connects first if needed.
    pub(super) fn send_to_endpoint(&mut self, now: Time, index: EndpointIndex, key: RequestKey) {
        let open = self.requests.get(&key);
        if open.is_some_and(|open| !open.submission.is_status()) && self.is_choosing(now) {
            self.held_requests.insert(key);
            self.endpoints.remove_unused(index);
            return;
        }

        let Some(endpoint) = self.endpoints.get_mut(index) else {
            return;
        };
        let Some(connection) = endpoint.connection() else {
            // `connected` sends the request when the connection is open.
            endpoint.requests_awaiting_connection.push(key);
            self.connect(index);
            self.connect_with_forwarding(index, None);
            return;
        };

        let Some(open) = self.requests.get(&key) else {
            return;
        };

        let request = match &open.submission {
            Submission::Admin { admin, .. } => Request::Admin(admin.clone()),
            Submission::Backup {
                id,
                offset,
                allow_follower,
                ..
            } => Request::Backup {
                id: *id,
                offset: *offset,
                on_this_node: *allow_follower,
            },
            // Only reads and the status are left among the requests for one endpoint.
            submission => self
                .build_stale_request(submission)
                .unwrap_or(Request::Status),
        };

        let attempt = Attempt {
            endpoint: index,
            connection,
            purpose: AttemptPurpose::Request(key),
            bytes: 0,
            // False even if this node leads, because the request must not move to a new leader.
            to_leader: false,
        };
        self.start_attempt(now, attempt, request);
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
        self.denied_probes = 0;
        self.record_status(now, index, status);

        let is_leader = status.is_leader();
        if let Some(endpoint) = self.endpoints.get_mut(index) {
            let knows_leader = is_leader || status.leader.is_some();
            // Record contact with the cluster if the node knows a leader and applies new entries. A
            // partitioned node fails one of these checks.
            if knows_leader && status.applied >= endpoint.required_applied {
                endpoint.cluster_contact_at = now;
            }
            endpoint.state = status.into();
            endpoint.has_news = false;
        }

        // A term has only one leader, but a node may be known under several addresses. Keep the
        // current connection to the leader, or all requests on it would have to be sent again.
        let is_leader_known = self.leader.is_some_and(|leader| leader.term == status.term);
        // Ignore a leader of an older term, which may not know yet that it was replaced.
        if is_leader && status.term >= self.leader_term && !is_leader_known {
            self.set_leader(KnownLeader {
                endpoint: index,
                connection,
                term: status.term,
            });
            if self.config.connects_on_demand {
                self.close_unused_connections(now, |index, _| index != 0);
            }
        } else if !is_leader {
            self.unset_leader(index);
            self.ask_for_reason(now, index, status);
        }

        // A node that rejects requests may announce no addresses, so its status is the only way to
        // the other members.
        let endpoint = self.endpoints.get(index);
        let is_unavailable = endpoint.is_some_and(|e| e.recent_unavailability(now).is_some());
        if is_unavailable || self.needs_leader_discovery(now) {
            self.follow_leader_hint(index, status.leader.as_ref());
            // Connect to the members of the newest membership in the node's log. A restarted node
            // that cannot reach the others does not know which membership is committed.
            for member in &status.members {
                self.connect_if_new(&member.address);
            }
        }
    }

    /// Connects to the leader that the node at `from` has named.
    pub(super) fn follow_leader_hint(&mut self, from: EndpointIndex, leader: Option<&LeaderHint>) {
        let Some(leader) = leader else { return };
        self.connect_if_new(&leader.address);

        // Skip the hint if it comes from the leader, which names itself, perhaps by another
        // address.
        let is_leader = self.leader.is_some_and(|leader| leader.endpoint == from);
        if !is_leader && let Some(index) = self.endpoints.find(&leader.address) {
            self.connect(index);
            if !self.has_probably_just_died(index) {
                self.connect_with_forwarding(index, Some(from));
            }
        }
    }

    /// Connects to an address that a node has named, unless it is known.
    pub(super) fn connect_if_new(&mut self, address: &str) {
        if self.endpoints.is_new_address(address) {
            let index = self.endpoints.find_or_insert(address);
            self.connect(index);
        }
    }

    /// Sets the new leader. The requests in flight to the previous leader are sent again, with the
    /// same sequence numbers.
    fn set_leader(&mut self, leader: KnownLeader) {
        let stranded_attempts: Vec<u64> = self
            .attempts
            .iter()
            .filter(|(_, attempt)| attempt.to_leader)
            .map(|(id, _)| *id)
            .collect();
        for id in stranded_attempts {
            self.on_attempt_lost(id);
        }

        self.leader = Some(leader);
        // The term is kept when the leader is lost, so that the client never follows an older
        // leader.
        self.leader_term = leader.term;
        self.leader_silent_since = None;
    }

    /// Records that the node at this position is not the leader.
    pub(super) fn unset_leader(&mut self, index: EndpointIndex) {
        if self.leader.is_some_and(|leader| leader.endpoint == index) {
            self.leader = None;
        }
    }

    /// Resets the backoff of leader discovery, because the leader has served a request.
    pub(super) fn reset_discovery_backoff(&mut self) {
        self.next_discovery_at = Time::ZERO;
        self.discovery_backoff.reset();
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
        let step = match state {
            EndpointState::OtherCluster => Step::OtherCluster,
            _ => Step::Failed,
        };
        self.record_step(now, index, step);
        self.abandon_replacement(index);

        let mut waiting = Vec::new();
        let mut was_up = false;
        if let Some(endpoint) = self.endpoints.get_mut(index) {
            was_up = endpoint.connection().is_some();
            if was_up && endpoint.route == Route::Direct {
                endpoint.direct_route_lost_at = Some(now);
            }
            endpoint.link = LinkState::Down;
            endpoint.process = None;
            endpoint.has_news = true;
            endpoint.state = state.clone();
            endpoint.unavailability = None;
            endpoint.ask_for_reason_at = Time::ZERO;
            endpoint.silent_since = None;
            endpoint.awaited_since = None;
            endpoint.cut_off_since = None;
            waiting = std::mem::take(&mut endpoint.requests_awaiting_connection);
        }

        // Forget the leader only if this was its connection: it may be connected at another
        // address.
        if self
            .leader
            .is_some_and(|leader| leader.connection == connection)
        {
            self.leader = None;
        }

        let lost_attempts: Vec<u64> = self
            .attempts
            .iter()
            .filter(|(_, attempt)| attempt.connection == connection)
            .map(|(id, _)| *id)
            .collect();
        for id in lost_attempts {
            if let Some(key) = self.on_attempt_lost(id) {
                waiting.push(key);
            }
        }

        // These requests were only for this endpoint. All others are sent again.
        for key in waiting {
            self.fail(key, Cause::Endpoint(state.clone()));
        }

        if let EndpointState::Error(error) = &state {
            self.back_off_if_full(index, error);
        }
        self.fail_pending_if_permanent(now, &state);
        if was_up {
            self.endpoints.presume_member(index);
        }
        self.endpoints.remove_unused(index);
    }

    /// Handles an attempt that will get no response. Returns its request if that is for one
    /// endpoint only. Other requests are queued again.
    fn on_attempt_lost(&mut self, id: u64) -> Option<RequestKey> {
        let attempt = self.drop_attempt(id)?;
        match attempt.purpose {
            AttemptPurpose::Probe | AttemptPurpose::AskForReason | AttemptPurpose::CloseStream => {
                None
            }
            AttemptPurpose::Stream(key) => {
                self.restart_stream(key);
                None
            }
            AttemptPurpose::RegisterSession => {
                // Abandon the registration. If the session was opened nevertheless, it expires
                // unused.
                self.session = Session::None;
                None
            }
            AttemptPurpose::Request(key) => {
                if self.is_for_one_endpoint(key) {
                    // An admin request may have been applied.
                    self.mark_maybe_applied(key, true);
                    return Some(key);
                }
                self.requeue_request(key, true);
                None
            }
        }
    }
}
