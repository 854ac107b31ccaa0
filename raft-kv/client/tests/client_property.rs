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
    Ask, Config, ConnectionId, End, Machine, NotSent, Output, Read, RequestKey, Time,
};
use raft_kv_store::{Settings, Store, StoreSessions};
use raft_node_machine::{SessionSettings, Sessions};

const CLUSTER: [u8; 16] = [3; 16];
const NODES: u64 = 3;
const RUN: Time = Duration::from_secs(20);
/// All frames have arrived by this time.
const END: Time = Duration::from_secs(60);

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
    Up(ConnectionId),
    Down(ConnectionId),
    AtNode(ConnectionId, u64, u64, Request),
    AtClient(ConnectionId, u64, Response),
    Chaos,
}

/// The chance of each kind of fault, in percent.
struct Weather {
    lose: u64,
    late: u64,
    refuse_connection: u64,
    unknown: u64,
    busy: u64,
    other_sessions: u64,
}

struct Asked {
    deadline: Time,
    /// The key that the request writes. None for other requests.
    key: Option<Bytes>,
    end: Option<End>,
}

struct World {
    rng: Random,
    weather: Weather,
    now: Time,
    events: BTreeMap<(Time, u64), Event>,
    sequence: u64,
    machine: Machine,
    /// The connections that are open for the machine, with their nodes.
    connections: BTreeMap<ConnectionId, u64>,
    store: Sessions<Store>,
    leader: Option<u64>,
    term: u64,
    asked: BTreeMap<RequestKey, Asked>,
    /// Requests that ended within `submit`, before it returned their keys.
    early: BTreeMap<RequestKey, End>,
    outputs: u64,
    answered: u64,
}

impl World {
    fn new(seed: u64) -> World {
        let mut rng = Random(fastrand::Rng::with_seed(seed));
        // About half of the kinds of faults do not occur in a run.
        let mut chance = |bound| if rng.percent(50) { 0 } else { rng.below(bound) };
        let weather = Weather {
            lose: chance(15),
            late: chance(10),
            refuse_connection: chance(60),
            unknown: chance(30),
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
            weather,
            now: Time::ZERO,
            events: BTreeMap::new(),
            sequence: 0,
            connections: BTreeMap::new(),
            store: Sessions::new(Store::new(Settings::default()), settings),
            leader: Some(1),
            term: 1,
            asked: BTreeMap::new(),
            early: BTreeMap::new(),
            outputs: 0,
            answered: 0,
        }
    }

    fn at(&mut self, delay: Duration, event: Event) {
        self.sequence += 1;
        self.events.insert((self.now + delay, self.sequence), event);
    }

    fn delay(&mut self) -> Duration {
        let millis = if self.rng.percent(self.weather.late) {
            self.rng.below(8_000)
        } else {
            self.rng.below(20)
        };
        Duration::from_millis(millis)
    }

    fn run(&mut self) {
        for _ in 0..60 {
            let when = Duration::from_millis(self.rng.below(RUN.as_millis() as u64));
            self.at(when, Event::Submit);
        }
        for _ in 0..10 {
            let when = Duration::from_millis(self.rng.below(RUN.as_millis() as u64));
            self.at(when, Event::Chaos);
        }
        let mut steps = 0;
        while self.now < END {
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
            Event::Up(connection) => self.machine.connected(self.now, connection, CLUSTER),
            Event::Down(connection) => self.lose_connection(connection),
            Event::AtNode(connection, node, id, request) => {
                self.at_node(connection, node, id, request);
            }
            Event::AtClient(connection, id, response) => {
                if self.connections.contains_key(&connection) {
                    self.machine.received(self.now, connection, id, response);
                }
            }
            Event::Chaos => self.chaos(),
        }
    }

    fn submit(&mut self) {
        for _ in 0..1 + self.rng.below(30) {
            let deadline = self.now + Duration::from_millis(self.rng.below(6_000));
            let key = Bytes::from(format!("k{}", self.asked.len()));
            let (ask, key) = match self.rng.below(10) {
                0 => (
                    Ask::Status {
                        address: format!("n{}:1", 1 + self.rng.below(NODES + 1)),
                    },
                    None,
                ),
                1 | 2 => (
                    Ask::Read {
                        read: Read::Query(query()),
                        stale: self.rng.percent(50),
                    },
                    None,
                ),
                _ => (Ask::Write(put(&key)), Some(key)),
            };
            let request = self.machine.submit(self.now, ask, deadline);
            self.note(request, key, deadline);
        }
    }

    fn note(&mut self, request: RequestKey, key: Option<Bytes>, deadline: Time) {
        let end = None;
        self.asked.insert(request, Asked { deadline, key, end });
        self.drain();
    }

