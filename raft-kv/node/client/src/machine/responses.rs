//! Handles responses: their effect on requests, the session and the known leader.

use raft_node_protocol::wire::UNSOLICITED_REQUEST_ID;
use raft_node_protocol::{Header, Protocol, Reply, RequestError, Response, SessionReply};

use super::cluster_choice::Step;
use super::endpoint::{Endpoint, EndpointIndex};
use super::read_and_stream_traits::Read;
use super::session::{OpenSession, Session};
use super::unavailable_nodes::is_full;
use super::{
    Attempt, AttemptPurpose, ConnectionId, Extension, Machine, RequestKey, RequestOutcome,
    Submission, Time,
};
use crate::failure::{Cause, EndpointState};

/// The number of denied probes per connected node after which the denial counts as final.
const DENIED_PROBES_PER_NODE_MAX: usize = 3;

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Handles a response. Ignores it if its attempt has already ended.
    pub fn on_response(
        &mut self,
        now: Time,
        connection: ConnectionId,
        request_id: u64,
        response: Response<P>,
    ) {
        self.now = now;
        let index = self.endpoints.by_connection(connection);
        if let Some(index) = index {
            self.record_response_time(now, index, request_id);
        }
        let mut endpoint = index.and_then(|index| self.endpoints.get_mut(index));
        if let Some(endpoint) = &mut endpoint {
            endpoint.reconnects = 0;
        }
        if request_id == UNSOLICITED_REQUEST_ID {
            return self.on_address_announcement(now, connection, &response);
        }

        // Record that the node is responsive, even if the attempt has already ended.
        if let Some(endpoint) = endpoint {
            endpoint.silent_since = None;
            if endpoint.unavailability.is_some()
                && matches!(
                    response.body,
                    Ok(Reply::App(_) | Reply::Command(_) | Reply::Confirmed)
                )
            {
                endpoint.unavailability = None;
            }
            if request_id > endpoint.newest_served_id {
                endpoint.newest_served_id = request_id;
                endpoint.last_served_at = now;
            }
        }

        let Some(&attempt) = self.attempts.get(&request_id) else {
            return;
        };
        // Ignore a response on the wrong connection, which only a faulty node would send.
        if attempt.connection != connection {
            return;
        }

        // Check the cluster id of each response, because the node may have joined its cluster only
        // now.
        if self.is_other_cluster(response.header.cluster) {
            let state = EndpointState::OtherCluster;
            self.disconnect(now, attempt.endpoint, connection, state);
            return self.run_timers_and_send(now);
        }

        if let AttemptPurpose::Stream(_) | AttemptPurpose::CloseStream = attempt.purpose {
            // Keep the attempt of a stream, because one request gets many responses.
            self.on_stream_response(now, request_id, attempt, response);
            return self.run_timers_and_send(now);
        }

        self.drop_attempt(request_id);
        if attempt.to_leader {
            // The leader is alive, so restart its silence timer for the remaining requests.
            self.leader_silent_since = (self.in_flight > 0).then_some(now);
        }

        self.dispatch_response(now, attempt, response);
        self.run_timers_and_send(now);
    }

    /// Handles the response that has ended an attempt, according to the attempt's purpose.
    fn dispatch_response(&mut self, now: Time, attempt: Attempt, response: Response<P>) {
        let connection = attempt.connection;
        let header = response.header;
        match (attempt.purpose, response.body) {
            (AttemptPurpose::Probe, Ok(Reply::Status(status))) => {
                self.on_status(now, attempt.endpoint, connection, &status);
                self.disconnect_if_cut_off(now, attempt.endpoint, header.node, &status.members);
            }
            // Treat `NotNow` as a sign of a node that is cut off: until it has caught up since its
            // start, it may be unable to authenticate the user.
            (AttemptPurpose::Probe, Err(error @ RequestError::NotNow(_))) => {
                self.on_probe_error(attempt.endpoint, error);
                self.disconnect_if_cut_off(now, attempt.endpoint, header.node, &[]);
            }
            (AttemptPurpose::Probe, Err(error)) => self.on_probe_error(attempt.endpoint, error),
            (
                AttemptPurpose::RegisterSession,
                Ok(Reply::Session(SessionReply::Registered { session })),
            ) => {
                self.session = Session::Open(OpenSession::new(session, self.config.session_window));
                self.reset_discovery_backoff();
            }
            (AttemptPurpose::RegisterSession, Err(error)) => {
                self.session = Session::None;
                self.on_request_error(now, attempt, None, error);
            }
            (AttemptPurpose::Request(key), Ok(reply)) => {
                self.on_reply(now, attempt, key, header, reply);
            }
            (AttemptPurpose::Request(key), Err(error)) => {
                self.on_request_error(now, attempt, Some(key), error);
            }
            (AttemptPurpose::RegisterSession, Ok(_)) => {
                self.session = Session::None;
                self.on_unexpected_response(now, attempt);
            }
            (AttemptPurpose::Probe, Ok(_)) => self.on_unexpected_response(now, attempt),
            (AttemptPurpose::AskForReason, Err(error)) => {
                self.record_unavailability(attempt.endpoint, &error);
            }
            (
                AttemptPurpose::AskForReason
                | AttemptPurpose::Stream(_)
                | AttemptPurpose::CloseStream,
                _,
            ) => {}
        }
    }

    pub(super) fn on_unexpected_response(&mut self, now: Time, attempt: Attempt) {
        let state = EndpointState::Lost("its answer did not match the request".to_owned());
        self.disconnect(now, attempt.endpoint, attempt.connection, state);
    }

    fn on_reply(
        &mut self,
        now: Time,
        attempt: Attempt,
        key: RequestKey,
        header: Header,
        reply: Reply<P>,
    ) {
        let Some(open) = self.requests.get_mut(&key) else {
            return;
        };
        open.attempt = None;

        match (&open.submission, reply) {
            (
                submission @ (Submission::Write(_) | Submission::EndSession),
                reply @ (Reply::Command(_) | Reply::Session(_)),
            ) => {
                let ends_session = matches!(submission, Submission::EndSession);
                self.on_command_reply(now, key, header, reply, ends_session);
            }
            (Submission::Read { read, stale }, Reply::App(reply)) if read.expects_reply(&reply) => {
                if *stale {
                    // Reset only the backoff of stale reads: their replies say nothing about the
                    // leader.
                    self.stale_backoff.reset();
                } else if attempt.to_leader {
                    self.reset_leader_backoffs();
                }
                self.complete_with_reply(key, header, Reply::App(reply));
            }
            (Submission::Confirm, reply @ Reply::Confirmed)
            | (Submission::TestWrite, reply @ Reply::Session(_)) => {
                self.reset_leader_backoffs();
                self.complete_with_reply(key, header, reply);
            }
            // Keep the leader backoffs: these nodes were asked by address, and need not lead.
            (Submission::ReadNode { read, .. }, Reply::App(reply))
                if read.expects_reply(&reply) =>
            {
                self.complete_with_reply(key, header, Reply::App(reply));
            }
            (Submission::Admin { .. }, reply @ Reply::Admin(_))
            | (Submission::Backup { .. }, reply @ Reply::Backup(_)) => {
                self.complete_with_reply(key, header, reply);
            }
            (Submission::Status { .. }, Reply::Status(status)) => {
                // The status also shows who leads.
                self.on_status(now, attempt.endpoint, attempt.connection, &status);
                self.disconnect_if_cut_off(now, attempt.endpoint, header.node, &status.members);
                self.complete(
                    key,
                    RequestOutcome::Replied {
                        header,
                        reply: Reply::Status(status),
                    },
                );
            }
            _ => {
                // The reply does not fit the request, so the client cannot tell whether the node
                // applied it.
                self.mark_maybe_applied(key, true);
                self.fail(key, Cause::Protocol);
                self.on_unexpected_response(now, attempt);
            }
        }
    }

    fn on_command_reply(
        &mut self,
        now: Time,
        key: RequestKey,
        header: Header,
        reply: Reply<P>,
        ends_session: bool,
    ) {
        match reply {
            Reply::Session(SessionReply::Expired) => {
                self.on_session_expired(now, key, header, ends_session);
            }
            Reply::Session(SessionReply::Forgotten) => {
                // The write was applied, but its reply is gone.
                self.reset_leader_backoffs();
                self.mark_maybe_applied(key, true);
                self.fail(key, Cause::Forgotten);
            }
            Reply::Session(SessionReply::TooManyOutstanding) => {
                // Back off until earlier writes have their replies.
                self.back_off_leader_requests(now);
                self.retry_with_new_sequence(key);
            }
            reply => {
                self.reset_leader_backoffs();
                if ends_session {
                    self.session = Session::None;
                }
                self.complete_with_reply(key, header, reply);
            }
        }
    }

    /// Handles the reply that the session has expired. This attempt was not applied. If no other
    /// attempt can have been applied, the write is sent again in a new session.
    fn on_session_expired(
        &mut self,
        now: Time,
        key: RequestKey,
        header: Header,
        ends_session: bool,
    ) {
        let Some(open) = self.requests.get(&key) else {
            return;
        };
        let number = open.number;
        let maybe_applied = open.maybe_applied;

        // Discard the session only if it is the expired one. Another write may have replaced it.
        if let (Session::Open(session), Some(number)) = (&self.session, number)
            && session.id() == number.session
        {
            self.session = Session::None;
            // A new session may also expire at once, so wait before registering it.
            self.back_off_leader_requests(now);
        }

        if ends_session {
            let ended = Reply::Session(SessionReply::Ended);
            self.complete_with_reply(key, header, ended);
        } else if maybe_applied {
            self.fail(key, Cause::SessionExpired);
        } else {
            self.retry_with_new_sequence(key);
        }
    }

    /// Handles a sequence number that the cluster has rejected permanently. No attempt with this
    /// number was applied or will be, so the request can get a new number.
    fn retry_with_new_sequence(&mut self, key: RequestKey) {
        let Some(open) = self.requests.get_mut(&key) else {
            return;
        };
        open.maybe_applied = false;
        if let (Some(number), Session::Open(session)) = (open.number.take(), &mut self.session) {
            session.release_sequence(number);
        }
        self.requeue_request(key, false);
    }

    fn complete_with_reply(&mut self, key: RequestKey, header: Header, reply: Reply<P>) {
        // Remember the applied index, so that later stale reads do not return an older state.
        self.highest_applied_seen = self.highest_applied_seen.max(header.applied);
        self.complete(key, RequestOutcome::Replied { header, reply });
    }

    fn reset_leader_backoffs(&mut self) {
        self.reset_discovery_backoff();
        self.busy_backoff.reset();
    }

    /// Delays all requests to the leader by the next backoff interval.
    pub(super) fn back_off_leader_requests(&mut self, now: Time) {
        // Many "busy" responses arrive together, and must cause only one backoff.
        if now >= self.leader_backoff_until {
            self.leader_backoff_until = now + self.busy_backoff.next_delay(&mut self.rng);
        }
    }

    fn back_off_stale_reads(&mut self, now: Time) {
        if now >= self.stale_backoff_until {
            self.stale_backoff_until = now + self.stale_backoff.next_delay(&mut self.rng);
        }
    }

    /// Handles an error in response to a probe.
    fn on_probe_error(&mut self, index: EndpointIndex, error: RequestError<P::Error>) {
        self.unset_leader(index);
        self.record_step(self.now, index, Step::Responded);
        let is_denial = error.is_denial();
        if let Some(endpoint) = self.endpoints.get_mut(index) {
            endpoint.state = EndpointState::Error(error.clone());
        }
        if is_denial {
            self.on_probe_denied(&error);
        }
    }

    /// Counts a probe that access control has denied. Fails the requests that are queued for the
    /// leader once every connected node denies this user. Each node is asked several times, because
    /// a follower may not know a new token or user yet.
    fn on_probe_denied(&mut self, error: &RequestError<P::Error>) {
        self.denied_probes += 1;
        let connected = self.endpoints.iter().filter(|e| e.connection().is_some());
        let denies = |endpoint: &Endpoint<P::Error>| matches!(&endpoint.state, EndpointState::Error(error) if error.is_denial());
        let (connected_count, denying_count) =
            connected.fold((0, 0), |(connected_count, denying_count), endpoint| {
                (
                    connected_count + 1,
                    denying_count + usize::from(denies(endpoint)),
                )
            });
        if denying_count < connected_count
            || self.denied_probes < DENIED_PROBES_PER_NODE_MAX * connected_count
        {
            return;
        }

        // Fail only the queued requests. The leader itself responds to those that were already
        // sent.
        let queues = [
            &self.new_writes,
            &self.retried_writes,
            &self.urgent_reads,
            &self.reads,
        ];
        let waiting: Vec<RequestKey> = queues.into_iter().flatten().copied().collect();
        for key in waiting {
            self.fail(key, Cause::Rejected(error.clone()));
        }
    }

    /// Handles an error response. `key` is none for the registration of a session, which is simply
    /// repeated.
    fn on_request_error(
        &mut self,
        now: Time,
        attempt: Attempt,
        key: Option<RequestKey>,
        error: RequestError<P::Error>,
    ) {
        if let Some(key) = key.filter(|key| self.is_for_one_endpoint(*key)) {
            // With every other error, the node says that it has not applied the request.
            self.mark_maybe_applied(key, error == RequestError::Unknown);
            self.fail(key, Cause::Endpoint(EndpointState::Error(error)));
            return;
        }

        self.record_endpoint_error(attempt.endpoint, &error);
        if let Some(key) = key {
            // Only the leader's error is final for a linearizable read.
            if !attempt.to_leader && self.is_linearizable_read(key) {
                return self.requeue_request(key, false);
            }
            if error == RequestError::Busy && self.is_read(key) {
                return self.delay_read(now, key);
            }
            if attempt.to_leader && is_full(&error) {
                return self.wait_for_room(now, key);
            }
        }
        if !attempt.to_leader {
            self.back_off_stale_reads(now);
        }

        match error {
            // A follower may not know a new token or permission yet.
            error if error.is_denial() && !attempt.to_leader => {
                if let Some(key) = key {
                    self.redirect_stale_read_to_leader(key);
                }
            }
            // The node has not applied the request, so it is safe to look for the leader and send
            // it again.
            RequestError::NotLeader { .. }
            | RequestError::NotFormed(_)
            | RequestError::NotNow(_)
            | RequestError::ReadFailed => {
                self.unset_leader(attempt.endpoint);
                self.retry(key, false);
            }
            RequestError::Unknown => {
                // The node has lost its leadership, or is stopping.
                self.unset_leader(attempt.endpoint);
                self.retry(key, true);
            }
            // Both errors are temporary. A leader with a full disk transfers its leadership if it
            // can.
            RequestError::Busy | RequestError::DiskFull => {
                if attempt.to_leader {
                    self.back_off_leader_requests(now);
                }
                self.retry(key, false);
            }
            // All other errors reject the request itself, or its user.
            error => match key {
                Some(key) => self.fail(key, Cause::Rejected(error)),
                // The session's registration was denied, so fail all writes that wait for it.
                None if error.is_denial() => {
                    for key in std::mem::take(&mut self.new_writes) {
                        self.fail(key, Cause::Rejected(error.clone()));
                    }
                }
                // A registration is always valid, so this is a problem of the node. Try again
                // later.
                None => self.back_off_leader_requests(now),
            },
        }
    }

    fn is_read(&self, key: RequestKey) -> bool {
        let open = self.requests.get(&key);
        open.is_some_and(|open| matches!(open.submission, Submission::Read { .. }))
    }

    /// Retries a read after a backoff of its own. Other requests continue, because a node without
    /// memory for a large reply still has some for small ones.
    fn delay_read(&mut self, now: Time, key: RequestKey) {
        let open = self.requests.get_mut(&key).expect("the read is open");
        let wait = self
            .busy_backoff
            .delay_after_retries(open.busy_retries, &mut self.rng);
        open.busy_retries = open.busy_retries.saturating_add(1);
        self.retry_at(key, now + wait);
    }

    pub(super) fn retry_at(&mut self, key: RequestKey, time: Time) {
        let open = self.requests.get_mut(&key).expect("the request is open");
        open.attempt = None;
        open.is_retry = true;
        self.set_timer(key, time);
    }

    /// Sends a stale read to the leader, after another node has rejected it.
    fn redirect_stale_read_to_leader(&mut self, key: RequestKey) {
        if let Some(open) = self.requests.get_mut(&key)
            && let Submission::Read { stale, .. } = &mut open.submission
        {
            *stale = false;
        }
        self.requeue_request(key, false);
    }

    fn retry(&mut self, key: Option<RequestKey>, may_be_applied: bool) {
        if let Some(key) = key {
            self.requeue_request(key, may_be_applied);
        }
    }

    fn record_endpoint_error(&mut self, index: EndpointIndex, error: &RequestError<P::Error>) {
        let state = match error {
            RequestError::NotLeader { leader } => {
                self.follow_leader_hint(index, leader.as_ref());
                EndpointState::Follows(leader.clone())
            }
            error => EndpointState::Error(error.clone()),
        };

        if let Some(endpoint) = self.endpoints.get_mut(index) {
            endpoint.state = state;
        }
        self.record_unavailability(index, error);
    }
}
