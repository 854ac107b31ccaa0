//! Sends requests, and counts those in flight.

use raft_node_protocol::{Command, Freshness, Protocol, Request};

use super::read_and_stream_traits::Read;
use super::session::{Session, WriteNumber};
use super::{
    Attempt, AttemptPurpose, Extension, KnownLeader, Machine, Output, RequestKey, Submission, Time,
};

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Sends the queued requests that backoff and the in-flight limits allow.
    pub(super) fn send_queued_requests(&mut self, now: Time) {
        self.send_stale_reads(now);

        let Some(leader) = self.leader else { return };
        while now >= self.leader_backoff_until && self.has_in_flight_capacity() {
            // Only writes need a session. Reads do not wait for it.
            if matches!(self.session, Session::None) && !self.new_writes.is_empty() {
                self.register_session(now, leader);
                // The registration is in flight too, so check the capacity again.
                continue;
            }

            let Some(key) = self.next_sendable() else {
                return;
            };

            for queue in [
                &mut self.urgent_reads,
                &mut self.new_writes,
                &mut self.retried_writes,
                &mut self.reads,
            ] {
                queue.remove(&key);
            }
            self.send_to_leader(now, leader, key);
        }
    }

    fn has_in_flight_capacity(&self) -> bool {
        self.in_flight < self.config.in_flight_max.max(1)
    }

    /// The next request for the leader. Urgent reads come first, so that load does not delay them.
    /// Otherwise it is the oldest request. Writes that have a sequence number are always allowed,
    /// because they limit the window of the session.
    fn next_sendable(&self) -> Option<RequestKey> {
        if let Some(&key) = self.urgent_reads.first() {
            return Some(key);
        }

        // Reads do not wait for large writes. A write above the limit is sent alone.
        if self.in_flight_bytes >= self.config.in_flight_bytes_max && self.in_flight > 0 {
            return self.reads.first().copied();
        }

        let new_write = match &self.session {
            Session::Open(session) if session.has_capacity() => self.new_writes.first(),
            _ => None,
        };
        // Choose the oldest request, which has the lowest key.
        [new_write, self.retried_writes.first(), self.reads.first()]
            .into_iter()
            .flatten()
            .min()
            .copied()
    }

    fn register_session(&mut self, now: Time, leader: KnownLeader) {
        // Set the state first, so that `send_queued_requests` does not register twice.
        self.session = Session::Registering;

        let KnownLeader {
            endpoint: index,
            connection,
            ..
        } = leader;
        let attempt = Attempt {
            endpoint: index,
            connection,
            purpose: AttemptPurpose::RegisterSession,
            bytes: 0,
            to_leader: true,
        };

        // Register the session in the name of the client's user.
        let register = Command {
            principal: self.config.user.clone(),
            ..Command::register_session()
        };
        self.start_attempt(now, attempt, Request::Write(register));
    }

    fn send_to_leader(&mut self, now: Time, leader: KnownLeader, key: RequestKey) {
        let Some(open) = self.requests.get_mut(&key) else {
            return;
        };

        let bytes = open.bytes;
        let request = match &open.submission {
            Submission::Write(_) | Submission::EndSession => {
                let operation = match &open.submission {
                    Submission::Write(operation) => Some(operation.clone()),
                    _ => None,
                };
                let number = match (open.number, &mut self.session) {
                    // A repeated write keeps its number. So the cluster recognizes it.
                    (Some(number), _) => number,
                    (None, Session::Open(session)) => {
                        *open.number.insert(session.assign_sequence())
                    }
                    (None, Session::None | Session::Registering) => {
                        unreachable!("`next_sendable` returns no new write without a session")
                    }
                };
                Request::Write(self.build_command(number, operation))
            }
            Submission::Read { read, .. } => {
                Request::App(read.to_request(Freshness::Linearizable, 0))
            }
            Submission::Confirm => Request::Confirm {
                stale: false,
                min_applied: 0,
            },
            Submission::TestWrite => Request::Write(Command {
                principal: self.config.user.clone(),
                ..Command::without_effect()
            }),
            // These requests are never queued for the leader.
            Submission::ChooseCluster
            | Submission::ReadNode { .. }
            | Submission::Status { .. }
            | Submission::Admin { .. }
            | Submission::Backup { .. } => {
                return;
            }
        };

        let attempt = Attempt {
            endpoint: leader.endpoint,
            connection: leader.connection,
            purpose: AttemptPurpose::Request(key),
            bytes,
            to_leader: true,
        };
        self.start_attempt(now, attempt, request);
    }

    pub(super) fn build_command(
        &self,
        number: WriteNumber,
        operation: Option<P::Operation>,
    ) -> Command<P::Operation> {
        let principal = self.config.user.clone();
        let first_outstanding = match &self.session {
            // A write without an operation is the request to end the session.
            _ if operation.is_none() => {
                return Command {
                    principal,
                    ..Command::end_session(number.session)
                };
            }
            Session::Open(session) if session.id() == number.session => session.first_outstanding(),
            // The session has ended, so there are no other open requests in it.
            _ => 1,
        };

        Command {
            session: number.session,
            sequence: number.sequence,
            first_outstanding,
            principal,
            operation,
        }
    }

    fn send_stale_reads(&mut self, now: Time) {
        while now >= self.stale_backoff_until
            && let Some(&key) = self.stale_reads.first()
        {
            // Use round-robin, so that the nodes share the load. A retry may go to any member.
            let chosen = if self.requests.get(&key).is_some_and(|open| open.is_retry) {
                self.endpoints.next_connected()
            } else {
                self.endpoints.next_preferred(now)
            };
            let Some(index) = chosen else { return };
            let Some(connection) = self
                .endpoints
                .get(index)
                .and_then(super::endpoint::Endpoint::connection)
            else {
                return;
            };

            self.stale_reads.remove(&key);
            let Some(open) = self.requests.get(&key) else {
                continue;
            };
            let Some(request) = self.build_stale_request(&open.submission) else {
                continue;
            };

            let attempt = Attempt {
                endpoint: index,
                connection,
                purpose: AttemptPurpose::Request(key),
                bytes: open.bytes,
                to_leader: false,
            };

            let timeout = open.stale_retry_after;
            self.start_attempt(now, attempt, request);
            // Set the timer after which a slow read is retried on another node.
            self.set_timer(key, now + timeout);
        }
    }

    /// Builds the request for a stale read, which any node may serve. None if `submission` is not a
    /// read.
    pub(super) fn build_stale_request(
        &self,
        submission: &Submission<P, X::Read>,
    ) -> Option<Request<P>> {
        let (Submission::Read { read, .. } | Submission::ReadNode { read, .. }) = submission else {
            return None;
        };

        let min_applied = match submission {
            Submission::ReadNode {
                is_monotonic: false,
                ..
            } => 0,
            // Monotonic reads: the reply must not be older than an earlier one.
            _ => self.highest_applied_seen,
        };
        Some(Request::App(read.to_request(Freshness::Stale, min_applied)))
    }

    /// Retries a slow stale read on another node. If no other node is connected, keeps waiting and
    /// connects to the others.
    pub(super) fn retry_stale_read_elsewhere(&mut self, now: Time, key: RequestKey, id: u64) {
        let Some(attempt) = self.attempts.get(&id) else {
            return;
        };
        if self.is_only_connection(attempt.connection) {
            self.set_timer(key, now + self.config.stale_retry_after);
            if now >= self.next_discovery_at {
                self.run_discovery_round(now);
            }
            return;
        }

        self.drop_attempt(id);
        if let Some(open) = self.requests.get_mut(&key) {
            // Double the timeout, because a large reply or a slow network delays every node.
            open.stale_retry_after *= 2;
        }
        self.requeue_request(key, false);
    }

    /// Sends a request, and records the attempt as in flight. Returns its request id.
    pub(super) fn start_attempt(
        &mut self,
        now: Time,
        attempt: Attempt,
        request: Request<P>,
    ) -> u64 {
        let request_id = self.next_id();
        if attempt.to_leader {
            // Keep the time of the first request since the leader's last response.
            self.leader_silent_since.get_or_insert(now);
            self.in_flight += 1;
            self.in_flight_bytes += attempt.bytes;
        }

        if let Some(endpoint) = self.endpoints.get_mut(attempt.endpoint) {
            endpoint.awaited_since.get_or_insert(now);
            // A pending probe must not keep a connection open.
            if attempt.purpose != AttemptPurpose::Probe {
                endpoint.in_flight += 1;
            }
        }

        self.outputs.push_back(Output::Send {
            connection: attempt.connection,
            request_id,
            request,
        });
        self.attempts.insert(request_id, attempt);
        if let AttemptPurpose::Request(key) = attempt.purpose
            && let Some(open) = self.requests.get_mut(&key)
        {
            open.attempt = Some(request_id);
        }
        request_id
    }

    /// Removes an attempt that has a response or was abandoned, and updates the in-flight counts.
    pub(super) fn drop_attempt(&mut self, id: u64) -> Option<Attempt> {
        let attempt = self.attempts.remove(&id)?;
        if attempt.to_leader {
            self.in_flight -= 1;
            self.in_flight_bytes -= attempt.bytes;
        }

        if let Some(endpoint) = self.endpoints.get_mut(attempt.endpoint) {
            if attempt.purpose != AttemptPurpose::Probe {
                endpoint.in_flight -= 1;
            } else if endpoint.probe_id == Some(id) {
                endpoint.probe_id = None;
            }
            if let AttemptPurpose::Stream(_) = attempt.purpose {
                endpoint.stream_count -= 1;
            }
        }
        Some(attempt)
    }
}
