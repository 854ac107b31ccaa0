//! The request machine of the client. Each test plays the network and the nodes.

mod access;
mod address_changes;
mod cluster_choice;
mod follower_reads;
mod forwarding;
mod replaced_cluster;
mod silence;
mod slow_nodes;
mod unavailable_nodes;
mod watch;
mod write;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use raft_kv_api::{
    Command, CommandReply, Freshness, Header, KeyRange, KvError, KvReply, KvRequest, LeaderHint,
    MemberStatus, NodeRole, NodeStatus, Operation, Put, PutReply, Query, QueryReply, Reply,
    Request, RequestError, Response, SessionReply,
};
use raft_kv_client::raw::machine::{
    Config, ConnectionId, Machine, Output, Read, RequestKey, RequestOutcome, SendFailure,
    Submission, Time, WatchKey, WatchMessage,
};
use raft_kv_client::{Cause, EndpointState, Failure};

const CLUSTER: [u8; 16] = [7; 16];

fn ms(millis: u64) -> Time {
    Duration::from_millis(millis)
}

/// A request machine, and the outputs that it has produced so far.
struct Script {
    machine: Machine,
    now: Time,
    connects: Vec<(ConnectionId, String)>,
    forwards: Vec<(ConnectionId, String)>,
    disconnects: Vec<ConnectionId>,
    sent: Vec<(ConnectionId, u64, Request)>,
    outcomes: BTreeMap<RequestKey, (Time, RequestOutcome)>,
    messages: Vec<(WatchKey, WatchMessage)>,
}

impl Script {
    fn new(endpoints: &[&str]) -> Script {
        Script::with_config(Config::default(), endpoints)
    }

    /// A script whose machine need not choose its cluster first.
    fn with_config(config: Config, endpoints: &[&str]) -> Script {
        let machine = Machine::new(config, endpoints.iter().map(|&e| e.to_owned()), 42);
        Script::with_machine(machine.in_cluster(CLUSTER))
    }

    fn with_machine(machine: Machine) -> Script {
        Script {
            machine,
            now: ms(1000),
            connects: Vec::new(),
            forwards: Vec::new(),
            disconnects: Vec::new(),
            sent: Vec::new(),
            outcomes: BTreeMap::new(),
            messages: Vec::new(),
        }
    }

    fn collect_outputs(&mut self) {
        while let Some(output) = self.machine.next_output() {
            match output {
                Output::Connect {
                    connection,
                    address,
                    ..
                } => self.connects.push((connection, address)),
                Output::Forward { connection, via } => self.forwards.push((connection, via)),
                Output::Disconnect { connection } => self.disconnects.push(connection),
                Output::Send {
                    connection,
                    request_id,
                    request,
                } => self.sent.push((connection, request_id, request)),
                Output::Streamed { key, message } => self.messages.push((key, message)),
                Output::Complete { key, outcome } => {
                    assert!(
                        self.outcomes.insert(key, (self.now, outcome)).is_none(),
                        "{key:?} ended twice"
                    );
                }
            }
        }
    }

    fn submit(&mut self, submission: Submission, timeout_ms: u64) -> RequestKey {
        let key = self
            .machine
            .submit(self.now, submission, self.now + ms(timeout_ms));
        self.collect_outputs();
        key
    }

    fn put(&mut self, timeout_ms: u64) -> RequestKey {
        self.submit(Submission::Write(put_operation()), timeout_ms)
    }

    fn get(&mut self, timeout_ms: u64) -> RequestKey {
        self.submit(
            Submission::Read {
                read: Read::Query(query()),
                stale: false,
            },
            timeout_ms,
        )
    }

    /// Opens a requested connection.
    fn accept_connection(&mut self, address: &str) -> ConnectionId {
        let index = self
            .connects
            .iter()
            .position(|(_, a)| a == address)
            .expect("no attempt to connect");
        let (connection, _) = self.connects.remove(index);
        self.machine.connected(self.now, connection, CLUSTER);
        self.collect_outputs();
        connection
    }

    fn break_connection(&mut self, connection: ConnectionId) {
        self.machine.disconnected(self.now, connection, "reset");
        self.collect_outputs();
    }

    fn refuse_connection(&mut self, connection: ConnectionId) {
        let state = EndpointState::TlsMismatch("TLS only".into());
        self.machine.not_connected(self.now, connection, state);
        self.collect_outputs();
    }

