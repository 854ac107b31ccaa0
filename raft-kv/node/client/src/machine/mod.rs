//! The request machine, the client's sans-I/O core. It decides which request is sent to which node,
//! when it is retried, and what its outcome is.
//!
//! The machine has no sockets, clock or randomness. The I/O layer calls an input
//! ([`submit`](Machine::submit), [`open_stream`](Machine::open_stream),
//! [`close_stream`](Machine::close_stream), [`report_consumed`](Machine::report_consumed),
//! [`connected`](Machine::connected), [`not_connected`](Machine::not_connected),
//! [`disconnected`](Machine::disconnected), [`on_response`](Machine::on_response) or
//! [`tick`](Machine::tick)), then carries out all outputs from
//! [`next_output`](Machine::next_output). It must call `tick` at
//! [`next_deadline`](Machine::next_deadline) at the latest.
//!
//! - Every request ends exactly once, at its deadline at the latest.
//! - Only status requests are sent until the machine has compared its endpoints. It stops if they
//!   belong to two clusters, or lead from a copy to its original. Otherwise it keeps that cluster.
//! - While the leader is unknown, requests wait and the machine asks all endpoints who leads, with
//!   backoff. It also asks a node at once when that node signals a new leader. It never tries
//!   writes on nodes that do not lead.
//! - A node that the client cannot reach is reached through another node, which forwards the
//!   connection.
//! - A linearizable read may go to a follower first. After any failure, it goes to the leader.
//! - Writes have sequence numbers within a session, so that retries are applied once. A write ends
//!   as "not applied" only if no attempt can ever be applied.
//! - A stream continues on any connected endpoint, without gaps or repetitions, until it is ended.
//!   The number of bytes that the caller has not [consumed](Machine::report_consumed) is limited.
//! - If the leader does not respond for some time, or a node announces a later term, the machine
//!   asks the other endpoints. A leader of a later term receives all requests without a response.
//! - After the first request, the client stays connected to all members, so a change of leader
//!   needs no new connection. The nodes send the addresses of the members when they change.

mod backoff;
mod cluster_choice;
mod config;
mod duplicate_processes;
mod endpoint;
mod follower_reads;
mod forwarding;
mod inputs_outputs;
mod keep_connected;
mod leader_discovery;
mod permanent_failure;
mod read_and_stream_traits;
mod responses;
mod send;
mod session;
mod silence;
mod streams;
mod unavailable_nodes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use fastrand::Rng;
use raft_node_protocol::{Header, Protocol, Reply, RequestError, SessionReply};

use self::backoff::Backoff;
use self::cluster_choice::{Choice, Step};
pub(crate) use self::config::DURATION_MAX;
pub use self::config::{Config, ReadFrom};
pub use self::duplicate_processes::NodeProcess;
use self::endpoint::{Endpoint, EndpointIndex, Endpoints, LinkState, Route};
pub use self::inputs_outputs::{
    ConnectionId, Output, RequestKey, RequestOutcome, SendFailure, Submission,
};
pub use self::read_and_stream_traits::{Extension, Message, Read, Stream, StreamReplyKind};
use self::session::{Session, WriteNumber};
pub use self::streams::StreamKey;
use self::streams::Streams;
use super::failure::{Cause, EndpointReport, EndpointState, Failure};

/// The machine's monotonic clock: the time since an arbitrary epoch, which all inputs share.
pub type Time = Duration;

