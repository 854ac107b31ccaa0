//! Runs the client's request machine in a small simulation that a seed determines. The nodes share
//! one real store. Frames are delayed, lost or reordered (but never repeated, because they use
//! TCP), the leader changes, and sessions are evicted.
//!
//! Every request must end exactly once, at its deadline at the latest. An acknowledged write was
//! applied once. A write that ended as "not applied" must never be applied, not even by a frame
//! that arrives later. The number of outputs is limited, so the client cannot overload the nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use raft_core::{Index, LogId, Term};
use raft_kv_api::{
    Command, Freshness, Header, KeyRange, KvReply, KvRequest, LeaderHint, NodeRole, NodeStatus,
    Operation, Put, Query, Reply, Request, RequestError, Response, validate_command,
};
use raft_kv_client::raw::machine::{
    Config, ConnectionId, Machine, Output, Read, RequestKey, RequestOutcome, SendFailure,
    Submission, Time,
};
use raft_kv_state::{Settings, Store, StoreSessions};
use raft_node_machine::{SessionSettings, Sessions};

const CLUSTER: [u8; 16] = [3; 16];
const NODES: u64 = 3;
const ACTIVE_DURATION: Time = Duration::from_secs(20);
/// All frames have arrived by this time.
const SIMULATION_END: Time = Duration::from_secs(60);

/// A random generator that the seed determines.
struct Random(fastrand::Rng);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0.u64(0..bound)
    }

    fn percent(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }
}

enum Event {
    Submit,
    Connected(ConnectionId),
    Disconnected(ConnectionId),
    RequestArrives(ConnectionId, u64, u64, Request),
    ResponseArrives(ConnectionId, u64, Response),
    Chaos,
}

/// The chance of each kind of fault, in percent.
struct FaultRates {
    lost_frame: u64,
    late_frame: u64,
    refused_connection: u64,
    unknown_outcome: u64,
    busy: u64,
    other_sessions: u64,
}

struct TrackedRequest {
    deadline: Time,
    /// The key that the request writes. None for other requests.
    key: Option<Bytes>,
    end: Option<RequestOutcome>,
}

struct World {
    rng: Random,
    fault_rates: FaultRates,
    now: Time,
    events: BTreeMap<(Time, u64), Event>,
    sequence: u64,
    machine: Machine,
    /// The connections that are open for the machine, with their nodes.
    connections: BTreeMap<ConnectionId, u64>,
    store: Sessions<Store>,
    leader: Option<u64>,
    term: u64,
    requests: BTreeMap<RequestKey, TrackedRequest>,
    /// Requests that ended within `submit`, before it returned their keys.
    early_outcomes: BTreeMap<RequestKey, RequestOutcome>,
    output_count: u64,
    replied_count: u64,
}

impl World {
    fn new(seed: u64) -> World {
        let mut rng = Random(fastrand::Rng::with_seed(seed));
        // About half of the kinds of faults do not occur in a run.
        let mut chance = |bound| if rng.percent(50) { 0 } else { rng.below(bound) };
        let fault_rates = FaultRates {
            lost_frame: chance(15),
            late_frame: chance(10),
            refused_connection: chance(60),
            unknown_outcome: chance(30),
            busy: chance(20),
            other_sessions: chance(40),
        };
        let mut config = Config::default();
        config.session_window = 1 + rng.below(40);
        config.in_flight_max = 1 + rng.below(30) as usize;
        let settings = SessionSettings {
            sessions_max: 1 + rng.below(3),
            outstanding_max: 20,
            ..SessionSettings::default()
        };
        let endpoints = (1..=1 + rng.below(NODES)).map(|node| format!("n{node}:1"));
        World {
            machine: Machine::new(config, endpoints, seed),
            rng,
            fault_rates,
            now: Time::ZERO,
            events: BTreeMap::new(),
            sequence: 0,
            connections: BTreeMap::new(),
            store: Sessions::new(Store::new(Settings::default()), settings),
            leader: Some(1),
            term: 1,
            requests: BTreeMap::new(),
            early_outcomes: BTreeMap::new(),
            output_count: 0,
            replied_count: 0,
        }
    }