    fn chaos(&mut self) {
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
        if self.now < RUN {
            self.at(when, Event::Chaos);
        } else {
            self.leader = Some(1);
        }
    }

    fn lose_connection(&mut self, connection: ConnectionId) {
        if self.connections.remove(&connection).is_some() {
            self.machine.disconnected(self.now, connection, "lost");
        }
    }

    fn at_node(&mut self, connection: ConnectionId, node: u64, id: u64, request: Request) {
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
            Request::Write(_) if self.rng.percent(self.weather.busy) => Err(RequestError::Busy),
            Request::Write(command) => {
                validate_command(&command).expect("a valid command");
                // Another session may evict the one of the machine.
                if self.rng.percent(self.weather.other_sessions) {
                    self.apply(&Command::register_session());
                }
                let unknown = self.rng.percent(self.weather.unknown);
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
        if !self.rng.percent(self.weather.lose) {
            let delay = self.delay();
            self.at(
                delay,
                Event::AtClient(connection, id, Response { header, body }),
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
            leader: self.hint(),
        }
    }

    fn hint(&self) -> Option<LeaderHint> {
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
        status.leader = self.hint();
        status
    }

    fn drain(&mut self) {
        while let Some(output) = self.machine.next_output() {
            self.outputs += 1;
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
                    let fails = node > NODES || self.rng.percent(self.weather.refuse_connection);
                    let delay = self.delay().min(Duration::from_secs(1));
                    self.at(
                        delay,
                        if fails {
                            Event::Down(connection)
                        } else {
                            Event::Up(connection)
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
                } => self.carry(connection, request_id, request),
                Output::Complete { key, end } => self.ended(key, end),
                Output::Streamed { .. } => panic!("nothing is watched"),
            }
        }
    }

    fn carry(&mut self, connection: ConnectionId, request_id: u64, request: Request) {
        let Some(&node) = self.connections.get(&connection) else {
            return self.machine.not_sent(self.now, request_id, NotSent::Later);
        };
        if self.rng.percent(self.weather.lose) {
            // A frame is only lost together with its connection.
            let delay = self.delay();
            return self.at(delay, Event::Down(connection));
        }
        let delay = self.delay();
        self.at(delay, Event::AtNode(connection, node, request_id, request));
    }

    fn ended(&mut self, key: RequestKey, end: End) {
        let Some(asked) = self.asked.get_mut(&key) else {
            assert!(self.early.insert(key, end).is_none(), "ended twice");
            return;
        };
        assert!(asked.end.is_none(), "ended twice");
        assert!(
            self.now <= asked.deadline,
            "ended at {:?}, its deadline was {:?}",
            self.now,
            asked.deadline
        );
        asked.end = Some(end);
    }

    fn times_applied(&self, key: &Bytes) -> u64 {
        let keys = KeyRange::Key(key.clone());
        let found = self.store.query(&Query { keys, ..query() }, 1 << 20);
        found.unwrap().kvs.first().map_or(0, |kv| kv.version)
    }

    fn check(&mut self) {
        assert_eq!(self.machine.open_requests(), 0);
        for (request, end) in std::mem::take(&mut self.early) {
            let asked = self.asked.get_mut(&request).expect("asked for");
            assert!(asked.end.replace(end).is_none(), "ended twice");
        }
        for asked in self.asked.values() {
            let end = asked.end.as_ref().expect("it never ended");
            self.answered += u64::from(matches!(end, End::Replied { .. }));
            let Some(key) = &asked.key else { continue };
            let times = self.times_applied(key);
            match end {
                End::Replied { .. } => assert_eq!(times, 1, "answered {key:?}"),
                End::NotApplied(failure) => {
                    assert_eq!(times, 0, "not applied, it was said, {key:?}: {failure}");
                }
                End::Unknown(_) => assert!(times <= 1, "applied {times} times: {key:?}"),
            }
        }
        // Allows a few rounds of status requests per second, and a few attempts for each request.
        let fair = 4_000 + 60 * self.asked.len() as u64;
        assert!(
            self.outputs < fair,
            "{} outputs for {} requests",
            self.outputs,
            self.asked.len()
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

    /// Known fault F-C2.
    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn every_request_ends_once_in_time_and_with_the_right_outcome(seed in any::<u64>()) {
        let mut world = World::new(seed);
        world.run();
        world.check();
    }
}

/// Known fault F-C14.
#[test]
fn without_faults_nearly_all_requests_are_answered() {
    let mut world = World::new(1);
    world.weather = Weather {
        lose: 0,
        late: 0,
        refuse_connection: 0,
        unknown: 0,
        busy: 0,
        other_sessions: 0,
    };
    world.run();
    world.check();
    let all = world.asked.len() as u64;
    assert!(world.answered * 2 > all, "{} of {all}", world.answered);
}