/// The client's sans-I/O core, which routes and retries requests. See the [module](self).
pub struct Machine<P: Protocol, X: Extension<P> = ()> {
    config: Config,
    /// The time of the last input. Deadlines after it are still pending.
    now: Time,
    rng: Rng,
    endpoints: Endpoints<P::Error>,
    /// The id of the first cluster that responded; zeros until then.
    cluster_id: [u8; 16],
    /// Whether the client may use that cluster.
    choice: Choice<P::Error>,
    /// Whether any node has ever accepted a connection.
    was_connected: bool,
    /// Since when only nodes of other clusters have responded.
    only_other_clusters_since: Option<Time>,
    /// Since when no node has accepted a connection, and at least one has rejected the credentials.
    credentials_rejected_since: Option<Time>,
    requests: BTreeMap<RequestKey, OpenRequest<P, X::Read>>,
    /// The next timeout of each open request. Each request has exactly one entry.
    timers: BTreeSet<(Time, RequestKey)>,
    /// Queued writes that have no sequence number yet.
    new_writes: BTreeSet<RequestKey>,
    /// Writes to send again with their sequence numbers.
    retried_writes: BTreeSet<RequestKey>,
    /// Queued time-critical reads, which are sent first.
    urgent_reads: BTreeSet<RequestKey>,
    reads: BTreeSet<RequestKey>,
    stale_reads: BTreeSet<RequestKey>,
    /// The requests that wait for the choice of the cluster, and have no other queue.
    held_requests: BTreeSet<RequestKey>,
    /// The attempts in flight, by request id.
    attempts: BTreeMap<u64, Attempt>,
    /// The last id that was allocated. Requests, attempts, streams and connections share one
    /// counter.
    last_id: u64,
    session: Session,
    leader: Option<KnownLeader>,
    /// The highest term in which a node has claimed to lead.
    leader_term: u64,
    /// The number of requests in flight to a leader.
    in_flight: usize,
    in_flight_bytes: usize,
    /// Since when the leader has not responded, although it was sent requests. Those requests may
    /// have expired meanwhile.
    leader_silent_since: Option<Time>,
    /// The number of probes that access control has denied since a node last returned its status.
    denied_probes: usize,
    discovery_backoff: Backoff,
    /// The earliest time for the next discovery round, which asks all endpoints who leads.
    next_discovery_at: Time,
    last_discovery_at: Time,
    /// The earliest time for a discovery round after a full node has turned this client away.
    turned_away_until: Time,
    busy_backoff: Backoff,
    /// The earliest time to send a request to the leader.
    leader_backoff_until: Time,
    stale_backoff: Backoff,
    /// The earliest time to send a stale read.
    stale_backoff_until: Time,
    /// The highest applied index in any reply so far. Stale reads must not return an older state.
    highest_applied_seen: u64,
    streams: Streams<X::Stream>,
    outputs: VecDeque<Output<P, X>>,
}

/// The node that the client believes to be the leader.
#[derive(Clone, Copy, Debug)]
struct KnownLeader {
    endpoint: EndpointIndex,
    connection: ConnectionId,
    term: u64,
}

/// A request that was submitted and has no outcome yet.
struct OpenRequest<P: Protocol, R> {
    submission: Submission<P, R>,
    bytes: usize,
    deadline: Time,
    timer_at: Time,
    /// Whether an earlier attempt may have been applied, or may still be.
    maybe_applied: bool,
    number: Option<WriteNumber>,
    /// The request id of the attempt in flight, if there is one.
    attempt: Option<u64>,
    /// Whether an earlier attempt has failed.
    is_retry: bool,
    /// How long the next attempt of a stale read may take before another node is asked.
    stale_retry_after: Duration,
    /// How often a read has been retried because a node was busy.
    busy_retries: u8,
}

impl<P: Protocol, R> std::fmt::Debug for OpenRequest<P, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OpenRequest")
            .field("bytes", &self.bytes)
            .field("deadline", &self.deadline)
            .field("maybe_applied", &self.maybe_applied)
            .field("number", &self.number)
            .field("attempt", &self.attempt)
            .finish_non_exhaustive()
    }
}

/// Why an attempt was sent, which decides how its response is handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AttemptPurpose {
    Request(RequestKey),
    RegisterSession,
    Probe,
    /// Asks a node without a leader whether it rejects requests, and why.
    AskForReason,
    Stream(StreamKey),
    /// Waits for the confirmation that a stream has ended.
    CloseStream,
}

