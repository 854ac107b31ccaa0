//! Simulates the key-value store with its clients. The store, the wire format, the service
//! and the client library are the production code.

mod alarms;
mod client;
mod command_coverage;
mod held_leases;
mod history_checker;
mod history_conversion;
mod history_files_checker;
mod load_balancer;
mod lock_checker;
mod lock_requests;
mod lock_user;
mod lock_watches;
mod oracle;
mod permissions;
mod server;
mod single_key_user;
mod trace_events;
mod transaction_user;
mod user;
mod watch_checker;
mod watch_user;

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_core::LogId;
use raft_kv_api::access::Caller;
use raft_kv_api::{self as api, MemberAddresses, Reply, TTL_MS_MIN};
use raft_kv_client::raw::machine::{RequestOutcome, Submission};
use raft_kv_files::StoreBackend;
use raft_kv_files::history::Archive;
use raft_kv_state::{Settings, Store};
use raft_log_sim::SimDisk;
use raft_net_tcp::{Frame, Hello};
use raft_node_machine::{EntryReply, SessionSettings, Sessions};
use raft_node_replica::{NotApplied, WriteFailure};
use raft_node_runtime::{ReadWaiter, Responder, StatusInputs, WriteWaiter, status_of_node};

use crate::app::{App, AppReplica, ClientRequest, HistoryResult, SimContext, TestWriteSender};
use crate::clock::{Clock, ClockHistory};
use crate::coverage::{Mark, Marks};
use crate::event_queue::Time;
use crate::faults::Fault;
use crate::invariants::Violation;
use crate::network::LinkId;
use crate::node::recording_machine::RecordingMachine;
use crate::random::{Purpose, rng_stream};
use crate::run::{Report, run};
use crate::setup::Setup;
use client::Client;
use history_checker::HistoryChecker;
use lock_checker::LockChecker;
use oracle::{AppliedLog, Oracle};
use server::{Observations, Server, SimService, header, host};
use user::User;
use watch_user::WatchRecord;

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
    pub(crate) ask: Submission,
    pub(crate) invoked: Time,
    pub(crate) ended: Option<(Time, RequestOutcome)>,
}

/// The key-value store, its clients, and their history.
pub(crate) struct Kv {
    clients: Vec<Client>,
    history: Vec<Operation>,
    /// The operation of each write, by session and number.
    operations_by_write: BTreeMap<(u64, u64), usize>,
    applied: AppliedLog,
    settings: Settings,
    /// Whether a node may lack history that nobody has compacted.
    may_lack_history: bool,
    clocks: ClockHistory,
    /// The service of each node.
    servers: Vec<Server>,
    observations: Observations,
    /// The client of each connection.
    clients_by_link: BTreeMap<LinkId, usize>,
    acknowledged: u64,
    open: usize,
    are_clients_paused: bool,
    unknown_outcomes: u64,
}

impl Kv {
    pub(crate) fn new(setup: &Setup) -> Self {
        Self {
            clients: (0..setup.clients())
                .map(|number| Client::new(setup, number))
                .collect(),
            history: Vec::new(),
            operations_by_write: BTreeMap::new(),
            applied: AppliedLog::default(),
            settings: Settings {
                history_revisions_max: setup.coordination.history_revisions_max,
                long_ttl_ms: long_ttl_ms(setup),
                ..Settings::default()
            },
            // With several nodes, the members that have the history may be out of reach for too
            // long.
            may_lack_history: setup.hosts() > 1 || setup.may_lose_history(),
            clocks: ClockHistory::new(setup.hosts()),
            servers: (0..setup.hosts())
                .map(|host| Server::new(setup.seed, host))
                .collect(),
            observations: Observations::default(),
            clients_by_link: BTreeMap::new(),
            acknowledged: 0,
            open: 0,
            are_clients_paused: false,
            unknown_outcomes: 0,
        }
    }

    /// Passes an event to a client, then carries out the outputs of its request machine.
    fn with_client(
        &mut self,
        number: usize,
        sim: &mut SimContext<'_, Self>,
        act: impl FnOnce(&mut Client, Time),
    ) {
        let Some(client) = self.clients.get_mut(number) else {
            return;
        };
        act(client, sim.now);
        self.handle_client_outputs(number, sim);
    }

