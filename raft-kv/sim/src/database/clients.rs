//! The clients of a database. Each has a session, and retries its request until it has the reply.
//! So a command that is applied twice, or not at all, makes the history impossible to explain.

use std::time::Duration;

use bytes::Bytes;
use raft_core::{Index, LogId};
use raft_kv_files::history::Archive;
use raft_kv_state::Store;
use raft_log_sim::SimDisk;
use raft_net_tcp::{Frame, Hello};
use raft_node_database::{DATABASE_DIR, Database, DatabaseBackend, DatabaseHost};
use raft_node_machine::EntryReply;
use raft_node_protocol::wire::encode_command;
use raft_node_protocol::{Command, OpaqueCommand, SessionId, SessionReply};
use raft_node_replica::{Freshness, NotApplied, ReadRequest, WriteFailure};
use raft_node_runtime::StatusInputs;

use super::{DatabaseWorkload, Input, Output};
use crate::app::{
    App, AppReplica, ClientRequest, Effect, HistoryResult, LocalRequest, SimContext,
    TestWriteSender, concurrent,
};
use crate::coverage::{Mark, Marks};
use crate::event_queue::Time;
use crate::invariants::{LINEARIZABILITY, Violation};
use crate::linearizability::{History, OperationId, Verdict, check};
use crate::network::LinkId;
use crate::node::host::dir;
use crate::random::random_delay;
use crate::setup::Setup;
use crate::workload::{SEARCH_STEPS_MAX, nanos};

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
    CheckDivergence,
    Write(OperationId, Input<W>, Bytes),
    Read(OperationId, Input<W>),
}

struct Client<W: DatabaseWorkload> {
    session: Option<SessionId>,
    /// The number of the last command in the session.
    sequence: u64,
    /// The number of requests that have ended.
    finished_count: u64,
    request: Option<Request<W>>,
    /// The time at which the current request began.
    began_at: Time,
    /// The time of the current request's last attempt.
    sent_at: Time,
    /// The time of the next request or retry.
    due_at: Time,
    /// The node that has replied to the last command.
    leader: usize,
    /// The node for the next attempt, if there is a reason to prefer one.
    hint: Option<usize>,
    /// The round-robin counter that selects a node if there is no hint.
    round_robin_counter: usize,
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

/// Where the result of a write goes.
pub(super) enum WriteWaiter {
    Client(Waiter),
    Test(TestWriteSender),
}

pub(super) struct Clients<W: DatabaseWorkload> {
    workload: W,
    hosts: usize,
    clients: Vec<Client<W>>,
    history: History<Input<W>, Output<W>>,
    acknowledged: u64,
    is_paused: bool,
    marks: Marks,
    /// The first reply that a session must not give.
    wrong_reply: Option<String>,
}

impl<W: DatabaseWorkload> Clients<W> {
    pub(super) fn new(setup: &Setup, workload: W) -> Self {
        let client = |number| Client {
            session: None,
            sequence: 0,
            finished_count: 0,
            request: None,
            began_at: Time::ZERO,
            sent_at: Time::ZERO,
            due_at: Time::ZERO,
            leader: number % setup.nodes,
            hint: None,
            round_robin_counter: number,
        };
        Self {
            workload,
            hosts: setup.hosts(),
            clients: (0..setup.clients).map(client).collect(),
            history: History::new(),
            acknowledged: 0,
            is_paused: false,
            marks: Marks::default(),
            wrong_reply: None,
        }
    }

