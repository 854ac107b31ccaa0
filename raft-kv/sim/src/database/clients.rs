//! The clients of a database. Each has a session, and retries its request until it has the reply.
//! So a command that is applied twice, or not at all, makes the history impossible to explain.

use std::time::Duration;

use bytes::Bytes;
use raft_core::{Index, LogId};
use raft_kv_files::history::Archive;
use raft_kv_store::Store;
use raft_log_sim::SimDisk;
use raft_net_tcp::Frame;
use raft_node_database::{DATABASE_DIR, Database, DatabaseBackend, Host};
use raft_node_machine::EntryReply;
use raft_node_protocol::wire::encode_command;
use raft_node_protocol::{Command, Custom, SessionId, SessionReply};
use raft_node_replica::{Freshness, NotApplied, ReadRequest, WriteFailure};
use raft_node_runtime::Inspection;

use super::{DatabaseWorkload, Input, Output};
use crate::app::{
    App, AppReplica, ClientRequest, Effect, HistoryResult, LocalRequest, Sim, concurrent,
};
use crate::coverage::{Mark, Marks};
use crate::event_queue::Time;
use crate::invariants::{LINEARIZABILITY, Violation};
use crate::linearizability::{History, OperationId, Verdict, check};
use crate::network::LinkId;
use crate::node::host::dir;
use crate::random::until_next;
use crate::setup::Setup;
use crate::workload::{BUDGET, nanos};

/// The mean time between the requests of a client.
const PAUSE: Duration = Duration::from_millis(100);
/// The time after which a client repeats a request without a reply.
const TIMEOUT: Duration = Duration::from_millis(500);
/// The time after which a client retries a failed request.
const BACKOFF: Duration = Duration::from_millis(30);
/// The age at which a paused client gives up its request. Corruption may stop a cluster for good.
const GIVE_UP_TIMEOUT: Duration = Duration::from_secs(15);

enum Request<W: DatabaseWorkload> {
    OpenSession,
    EndSession,
    /// Lets all nodes hash their databases, as `raft-cli check` does.
    Compare,
    Write(OperationId, Input<W>, Bytes),
    Read(OperationId, Input<W>),
}

struct Client<W: DatabaseWorkload> {
    session: Option<SessionId>,
    /// The number of the last command in the session.
    sequence: u64,
    /// The number of requests that have ended.
    finished: u64,
    request: Option<Request<W>>,
    /// The time at which the current request began.
    began: Time,
    /// The time of the current request's last attempt.
    sent: Time,
    /// The time of the next request or retry.
    due: Time,
    /// The node that has replied to the last command.
    leader: usize,
    /// The node for the next attempt, if there is a reason to prefer one.
    hint: Option<usize>,
    /// The round-robin counter that selects a node if there is no hint.
    turn: usize,
}

/// Identifies one attempt of a client's request.
#[derive(Clone, Copy)]
pub(super) struct Waiter {
    client: usize,
    /// The number of the request at its client.
    request: u64,
    host: usize,
    /// Whether the attempt followed a hint. Then it takes no further hint, because removed nodes
    /// may refer to each other.
    follows_hint: bool,
}

pub(super) struct Clients<W: DatabaseWorkload> {
    workload: W,
    hosts: usize,
    all: Vec<Client<W>>,
    history: History<Input<W>, Output<W>>,
    acknowledged: u64,
    resting: bool,
    marks: Marks,
    /// The first reply that a session must not give.
    wrong_reply: Option<String>,
}

impl<W: DatabaseWorkload> Clients<W> {
    pub(super) fn new(setup: &Setup, workload: W) -> Self {
        let client = |number| Client {
            session: None,
            sequence: 0,
            finished: 0,
            request: None,
            began: Time::ZERO,
            sent: Time::ZERO,
            due: Time::ZERO,
            leader: number % setup.nodes,
            hint: None,
            turn: number,
        };
        Self {
            workload,
            hosts: setup.hosts(),
            all: (0..setup.clients).map(client).collect(),
            history: History::new(),
            acknowledged: 0,
            resting: false,
            marks: Marks::default(),
            wrong_reply: None,
        }
    }

    fn begin_request(&mut self, number: usize, sim: &mut Sim<'_, Self>) {
        let client = &mut self.all[number];
        client.began = sim.now;
        client.hint = Some(client.leader);

        client.request = Some(match sim.rng.u8(0..50) {
            _ if client.session.is_none() => Request::OpenSession,
            0 => Request::EndSession,
            1 => Request::Compare,
            _ => {
                let ask = self.workload.ask(sim.rng);
                let id = (self.history).invoke(number as u64, ask.clone(), nanos(sim.now));
                if let Some(command) = self.workload.command(&ask) {
                    client.sequence += 1;
                    Request::Write(id, ask, command)
                } else {
                    // Every node serves reads from its own database.
                    client.hint = Some(sim.rng.usize(0..self.hosts));
                    Request::Read(id, ask)
                }
            }
        });
    }