    fn schedule(&mut self, delay: Duration, event: Event) {
        self.sequence += 1;
        self.events.insert((self.now + delay, self.sequence), event);
    }

    fn delay(&mut self) -> Duration {
        let millis = if self.rng.percent(self.fault_rates.late_frame) {
            self.rng.below(8_000)
        } else {
            self.rng.below(20)
        };
        Duration::from_millis(millis)
    }

    fn run(&mut self) {
        for _ in 0..60 {
            let when = Duration::from_millis(self.rng.below(ACTIVE_DURATION.as_millis() as u64));
            self.schedule(when, Event::Submit);
        }
        for _ in 0..10 {
            let when = Duration::from_millis(self.rng.below(ACTIVE_DURATION.as_millis() as u64));
            self.schedule(when, Event::Chaos);
        }
        let mut steps = 0;
        while self.now < SIMULATION_END {
            let deadline = self.machine.next_deadline().map(|time| time.max(self.now));
            let event = self.events.first_key_value().map(|((time, _), _)| *time);
            let Some(next) = [deadline, event].into_iter().flatten().min() else {
                break;
            };
            steps += 1;
            assert!(steps < 200_000, "busy loop at {next:?}");
            self.now = next;
            if event == Some(next) {
                let (_, event) = self.events.pop_first().expect("just seen");
                self.handle(event);
            } else {
                self.machine.tick(self.now);
                let after = self.machine.next_deadline();
                assert!(
                    after.is_none_or(|after| after > self.now),
                    "a tick at its deadline changed nothing"
                );
            }
            self.drain();
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Submit => self.submit(),
            Event::Connected(connection) => self.machine.connected(self.now, connection, CLUSTER),
            Event::Disconnected(connection) => self.lose_connection(connection),
            Event::RequestArrives(connection, node, id, request) => {
                self.handle_at_node(connection, node, id, request);
            }
            Event::ResponseArrives(connection, id, response) => {
                if self.connections.contains_key(&connection) {
                    self.machine.on_response(self.now, connection, id, response);
                }
            }
            Event::Chaos => self.change_leader_and_break_connection(),
        }
    }

    fn submit(&mut self) {
        for _ in 0..1 + self.rng.below(30) {
            let deadline = self.now + Duration::from_millis(self.rng.below(6_000));
            let key = Bytes::from(format!("k{}", self.requests.len()));
            let (submission, key) = match self.rng.below(10) {
                0 => (
                    Submission::Status {
                        address: format!("n{}:1", 1 + self.rng.below(NODES + 1)),
                    },
                    None,
                ),
                1 | 2 => (
                    Submission::Read {
                        read: Read::Query(query()),
                        stale: self.rng.percent(50),
                    },
                    None,
                ),
                _ => (Submission::Write(put(&key)), Some(key)),
            };
            let request = self.machine.submit(self.now, submission, deadline);
            self.track_request(request, key, deadline);
        }
    }

    fn track_request(&mut self, request: RequestKey, key: Option<Bytes>, deadline: Time) {
        let end = None;
        self.requests
            .insert(request, TrackedRequest { deadline, key, end });
        self.drain();
    }

    fn change_leader_and_break_connection(&mut self) {
        self.term += 1;
        self.leader = if self.rng.percent(30) {
            None
        } else {
            Some(1 + self.rng.below(NODES))
        };
        if self.rng.percent(50)
            && let Some((&connection, _)) = self.connections.iter().nth(self.rng.below(3) as usize)
        {
            self.lose_connection(connection);
        }
        let when = Duration::from_millis(self.rng.below(2_000));
        if self.now < ACTIVE_DURATION {
            self.schedule(when, Event::Chaos);
        } else {
            self.leader = Some(1);
        }
    }