    fn take_request(
        &mut self,
        connection: ConnectionId,
        wanted: impl Fn(&Request) -> bool,
    ) -> Option<(u64, Request)> {
        let index = self
            .sent
            .iter()
            .position(|(c, _, request)| *c == connection && wanted(request))?;
        let (_, id, request) = self.sent.remove(index);
        Some((id, request))
    }

    fn respond(&mut self, connection: ConnectionId, id: u64, body: Result<Reply, RequestError>) {
        let header = Header {
            cluster: CLUSTER,
            node: 1,
            revision: 1,
            applied: 50,
            term: 1,
        };
        self.machine
            .on_response(self.now, connection, id, Response { header, body });
        self.collect_outputs();
    }

    /// Responds to the status request with which the client looks for the leader.
    fn respond_to_status(
        &mut self,
        connection: ConnectionId,
        role: NodeRole,
        term: u64,
        leader: Option<&str>,
    ) {
        let (id, _) = self
            .take_request(connection, |r| matches!(r, Request::Status))
            .expect("it was not asked who leads");
        let leader = leader.map(|address| LeaderHint {
            node: 9,
            address: address.to_owned(),
        });
        let mut status = NodeStatus::default();
        status.role = role;
        status.term = term;
        status.leader = leader;
        self.respond(connection, id, Ok(Reply::Status(Box::new(status))));
    }

    fn take_write(&mut self, connection: ConnectionId) -> (u64, Command) {
        match self.take_request(connection, |r| matches!(r, Request::Write(_))) {
            Some((id, Request::Write(command))) => (id, command),
            _ => panic!("no write was sent"),
        }
    }

    /// Responds to the request to open a session.
    fn register_session(&mut self, connection: ConnectionId, session: u64) {
        let (id, command) = self.take_write(connection);
        assert_eq!(command, Command::register_session());
        self.respond(
            connection,
            id,
            Ok(Reply::Session(SessionReply::Registered { session })),
        );
    }

    /// Returns a machine that knows the leader and has a session.
    fn with_leader_and_session(endpoints: &[&str]) -> (Script, ConnectionId) {
        let mut script = Script::new(endpoints);
        let key = script.put(10_000);
        let connection = script.accept_connection(endpoints[0]);
        script.respond_to_status(connection, NodeRole::Leader, 1, None);
        script.register_session(connection, 77);
        let (id, command) = script.take_write(connection);
        assert_eq!(
            (command.session, command.sequence, command.first_outstanding),
            (77, 1, 1)
        );
        script.respond(connection, id, put_reply(1));
        assert!(matches!(
            script.outcome(key),
            RequestOutcome::Replied { .. }
        ));
        (script, connection)
    }

    fn advance(&mut self, millis: u64) {
        let until = self.now + ms(millis);
        let mut steps = 0;
        while let Some(deadline) = self.machine.next_deadline()
            && deadline <= until
        {
            steps += 1;
            assert!(steps < 10_000, "busy loop");
            self.now = self.now.max(deadline);
            self.machine.tick(self.now);
            self.collect_outputs();
        }
        self.now = until;
        self.machine.tick(self.now);
        self.collect_outputs();
    }

    fn outcome(&self, key: RequestKey) -> &RequestOutcome {
        &self.outcomes.get(&key).expect("it has not ended").1
    }

    fn expect_unknown(&self, key: RequestKey) -> &Failure {
        match self.outcome(key) {
            RequestOutcome::Unknown(failure) => failure,
            RequestOutcome::NotApplied(failure) => panic!("not applied: {failure}"),
            RequestOutcome::Replied { .. } => panic!("answered"),
        }
    }

    fn expect_not_applied(&self, key: RequestKey) -> &Failure {
        match self.outcome(key) {
            RequestOutcome::NotApplied(failure) => failure,
            RequestOutcome::Unknown(failure) => panic!("unknown: {failure}"),
            RequestOutcome::Replied { .. } => panic!("answered"),
        }
    }
}

fn put_operation() -> Operation {
    Operation::Put(Put::new("k", "v"), Vec::new())
}

fn query() -> Query {
    Query::new(KeyRange::Key(Bytes::from_static(b"k")))
}

fn put_reply(revision: u64) -> Result<Reply, RequestError> {
    Ok(Reply::Command(CommandReply::Put(PutReply {
        revision,
        previous: None,
    })))
}

fn not_leader(hint: Option<&str>) -> Result<Reply, RequestError> {
    let leader = hint.map(|address| LeaderHint {
        node: 9,
        address: address.to_owned(),
    });
    Err(RequestError::NotLeader { leader })
}

