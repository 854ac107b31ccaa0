//! Assigns streams (requests with many replies, such as watches) to endpoints, with failover and
//! backpressure.
//!
//! A stream starts on any connected endpoint. If that endpoint fails, the stream resumes on another
//! one, from the position that its [`Stream`] tracks.
//!
//! An endpoint with streams must show that it is connected to the rest of the cluster: by sending
//! changes, or by knowing the leader and having applied what this client has already seen.
//! Otherwise its streams move to another endpoint, even if the connection works.
//!
//! A node that is only slow keeps its streams. Starting them again would add to the queue that
//! delays its responses.
//!
//! A stream buffers at most [`Config::stream_bytes_max`] for the caller, or 16 times as much within
//! a large batch.

use std::collections::{BTreeMap, BTreeSet};

use raft_node_protocol::{Protocol, Reply, Request, RequestError, Response};

use super::backoff::Backoff;
use super::endpoint::{Endpoint, EndpointIndex};
use super::read_and_stream_traits::{Extension, Message, Stream, StreamReplyKind};
use super::{Attempt, AttemptPurpose, Config, ConnectionId, Machine, Output, ReadFrom, Time};
use crate::failure::{Cause, Failure};

/// Identifies a stream of a machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct StreamKey(pub(super) u64);

/// The state of a stream that the caller has opened, across all its attempts.
#[derive(Debug)]
struct OpenStream<S> {
    cursor: S,
    attempt: Option<u64>,
    /// The endpoint on which the stream last failed. It is used only if there is no other.
    failed_endpoint: Option<EndpointIndex>,
    /// The endpoint that served the stream before it was paused. The stream resumes there, because
    /// another endpoint may lag behind.
    paused_endpoint: Option<EndpointIndex>,
    last_reply_at: Time,
    /// The size of the messages that the caller has not consumed yet, in bytes.
    pending_bytes: usize,
    /// Whether the stream is paused until the caller has consumed more messages.
    is_paused: bool,
    /// The number of rejections since the stream last received a reply.
    rejections: u32,
}

/// All open streams.
#[derive(Debug)]
pub(super) struct Streams<S> {
    by_key: BTreeMap<StreamKey, OpenStream<S>>,
    /// The streams that wait to be started on an endpoint.
    to_start: BTreeSet<StreamKey>,
    /// The request ids of the attempts whose close request must be sent again.
    to_close: BTreeSet<u64>,
    backoff: Backoff,
    /// The earliest time to start or end a stream.
    backoff_until: Time,
}

impl<S> Streams<S> {
    pub(super) fn new(config: &Config) -> Self {
        Streams {
            by_key: BTreeMap::new(),
            to_start: BTreeSet::new(),
            to_close: BTreeSet::new(),
            backoff: Backoff::new(config.busy_wait.0, config.busy_wait.1),
            backoff_until: Time::ZERO,
        }
    }

    pub(super) fn has_streams_to_start(&self) -> bool {
        !self.to_start.is_empty()
    }

    /// When the backoff ends, if a request to start or end a stream is waiting for that.
    pub(super) fn next_deadline(&self, now: Time) -> Option<Time> {
        let has_pending = !(self.to_start.is_empty() && self.to_close.is_empty());
        (has_pending && self.backoff_until > now).then_some(self.backoff_until)
    }
}

/// After this number of failed checks, the streams of an endpoint move to another one.
const FAILED_LIVENESS_CHECKS_MAX: u32 = 3;