    /// Compares what the clients saw and what the nodes have stored with the expected history.
    fn check_against_oracle(
        &self,
        stores: &[(Store, Archive)],
        marks: &mut Marks,
    ) -> Result<(), Violation> {
        let oracle = Oracle::of(&self.applied, &self.settings, self.may_lack_history, marks)?;

        for shown in &self.observations.disclosures {
            shown.check(oracle.access(shown.applied))?;
        }

        let history_checker = HistoryChecker {
            operations: &self.history,
            operations_by_write: &self.operations_by_write,
        };
        history_checker.check(&oracle, marks)?;

        let locker = |client| match Client::user(client) {
            User::Lock(user) => Some(&**user),
            _ => None,
        };
        let lockers: Vec<_> = self.clients.iter().filter_map(locker).collect();
        let lock_checker = LockChecker {
            leases: lockers.iter().flat_map(|locker| locker.leases()).collect(),
            lockers,
            operations: &self.history,
            clocks: &self.clocks,
        };
        lock_checker.check(&oracle, marks)?;

        for client in &self.clients {
            let rejections = &self.observations.unauthenticated;
            let was_revoked = watch_checker::was_revoked(&client.caller(), rejections, &oracle)?;
            for stream in client.user().streams() {
                watch_checker::check_watch(
                    stream,
                    client.is_stranded(),
                    was_revoked,
                    &oracle,
                    marks,
                )?;
            }
        }

        for store in stores {
            history_files_checker::check(store, &oracle, marks)?;
        }
        Ok(())
    }
}

/// The lowest time to live of leases that keep their remaining time when the leader changes. In
/// half of the runs, that is all of them.
fn long_ttl_ms(setup: &Setup) -> u64 {
    let mut rng = rng_stream(setup.seed, Purpose::Coordination, 1 << 18);
    if rng.bool() {
        TTL_MS_MIN
    } else {
        Settings::default().long_ttl_ms
    }
}

impl App for Kv {
    type Backend = StoreBackend<RecordingMachine<Sessions<Store>>>;
    type Write = WriteWaiter<api::Kv>;
    type Read = ReadWaiter<SimService>;
    type Status = (Caller, Responder<api::Kv>);

    const HAS_SESSIONS: bool = true;

    fn new_backend(&self, setup: &Setup, _: usize, _: &SimDisk, version_max: u16) -> Self::Backend {
        let store = Store::with_version_max(self.settings, version_max);
        let sessions = Sessions::new(store, SessionSettings::default());
        let machine = RecordingMachine::new(sessions, Sessions::state_hash);
        let mut backend = StoreBackend::new(machine, setup.tuning.history, setup.tuning.data);
        // Only the store is upgraded in a simulation, so it also stands in for an application.
        backend.compacts_after_upgrade = setup.faults.has(Fault::Upgrade) && setup.seed % 2 == 1;
        backend
    }

    fn state_hash(backend: &Self::Backend) -> u64 {
        backend.machine.current_hash()
    }

    fn wake_client(&mut self, client: usize, sim: &mut SimContext<'_, Self>) {
        self.on_client_timer(client, sim);
    }

    fn on_connected(
        &mut self,
        client: usize,
        link: LinkId,
        hello: &Hello,
        sim: &mut SimContext<'_, Self>,
    ) {
        self.with_client(client, sim, |client, now| {
            client.connected(now, link, hello);
        });
    }

    fn on_disconnected(
        &mut self,
        client: usize,
        link: LinkId,
        reason: &str,
        sim: &mut SimContext<'_, Self>,
    ) {
        self.with_client(client, sim, |client, now| {
            client.disconnected(now, link, reason);
        });
    }

    fn on_response(
        &mut self,
        client: usize,
        link: LinkId,
        frame: Frame,
        sim: &mut SimContext<'_, Self>,
    ) {
        for server in &mut self.servers {
            server.delivered(link, frame.request_id, sim);
        }
        self.with_client(client, sim, |client, now| {
            client.on_response(now, link, frame);
        });
    }

    fn on_entry_applied(&mut self, now: Time, at: LogId, command: Option<&Bytes>) {
        self.applied.record(now, at, command);
    }

    fn clock_changed(&mut self, now: Time, host: usize, clock: Clock) {
        self.clocks.record_change(now, host, clock);
    }

    fn on_client_accepted(
        &mut self,
        replica: &AppReplica<Self>,
        link: LinkId,
        sim: &mut SimContext<'_, Self>,
    ) {
        let owner = self.clients_by_link.get(&link);
        let caller = owner.map_or_else(Caller::default, |&owner| self.clients[owner].caller());
        self.servers[host(replica)].accept(replica, link, caller);
        self.servers[host(replica)].flush(&mut self.observations, sim);
    }

