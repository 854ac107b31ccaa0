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

use raft_node_protocol::wire::ProtocolVersion;
use raft_node_protocol::{Protocol, Reply, Request, RequestError, Response};

use super::backoff::Backoff;
use super::endpoint::{Endpoint, EndpointIndex};
use super::extension::{Extension, Message, Stream, StreamReply};
use super::{Attempt, Config, ConnectionId, Machine, Output, Purpose, ReadFrom, Time};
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
    avoid: Option<EndpointIndex>,
    /// The endpoint that served the stream before it was paused. The stream resumes there, because
    /// another endpoint may lag behind.
    paused_at: Option<EndpointIndex>,
    heard_at: Time,
    /// The size of the messages that the caller has not consumed yet, in bytes.
    pending_bytes: usize,
    /// Whether the stream is paused until the caller has consumed more messages.
    is_paused: bool,
    /// The number of rejections since the stream last received a reply.
    refusals: u32,
}

/// All open streams.
#[derive(Debug)]
pub(super) struct Streams<S> {
    all: BTreeMap<StreamKey, OpenStream<S>>,
    /// The streams that wait to be started on an endpoint.
    waiting: BTreeSet<StreamKey>,
    /// The request ids of the attempts whose close request must be sent again.
    to_close: BTreeSet<u64>,
    backoff: Backoff,
    /// The earliest time to start or end a stream.
    hold_until: Time,
}

impl<S> Streams<S> {
    pub(super) fn new(config: &Config) -> Self {
        Streams {
            all: BTreeMap::new(),
            waiting: BTreeSet::new(),
            to_close: BTreeSet::new(),
            backoff: Backoff::new(config.busy_wait.0, config.busy_wait.1),
            hold_until: Time::ZERO,
        }
    }

    pub(super) fn any_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// When the backoff ends, if a request to start or end a stream is waiting for that.
    pub(super) fn next_deadline(&self, now: Time) -> Option<Time> {
        let held = !(self.waiting.is_empty() && self.to_close.is_empty());
        (held && self.hold_until > now).then_some(self.hold_until)
    }
}

/// After this number of failed checks, the streams of an endpoint move to another one.
const CHECKS_MAX: u32 = 3;