    fn lose_connection(&mut self, connection: ConnectionId) {
        if self.connections.remove(&connection).is_some() {
            self.machine.disconnected(self.now, connection, "lost");
        }
    }

    fn handle_at_node(&mut self, connection: ConnectionId, node: u64, id: u64, request: Request) {
        let body = match request {
            Request::Status => Ok(Reply::Status(Box::new(self.status(node)))),
            Request::App(KvRequest::Read { freshness, .. })
                if freshness == Freshness::Linearizable && self.leader != Some(node) =>
            {
                Err(self.not_leader())
            }
            Request::App(KvRequest::Read { query, .. }) => Ok(Reply::App(KvReply::Query(
                self.store.query(&query, 1 << 20).unwrap(),
            ))),
            Request::Write(_) if self.leader != Some(node) => Err(self.not_leader()),
            Request::Write(_) if self.rng.percent(self.fault_rates.busy) => Err(RequestError::Busy),
            Request::Write(command) => {
                validate_command(&command).expect("a valid command");
                // Another session may evict the one of the machine.
                if self.rng.percent(self.fault_rates.other_sessions) {
                    self.apply(&Command::register_session());
                }
                let unknown = self.rng.percent(self.fault_rates.unknown_outcome);
                // A write with an unknown outcome may be applied or not.
                let applies = !unknown || self.rng.percent(50);
                let reply = applies.then(|| self.apply(&command));
                match reply {
                    Some(reply) if !unknown => Ok(reply),
                    _ => Err(RequestError::Unknown),
                }
            }
            _ => Err(RequestError::Invalid("what is that?".into())),
        };
        let header = Header {
            cluster: CLUSTER,
            node,
            revision: self.store.revision(),
            applied: self.store.applied().0,
            term: self.term,
        };
        if !self.rng.percent(self.fault_rates.lost_frame) {
            let delay = self.delay();
            self.schedule(
                delay,
                Event::ResponseArrives(connection, id, Response { header, body }),
            );
        }
    }

    fn apply(&mut self, command: &Command) -> Reply {
        let at = LogId {
            index: Index(self.store.applied().0 + 1),
            term: Term(self.term),
        };
        self.store
            .apply_command(at, command)
            .expect("a command of this version")
    }

    fn not_leader(&self) -> RequestError {
        RequestError::NotLeader {
            leader: self.leader_hint(),
        }
    }

    fn leader_hint(&self) -> Option<LeaderHint> {
        self.leader.map(|node| LeaderHint {
            node,
            address: format!("n{node}:1"),
        })
    }

    fn status(&self, node: u64) -> NodeStatus {
        let role = if self.leader == Some(node) {
            NodeRole::Leader
        } else {
            NodeRole::Follower
        };
        let mut status = NodeStatus::default();
        status.id = node;
        status.role = role;
        status.term = self.term;
        status.leader = self.leader_hint();
        status
    }

    fn drain(&mut self) {
        while let Some(output) = self.machine.next_output() {
            self.output_count += 1;
            match output {
                Output::Connect {
                    connection,
                    address,
                    ..
                } => {
                    let node = address
                        .trim_start_matches('n')
                        .trim_end_matches(":1")
                        .parse()
                        .expect("a number");
                    self.connections.insert(connection, node);
                    // Some status requests use the address of a node that does not exist.
                    let fails =
                        node > NODES || self.rng.percent(self.fault_rates.refused_connection);
                    let delay = self.delay().min(Duration::from_secs(1));
                    self.schedule(
                        delay,
                        if fails {
                            Event::Disconnected(connection)
                        } else {
                            Event::Connected(connection)
                        },
                    );
                }
                // Here, every node can be reached directly.
                Output::Forward { .. } => {}
                Output::Disconnect { connection } => {
                    self.connections.remove(&connection);
                }
                Output::Send {
                    connection,
                    request_id,
                    request,
                } => self.send_frame(connection, request_id, request),
                Output::Complete { key, outcome } => self.record_outcome(key, outcome),
                Output::Streamed { .. } => panic!("nothing is watched"),
            }
        }
    }