    fn members_changed(
        &mut self,
        replica: &AppReplica<Self>,
        members: MemberAddresses,
        _: &mut SimContext<'_, Self>,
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

    fn run_job(&mut self, host: usize, sim: &mut SimContext<'_, Self>) {
        self.servers[host].run_job(&mut self.observations, sim);
    }

    fn after_round(&mut self, replica: &mut AppReplica<Self>, sim: &mut SimContext<'_, Self>) {
        self.servers[host(replica)].poll(replica, &mut self.observations, sim);
    }

    fn after_last_round(&mut self, replica: &mut AppReplica<Self>, sim: &mut SimContext<'_, Self>) {
        self.servers[host(replica)].stop(replica, &mut self.observations, sim);
    }

    fn client_closed(&mut self, host: usize, link: LinkId) {
        self.servers[host].close(link);
    }

    fn node_stopped(&mut self, host: usize) {
        self.servers[host].reset();
    }

    fn write_without_effect(payload: Bytes) -> Bytes {
        let put = api::Put::new("unused", payload);
        api::wire::encode_command(&api::Command {
            operation: Some(api::Operation::Put(put, Vec::new())),
            ..api::Command::without_effect()
        })
    }

    fn test_write_waiter(sender: TestWriteSender) -> Option<Self::Write> {
        Some(WriteWaiter::Internal(sender))
    }

    fn on_write_result(
        &mut self,
        replica: &AppReplica<Self>,
        waiter: Self::Write,
        result: Result<(LogId, EntryReply), WriteFailure>,
        _: &mut SimContext<'_, Self>,
    ) {
        if matches!(waiter, WriteWaiter::WithPermit(..)) {
            self.observations.marks.hit(Mark::LongWrite);
        }
        waiter.complete(header(replica), result);
    }

    fn on_read_result(
        &mut self,
        replica: &mut AppReplica<Self>,
        waiter: Self::Read,
        result: Result<(), NotApplied>,
        sim: &mut SimContext<'_, Self>,
    ) {
        match result {
            Ok(()) => {
                self.servers[host(replica)].read(replica, waiter, &mut self.observations, sim);
            }
            Err(why) => waiter.fail(header(replica), why),
        }
    }

    fn report_status(
        &mut self,
        inspection: &StatusInputs<'_, Self::Backend, Self::Write, Self::Read>,
        (caller, responder): Self::Status,
        _: &mut SimContext<'_, Self>,
    ) {
        let replica = inspection.replica;
        let mut node = status_of_node(inspection);
        self.servers[host(replica)].add_status(&mut node, replica, &caller);

        responder.send(header(replica), Ok(Reply::Status(Box::new(node))));
    }

    fn set_clients_paused(&mut self, is_paused: bool) {
        self.are_clients_paused = is_paused;
    }

    fn sends_newer_commands(&self) -> bool {
        self.clients.iter().any(Client::sends_newer_commands)
    }

    fn stop_newer_commands(&mut self) {
        for client in &mut self.clients {
            client.stop_newer_commands();
        }
    }

    fn acknowledged_count(&self) -> u64 {
        self.acknowledged
    }

    fn concurrent_count(&self) -> u64 {
        history_conversion::concurrent_on_a_key(&self.history)
    }

    fn open_operation_count(&self) -> usize {
        self.open
    }

    fn watched_revisions(&self) -> u64 {
        let streams = self
            .clients
            .iter()
            .flat_map(|client| client.user().streams());
        streams.map(WatchRecord::next_revision).sum()
    }

    fn on_cluster_recovered(&mut self, hosts: &[usize]) {
        for client in &mut self.clients {
            client.recovered(hosts);
        }
    }

    fn check_history(&mut self, stores: &[(Store, Archive)], marks: &mut Marks) -> HistoryResult {
        marks.add(&self.observations.marks);
        for _ in 0..self.unknown_outcomes {
            marks.hit(Mark::Unknown);
        }
        let retries: u64 = self.clients.iter().map(Client::retries).sum();
        for _ in 0..retries {
            marks.hit(Mark::Retried);
        }
        let found: u64 = self
            .clients
            .iter()
            .map(Client::discovered_connections)
            .sum();
        for _ in 0..found {
            marks.hit(Mark::MemberFound);
        }
        let newer: u64 = self
            .clients
            .iter()
            .map(Client::newer_commands_executed)
            .sum();
        for _ in 0..newer {
            marks.hit(Mark::NewerCommand);
        }

        match self.check_against_oracle(stores, marks) {
            Ok(()) => HistoryResult::Passed,
            Err(violation) => HistoryResult::Violated(violation),
        }
    }
}