/// The factor by which a stream's buffer may exceed its limit in the middle of a batch.
const WITHIN_BATCH_TIMES: usize = 16;

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Opens a stream. Its messages are [`Output::Streamed`], until its [end](Stream::end_message)
    /// or [`close_stream`](Machine::close_stream).
    pub fn open_stream(&mut self, now: Time, cursor: impl Into<X::Stream>) -> StreamKey {
        let key = StreamKey(self.fresh_id());
        let cursor = cursor.into();
        let validated = cursor.validate();

        let open = OpenStream {
            cursor,
            attempt: None,
            avoid: None,
            paused_at: None,
            heard_at: now,
            pending_bytes: 0,
            is_paused: false,
            refusals: 0,
        };

        // Insert even an invalid stream, because `end_stream` only reports known streams.
        self.streams.all.insert(key, open);
        match validated {
            Err(error) => self.end_stream(key, Cause::Refused(error)),
            Ok(()) => {
                self.streams.waiting.insert(key);
            }
        }

        self.advance(now);
        key
    }

    /// Ends a stream. Earlier messages may still be among the outputs.
    pub fn close_stream(&mut self, now: Time, key: StreamKey) {
        if let Some(open) = self.streams.all.remove(&key) {
            self.streams.waiting.remove(&key);
            if let Some(id) = open.attempt {
                self.end_attempt(id);
            }
        }
        self.advance(now);
    }

    /// Sends a request to the node that serves a stream, if one does. `request` gets the id under
    /// which the node knows the stream. The response arrives on the stream.
    pub fn send_on_stream(
        &mut self,
        now: Time,
        key: StreamKey,
        request: impl FnOnce(u64) -> P::Request,
    ) {
        let open = self.streams.all.get(&key);
        let id = open.and_then(|open| open.attempt);
        if let Some((id, attempt)) = id.and_then(|id| Some((id, self.attempts.get(&id)?))) {
            let connection = attempt.connection;
            // The response carries the id of the stream, so no attempt is recorded for this id.
            let request_id = self.fresh_id();
            self.outputs.push_back(Output::Send {
                connection,
                request_id,
                request: Request::App(request(id)),
            });
        }

        self.advance(now);
    }

    /// Reports that the caller has consumed this many bytes of a stream, as
    /// [`Stream::message_bytes`] counts them. Call it at least for each quarter of
    /// [`Config::stream_bytes_max`], because a stream with too many pending bytes pauses.
    pub fn taken(&mut self, now: Time, key: StreamKey, bytes: usize) {
        let enough = self.config.stream_bytes_max / 2;
        if let Some(open) = self.streams.all.get_mut(&key) {
            open.pending_bytes = open.pending_bytes.saturating_sub(bytes);
            if open.is_paused && open.pending_bytes <= enough {
                open.is_paused = false;
                self.streams.waiting.insert(key);
            }
        }

        self.advance(now);
    }

    /// The stream that an attempt belongs to, while it is active.
    pub fn stream_of(&self, request_id: u64) -> Option<StreamKey> {
        match self.attempts.get(&request_id)?.purpose {
            Purpose::Stream(key) => Some(key),
            _ => None,
        }
    }

    /// The number of open streams.
    pub fn open_streams(&self) -> usize {
        self.streams.all.len()
    }

    /// Starts the waiting streams, and repeats the requests to end streams that could not be sent.
    pub(super) fn flush_streams(&mut self, now: Time) {
        if now < self.streams.hold_until {
            return;
        }

        // End old streams first, because that frees capacity on the nodes.
        while let Some(id) = self.streams.to_close.pop_first() {
            self.send_close(id);
        }

        while let Some(&key) = self.streams.waiting.first() {
            let open = self.streams.all.get(&key);
            let (avoid, paused) = open.map_or((None, None), |open| (open.avoid, open.paused_at));
            // After a pause, the same node continues, because another one may lag behind.
            let found = paused
                .and_then(|index| Some((index, self.endpoints.get(index)?.connection()?)))
                .or_else(|| self.endpoint_for_stream(avoid));
            let Some((index, connection)) = found else {
                return;
            };

            self.streams.waiting.remove(&key);
            let Some(open) = self.streams.all.get_mut(&key) else {
                continue;
            };

            open.paused_at = None;
            open.heard_at = now;
            let request = Request::App(open.cursor.start());

            if let Some(endpoint) = self.endpoints.get_mut(index) {
                // Without streams, the endpoint was not checked.
                if endpoint.streams == 0 {
                    endpoint.proved_at = now;
                    endpoint.check_at = now + self.config.stream_check;
                }
                endpoint.streams += 1;
            }

            let attempt = Attempt {
                endpoint: index,
                connection,
                purpose: Purpose::Stream(key),
                bytes: 0,
                to_leader: false,
            };
            let id = self.start(now, attempt, request);
            if let Some(open) = self.streams.all.get_mut(&key) {
                open.attempt = Some(id);
            }

            // A node of 0.1.0 does not say that it has accepted a stream.
            let endpoint = self.endpoints.get(index);
            if endpoint.is_some_and(|endpoint| endpoint.protocol < ProtocolVersion::V3)
                && let Some(open) = self.streams.all.get_mut(&key)
                && let Some(message) = open.cursor.presumed_accepted()
            {
                self.deliver(key, message);
            }
        }
    }

    /// Chooses a connected endpoint for a stream. Chooses `avoid`, on which the stream has failed,
    /// only if there is no other.
    fn endpoint_for_stream(
        &mut self,
        avoid: Option<EndpointIndex>,
    ) -> Option<(EndpointIndex, ConnectionId)> {
        if self.config.read_from == ReadFrom::FirstEndpoint
            && avoid != Some(0)
            && let Some(connection) = self.endpoints.get(0).and_then(Endpoint::connection)
        {
            return Some((0, connection));
        }

        let index = self
            .endpoints
            .rotate_but(avoid)
            .or_else(|| self.endpoints.rotate_but(None))?;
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
            && let Some((request_ids, reply)) = X::Stream::shared(reply)
        {
            self.applied_max = self.applied_max.max(response.header.applied);
            return self.on_shared_reply(now, attempt.connection, request_ids, &reply);
        }

        let kind = match &response.body {
            Ok(Reply::App(reply)) => X::Stream::kind(reply),
            _ => None,
        };
        let Purpose::Stream(key) = attempt.purpose else {
            match (response.body, kind) {
                (Err(RequestError::Busy | RequestError::NotNow(_)), _) => {
                    self.close_later(now, request_id);
                }
                // No confirmation follows a rejection, such as for a revoked token.
                (Err(_), _) | (Ok(_), Some(StreamReply::Ended)) => {
                    self.drop_attempt(request_id);
                }
                // The stream is ending. The next attempt receives these changes again.
                (Ok(_), _) => {}
            }
            return;
        };

        match (response.body, kind) {
            (Ok(_), Some(StreamReply::Ended)) => {
                // The node is stopping, so the stream continues on another one.
                self.drop_attempt(request_id);
                self.move_stream(now, key, attempt.endpoint);
            }
            (Ok(_), Some(StreamReply::Started)) => self.on_stream_accepted(now, key),
            (Ok(Reply::App(reply)), Some(kind)) => {
                self.applied_max = self.applied_max.max(response.header.applied);
                // A node that is cut off has no new changes.
                if kind == StreamReply::Changes
                    && let Some(endpoint) = self.endpoints.get_mut(attempt.endpoint)
                {
                    endpoint.proved_at = now;
                }
                self.on_stream_reply(now, key, reply);
            }
            (Ok(_), _) => self.on_unexpected_response(now, attempt),
            (Err(error), _) => {
                self.drop_attempt(request_id);
                if self.is_last_refusal(key, &error) {
                    // This stream's rejections should not delay the next stream.
                    self.streams.backoff.reset();
                    return self.end_stream(key, Cause::Refused(error));
                }
                self.move_stream(now, key, attempt.endpoint);
            }
        }
    }

    /// Counts a rejection of a stream. Returns whether the stream has reached its limit, and must
    /// end.
    fn is_last_refusal(&mut self, key: StreamKey, error: &RequestError<P::Error>) -> bool {
        let Some(open) = self.streams.all.get_mut(&key) else {
            return false;
        };
        let Some(refusals_max) = open.cursor.refusals_max(error) else {
            return false;
        };

        open.refusals += 1;
        open.refusals >= refusals_max
    }

    fn on_stream_accepted(&mut self, now: Time, key: StreamKey) {
        let Some(open) = self.streams.all.get_mut(&key) else {
            return;
        };

        open.heard_at = now;
        if let Some(message) = open.cursor.accepted() {
            self.deliver(key, message);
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
            // A faulty node must not speak for the streams of another node.
            if let Some(attempt) = self.attempts.get(request_id)
                && attempt.connection == connection
                && let Purpose::Stream(key) = attempt.purpose
            {
                self.on_stream_reply(now, key, reply.clone());
            }
        }
    }

    fn on_stream_reply(&mut self, now: Time, key: StreamKey, reply: P::Reply) {
        let Some(open) = self.streams.all.get_mut(&key) else {
            return;
        };

        open.heard_at = now;
        open.refusals = 0;
        if let Some(message) = open.cursor.receive(reply) {
            self.deliver(key, message);
        }
    }

    /// Passes a message to the caller. Pauses the stream if its buffer is full. Within a batch the
    /// limit is much higher, because the node would have to send the whole batch again.
    fn deliver(&mut self, key: StreamKey, message: Message<P, X>) {
        let Some(open) = self.streams.all.get_mut(&key) else {
            return;
        };

        open.pending_bytes += X::Stream::bytes(&message);
        let times = if open.cursor.is_within_batch() {
            WITHIN_BATCH_TIMES
        } else {
            1
        };

        if open.pending_bytes > self.config.stream_bytes_max.saturating_mul(times) {
            open.is_paused = true;
            if let Some(id) = open.attempt.take() {
                open.paused_at = self.attempts.get(&id).map(|attempt| attempt.endpoint);
                // Close the attempt, or the node would continue to send.
                self.end_attempt(id);
            }
        }

        self.outputs.push_back(Output::Streamed { key, message });
    }

    /// Starts a stream again after its connection was lost or its request was not sent.
    pub(super) fn restart_stream(&mut self, key: StreamKey) {
        if let Some(open) = self.streams.all.get_mut(&key) {
            open.attempt = None;
            if !open.is_paused {
                self.streams.waiting.insert(key);
            }
        }
    }

    /// Starts a stream again after it has failed on an endpoint: after a delay, and on another
    /// endpoint if possible.
    fn move_stream(&mut self, now: Time, key: StreamKey, index: EndpointIndex) {
        self.hold_streams(now);
        if let Some(open) = self.streams.all.get_mut(&key) {
            open.avoid = Some(index);
        }
        self.restart_stream(key);

        // All connected endpoints may be partitioned from the cluster, so connect to others.
        if now >= self.next_round_at {
            self.run_round(now);
        }
    }

    fn hold_streams(&mut self, now: Time) {
        // Reset the backoff after a quiet period, and not at each reply. Otherwise one busy stream
        // would let all rejected streams retry at once.
        if now >= self.streams.hold_until + self.config.busy_wait.1 {
            self.streams.backoff.reset();
        }
        if now >= self.streams.hold_until {
            self.streams.hold_until = now + self.streams.backoff.next(&mut self.rng);
        }
    }

    /// Handles a request to start or end a stream that was not sent.
    pub(super) fn stream_not_sent(
        &mut self,
        now: Time,
        request_id: u64,
        purpose: Purpose,
        refused: Option<RequestError<P::Error>>,
    ) {
        let Purpose::Stream(key) = purpose else {
            return self.close_later(now, request_id);
        };

        self.drop_attempt(request_id);
        match refused {
            Some(error) => self.end_stream(key, Cause::Refused(error)),
            None => {
                self.hold_streams(now);
                self.restart_stream(key);
            }
        }
    }

    /// Runs the liveness checks that are due for endpoints with streams, and moves the streams away
    /// from an endpoint that is partitioned or silent.
    pub(super) fn check_streams(&mut self, now: Time) {
        for index in 0..self.endpoints.len() {
            let every = self.config.stream_check;
            let known = self.applied_max;
            let Some(endpoint) = self.endpoints.get_mut(index) else {
                continue;
            };
            if endpoint.streams == 0 || endpoint.connection().is_none() || now < endpoint.check_at {
                continue;
            }

            // If this process was stalled, it has not asked the node, so that time does not count.
            let stalled = now - endpoint.check_at;
            endpoint.proved_at = now.min(endpoint.proved_at + stalled);

            endpoint.check_at = now + every;
            if now >= endpoint.proved_at + every * CHECKS_MAX {
                self.on_failed_checks(now, index);
                continue;
            }

            if now >= endpoint.proved_at + every {
                // Require the applied index that was known at the previous check. A follower learns
                // the newest commit index only with the next `AppendEntries`.
                endpoint.wanted_applied = std::mem::replace(&mut endpoint.known_applied, known);
                self.probe(now, index);
            }

            // A node that works may still lack the history that a stream needs.
            let silence = self.config.stream_silence;
            self.move_streams(now, index, |endpoint, request_id, heard_at| {
                now >= heard_at + silence && !endpoint.is_stream_queued(request_id)
            });
        }
    }

    /// Moves all streams of an endpoint that has failed its checks, unless that would only repeat
    /// the work of a slow node.
    fn on_failed_checks(&mut self, now: Time, index: EndpointIndex) {
        let Some(endpoint) = self.endpoints.get(index) else {
            return;
        };

        if endpoint.probe.is_some() {
            // The node is working on the requests before the status request.
            if now < endpoint.served_at + self.config.stream_check * CHECKS_MAX {
                return;
            }
            // The streams would return to the same queue, so connect to other nodes first.
            if let Some(connection) = endpoint.connection()
                && self.is_only_contact(connection)
            {
                self.run_round(now);
                return;
            }
        }

        if let Some(endpoint) = self.endpoints.get_mut(index) {
            endpoint.proved_at = now;
        }
        self.move_streams(now, index, |_, _, _| true);
    }

    /// Moves streams away from an endpoint. `must_move` selects them by request id, and by the time
    /// of their last reply.
    fn move_streams(
        &mut self,
        now: Time,
        index: EndpointIndex,
        must_move: impl Fn(&Endpoint<P::Error>, u64, Time) -> bool,
    ) {
        let Some(endpoint) = self.endpoints.get(index) else {
            return;
        };

        let mut moved = Vec::new();
        for (&key, open) in &self.streams.all {
            if let Some(id) = open.attempt
                && must_move(endpoint, id, open.heard_at)
                && self.attempts.get(&id).is_some_and(|a| a.endpoint == index)
            {
                moved.push((key, id));
            }
        }

        for (key, id) in moved {
            self.end_attempt(id);
            self.move_stream(now, key, index);
        }
    }

    /// The time of the next [`check_streams`](Self::check_streams).
    pub(super) fn next_stream_check(&self) -> Option<Time> {
        let carries = |endpoint: &&Endpoint<P::Error>| {
            endpoint.streams > 0 && endpoint.connection().is_some()
        };
        self.endpoints
            .iter()
            .filter(carries)
            .map(|endpoint| endpoint.check_at)
            .min()
    }

    /// Ignores further messages of an attempt, and asks the node to end it.
    fn end_attempt(&mut self, id: u64) {
        let Some(attempt) = self.attempts.get_mut(&id) else {
            return;
        };

        // The attempt is kept until the node has confirmed the end, so that late changes are
        // recognized.
        attempt.purpose = Purpose::CloseStream;
        let index = attempt.endpoint;
        if let Some(endpoint) = self.endpoints.get_mut(index) {
            endpoint.streams -= 1;
        }

        self.send_close(id);
    }

    /// Asks a node to end a stream. The response has the same request id, so the attempt remains
    /// until then.
    fn send_close(&mut self, id: u64) {
        if let Some(attempt) = self.attempts.get(&id) {
            self.outputs.push_back(Output::Send {
                connection: attempt.connection,
                request_id: id,
                request: Request::App(X::Stream::stop(id)),
            });
        }
    }

    /// Repeats the request to end a stream after a delay. Otherwise the node would send changes
    /// forever.
    fn close_later(&mut self, now: Time, id: u64) {
        self.hold_streams(now);
        self.streams.to_close.insert(id);
    }

    fn end_stream(&mut self, key: StreamKey, cause: Cause<P::Error>) {
        if self.streams.all.remove(&key).is_some() {
            self.streams.waiting.remove(&key);
            let endpoints = self.endpoints.report();
            let message = X::Stream::end(Failure { cause, endpoints });
            self.outputs.push_back(Output::Streamed { key, message });
        }
    }

    /// Ends all streams with a last message that reports `cause`.
    pub(super) fn end_streams(&mut self, cause: &Cause<P::Error>) {
        let keys: Vec<StreamKey> = self.streams.all.keys().copied().collect();
        for key in keys {
            self.end_stream(key, cause.clone());
        }
    }
}
