//! Simulates the key-value store with its clients. The store, the wire format, the service
//! and the client library are the production code.

mod alarms;
mod balancer;
mod client;
mod held_leases;
mod history;
mod history_checker;
mod lock_checker;
mod lock_requests;
mod lock_watches;
mod locker;
mod oracle;
mod plain;
mod rights;
mod server;
mod stored_history;
mod trace_events;
mod transactor;
mod usage;
mod user;
mod watch_checker;
mod watcher;

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_core::LogId;
use raft_kv_api::access::Caller;
use raft_kv_api::{self as api, MemberAddresses, Reply, TTL_MS_MIN};
use raft_kv_client::raw::machine::{Ask, End};
use raft_kv_files::StoreBackend;
use raft_kv_files::history::Archive;
use raft_kv_store::{Settings, Store};
use raft_log_sim::SimDisk;
use raft_net_tcp::Frame;
use raft_node_machine::{EntryReply, SessionSettings, Sessions};
use raft_node_replica::{NotApplied, WriteFailure};
use raft_node_runtime::{ClientRead, ClientWrite, Inspection, Responder, status_of_node};

use crate::app::{App, AppReplica, ClientRequest, HistoryResult, Sim};
use crate::clock::{Clock, Clocks};
use crate::coverage::{Mark, Marks};
use crate::event_queue::Time;
use crate::invariants::Violation;
use crate::network::LinkId;
use crate::node::observed::Observed;
use crate::random::{Purpose, stream};
use crate::run::{Report, run};
use crate::setup::Setup;
use client::Client;
use history_checker::HistoryChecker;
use lock_checker::LockChecker;
use oracle::{Applied, Oracle};
use server::{Seen, Server, SimService, header, host};
use user::User;
use watcher::Stream;

/// Simulates a cluster of the key-value store. With `whole_trace`, the report has all trace
/// records.
#[must_use]
pub fn run_kv(setup: &Setup, whole_trace: bool) -> Report {
    run(setup, Kv::new(setup), whole_trace)
}

/// An operation of a client.
#[derive(Clone)]
pub(crate) struct Operation {
    pub(crate) client: usize,
    pub(crate) ask: Ask,
    pub(crate) invoked: Time,
    pub(crate) ended: Option<(Time, End)>,
}

/// The key-value store, its clients, and their history.
pub(crate) struct Kv {
    clients: Vec<Client>,
    history: Vec<Operation>,
    /// The operation of each write, by session and number.
    numbers: BTreeMap<(u64, u64), usize>,
    applied: Applied,
    settings: Settings,
    /// Whether a node may lack history that nobody has compacted.
    may_lack_history: bool,
    clocks: Clocks,
    /// The service of each node.
    servers: Vec<Server>,
    seen: Seen,
    /// The client of each connection.
    owners: BTreeMap<LinkId, usize>,
    acknowledged: u64,
    open: usize,
    resting: bool,
    unknown: u64,
}

impl Kv {
    pub(crate) fn new(setup: &Setup) -> Self {
        Self {
            clients: (0..setup.clients())
                .map(|number| Client::new(setup, number))
                .collect(),
            history: Vec::new(),
            numbers: BTreeMap::new(),
            applied: Applied::default(),
            settings: Settings {
                history_revisions_max: setup.coordination.history_revisions_max,
                long_ttl_ms: long_ttl_ms(setup),
                ..Settings::default()
            },
            // With several nodes, the members that have the history may be out of reach for too
            // long.
            may_lack_history: setup.hosts() > 1 || setup.may_lose_history(),
            clocks: Clocks::new(setup.hosts()),
            servers: (0..setup.hosts())
                .map(|host| Server::new(setup.seed, host))
                .collect(),
            seen: Seen::default(),
            owners: BTreeMap::new(),
            acknowledged: 0,
            open: 0,
            resting: false,
            unknown: 0,
        }
    }

    /// Passes an event to a client, then carries out the outputs of its request machine.
    fn drive(
        &mut self,
        number: usize,
        sim: &mut Sim<'_, Self>,
        act: impl FnOnce(&mut Client, Time),
    ) {
        let Some(client) = self.clients.get_mut(number) else {
            return;
        };
        act(client, sim.now);
        self.act(number, sim);
    }