/// One transmission of a request to a node, which has no response yet.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    endpoint: EndpointIndex,
    connection: ConnectionId,
    purpose: AttemptPurpose,
    bytes: usize,
    /// Whether the attempt was sent to its node because that node is the leader.
    to_leader: bool,
}

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Creates a machine that knows these endpoints. They may be any part of the cluster. `seed`
    /// determines the backoff jitter.
    pub fn new(mut config: Config, endpoints: impl IntoIterator<Item = String>, seed: u64) -> Self {
        config.cap_durations();

        Machine {
            now: Time::ZERO,
            rng: Rng::with_seed(seed),
            endpoints: Endpoints::new(endpoints),
            cluster_id: [0; 16],
            choice: Choice::NotBegun,
            was_connected: false,
            only_other_clusters_since: None,
            credentials_rejected_since: None,
            requests: BTreeMap::new(),
            timers: BTreeSet::new(),
            new_writes: BTreeSet::new(),
            retried_writes: BTreeSet::new(),
            urgent_reads: BTreeSet::new(),
            reads: BTreeSet::new(),
            stale_reads: BTreeSet::new(),
            held_requests: BTreeSet::new(),
            attempts: BTreeMap::new(),
            last_id: 0,
            session: Session::None,
            leader: None,
            leader_term: 0,
            in_flight: 0,
            in_flight_bytes: 0,
            leader_silent_since: None,
            denied_probes: 0,
            discovery_backoff: Backoff::new(config.seek_wait.0, config.seek_wait.1),
            next_discovery_at: Time::ZERO,
            last_discovery_at: Time::ZERO,
            turned_away_until: Time::ZERO,
            busy_backoff: Backoff::new(config.busy_wait.0, config.busy_wait.1),
            leader_backoff_until: Time::ZERO,
            stale_backoff: Backoff::new(config.busy_wait.0, config.busy_wait.1),
            stale_backoff_until: Time::ZERO,
            highest_applied_seen: 0,
            streams: Streams::new(&config),
            outputs: VecDeque::new(),
            config,
        }
    }

    /// The request that an attempt belongs to. None if the attempt has ended, or is one of the
    /// machine's own, such as a probe.
    pub fn request_of(&self, request_id: u64) -> Option<RequestKey> {
        match self.attempts.get(&request_id)?.purpose {
            AttemptPurpose::Request(key) => Some(key),
            AttemptPurpose::RegisterSession
            | AttemptPurpose::Probe
            | AttemptPurpose::AskForReason
            | AttemptPurpose::Stream(_)
            | AttemptPurpose::CloseStream => None,
        }
    }

    /// Submits a request. It ends with an [`Output::Complete`] with the returned key, at `deadline`
    /// at the latest.
    pub fn submit(
        &mut self,
        now: Time,
        submission: Submission<P, X::Read>,
        deadline: Time,
    ) -> RequestKey {
        self.now = now;
        let key = RequestKey(self.next_id());
        if self.requests.len() >= self.config.requests_max {
            let failure = Failure {
                cause: Cause::Busy,
                endpoints: Vec::new(),
            };
            let outcome = RequestOutcome::NotApplied(failure);
            self.outputs.push_back(Output::Complete { key, outcome });
            return key;
        }

        // `EndSession` needs no cluster unless a write has chosen one before.
        if !submission.is_status() && !matches!(submission, Submission::EndSession) {
            self.begin_choice(now, deadline.saturating_sub(now));
        }

        // A request that has already expired must not be sent.
        let to_follower = if now < deadline {
            self.follower_read_attempt(now, key, &submission)
        } else {
            None
        };
        let timer_at = match to_follower {
            Some(_) => self.follower_read_deadline(now, deadline),
            None => deadline,
        };

        let bytes = submission.size_bytes();
        self.timers.insert((timer_at, key));
        let open = OpenRequest {
            submission,
            bytes,
            deadline,
            timer_at,
            maybe_applied: false,
            number: None,
            attempt: None,
            is_retry: false,
            stale_retry_after: self.config.stale_retry_after,
            busy_retries: 0,
        };

        match &open.submission {
            // Either there is no session to end, or it still has open writes. In the second case,
            // the session is left to expire.
            Submission::EndSession if !self.is_session_idle() => {
                self.requests.insert(key, open);
                let reply = Reply::Session(SessionReply::Ended);
                self.complete(
                    key,
                    RequestOutcome::Replied {
                        header: Header::default(),
                        reply,
                    },
                );
                return key;
            }
            Submission::ReadNode { address, .. }
            | Submission::Status { address }
            | Submission::Admin { address, .. }
            | Submission::Backup { address, .. } => {
                let index = self.endpoints.find_or_insert(address);
                self.requests.insert(key, open);
                self.send_to_endpoint(now, index, key);
            }
            Submission::Write(_)
            | Submission::EndSession
            | Submission::Read { .. }
            | Submission::Confirm
            | Submission::ChooseCluster
            | Submission::TestWrite => {
                self.requests.insert(key, open);
                match to_follower {
                    Some((attempt, request)) => {
                        self.start_attempt(now, attempt, request);
                    }
                    None => self.enqueue_request(key),
                }
            }
        }

        self.run_timers_and_send(now);
        key
    }

    /// Reports an open connection to a node of `cluster`. The id is zeros if the cluster does not
    /// exist yet.
    pub fn connected(&mut self, now: Time, connection: ConnectionId, cluster: [u8; 16]) {
        let Some(index) = self.endpoint_of_ended_dial(now, connection) else {
            return;
        };

        self.now = now;
        // Record the connection even if it leads to another cluster: it shows that the TLS settings
        // work.
        self.was_connected = true;
        self.credentials_rejected_since = None;
        if self.is_other_cluster(cluster) {
            self.disconnect(now, index, connection, EndpointState::OtherCluster);
            self.run_timers_and_send(now);
            return;
        }

        let mut waiting = Vec::new();
        self.record_step(now, index, Step::Connected);
        if let Some(endpoint) = self.endpoints.get_mut(index) {
            endpoint.link = LinkState::Up(connection);
            endpoint.connected_at_id = self.last_id;
            if endpoint.route != Route::Forwarded {
                endpoint.route = Route::Direct;
            }
            // The node counts as silent until its first response. But "knows no leader" is the
            // better report, and is kept: behind a load balancer, the client reconnects repeatedly
            // while there is no leader.
            if !endpoint.state.lacks_leader() {
                endpoint.state = EndpointState::Silent;
            }
            endpoint.reconnect_at = None;
            waiting = std::mem::take(&mut endpoint.requests_awaiting_connection);
        }
        for key in waiting {
            self.send_to_endpoint(now, index, key);
        }

        self.check_duplicates_after_choice(now);
        self.forward_pending_connections();
        // Ask the newly connected node who leads, if the client is looking for the leader.
        if self.needs_leader_discovery(now) {
            self.probe_status(now, index);
        }

        self.run_timers_and_send(now);
    }

    /// Reports that the socket of a connection is open, but that its handshake is overdue. The
    /// attempt continues, because the node may only be busy.
    pub fn handshake_overdue(&mut self, connection: ConnectionId) {
        let has_other_node = self.endpoints.is_any_connected();
        let index = self.endpoints.by_connection(connection);
        let Some(endpoint) = index.and_then(|index| self.endpoints.get_mut(index)) else {
            return;
        };
        endpoint.state = EndpointState::Silent;

        // A frozen node must not delay a command that asks all members.
        if has_other_node && endpoint.route != Route::Racing {
            for key in std::mem::take(&mut endpoint.requests_awaiting_connection) {
                self.fail(key, Cause::Endpoint(EndpointState::Silent));
            }
        }
    }

    /// The number of endpoints that may be load balancers, if `address` is one of them.
    pub(crate) fn load_balancers_like(&self, address: &str) -> Option<usize> {
        let endpoint = self.endpoints.get(self.endpoints.find(address)?)?;
        if endpoint.is_member {
            return None;
        }
        Some(self.endpoints.possible_load_balancer_count().max(1))
    }

    /// Builds a [`Cause::Deadline`] failure with the state of all endpoints, for a caller that has
    /// stopped waiting.
    pub fn deadline_failure(&self) -> Failure<P::Error> {
        Failure {
            cause: Cause::Deadline,
            endpoints: self.endpoints.report(self.now),
        }
    }

    /// Reports a connection that has closed. `reason` is for error messages.
    pub fn disconnected(&mut self, now: Time, connection: ConnectionId, reason: &str) {
        let index = self.endpoints.by_connection(connection);
        let endpoint = index.and_then(|index| self.endpoints.get(index));
        let state = match endpoint.and_then(Endpoint::connection) {
            Some(_) => EndpointState::Lost(reason.to_owned()),
            None => EndpointState::Unreachable(reason.to_owned()),
        };
        self.not_connected(now, connection, state);
    }

    /// Reports a connection that could not be opened. `state` says why.
    pub fn not_connected(
        &mut self,
        now: Time,
        connection: ConnectionId,
        state: EndpointState<P::Error>,
    ) {
        let Some(index) = self.endpoint_of_ended_dial(now, connection) else {
            return;
        };
        self.drop_connection(now, index, connection, state);
        self.run_timers_and_send(now);
    }

    /// Reports a request that was not sent.
    pub fn not_sent(&mut self, now: Time, request_id: u64, failure: SendFailure) {
        let rejection = match failure {
            SendFailure::Retryable => None,
            SendFailure::TooLarge { bytes, max } => Some(RequestError::TooLarge {
                what: "the request".to_owned(),
                bytes,
                max,
            }),
        };

        let purpose = self
            .attempts
            .get(&request_id)
            .map(|attempt| attempt.purpose);
        // Handle the requests of streams separately, because they have their own queues.
        if let Some(purpose @ (AttemptPurpose::Stream(_) | AttemptPurpose::CloseStream)) = purpose {
            self.stream_not_sent(now, request_id, purpose, rejection);
            return self.run_timers_and_send(now);
        }

        let Some(attempt) = self.drop_attempt(request_id) else {
            return;
        };
        // Back off: the connection's queue is full, so another attempt would fail at once.
        self.back_off_leader_requests(now);
        if let AttemptPurpose::Request(key) = attempt.purpose {
            match rejection {
                Some(error) => self.fail(key, Cause::Rejected(error)),
                // Fail a request for one endpoint, because a retry would find the queue still full.
                None if self.is_for_one_endpoint(key) => {
                    let state = EndpointState::Lost("the request was not sent".to_owned());
                    self.fail(key, Cause::Endpoint(state));
                }
                None => self.requeue_request(key, false),
            }
        } else if attempt.purpose == AttemptPurpose::RegisterSession {
            // Reset the session, so that the next write registers one again.
            self.session = Session::None;
        }

        self.run_timers_and_send(now);
    }

    /// Advances the machine's clock, and handles all timeouts that are due.
    pub fn tick(&mut self, now: Time) {
        self.now = now;
        self.check_silent_connections(now);
        self.run_timers_and_send(now);
        // A request that was just sent can make a silent leader suspect again. Start the discovery
        // round now, so that the caller needs no second tick at the same time.
        self.discover_leader_if_due(now);
    }

    /// Returns the next action for the I/O layer. None if there is nothing to do until the next
    /// input.
    pub fn next_output(&mut self) -> Option<Output<P, X>> {
        self.outputs.pop_front()
    }

    /// When to call [`tick`](Machine::tick) at the latest. It may be in the past. None if no call
    /// is needed before the next input.
    pub fn next_deadline(&self) -> Option<Time> {
        let now = self.now;
        let mut next = self.timers.first().map(|(time, _)| *time);
        let mut consider = |time: Time| next = Some(next.map_or(time, |next| next.min(time)));

        if self.needs_leader_discovery(now) {
            consider(self.discovery_due_at());
        } else if let Some(at) = self.leader_suspect_at() {
            consider(at);
        }

        // Only times in the future count. After the backoff, the requests wait for something else,
        // and a deadline in the past would wake the I/O layer without end.
        if self.leader.is_some()
            && self.has_requests_queued_for_leader()
            && self.leader_backoff_until > now
        {
            consider(self.leader_backoff_until);
        }
        if !self.stale_reads.is_empty() && self.stale_backoff_until > now {
            consider(self.stale_backoff_until);
        }

        let other_deadlines = [
            self.streams.next_deadline(now),
            self.next_stream_check(),
            self.next_reconnect_at(),
            self.next_silence_check(now),
            self.next_choice_deadline(now),
        ];
        other_deadlines
            .into_iter()
            .flatten()
            .for_each(&mut consider);

        next
    }

    /// The number of open requests.
    pub fn open_request_count(&self) -> usize {
        self.requests.len()
    }

    /// All known endpoints, each with its last known state.
    pub fn endpoints(&self) -> Vec<EndpointReport<P::Error>> {
        self.endpoints.report(self.now)
    }

    /// All known addresses: first the connected ones, then the other members, then the other ones
    /// that the machine was created with.
    pub fn addresses(&self) -> Vec<String> {
        self.endpoints.addresses()
    }

    /// The endpoints for another client of the same cluster: the given ones that are not known to
    /// lead elsewhere, and the other addresses that are connected.
    pub fn endpoints_of_cluster(&self) -> Vec<String> {
        self.endpoints.addresses_in_cluster()
    }

    /// Ends all requests and streams, because the I/O layer stops.
    pub fn close(&mut self) {
        self.end_streams(&Cause::Closed);
        let keys: Vec<RequestKey> = self.requests.keys().copied().collect();
        for key in keys {
            // Only a request that was sent can have been applied.
            let was_sent = self
                .requests
                .get(&key)
                .is_some_and(|open| open.attempt.is_some());
            self.mark_maybe_applied(key, was_sent);
            self.fail(key, Cause::Closed);
        }
    }

    /// Does the work that is due after an input: timeouts, leader discovery, sending, and
    /// connection upkeep.
    fn run_timers_and_send(&mut self, now: Time) {
        self.now = now;
        // Expire requests first, so that no expired request is sent.
        self.fire_request_timers(now);

        self.discover_leader_if_due(now);
        self.advance_choice(now);
        self.check_streams(now);
        if !self.is_choosing(now) {
            self.send_queued_requests(now);
            self.send_stream_requests(now);
        }
        self.keep_connected(now);
    }

    fn fire_request_timers(&mut self, now: Time) {
        while let Some(&(time, key)) = self.timers.first() {
            if time > now {
                return;
            }
            let Some(open) = self.requests.get(&key) else {
                self.timers.pop_first();
                continue;
            };

            let deadline = open.deadline;
            let attempt = open.attempt;
            if now >= deadline {
                let cause = self.deadline_cause(key);
                self.mark_maybe_applied(key, attempt.is_some());
                self.fail(key, cause);
            } else {
                // A timer before the deadline belongs to a slow read or a delayed retry. Re-arm it, and
                // try again.
                self.set_timer(key, deadline);
                match attempt {
                    Some(id) if self.is_linearizable_read(key) => {
                        self.redirect_late_read_to_leader(now, key, id);
                    }
                    Some(id) => self.retry_stale_read_elsewhere(now, key, id),
                    None => self.enqueue_request(key),
                }
            }
        }
    }

    fn deadline_cause(&self, key: RequestKey) -> Cause<P::Error> {
        let open = self.requests.get(&key);
        let is_status = open.is_some_and(|open| open.submission.is_status());
        if !is_status && let Some(cause) = self.possible_copy_failure() {
            return cause;
        }

        match open.and_then(|open| open.submission.address()) {
            // For a request to one endpoint, report that endpoint's state instead of "deadline
            // passed".
            Some(address) => {
                let endpoint = self
                    .endpoints
                    .iter()
                    .find(|endpoint| endpoint.address == address);
                let state = match endpoint.map(|endpoint| (endpoint.link, &endpoint.state)) {
                    Some((LinkState::Up(_), _) | (_, EndpointState::Silent)) => {
                        EndpointState::Silent
                    }
                    _ => EndpointState::Connecting,
                };
                Cause::Endpoint(state)
            }
            None if self.are_credentials_rejected() => {
                Cause::Rejected(RequestError::Unauthenticated)
            }
            None => Cause::Deadline,
        }
    }

    /// Records whether an attempt of a write may be applied. Has no effect on reads.
    fn mark_maybe_applied(&mut self, key: RequestKey, may_be_applied: bool) {
        if let Some(open) = self.requests.get_mut(&key)
            && matches!(
                open.submission,
                Submission::Write(_) | Submission::Admin { .. }
            )
        {
            open.maybe_applied |= may_be_applied;
        }
    }

    fn is_for_one_endpoint(&self, key: RequestKey) -> bool {
        let open = self.requests.get(&key);
        open.is_some_and(|open| open.submission.address().is_some())
    }

    /// Queues a request again after an attempt has ended.
    fn requeue_request(&mut self, key: RequestKey, may_be_applied: bool) {
        self.mark_maybe_applied(key, may_be_applied);
        if let Some(open) = self.requests.get_mut(&key) {
            open.attempt = None;
            open.is_retry = true;
        }
        self.enqueue_request(key);
    }

    fn enqueue_request(&mut self, key: RequestKey) {
        let Some(open) = self.requests.get(&key) else {
            return;
        };
        match &open.submission {
            Submission::Write(_) | Submission::EndSession if open.number.is_some() => {
                self.retried_writes.insert(key)
            }
            Submission::Write(_) | Submission::EndSession => self.new_writes.insert(key),
            Submission::Read { stale: true, .. } => self.stale_reads.insert(key),
            Submission::Read { read, .. } if read.is_urgent() => self.urgent_reads.insert(key),
            Submission::Read { .. } | Submission::Confirm | Submission::TestWrite => {
                self.reads.insert(key)
            }
            Submission::ChooseCluster => self.held_requests.insert(key),
            // `send_to_endpoint` sends the requests for one endpoint, so they have no queue.
            Submission::ReadNode { .. }
            | Submission::Status { .. }
            | Submission::Admin { .. }
            | Submission::Backup { .. } => false,
        };
    }

    /// Ends a request with a failure. The outcome is unknown if an attempt may have been applied.
    fn fail(&mut self, key: RequestKey, cause: Cause<P::Error>) {
        let Some(open) = self.requests.get(&key) else {
            return;
        };

        let failure = Failure {
            cause,
            endpoints: self.endpoints.report(self.now),
        };
        let outcome = if open.maybe_applied {
            RequestOutcome::Unknown(failure)
        } else {
            RequestOutcome::NotApplied(failure)
        };
        self.complete(key, outcome);
    }

    fn complete(&mut self, key: RequestKey, outcome: RequestOutcome<P>) {
        let Some(open) = self.requests.remove(&key) else {
            return;
        };

        if let Some(id) = open.attempt {
            // Drop the attempt, so that a late response is ignored.
            self.drop_attempt(id);
        }

        self.timers.remove(&(open.timer_at, key));
        for queue in [
            &mut self.new_writes,
            &mut self.retried_writes,
            &mut self.urgent_reads,
            &mut self.reads,
            &mut self.stale_reads,
            &mut self.held_requests,
        ] {
            queue.remove(&key);
        }

        // Release the sequence number, so that the cluster may discard the cached reply.
        if let (Some(number), Session::Open(session)) = (open.number, &mut self.session) {
            session.release_sequence(number);
        }

        self.outputs.push_back(Output::Complete { key, outcome });
    }

    fn set_timer(&mut self, key: RequestKey, time: Time) {
        let Some(open) = self.requests.get_mut(&key) else {
            return;
        };
        self.timers.remove(&(open.timer_at, key));
        open.timer_at = time.min(open.deadline);
        self.timers.insert((open.timer_at, key));
    }

    fn is_session_idle(&self) -> bool {
        matches!(&self.session, Session::Open(session) if session.is_idle())
    }

    fn has_requests_queued_for_leader(&self) -> bool {
        !(self.new_writes.is_empty()
            && self.retried_writes.is_empty()
            && self.urgent_reads.is_empty()
            && self.reads.is_empty())
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}