    fn send(&mut self, number: usize, sim: &mut Sim<'_, Self>) {
        let client = &mut self.all[number];
        client.sent = sim.now;
        let hint = client.hint.take();
        if hint.is_none() {
            client.turn += 1;
        }
        let host = hint.unwrap_or(client.turn) % self.hosts;
        let waiter = Waiter {
            client: number,
            request: client.finished,
            host,
            follows_hint: hint.is_some(),
        };

        let call = match client.command() {
            Some(command) => LocalRequest::Write(encode_command(&command), waiter),
            None => LocalRequest::Read(ReadRequest {
                freshness: Freshness::Linearizable,
                min_applied: Index::ZERO,
                waiter,
            }),
        };
        sim.emit(Effect::CallNode { host, call });

        // The earlier time is for a node that does not run.
        sim.wake_in(number, BACKOFF);
        self.continue_in(number, TIMEOUT, sim);
    }

    fn continue_in(&mut self, client: usize, delay: Duration, sim: &mut Sim<'_, Self>) {
        self.all[client].due = sim.now + delay;
        sim.wake_in(client, delay);
    }

    /// The request of an attempt, unless another attempt has ended it.
    fn request(&self, waiter: Waiter) -> Option<&Request<W>> {
        let client = &self.all[waiter.client];
        let is_current = client.finished == waiter.request;
        client.request.as_ref().filter(|_| is_current)
    }

    fn retry(&mut self, waiter: Waiter, why: Option<&NotApplied>, sim: &mut Sim<'_, Self>) {
        if self.request(waiter).is_none() {
            return;
        }

        if let Some(NotApplied::NotLeader {
            leader: Some((node, _)),
        }) = why
            && !waiter.follows_hint
        {
            self.all[waiter.client].hint = Some((node.0 - 1) as usize);
        }
        self.continue_in(waiter.client, BACKOFF, sim);
    }

    fn on_reply(&mut self, waiter: Waiter, reply: EntryReply, sim: &mut Sim<'_, Self>) {
        use EntryReply::{Machine, Session};
        use SessionReply::{Ended, Expired, Hashed, Registered};

        let client = &mut self.all[waiter.client];
        client.leader = waiter.host;

        match (client.request.take(), reply) {
            (Some(Request::OpenSession), Session(Registered { session })) => {
                client.session = Some(session);
                client.sequence = 0;
            }
            (Some(Request::EndSession), Session(Ended | Expired)) => client.session = None,
            (Some(Request::Compare), Session(Hashed)) => {}
            (Some(Request::Write(id, ask, _)), Machine(output)) => {
                let answer = self.workload.written(&ask, &output.whole());
                self.acknowledge(id, answer, sim.now);
            }
            (_, reply) => {
                let client = waiter.client;
                let what = format!("client {client} got {reply:?} at {:?}", sim.now);
                self.wrong_reply.get_or_insert(what);
                self.all[client].session = None;
            }
        }
        self.finish_request(waiter.client, sim);
    }

    fn acknowledge(&mut self, id: OperationId, answer: Output<W>, now: Time) {
        self.history.complete(id, answer, nanos(now));
        self.acknowledged += 1;
    }

    fn finish_request(&mut self, client: usize, sim: &mut Sim<'_, Self>) {
        self.all[client].request = None;
        self.all[client].finished += 1;

        let pause = until_next(sim.rng, PAUSE);
        self.continue_in(client, pause, sim);
    }
}

impl<W: DatabaseWorkload> Client<W> {
    /// The command for the open request. None for a read.
    fn command(&self) -> Option<Command<Custom>> {
        let mut command = Command::register_session();
        match self.request.as_ref()? {
            Request::Read(..) => return None,
            Request::OpenSession => {}
            Request::EndSession => command.session = self.session?,
            Request::Compare => command.sequence = 1,
            Request::Write(.., bytes) => {
                command.session = self.session?;
                command.sequence = self.sequence;
                command.first_outstanding = self.sequence;
                command.operation = Some(Custom {
                    version: 1,
                    command: bytes.clone(),
                });
            }
        }
        Some(command)
    }
}

impl<W: DatabaseWorkload> App for Clients<W> {
    type Backend = DatabaseBackend;
    type Write = Waiter;
    type Read = Waiter;
    type Status = ();

    const HAS_SESSIONS: bool = true;

    fn new_backend(&self, setup: &Setup, host: usize, disk: &SimDisk, _: u16) -> Self::Backend {
        let disk = disk.clone();
        let random = setup.seed.rotate_left(8) ^ host as u64;
        let host = Host::new(move |dir| W::open(&disk, dir, random));
        DatabaseBackend::new(host)
    }

    /// Returns the hash of the content, or 0 while the database cannot be read.
    fn state_hash(backend: &DatabaseBackend) -> u64 {
        let read = |access: raft_node_database::ReadAccess| {
            access.read::<W::Database, _>(W::content_hash)?.ok()
        };
        backend.read_access().and_then(read).unwrap_or(0)
    }