    /// Compares what the clients saw and what the nodes have stored with the expected history.
    fn judge(&self, stores: &[(Store, Archive)], marks: &mut Marks) -> Result<(), Violation> {
        let oracle = Oracle::of(&self.applied, &self.settings, self.may_lack_history, marks)?;

        for shown in &self.seen.shown {
            shown.check(oracle.access(shown.applied))?;
        }

        let answers = HistoryChecker {
            operations: &self.history,
            numbers: &self.numbers,
        };
        answers.judge(&oracle, marks)?;

        let locker = |client| match Client::user(client) {
            User::Locker(user) => Some(&**user),
            _ => None,
        };
        let holders = LockChecker {
            lockers: self.clients.iter().filter_map(locker).collect(),
            operations: &self.history,
            clocks: &self.clocks,
            keeps_times: self.settings.long_ttl_ms == TTL_MS_MIN,
        };
        holders.judge(&oracle, marks)?;

        for client in &self.clients {
            let refusals = &self.seen.unauthenticated;
            let was_revoked = watch_checker::was_revoked(&client.caller(), refusals, &oracle)?;
            for stream in client.user().streams() {
                watch_checker::judge(stream, client.is_stranded(), was_revoked, &oracle, marks)?;
            }
        }

        for store in stores {
            stored_history::check(store, &oracle, marks)?;
        }
        Ok(())
    }
}

/// The lowest time to live of leases that keep their remaining time when the leader changes. In
/// half of the runs, that is all of them.
fn long_ttl_ms(setup: &Setup) -> u64 {
    let mut rng = stream(setup.seed, Purpose::Coordination, 1 << 18);
    if rng.bool() {
        TTL_MS_MIN
    } else {
        Settings::default().long_ttl_ms
    }
}

impl App for Kv {
    type Backend = StoreBackend<Observed<Sessions<Store>>>;
    type Write = ClientWrite<api::Kv>;
    type Read = ClientRead<SimService>;
    type Status = (Caller, Responder<api::Kv>);

    const HAS_SESSIONS: bool = true;

    fn new_backend(&self, setup: &Setup, _: usize, _: &SimDisk, version_max: u16) -> Self::Backend {
        let store = Store::supporting(self.settings, version_max);
        let sessions = Sessions::new(store, SessionSettings::default());
        let machine = Observed::new(sessions, Sessions::state_hash);
        StoreBackend::new(machine, setup.tuning.history, setup.tuning.data)
    }

    fn state_hash(backend: &Self::Backend) -> u64 {
        backend.machine.current_hash()
    }

    fn wake(&mut self, client: usize, sim: &mut Sim<'_, Self>) {
        self.on_time(client, sim);
    }

    fn connected(
        &mut self,
        client: usize,
        link: LinkId,
        cluster: [u8; 16],
        sim: &mut Sim<'_, Self>,
    ) {
        self.drive(client, sim, |client, now| {
            client.connected(now, link, cluster);
        });
    }

    fn disconnected(&mut self, client: usize, link: LinkId, reason: &str, sim: &mut Sim<'_, Self>) {
        self.drive(client, sim, |client, now| {
            client.disconnected(now, link, reason);
        });
    }

    fn answered(&mut self, client: usize, link: LinkId, frame: Frame, sim: &mut Sim<'_, Self>) {
        for server in &mut self.servers {
            server.delivered(link, frame.request_id, sim);
        }
        self.drive(client, sim, |client, now| {
            client.answered(now, link, frame);
        });
    }

    fn applied(&mut self, now: Time, at: LogId, command: Option<&Bytes>, leader: Option<usize>) {
        self.applied.note(now, at, command, leader);
    }

    fn clock_changed(&mut self, now: Time, host: usize, clock: Clock) {
        self.clocks.note(now, host, clock);
    }

    fn accepted(&mut self, replica: &AppReplica<Self>, link: LinkId, sim: &mut Sim<'_, Self>) {
        let owner = self.owners.get(&link);
        let caller = owner.map_or_else(Caller::default, |&owner| self.clients[owner].caller());
        self.servers[host(replica)].accept(replica, link, caller);
        self.servers[host(replica)].flush(&mut self.seen, sim);
    }

    fn members_changed(
        &mut self,
        replica: &AppReplica<Self>,
        members: MemberAddresses,
        _: &mut Sim<'_, Self>,
    ) {
        self.servers[host(replica)].announce(replica, members);
    }