/// The factor by which a stream's buffer may exceed its limit in the middle of a batch.
const MID_BATCH_BUFFER_LIMIT_FACTOR: usize = 16;

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Opens a stream. Its messages are [`Output::Streamed`], until its [end](Stream::end_message)
    /// or [`close_stream`](Machine::close_stream).
    pub fn open_stream(&mut self, now: Time, cursor: impl Into<X::Stream>) -> StreamKey {
        self.now = now;
        let key = StreamKey(self.next_id());
        let cursor = cursor.into();
        let validated = cursor.validate();

        let open = OpenStream {
            cursor,
            attempt: None,
            failed_endpoint: None,
            paused_endpoint: None,
            last_reply_at: now,
            pending_bytes: 0,
            is_paused: false,
            rejections: 0,
        };

        // Insert even an invalid stream, because `end_stream` only reports known streams.
        self.streams.by_key.insert(key, open);
        match validated {
            Err(error) => self.end_stream(key, Cause::Rejected(error)),
            Ok(()) => {
                self.streams.to_start.insert(key);
                self.begin_choice(now, Time::MAX);
            }
        }

        self.run_timers_and_send(now);
        key
    }

    /// Ends a stream. Earlier messages may still be among the outputs.
    pub fn close_stream(&mut self, now: Time, key: StreamKey) {
        if let Some(open) = self.streams.by_key.remove(&key) {
            self.streams.to_start.remove(&key);
            if let Some(id) = open.attempt {
                self.close_stream_attempt(id);
            }
        }
        self.run_timers_and_send(now);
    }

    /// Sends a request to the node that serves a stream, if one does. `request` gets the id under
    /// which the node knows the stream. The response arrives on the stream.
    pub fn send_on_stream(
        &mut self,
        now: Time,
        key: StreamKey,
        request: impl FnOnce(u64) -> P::Request,
    ) {
        let open = self.streams.by_key.get(&key);
        let id = open.and_then(|open| open.attempt);
        if let Some((id, attempt)) = id.and_then(|id| Some((id, self.attempts.get(&id)?))) {
            let connection = attempt.connection;
            // The response carries the id of the stream, so no attempt is recorded for this id.
            let request_id = self.next_id();
            self.outputs.push_back(Output::Send {
                connection,
                request_id,
                request: Request::App(request(id)),
            });
        }

        self.run_timers_and_send(now);
    }

    /// Reports that the caller has consumed this many bytes of a stream, as
    /// [`Stream::message_bytes`] counts them. Call it at least for each quarter of
    /// [`Config::stream_bytes_max`], because a stream with too many pending bytes pauses.
    pub fn report_consumed(&mut self, now: Time, key: StreamKey, bytes: usize) {
        let resume_bytes = self.config.stream_bytes_max / 2;
        if let Some(open) = self.streams.by_key.get_mut(&key) {
            open.pending_bytes = open.pending_bytes.saturating_sub(bytes);
            if open.is_paused && open.pending_bytes <= resume_bytes {
                open.is_paused = false;
                self.streams.to_start.insert(key);
            }
        }

        self.run_timers_and_send(now);
    }

    /// The stream that an attempt belongs to, while it is active.
    pub fn stream_of(&self, request_id: u64) -> Option<StreamKey> {
        match self.attempts.get(&request_id)?.purpose {
            AttemptPurpose::Stream(key) => Some(key),
            _ => None,
        }
    }

    /// The number of open streams.
    pub fn open_stream_count(&self) -> usize {
        self.streams.by_key.len()
    }

    /// Starts the waiting streams, and repeats the requests to end streams that could not be sent.
    pub(super) fn send_stream_requests(&mut self, now: Time) {
        if now < self.streams.backoff_until {
            return;
        }

        // End old streams first, because that frees capacity on the nodes.
        while let Some(id) = self.streams.to_close.pop_first() {
            self.send_stream_close(id);
        }

        while let Some(&key) = self.streams.to_start.first() {
            let open = self.streams.by_key.get(&key);
            let (avoid, paused) = open.map_or((None, None), |open| {
                (open.failed_endpoint, open.paused_endpoint)
            });
            // After a pause, the same node continues, because another one may lag behind.
            let chosen_endpoint = paused
                .and_then(|index| Some((index, self.endpoints.get(index)?.connection()?)))
                .or_else(|| self.endpoint_for_stream(now, avoid));
            let Some((index, connection)) = chosen_endpoint else {
                return;
            };

            self.streams.to_start.remove(&key);
            let Some(open) = self.streams.by_key.get_mut(&key) else {
                continue;
            };

            open.paused_endpoint = None;
            open.last_reply_at = now;
            let request = Request::App(open.cursor.start_request());

            if let Some(endpoint) = self.endpoints.get_mut(index) {
                // Start the liveness checks with the endpoint's first stream.
                if endpoint.stream_count == 0 {
                    endpoint.cluster_contact_at = now;
                    endpoint.next_stream_check_at = now + self.config.stream_check;
                }
                endpoint.stream_count += 1;
            }

            let attempt = Attempt {
                endpoint: index,
                connection,
                purpose: AttemptPurpose::Stream(key),
                bytes: 0,
                to_leader: false,
            };
            let id = self.start_attempt(now, attempt, request);
            if let Some(open) = self.streams.by_key.get_mut(&key) {
                open.attempt = Some(id);
            }
        }
    }

    /// Chooses a connected endpoint for a stream. Chooses `avoid`, on which the stream has failed,
    /// only if there is no other.
    fn endpoint_for_stream(
        &mut self,
        now: Time,
        avoid: Option<EndpointIndex>,
    ) -> Option<(EndpointIndex, ConnectionId)> {
        if self.config.read_from == ReadFrom::FirstEndpoint
            && avoid != Some(0)
            && let Some(connection) = self.endpoints.get(0).and_then(Endpoint::connection)
        {
            return Some((0, connection));
        }

        let other = match avoid {
            Some(_) => self.endpoints.next_connected_except(avoid),
            None => None,
        };
        let index = other.or_else(|| self.endpoints.next_preferred(now))?;
        let connection = self.endpoints.get(index).and_then(Endpoint::connection)?;
        Some((index, connection))
    }

    /// Handles a response to a stream.
    pub(super) fn on_stream_response(
        &mut self,
        now: Time,
        request_id: u64,
        attempt: Attempt,
        response: Response<P>,
    ) {
        if let Ok(Reply::App(reply)) = &response.body
            && let Some((request_ids, reply)) = X::Stream::split_shared_reply(reply)
        {
            self.highest_applied_seen = self.highest_applied_seen.max(response.header.applied);
            return self.on_shared_reply(now, attempt.connection, request_ids, &reply);
        }

        let kind = match &response.body {
            Ok(Reply::App(reply)) => X::Stream::reply_kind(reply),
            _ => None,
        };
        let AttemptPurpose::Stream(key) = attempt.purpose else {
            match (response.body, kind) {
                (Err(RequestError::Busy | RequestError::NotNow(_)), _) => {
                    self.retry_stream_close_later(now, request_id);
                }
                // The stream has ended. After an error, such as a revoked token, no confirmation
                // follows.
                (Err(_), _) | (Ok(_), Some(StreamReplyKind::Ended)) => {
                    self.drop_attempt(request_id);
                }
                // Ignore replies while the stream is closing. The next attempt receives these
                // changes again.
                (Ok(_), _) => {}
            }
            return;
        };

        match (response.body, kind) {
            (Ok(_), Some(StreamReplyKind::Ended)) => {
                // The node is stopping, so the stream continues on another one.
                self.drop_attempt(request_id);
                self.move_stream(now, key, attempt.endpoint);
            }
            (Ok(_), Some(StreamReplyKind::Started)) => self.on_stream_accepted(now, key),
            (Ok(Reply::App(reply)), Some(kind)) => {
                self.highest_applied_seen = self.highest_applied_seen.max(response.header.applied);
                // New changes prove contact with the cluster, because a node that is cut off has
                // none.
                if kind == StreamReplyKind::Changes
                    && let Some(endpoint) = self.endpoints.get_mut(attempt.endpoint)
                {
                    endpoint.cluster_contact_at = now;
                }
                self.on_stream_reply(now, key, reply);
            }
            (Ok(_), _) => self.on_unexpected_response(now, attempt),
            (Err(error), _) => {
                self.drop_attempt(request_id);
                self.record_unavailability(attempt.endpoint, &error);
                if self.count_rejection(key, &error) {
                    // Reset the backoff, so that this stream's rejections do not delay the next
                    // stream.
                    self.streams.backoff.reset();
                    return self.end_stream(key, Cause::Rejected(error));
                }
                self.move_stream(now, key, attempt.endpoint);
            }
        }
    }

    /// Counts a rejection of a stream. Returns whether the stream has reached its limit, and must
    /// end.
    fn count_rejection(&mut self, key: StreamKey, error: &RequestError<P::Error>) -> bool {
        let Some(open) = self.streams.by_key.get_mut(&key) else {
            return false;
        };
        let Some(rejections_max) = open.cursor.rejections_max(error) else {
            return false;
        };

        open.rejections += 1;
        open.rejections >= rejections_max
    }

    fn on_stream_accepted(&mut self, now: Time, key: StreamKey) {
        let Some(open) = self.streams.by_key.get_mut(&key) else {
            return;
        };

        open.last_reply_at = now;
        if let Some(message) = open.cursor.on_accepted() {
            self.deliver_stream_message(key, message);
        }
    }

    /// Passes a reply to several streams of a connection.
    fn on_shared_reply(
        &mut self,
        now: Time,
        connection: ConnectionId,
        request_ids: &[u64],
        reply: &P::Reply,
    ) {
        for request_id in request_ids {
            // Accept the reply only for streams on this connection, in case the node is faulty.
            if let Some(attempt) = self.attempts.get(request_id)
                && attempt.connection == connection
                && let AttemptPurpose::Stream(key) = attempt.purpose
            {
                self.on_stream_reply(now, key, reply.clone());
            }
        }
    }

    fn on_stream_reply(&mut self, now: Time, key: StreamKey, reply: P::Reply) {
        let Some(open) = self.streams.by_key.get_mut(&key) else {
            return;
        };

        open.last_reply_at = now;
        open.rejections = 0;
        if let Some(message) = open.cursor.receive(reply) {
            self.deliver_stream_message(key, message);
        }
    }

    /// Passes a message to the caller. Pauses the stream if its buffer is full. Within a batch the
    /// limit is much higher, because the node would have to send the whole batch again.
    fn deliver_stream_message(&mut self, key: StreamKey, message: Message<P, X>) {
        let Some(open) = self.streams.by_key.get_mut(&key) else {
            return;
        };

        open.pending_bytes += X::Stream::message_bytes(&message);
        let limit_factor = if open.cursor.is_within_batch() {
            MID_BATCH_BUFFER_LIMIT_FACTOR
        } else {
            1
        };

        if open.pending_bytes > self.config.stream_bytes_max.saturating_mul(limit_factor) {
            open.is_paused = true;
            if let Some(id) = open.attempt.take() {
                open.paused_endpoint = self.attempts.get(&id).map(|attempt| attempt.endpoint);
                // Close the attempt, or the node would continue to send.
                self.close_stream_attempt(id);
            }
        }

        self.outputs.push_back(Output::Streamed { key, message });
    }

    /// Starts a stream again after its connection was lost or its request was not sent.
    pub(super) fn restart_stream(&mut self, key: StreamKey) {
        if let Some(open) = self.streams.by_key.get_mut(&key) {
            open.attempt = None;
            if !open.is_paused {
                self.streams.to_start.insert(key);
            }
        }
    }

    /// Starts a stream again after it has failed on an endpoint: after a delay, and on another
    /// endpoint if possible.
    fn move_stream(&mut self, now: Time, key: StreamKey, index: EndpointIndex) {
        self.back_off_streams(now);
        if let Some(open) = self.streams.by_key.get_mut(&key) {
            open.failed_endpoint = Some(index);
        }
        self.restart_stream(key);

        // All connected endpoints may be partitioned from the cluster, so connect to others.
        if now >= self.next_discovery_at {
            self.run_discovery_round(now);
        }
    }

    fn back_off_streams(&mut self, now: Time) {
        // Reset the backoff after a quiet period, and not at each reply. Otherwise one busy stream
        // would let all rejected streams retry at once.
        if now >= self.streams.backoff_until + self.config.busy_wait.1 {
            self.streams.backoff.reset();
        }
        if now >= self.streams.backoff_until {
            self.streams.backoff_until = now + self.streams.backoff.next_delay(&mut self.rng);
        }
    }

    /// Handles a request to start or end a stream that was not sent.
    pub(super) fn stream_not_sent(
        &mut self,
        now: Time,
        request_id: u64,
        purpose: AttemptPurpose,
        rejection: Option<RequestError<P::Error>>,
    ) {
        let AttemptPurpose::Stream(key) = purpose else {
            return self.retry_stream_close_later(now, request_id);
        };

        self.drop_attempt(request_id);
        match rejection {
            Some(error) => self.end_stream(key, Cause::Rejected(error)),
            None => {
                self.back_off_streams(now);
                self.restart_stream(key);
            }
        }
    }

    /// Runs the liveness checks that are due for endpoints with streams, and moves the streams away
    /// from an endpoint that is partitioned or silent.
    pub(super) fn check_streams(&mut self, now: Time) {
        for index in 0..self.endpoints.slot_count() {
            let check_interval = self.config.stream_check;
            let highest_applied = self.highest_applied_seen;
            let Some(endpoint) = self.endpoints.get_mut(index) else {
                continue;
            };
            if endpoint.stream_count == 0
                || endpoint.connection().is_none()
                || now < endpoint.next_stream_check_at
            {
                continue;
            }

            // If this process was stalled, it has not asked the node, so that time does not count.
            let stall_time = now - endpoint.next_stream_check_at;
            endpoint.cluster_contact_at = now.min(endpoint.cluster_contact_at + stall_time);

            endpoint.next_stream_check_at = now + check_interval;
            if now >= endpoint.cluster_contact_at + check_interval * FAILED_LIVENESS_CHECKS_MAX {
                self.on_failed_liveness_checks(now, index);
                continue;
            }

            if now >= endpoint.cluster_contact_at + check_interval {
                // Require the applied index that was known at the previous check. A follower learns
                // the newest commit index only with the next `AppendEntries`.
                endpoint.required_applied =
                    std::mem::replace(&mut endpoint.applied_at_last_check, highest_applied);
                self.probe_status(now, index);
            }

            // Move silent streams even from a working node, which may lack the history that they
            // need.
            let silence_timeout = self.config.stream_silence;
            self.move_streams(now, index, |endpoint, request_id, last_reply_at| {
                now >= last_reply_at + silence_timeout && !endpoint.is_stream_queued(request_id)
            });
        }
    }

    /// Moves all streams of an endpoint that has failed its checks, unless that would only repeat
    /// the work of a slow node.
    fn on_failed_liveness_checks(&mut self, now: Time, index: EndpointIndex) {
        let Some(endpoint) = self.endpoints.get(index) else {
            return;
        };

        if endpoint.probe_id.is_some() {
            // Keep waiting while the node still responds to requests sent before the status
            // request.
            if now < endpoint.last_served_at + self.config.stream_check * FAILED_LIVENESS_CHECKS_MAX
            {
                return;
            }
            // The streams would return to the same queue, so connect to other nodes first.
            if let Some(connection) = endpoint.connection()
                && self.is_only_connection(connection)
            {
                self.run_discovery_round(now);
                return;
            }
        }

        if let Some(endpoint) = self.endpoints.get_mut(index) {
            endpoint.cluster_contact_at = now;
        }
        self.move_streams(now, index, |_, _, _| true);
    }

    /// Moves streams away from an endpoint. `must_move` selects them by request id, and by the time
    /// of their last reply.
    pub(super) fn move_streams(
        &mut self,
        now: Time,
        index: EndpointIndex,
        must_move: impl Fn(&Endpoint<P::Error>, u64, Time) -> bool,
    ) {
        let Some(endpoint) = self.endpoints.get(index) else {
            return;
        };

        let mut moved = Vec::new();
        for (&key, open) in &self.streams.by_key {
            if let Some(id) = open.attempt
                && must_move(endpoint, id, open.last_reply_at)
                && self.attempts.get(&id).is_some_and(|a| a.endpoint == index)
            {
                moved.push((key, id));
            }
        }

        for (key, id) in moved {
            self.close_stream_attempt(id);
            self.move_stream(now, key, index);
        }
    }

    /// The time of the next [`check_streams`](Self::check_streams).
    pub(super) fn next_stream_check(&self) -> Option<Time> {
        let has_live_streams = |endpoint: &&Endpoint<P::Error>| {
            endpoint.stream_count > 0 && endpoint.connection().is_some()
        };
        self.endpoints
            .iter()
            .filter(has_live_streams)
            .map(|endpoint| endpoint.next_stream_check_at)
            .min()
    }

    /// Ignores further messages of an attempt, and asks the node to end it.
    fn close_stream_attempt(&mut self, id: u64) {
        let Some(attempt) = self.attempts.get_mut(&id) else {
            return;
        };

        // The attempt is kept until the node has confirmed the end, so that late changes are
        // recognized.
        attempt.purpose = AttemptPurpose::CloseStream;
        let index = attempt.endpoint;
        if let Some(endpoint) = self.endpoints.get_mut(index) {
            endpoint.stream_count -= 1;
        }

        self.send_stream_close(id);
    }

    /// Asks a node to end a stream. The response has the same request id, so the attempt remains
    /// until then.
    fn send_stream_close(&mut self, id: u64) {
        if let Some(attempt) = self.attempts.get(&id) {
            self.outputs.push_back(Output::Send {
                connection: attempt.connection,
                request_id: id,
                request: Request::App(X::Stream::stop_request(id)),
            });
        }
    }

    /// Repeats the request to end a stream after a delay. Otherwise the node would send changes
    /// forever.
    fn retry_stream_close_later(&mut self, now: Time, id: u64) {
        self.back_off_streams(now);
        self.streams.to_close.insert(id);
    }

    fn end_stream(&mut self, key: StreamKey, cause: Cause<P::Error>) {
        if let Some(open) = self.streams.by_key.remove(&key) {
            self.streams.to_start.remove(&key);
            // If a node still serves the stream, it would continue to send.
            if let Some(id) = open.attempt {
                self.close_stream_attempt(id);
            }

            let endpoints = self.endpoints.report(self.now);
            let message = X::Stream::end_message(Failure { cause, endpoints });
            self.outputs.push_back(Output::Streamed { key, message });
        }
    }

    /// Ends all streams with a last message that reports `cause`.
    pub(super) fn end_streams(&mut self, cause: &Cause<P::Error>) {
        let keys: Vec<StreamKey> = self.streams.by_key.keys().copied().collect();
        for key in keys {
            self.end_stream(key, cause.clone());
        }
    }
}