fn session_expired() -> Result<Reply, RequestError> {
    Ok(Reply::Session(SessionReply::Expired))
}

#[test]
fn write_skips_a_follower_and_follows_its_leader_hint_to_a_new_address() {
    let mut script = Script::new(&["a:1"]);
    let key = script.put(5000);
    let a = script.accept_connection("a:1");
    script.respond_to_status(a, NodeRole::Follower, 3, Some("c:3"));
    assert!(
        script.sent.is_empty(),
        "a node that does not lead got the write"
    );

    let c = script.accept_connection("c:3");
    script.respond_to_status(c, NodeRole::Leader, 3, None);
    script.register_session(c, 5);
    let (id, _) = script.take_write(c);
    script.respond(c, id, put_reply(9));
    assert!(matches!(
        script.outcome(key),
        RequestOutcome::Replied {
            reply: Reply::Command(CommandReply::Put(PutReply { revision: 9, .. })),
            ..
        }
    ));
}

#[test]
fn members_in_a_status_become_endpoints() {
    let mut script = Script::new(&["a:1"]);
    script.get(5000);
    let a = script.accept_connection("a:1");
    let (id, _) = script
        .take_request(a, |r| matches!(r, Request::Status))
        .unwrap();
    let member = |address: &str| {
        let mut member = MemberStatus::default();
        member.address = address.to_owned();
        member
    };
    let members = vec![member("a:1"), member("b:1"), member("")];
    let mut status = NodeStatus::default();
    status.role = NodeRole::Follower;
    status.members = members;
    script.respond(a, id, Ok(Reply::Status(Box::new(status))));
    assert_eq!(
        script
            .connects
            .iter()
            .map(|(_, address)| address.as_str())
            .collect::<Vec<_>>(),
        ["b:1"]
    );
}

#[test]
fn requests_in_flight_are_limited_in_number_and_bytes() {
    let sent_at_once = |in_flight_bytes_max| {
        let mut config = Config::default();
        config.in_flight_max = 3;
        config.in_flight_bytes_max = in_flight_bytes_max;
        let mut script = Script::with_config(config, &["a:1"]);
        for _ in 0..5 {
            script.put(5000);
        }
        let a = script.accept_connection("a:1");
        script.respond_to_status(a, NodeRole::Leader, 1, None);
        script.register_session(a, 77);
        let writes = script.sent.len();

        script.get(5000);
        (writes, script.sent.len() - writes)
    };
    assert_eq!(sent_at_once(1), (1, 1), "a read passes a large write");
    assert_eq!(sent_at_once(1 << 20), (3, 0));
}

#[test]
fn request_beyond_requests_max_fails_as_busy() {
    let mut config = Config::default();
    config.requests_max = 2;
    let mut script = Script::with_config(config, &["a:1"]);
    script.get(5000);
    script.get(5000);
    let third = script.put(5000);
    assert_eq!(script.expect_not_applied(third).cause, Cause::Busy);
}

#[test]
fn requests_end_in_time_with_few_attempts_while_all_nodes_are_down() {
    let mut script = Script::new(&["a:1", "b:1", "c:1"]);
    let key = script.put(10_000);
    let mut attempts = 0;
    for _ in 0..1000 {
        for (connection, _) in std::mem::take(&mut script.connects) {
            attempts += 1;
            script.break_connection(connection);
        }
        script.advance(10);
    }
    assert_eq!(script.outcomes[&key].0, ms(11_000));
    assert!(
        (90..=300).contains(&attempts),
        "{attempts} attempts at three endpoints in ten seconds"
    );
    let failure = script.expect_not_applied(key);
    assert_eq!(
        failure.to_string(),
        "no answer in time (a:1: reset; b:1: reset; c:1: reset)",
        "every endpoint is named"
    );
    script.connects.clear();
    script.advance(60_000);
    assert!(script.connects.is_empty(), "attempts without a request");
}

#[test]
fn client_backs_off_from_a_leader_that_rejects_every_request() {
    let mut script = Script::new(&["a:1"]);
    script.get(10_000);
    let a = script.accept_connection("a:1");
    let mut rounds = 0;
    while script.outcomes.is_empty() {
        if let Some((id, _)) =
            script.take_request(a, |r| matches!(r, Request::App(KvRequest::Read { .. })))
        {
            rounds += 1;
            script.respond(a, id, not_leader(Some("a:1")));
        } else if script
            .sent
            .iter()
            .any(|(_, _, r)| matches!(r, Request::Status))
        {
            script.respond_to_status(a, NodeRole::Leader, 1, None);
        } else {
            script.advance(1);
        }
    }
    assert!((20..100).contains(&rounds), "{rounds} tries in ten seconds");
}