    fn on_request(
        &mut self,
        replica: &mut AppReplica<Self>,
        link: LinkId,
        frame: Frame,
    ) -> ClientRequest<Self> {
        self.servers[host(replica)].admit(replica, link, &frame)
    }

    fn select_writes(
        &mut self,
        replica: &mut AppReplica<Self>,
        batch: &mut Vec<(Bytes, Self::Write)>,
    ) {
        self.servers[host(replica)].select_writes(replica, batch);
    }

    fn run_job(&mut self, host: usize, sim: &mut Sim<'_, Self>) {
        self.servers[host].run_job(&mut self.seen, sim);
    }

    fn after_round(&mut self, replica: &mut AppReplica<Self>, sim: &mut Sim<'_, Self>) {
        self.servers[host(replica)].poll(replica, &mut self.seen, sim);
    }

    fn after_last_round(&mut self, replica: &mut AppReplica<Self>, sim: &mut Sim<'_, Self>) {
        self.servers[host(replica)].stop(replica, &mut self.seen, sim);
    }

    fn client_closed(&mut self, host: usize, link: LinkId) {
        self.servers[host].close(link);
    }

    fn node_stopped(&mut self, host: usize) {
        self.servers[host].reset();
    }

    fn written(
        &mut self,
        replica: &AppReplica<Self>,
        waiter: Self::Write,
        result: Result<(LogId, EntryReply), WriteFailure>,
        _: &mut Sim<'_, Self>,
    ) {
        if matches!(waiter, ClientWrite::Holding(..)) {
            self.seen.marks.hit(Mark::LongWrite);
        }
        waiter.done(header(replica), result);
    }

    fn read(
        &mut self,
        replica: &mut AppReplica<Self>,
        waiter: Self::Read,
        result: Result<(), NotApplied>,
        sim: &mut Sim<'_, Self>,
    ) {
        match result {
            Ok(()) => self.servers[host(replica)].read(replica, waiter, &mut self.seen, sim),
            Err(why) => waiter.fail(header(replica), why),
        }
    }

    fn report_status(
        &mut self,
        inspection: &Inspection<'_, Self::Backend, Self::Write, Self::Read>,
        (caller, responder): Self::Status,
        _: &mut Sim<'_, Self>,
    ) {
        let replica = inspection.replica;
        let mut node = status_of_node(inspection);
        self.servers[host(replica)].add_status(&mut node, replica, &caller);

        responder.send(header(replica), Ok(Reply::Status(Box::new(node))));
    }

    fn set_resting(&mut self, rest: bool) {
        self.resting = rest;
    }

    fn sends_newer_commands(&self) -> bool {
        self.clients.iter().any(Client::sends_newer_commands)
    }

    fn stop_newer_commands(&mut self) {
        for client in &mut self.clients {
            client.stop_newer_commands();
        }
    }

    fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    fn concurrent(&self) -> u64 {
        history::concurrent_on_a_key(&self.history)
    }

    fn open(&self) -> usize {
        self.open
    }

    fn watched_revisions(&self) -> u64 {
        let streams = self
            .clients
            .iter()
            .flat_map(|client| client.user().streams());
        streams.map(Stream::reached).sum()
    }

    fn recovered(&mut self, hosts: &[usize]) {
        for client in &mut self.clients {
            client.recovered(hosts);
        }
    }

    fn check_history(&mut self, stores: &[(Store, Archive)], marks: &mut Marks) -> HistoryResult {
        marks.add(&self.seen.marks);
        for _ in 0..self.unknown {
            marks.hit(Mark::Unknown);
        }
        let retries: u64 = self.clients.iter().map(Client::retries).sum();
        for _ in 0..retries {
            marks.hit(Mark::Retried);
        }
        let found: u64 = self.clients.iter().map(Client::found).sum();
        for _ in 0..found {
            marks.hit(Mark::MemberFound);
        }
        let newer: u64 = self.clients.iter().map(Client::newer).sum();
        for _ in 0..newer {
            marks.hit(Mark::NewerCommand);
        }

        match self.judge(stores, marks) {
            Ok(()) => HistoryResult::Good,
            Err(violation) => HistoryResult::Bad(violation),
        }
    }
}