    fn begin_request(&mut self, number: usize, sim: &mut SimContext<'_, Self>) {
        let client = &mut self.clients[number];
        client.began_at = sim.now;
        client.hint = Some(client.leader);

        client.request = Some(match sim.rng.u8(0..50) {
            _ if client.session.is_none() => Request::OpenSession,
            0 => Request::EndSession,
            1 => Request::CheckDivergence,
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

    fn send(&mut self, number: usize, sim: &mut SimContext<'_, Self>) {
        let client = &mut self.clients[number];
        client.sent_at = sim.now;
        let hint = client.hint.take();
        if hint.is_none() {
            client.round_robin_counter += 1;
        }
        let host = hint.unwrap_or(client.round_robin_counter) % self.hosts;
        let waiter = Waiter {
            client: number,
            request: client.finished_count,
            host,
            follows_hint: hint.is_some(),
        };

        let call = match client.command() {
            Some(command) => {
                LocalRequest::Write(encode_command(&command), WriteWaiter::Client(waiter))
            }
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

    fn continue_in(&mut self, client: usize, delay: Duration, sim: &mut SimContext<'_, Self>) {
        self.clients[client].due_at = sim.now + delay;
        sim.wake_in(client, delay);
    }

    /// The request of an attempt, unless another attempt has ended it.
    fn request(&self, waiter: Waiter) -> Option<&Request<W>> {
        let client = &self.clients[waiter.client];
        let is_current = client.finished_count == waiter.request;
        client.request.as_ref().filter(|_| is_current)
    }

    fn retry(&mut self, waiter: Waiter, why: Option<&NotApplied>, sim: &mut SimContext<'_, Self>) {
        if self.request(waiter).is_none() {
            return;
        }

        if let Some(NotApplied::NotLeader {
            leader: Some((node, _)),
        }) = why
            && !waiter.follows_hint
        {
            self.clients[waiter.client].hint = Some((node.0 - 1) as usize);
        }
        self.continue_in(waiter.client, BACKOFF, sim);
    }

    fn on_reply(&mut self, waiter: Waiter, reply: EntryReply, sim: &mut SimContext<'_, Self>) {
        use EntryReply::{Machine, Session};
        use SessionReply::{Ended, Expired, Hashed, Registered};

        let client = &mut self.clients[waiter.client];
        client.leader = waiter.host;

        match (client.request.take(), reply) {
            (Some(Request::OpenSession), Session(Registered { session })) => {
                client.session = Some(session);
                client.sequence = 0;
            }
            (Some(Request::EndSession), Session(Ended | Expired)) => client.session = None,
            (Some(Request::CheckDivergence), Session(Hashed)) => {}
            (Some(Request::Write(id, ask, _)), Machine(output)) => {
                let response = self.workload.written(&ask, &output.whole());
                self.acknowledge(id, response, sim.now);
            }
            (_, reply) => {
                let client = waiter.client;
                let what = format!("client {client} got {reply:?} at {:?}", sim.now);
                self.wrong_reply.get_or_insert(what);
                self.clients[client].session = None;
            }
        }
        self.finish_request(waiter.client, sim);
    }

    fn acknowledge(&mut self, id: OperationId, response: Output<W>, now: Time) {
        self.history.complete(id, response, nanos(now));
        self.acknowledged += 1;
    }

    fn finish_request(&mut self, client: usize, sim: &mut SimContext<'_, Self>) {
        self.clients[client].request = None;
        self.clients[client].finished_count += 1;

        let pause = random_delay(sim.rng, PAUSE);
        self.continue_in(client, pause, sim);
    }
}

impl<W: DatabaseWorkload> Client<W> {
    /// The command for the open request. None for a read.
    fn command(&self) -> Option<Command<OpaqueCommand>> {
        let mut command = Command::register_session();
        match self.request.as_ref()? {
            Request::Read(..) => return None,
            Request::OpenSession => {}
            Request::EndSession => command.session = self.session?,
            Request::CheckDivergence => command.sequence = 1,
            Request::Write(.., bytes) => {
                command.session = self.session?;
                command.sequence = self.sequence;
                command.first_outstanding = self.sequence;
                command.operation = Some(OpaqueCommand {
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
    type Write = WriteWaiter;
    type Read = Waiter;
    type Status = ();

    const HAS_SESSIONS: bool = true;

    fn new_backend(&self, setup: &Setup, host: usize, disk: &SimDisk, _: u16) -> Self::Backend {
        let disk = disk.clone();
        let random = setup.seed.rotate_left(8) ^ host as u64;
        let host = DatabaseHost::new(move |dir| W::open(&disk, dir, random));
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
            copy.cancel_faults();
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

    fn wake_client(&mut self, client: usize, sim: &mut SimContext<'_, Self>) {
        let is_idle = self.clients[client].request.is_none();
        if sim.now < self.clients[client].due_at || (is_idle && self.is_paused) {
            return;
        }

        if is_idle {
            self.begin_request(client, sim);
        } else if self.is_paused && sim.now > self.clients[client].began_at + GIVE_UP_TIMEOUT {
            self.clients[client].session = None;
            return self.finish_request(client, sim);
        }
        self.send(client, sim);
    }

    fn call_failed(&mut self, call: LocalRequest<Self>) {
        let (LocalRequest::Write(_, WriteWaiter::Client(waiter))
        | LocalRequest::Read(ReadRequest { waiter, .. })) = call
        else {
            return;
        };
        // Do not retry at once, or each earlier timer would start an attempt, and that two further
        // timers.
        let client = &mut self.clients[waiter.client];
        client.due_at = client.sent_at + BACKOFF;
    }

    fn test_write_waiter(sender: TestWriteSender) -> Option<WriteWaiter> {
        Some(WriteWaiter::Test(sender))
    }

    fn on_write_result(
        &mut self,
        _: &AppReplica<Self>,
        waiter: WriteWaiter,
        result: Result<(LogId, EntryReply), WriteFailure>,
        sim: &mut SimContext<'_, Self>,
    ) {
        let waiter = match waiter {
            WriteWaiter::Client(waiter) => waiter,
            WriteWaiter::Test(sender) => {
                let _ = sender.send(result);
                return;
            }
        };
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

    fn on_read_result(
        &mut self,
        replica: &mut AppReplica<Self>,
        waiter: Waiter,
        result: Result<(), NotApplied>,
        sim: &mut SimContext<'_, Self>,
    ) {
        let Some(Request::Read(id, ask)) = self.request(waiter) else {
            return;
        };

        let access = replica.backend().read_access().filter(|_| result.is_ok());
        let read = |reader: &_| self.workload.read(reader, ask);
        let Some(Ok(response)) = access.and_then(|access| access.read::<W::Database, _>(read))
        else {
            return self.retry(waiter, result.as_ref().err(), sim);
        };

        self.acknowledge(*id, response, sim.now);
        self.finish_request(waiter.client, sim);
    }

    // These clients have no connections.

    fn on_connected(&mut self, _: usize, _: LinkId, _: &Hello, _: &mut SimContext<'_, Self>) {}

    fn on_disconnected(&mut self, _: usize, _: LinkId, _: &str, _: &mut SimContext<'_, Self>) {}

    fn on_response(&mut self, _: usize, _: LinkId, _: Frame, _: &mut SimContext<'_, Self>) {}

    fn on_request(&mut self, _: &mut AppReplica<Self>, _: LinkId, _: Frame) -> ClientRequest<Self> {
        ClientRequest::HangUp
    }

    fn report_status(
        &mut self,
        _: &StatusInputs<'_, DatabaseBackend, WriteWaiter, Waiter>,
        (): (),
        _: &mut SimContext<'_, Self>,
    ) {
    }

    fn set_clients_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    fn acknowledged_count(&self) -> u64 {
        self.acknowledged
    }

    fn concurrent_count(&self) -> u64 {
        concurrent(self.history.operations().map(|operation| {
            let end = operation.returned().unwrap_or(u64::MAX);
            (operation.invoked, end)
        }))
    }

    fn open_operation_count(&self) -> usize {
        self.clients
            .iter()
            .filter(|client| client.request.is_some())
            .count()
    }

    fn check_history(&mut self, _: &[(Store, Archive)], marks: &mut Marks) -> HistoryResult {
        marks.add(&std::mem::take(&mut self.marks));
        if let Some(what) = self.wrong_reply.take() {
            let invariant = "a session keeps its replies until its client ends it";
            return HistoryResult::Violated(Violation { invariant, what });
        }

        match check(&self.workload.model(), &self.history, SEARCH_STEPS_MAX) {
            Verdict::Linearizable => HistoryResult::Passed,
            Verdict::NotLinearizable(violation) => HistoryResult::Violated(Violation {
                invariant: LINEARIZABILITY,
                what: violation.to_string(),
            }),
            other => HistoryResult::Inconclusive(format!("{other:?}")),
        }
    }
}