#[test]
fn a_busy_leader_is_asked_again_after_a_pause() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    let key = script.put(5000);
    let (id, _) = script.take_write(a);
    script.respond(a, id, Err(RequestError::Busy));
    assert!(script.sent.is_empty());
    script.advance(5);
    let (id, command) = script.take_write(a);
    assert_eq!(command.sequence, 2);
    script.respond(a, id, Ok(Reply::Session(SessionReply::TooManyOutstanding)));
    assert!(script.sent.is_empty());
    script.advance(20);
    let (id, command) = script.take_write(a);
    assert_eq!(
        (command.sequence, command.first_outstanding),
        (3, 3),
        "the rejected sequence number is used again"
    );
    script.respond(a, id, put_reply(3));
    assert!(matches!(
        script.outcome(key),
        RequestOutcome::Replied { .. }
    ));
}

#[test]
fn a_read_that_finds_the_leader_busy_delays_no_other_request() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    let take_read = |script: &mut Script| {
        let (id, _) = script.take_request(a, |request| matches!(request, Request::App(_)))?;
        Some(id)
    };
    let rejected = script.get(5000);
    let id = take_read(&mut script).unwrap();
    script.respond(a, id, Err(RequestError::Busy));

    script.put(5000);
    script.take_write(a);
    let other = script.get(5000);
    let id = take_read(&mut script).unwrap();
    assert_eq!(script.machine.request_of(id), Some(other));
    assert!(script.sent.is_empty());

    script.advance(5);
    let id = take_read(&mut script).unwrap();
    assert_eq!(script.machine.request_of(id), Some(rejected));
}

/// The driver of the machine asks for the next deadline shortly after the last input. If a wait has
/// ended in between, the request is still due.
#[test]
fn write_rejected_as_busy_is_resent_at_the_next_timer_deadline() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    script.put(5000);
    let (id, _) = script.take_write(a);
    script.respond(a, id, Err(RequestError::Busy));
    let due = script.machine.next_deadline().expect("something waits");
    assert!(due <= script.now + ms(5), "{due:?}");
    script.machine.tick(due);
    script.collect_outputs();
    assert_eq!(script.take_write(a).1.sequence, 2);
}

#[test]
fn client_switches_from_a_silent_leader_to_a_leader_of_a_later_term() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1", "b:1"]);
    let b = script.accept_connection("b:1");
    let key = script.put(5000);
    let (_, first) = script.take_write(a);
    script.advance(400);
    assert!(script.sent.is_empty(), "suspected too soon");
    script.advance(200);
    script.respond_to_status(b, NodeRole::Leader, 0, None);
    assert!(
        script
            .take_request(b, |r| matches!(r, Request::Write(_)))
            .is_none(),
        "a leader of an earlier term was believed"
    );
    script.advance(1500);
    script.respond_to_status(b, NodeRole::Leader, 2, None);
    let (id, second) = script.take_write(b);
    assert_eq!(first.sequence, second.sequence);
    script.respond(b, id, put_reply(3));
    assert!(matches!(
        script.outcome(key),
        RequestOutcome::Replied { .. }
    ));
}

#[test]
fn stale_reads_use_any_node_and_never_return_older_data() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1", "b:1"]);
    let b = script.accept_connection("b:1");
    let key = script.submit(
        Submission::Read {
            read: Read::Query(query()),
            stale: true,
        },
        5000,
    );
    let is_read = |r: &Request| {
        matches!(
            r,
            Request::App(KvRequest::Read {
                freshness: Freshness::Stale,
                min_applied: 50,
                ..
            })
        )
    };
    let asked = if script.take_request(b, is_read).is_some() {
        b
    } else {
        a
    };
    script.sent.clear();
    script.advance(500);
    let other = if asked == b { a } else { b };
    let (id, _) = script
        .take_request(other, is_read)
        .expect("the other node was not asked");
    script.respond(
        other,
        id,
        Ok(Reply::App(KvReply::Query(QueryReply::default()))),
    );
    assert!(matches!(
        script.outcome(key),
        RequestOutcome::Replied { .. }
    ));
}