    fn applied_on_disk(disk: &SimDisk) -> Option<Result<Index, String>> {
        let read = || {
            let copy = disk.fork();
            copy.forgive();
            W::open(&copy, &dir().join(DATABASE_DIR), 0)?.records()
        };
        let records = read().map_err(|error| error.to_string());

        // The module `records` of raft-node-database specifies the record with the key 0.
        let applied = |records: Vec<(u64, Vec<u8>)>| {
            let (_, head) = records.into_iter().find(|(key, _)| *key == 0)?;
            Some(Index(u64::from_le_bytes(*head.get(17..)?.first_chunk()?)))
        };
        Some(records.map(|records| applied(records).unwrap_or_default()))
    }

    fn wake(&mut self, client: usize, sim: &mut Sim<'_, Self>) {
        let is_idle = self.all[client].request.is_none();
        if sim.now < self.all[client].due || (is_idle && self.resting) {
            return;
        }

        if is_idle {
            self.begin_request(client, sim);
        } else if self.resting && sim.now > self.all[client].began + GIVE_UP_TIMEOUT {
            self.all[client].session = None;
            return self.finish_request(client, sim);
        }
        self.send(client, sim);
    }

    fn call_failed(&mut self, call: LocalRequest<Self>) {
        let (LocalRequest::Write(_, waiter) | LocalRequest::Read(ReadRequest { waiter, .. })) =
            call;
        // Do not retry at once, or each earlier timer would start an attempt, and that two further
        // timers.
        let client = &mut self.all[waiter.client];
        client.due = client.sent + BACKOFF;
    }

    fn written(
        &mut self,
        _: &AppReplica<Self>,
        waiter: Waiter,
        result: Result<(LogId, EntryReply), WriteFailure>,
        sim: &mut Sim<'_, Self>,
    ) {
        if self.request(waiter).is_none() {
            return;
        }

        match result {
            // The client acts as if the reply was lost, and the timeout follows.
            Ok(_) if sim.rng.u8(0..20) == 0 => self.marks.hit(Mark::Retried),
            Ok((_, reply)) => self.on_reply(waiter, reply, sim),
            Err(WriteFailure::NotApplied(why)) => self.retry(waiter, Some(&why), sim),
            Err(WriteFailure::Unknown) => self.retry(waiter, None, sim),
        }
    }

    fn read(
        &mut self,
        replica: &mut AppReplica<Self>,
        waiter: Waiter,
        result: Result<(), NotApplied>,
        sim: &mut Sim<'_, Self>,
    ) {
        let Some(Request::Read(id, ask)) = self.request(waiter) else {
            return;
        };

        let access = replica.backend().read_access().filter(|_| result.is_ok());
        let read = |reader: &_| self.workload.read(reader, ask);
        let Some(Ok(answer)) = access.and_then(|access| access.read::<W::Database, _>(read)) else {
            return self.retry(waiter, result.as_ref().err(), sim);
        };

        self.acknowledge(*id, answer, sim.now);
        self.finish_request(waiter.client, sim);
    }

    // These clients have no connections.

    fn connected(&mut self, _: usize, _: LinkId, _: [u8; 16], _: &mut Sim<'_, Self>) {}

    fn disconnected(&mut self, _: usize, _: LinkId, _: &str, _: &mut Sim<'_, Self>) {}

    fn answered(&mut self, _: usize, _: LinkId, _: Frame, _: &mut Sim<'_, Self>) {}

    fn on_request(&mut self, _: &mut AppReplica<Self>, _: LinkId, _: Frame) -> ClientRequest<Self> {
        ClientRequest::HangUp
    }

    fn report_status(
        &mut self,
        _: &Inspection<'_, DatabaseBackend, Waiter, Waiter>,
        (): (),
        _: &mut Sim<'_, Self>,
    ) {
    }

    fn set_resting(&mut self, rest: bool) {
        self.resting = rest;
    }

    fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    fn concurrent(&self) -> u64 {
        concurrent(self.history.operations().map(|operation| {
            let end = operation.returned().unwrap_or(u64::MAX);
            (operation.invoked, end)
        }))
    }

    fn open(&self) -> usize {
        self.all
            .iter()
            .filter(|client| client.request.is_some())
            .count()
    }

    fn check_history(&mut self, _: &[(Store, Archive)], marks: &mut Marks) -> HistoryResult {
        marks.add(&std::mem::take(&mut self.marks));
        if let Some(what) = self.wrong_reply.take() {
            let invariant = "a session keeps its replies until its client ends it";
            return HistoryResult::Bad(Violation { invariant, what });
        }

        match check(&self.workload.model(), &self.history, BUDGET) {
            Verdict::Linearizable => HistoryResult::Good,
            Verdict::NotLinearizable(violation) => HistoryResult::Bad(Violation {
                invariant: LINEARIZABILITY,
                what: violation.to_string(),
            }),
            other => HistoryResult::Inconclusive(format!("{other:?}")),
        }
    }
}
