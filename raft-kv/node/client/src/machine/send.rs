//! Sends requests, and counts those in flight.

use raft_node_protocol::{Command, Freshness, Protocol, Request};

use super::extension::Read;
use super::session::{Number, Session};
use super::{Ask, Attempt, Extension, Leader, Machine, Output, Purpose, RequestKey, Time};

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Sends the queued requests that backoff and the in-flight limits allow.
    pub(super) fn flush(&mut self, now: Time) {
        self.flush_stale(now);

        let Some(leader) = self.leader else { return };
        while now >= self.hold_until && self.has_capacity() {
            // Only writes need a session. Reads do not wait for it.
            if matches!(self.session, Session::None) && !self.fresh_writes.is_empty() {
                self.register(now, leader);
                // The registration is in flight too, so check the capacity again.
                continue;
            }

            let Some(key) = self.next_sendable() else {
                return;
            };

            for queue in [
                &mut self.urgent_reads,
                &mut self.fresh_writes,
                &mut self.retried_writes,
                &mut self.reads,
            ] {
                queue.remove(&key);
            }
            self.send_to_leader(now, leader, key);
        }
    }

    fn has_capacity(&self) -> bool {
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

        let fresh = match &self.session {
            Session::Open(session) if session.has_capacity() => self.fresh_writes.first(),
            _ => None,
        };
        // Keys rise, so the lowest one is the oldest.
        [fresh, self.retried_writes.first(), self.reads.first()]
            .into_iter()
            .flatten()
            .min()
            .copied()
    }

    fn register(&mut self, now: Time, leader: Leader) {
        // Set the state first, so that `send_queued_requests` does not register twice.
        self.session = Session::Registering;

        let Leader {
            endpoint: index,
            connection,
            ..
        } = leader;
        let attempt = Attempt {
            endpoint: index,
            connection,
            purpose: Purpose::Register,
            bytes: 0,
            to_leader: true,
        };

        // The session belongs to this user.
        let register = Command {
            principal: self.config.user.clone(),
            ..Command::register_session()
        };
        self.start(now, attempt, Request::Write(register));
    }

    fn send_to_leader(&mut self, now: Time, leader: Leader, key: RequestKey) {
        let Some(open) = self.requests.get_mut(&key) else {
            return;
        };

        let bytes = open.bytes;
        let request = match &open.ask {
            Ask::Write(_) | Ask::EndSession => {
                let operation = match &open.ask {
                    Ask::Write(operation) => Some(operation.clone()),
                    _ => None,
                };
                let number = match (open.number, &mut self.session) {
                    // A repeated write keeps its number. So the cluster recognizes it.
                    (Some(number), _) => number,
                    (None, Session::Open(session)) => *open.number.insert(session.assign()),
                    (None, Session::None | Session::Registering) => {
                        unreachable!("`next_sendable` returns no new write without a session")
                    }
                };
                Request::Write(self.command(number, operation))
            }
            Ask::Read { read, .. } => Request::App(read.request(Freshness::Linearizable, 0)),
            Ask::Confirm => Request::Confirm {
                stale: false,
                min_applied: 0,
            },
            // `send_to_endpoint` sends the requests for one endpoint.
            Ask::ReadNode { .. } | Ask::Status { .. } | Ask::Admin { .. } | Ask::Backup { .. } => {
                return;
            }
        };

        let attempt = Attempt {
            endpoint: leader.endpoint,
            connection: leader.connection,
            purpose: Purpose::Request(key),
            bytes,
            to_leader: true,
        };
        self.start(now, attempt, request);
    }

    pub(super) fn command(
        &self,
        number: Number,
        operation: Option<P::Operation>,
    ) -> Command<P::Operation> {
        let principal = self.config.user.clone();
        let first_outstanding = match &self.session {
            // Only the end of a session has no operation.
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

    fn flush_stale(&mut self, now: Time) {
        while now >= self.stale_hold_until
            && let Some(&key) = self.stale_reads.first()
        {
            // Use round-robin, so that all connected nodes share the load.
            let Some(index) = self.endpoints.rotate() else {
                return;
            };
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
            let Some(request) = self.stale_request(&open.ask) else {
                continue;
            };

            let attempt = Attempt {
                endpoint: index,
                connection,
                purpose: Purpose::Request(key),
                bytes: open.bytes,
                to_leader: false,
            };

            let timeout = open.stale_retry_after;
            self.start(now, attempt, request);
            // If this node is slow, another one gets the request.
            self.set_timer(key, now + timeout);
        }
    }

    /// Builds the request for a stale read, which any node may serve. None if `submission` is not a
    /// read.
    pub(super) fn stale_request(&self, ask: &Ask<P, X::Read>) -> Option<Request<P>> {
        let (Ask::Read { read, .. } | Ask::ReadNode { read, .. }) = ask else {
            return None;
        };

        let min_applied = match ask {
            Ask::ReadNode {
                has_seen: false, ..
            } => 0,
            // Monotonic reads: the reply must not be older than an earlier one.
            _ => self.applied_max,
        };
        Some(Request::App(read.request(Freshness::Stale, min_applied)))
    }

    /// Retries a slow stale read on another node. If no other node is connected, keeps waiting and
    /// connects to the others.
    pub(super) fn move_stale_read(&mut self, now: Time, key: RequestKey, id: u64) {
        let Some(attempt) = self.attempts.get(&id) else {
            return;
        };
        if self.is_only_contact(attempt.connection) {
            self.set_timer(key, now + self.config.stale_retry_after);
            if now >= self.next_round_at {
                self.run_round(now);
            }
            return;
        }

        self.drop_attempt(id);
        if let Some(open) = self.requests.get_mut(&key) {
            // Double the timeout, because a large reply or a slow network delays every node.
            open.stale_retry_after *= 2;
        }
        self.requeue(key, false);
    }

    /// Sends a request, and records the attempt as in flight. Returns its request id.
    pub(super) fn start(&mut self, now: Time, attempt: Attempt, request: Request<P>) -> u64 {
        let request_id = self.fresh_id();
        if attempt.to_leader {
            // Keep the time of the first request since the leader's last response.
            self.unanswered_since.get_or_insert(now);
            self.in_flight += 1;
            self.in_flight_bytes += attempt.bytes;
        }

        if let Some(endpoint) = self.endpoints.get_mut(attempt.endpoint) {
            endpoint.used_at = now;
            // A pending probe must not keep a connection open.
            if attempt.purpose != Purpose::Probe {
                endpoint.in_flight += 1;
            }
        }

        self.outputs.push_back(Output::Send {
            connection: attempt.connection,
            request_id,
            request,
        });
        self.attempts.insert(request_id, attempt);
        if let Purpose::Request(key) = attempt.purpose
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
            if attempt.purpose != Purpose::Probe {
                endpoint.in_flight -= 1;
            } else if endpoint.probe == Some(id) {
                endpoint.probe = None;
            }
            if let Purpose::Stream(_) = attempt.purpose {
                endpoint.streams -= 1;
            }
        }
        Some(attempt)
    }
}