#[test]
fn a_status_request_uses_one_endpoint_and_is_not_repeated() {
    let mut script = Script::new(&["a:1"]);
    let unreachable = script.submit(
        Submission::Status {
            address: "a:1".into(),
        },
        5000,
    );
    let (connection, _) = script.connects.remove(0);
    script.break_connection(connection);
    let failure = script.expect_not_applied(unreachable);
    assert_eq!(
        failure.cause,
        Cause::Endpoint(EndpointState::Unreachable("reset".into()))
    );

    let silent = script.submit(
        Submission::Status {
            address: "a:1".into(),
        },
        1000,
    );
    script.accept_connection("a:1");
    script.advance(1000);
    assert_eq!(
        script.expect_not_applied(silent).cause,
        Cause::Endpoint(EndpointState::Silent)
    );
}

/// A node that is cut off from the others may not have what this client has seen.
#[test]
fn single_node_read_requires_the_seen_index_only_on_request() {
    let (mut script, _) = Script::with_leader_and_session(&["a:1", "b:1"]);
    let b = script.accept_connection("b:1");
    for (is_monotonic, applied) in [(true, 50), (false, 0)] {
        let submission = Submission::ReadNode {
            address: "b:1".into(),
            read: Read::Query(query()),
            is_monotonic,
        };
        let key = script.submit(submission, 5000);
        let is_read = |request: &Request| matches!(request, Request::App(KvRequest::Read { freshness: Freshness::Stale, min_applied, .. }) if *min_applied == applied);
        let (id, _) = script
            .take_request(b, is_read)
            .expect("the node was not asked");
        let error = RequestError::ReadFailed;
        script.respond(b, id, Err(error.clone()));
        let cause = Cause::Endpoint(EndpointState::Error(error));
        assert_eq!(script.expect_not_applied(key).cause, cause);
    }
}

/// A request for one node has no queue in which it could wait for another attempt.
#[test]
fn a_status_request_that_was_not_sent_ends_at_once() {
    let mut script = Script::new(&["a:1"]);
    let address = || "a:1".to_owned();
    let unsent = script.submit(Submission::Status { address: address() }, 5000);
    let a = script.accept_connection("a:1");
    let (id, _) = script
        .take_request(a, |r| matches!(r, Request::Status))
        .unwrap();
    script
        .machine
        .not_sent(script.now, id, SendFailure::Retryable);
    script.collect_outputs();
    let state = EndpointState::Lost("the request was not sent".into());
    assert_eq!(
        script.expect_not_applied(unsent).cause,
        Cause::Endpoint(state)
    );

    // Another cluster runs at the address now.
    let foreign = script.submit(Submission::Status { address: address() }, 5000);
    let (id, _) = script
        .take_request(a, |r| matches!(r, Request::Status))
        .unwrap();
    let header = Header {
        cluster: [8; 16],
        ..Header::default()
    };
    let body = Ok(Reply::Status(Box::default()));
    let response = Response { header, body };
    script.machine.on_response(script.now, a, id, response);
    script.collect_outputs();
    let state = EndpointState::OtherCluster;
    assert_eq!(
        script.expect_not_applied(foreign).cause,
        Cause::Endpoint(state)
    );
    assert_eq!(script.disconnects, [a]);
}

#[test]
fn a_node_of_another_cluster_is_disconnected() {
    let (mut script, _) = Script::with_leader_and_session(&["a:1", "b:1"]);
    let (foreign_connection, _) = script.connects.remove(0);
    script
        .machine
        .connected(script.now, foreign_connection, [8; 16]);
    script.collect_outputs();
    assert_eq!(script.disconnects, [foreign_connection]);
    assert!(script.sent.is_empty());
    assert_eq!(
        script.machine.endpoints()[1].state,
        EndpointState::OtherCluster
    );
}

#[test]
fn reply_of_the_wrong_type_closes_the_connection() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    let key = script.put(5000);
    let (id, _) = script.take_write(a);
    script.respond(a, id, Ok(Reply::App(KvReply::Query(QueryReply::default()))));
    assert_eq!(script.expect_unknown(key).cause, Cause::Protocol);
    assert_eq!(script.disconnects, [a]);
}

#[test]
fn closing_the_client_ends_all_requests_with_their_outcomes() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    let sent = script.put(5000);
    script.take_write(a);
    script.break_connection(a);
    let waiting = script.put(5000);
    script.machine.close();
    script.collect_outputs();
    assert_eq!(script.expect_unknown(sent).cause, Cause::Closed);
    assert_eq!(script.expect_not_applied(waiting).cause, Cause::Closed);
    assert_eq!(script.machine.open_request_count(), 0);
}