    fn send_frame(&mut self, connection: ConnectionId, request_id: u64, request: Request) {
        let Some(&node) = self.connections.get(&connection) else {
            return self
                .machine
                .not_sent(self.now, request_id, SendFailure::Retryable);
        };
        if self.rng.percent(self.fault_rates.lost_frame) {
            // A frame is only lost together with its connection.
            let delay = self.delay();
            return self.schedule(delay, Event::Disconnected(connection));
        }
        let delay = self.delay();
        self.schedule(
            delay,
            Event::RequestArrives(connection, node, request_id, request),
        );
    }

    fn record_outcome(&mut self, key: RequestKey, end: RequestOutcome) {
        let Some(tracked) = self.requests.get_mut(&key) else {
            assert!(
                self.early_outcomes.insert(key, end).is_none(),
                "ended twice"
            );
            return;
        };
        assert!(tracked.end.is_none(), "ended twice");
        assert!(
            self.now <= tracked.deadline,
            "ended at {:?}, its deadline was {:?}",
            self.now,
            tracked.deadline
        );
        tracked.end = Some(end);
    }

    fn times_applied(&self, key: &Bytes) -> u64 {
        let keys = KeyRange::Key(key.clone());
        let found = self.store.query(&Query { keys, ..query() }, 1 << 20);
        found.unwrap().kvs.first().map_or(0, |kv| kv.version)
    }

    fn check_outcomes(&mut self) {
        assert_eq!(self.machine.open_request_count(), 0);
        for (request, end) in std::mem::take(&mut self.early_outcomes) {
            let tracked = self.requests.get_mut(&request).expect("asked for");
            assert!(tracked.end.replace(end).is_none(), "ended twice");
        }
        for tracked in self.requests.values() {
            let end = tracked.end.as_ref().expect("it never ended");
            self.replied_count += u64::from(matches!(end, RequestOutcome::Replied { .. }));
            let Some(key) = &tracked.key else { continue };
            let times = self.times_applied(key);
            match end {
                RequestOutcome::Replied { .. } => assert_eq!(times, 1, "answered {key:?}"),
                RequestOutcome::NotApplied(failure) => {
                    assert_eq!(times, 0, "not applied, it was said, {key:?}: {failure}");
                }
                RequestOutcome::Unknown(_) => assert!(times <= 1, "applied {times} times: {key:?}"),
            }
        }
        // Allows a few rounds of status requests per second, and a few attempts for each request.
        let outputs_max = 4_000 + 60 * self.requests.len() as u64;
        assert!(
            self.output_count < outputs_max,
            "{} outputs for {} requests",
            self.output_count,
            self.requests.len()
        );
    }
}

fn put(key: &Bytes) -> Operation {
    let value = Bytes::from_static(b"v");
    Operation::Put(
        Put {
            key: key.clone(),
            value,
            lease: 0,
            want_previous: false,
            ..Put::default()
        },
        Vec::new(),
    )
}

fn query() -> Query {
    Query::new(KeyRange::Key(Bytes::from_static(b"k0")))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    /// A timeout must not be reported as a definite failure, because the write may still be
    /// applied.
    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn every_request_ends_once_in_time_and_with_the_right_outcome(seed in any::<u64>()) {
        let mut world = World::new(seed);
        world.run();
        world.check_outcomes();
    }
}

#[test]
fn without_faults_most_requests_get_a_reply() {
    let mut world = World::new(1);
    world.fault_rates = FaultRates {
        lost_frame: 0,
        late_frame: 0,
        refused_connection: 0,
        unknown_outcome: 0,
        busy: 0,
        other_sessions: 0,
    };
    world.run();
    world.check_outcomes();
    let all = world.requests.len() as u64;
    assert!(
        world.replied_count * 2 > all,
        "{} of {all}",
        world.replied_count
    );
}
