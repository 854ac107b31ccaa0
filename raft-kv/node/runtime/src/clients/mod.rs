//! Serves clients: commands, reads, and requests of operators.
//!
//! Each connection has two tasks, for any number of requests. One decodes and checks the requests,
//! and passes them to the node loop in batches. The other encodes and sends the responses. Each
//! request gets exactly one response, unless the connection ends before.
//!
//! Clients connect over the network (`socket`), or from the process of the node (`in_process`): the
//! etcd API, the status page, and programs that run a node. Both kinds use the same `connection`.
//!
//! All nodes use this code. The key-value store also answers queries, leases and watches. Other
//! state machines refuse those (`MachineKind`).

#[cfg(test)]
mod access_tests;
mod admin;
pub(crate) mod admission;
mod backup;
mod connection;
mod data_limit;
mod fair_queue;
mod in_process;
mod long_reads;
mod long_writes;
mod membership_change;
pub(crate) mod metrics;
mod quota;
pub(crate) mod reads;
pub(crate) mod requests;
pub(crate) mod response;
mod socket;
#[cfg(test)]
mod tests;
mod value_reads;
mod watch_streams;
pub(crate) mod watchers;

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::disk_use::DiskUse;
use super::network::client_connections_max;
use super::peers::Dialer;
use super::replica::Freshness;
use super::security::was_closed;
use super::status::{Inspection, access_state};
use super::ticks::{TICK, ticks_in};
use super::{NodeConfig, NodeMachine, StateMachine, status};
use crate::access::{Caller, Rules, may_monitor};
use crate::api::{Header, MemberAddresses, Readability, Reply, Request, RequestError};
use crate::store::{CLOCK_STEP_MS, Store};
pub(super) use admin::authorize_admin;
use admission::{Admission, MachineKind, Observed};
use backup::Backups;
pub(super) use in_process::LocalClients;
use long_reads::LongReads;
pub(super) use long_writes::LongWrites;
pub(super) use membership_change::MemberCommand;
use metrics::{StoreMetrics, Traffic};
use quota::Quota;
pub(super) use requests::{ClientRead, ClientWrite};
use requests::{Context, PendingRead, RequestQueue, StatusRequest};
pub(super) use socket::serve;
use value_reads::{ValueRead, ValueReads};
use watch_streams::WatchStreams;

// When the store decides whether a lease has expired, it allows for a clock that is late by one
// tick.
const _: () = assert!(TICK.as_millis() <= CLOCK_STEP_MS as u128);

/// The pause between the attempts of a node to catch up after its start.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(100);

/// The state that all client connections share.
#[derive(Debug)]
pub(crate) struct Service {
    pub(super) machine: MachineKind,
    /// The limit on the data while this node leads; 0 for none.
    pub(super) state_max: u64,
    quota: Arc<Quota>,
    disk_use: DiskUse,
    /// A member that has been silent for longer does not count as reachable.
    pub(super) unreachable_after_ticks: u64,
    /// Connects to other nodes. Set at the start, before the first request.
    pub(super) dialer: OnceLock<Dialer>,
    backups: Arc<Backups>,
    /// Held while a command of an operator runs, so that only one runs at a time.
    operator: tokio::sync::Mutex<()>,
    observed: Mutex<Observed>,
    /// See [`Observed::has_caught_up`].
    has_caught_up: AtomicBool,
    /// See [`Service::may_lack_users`].
    may_lack_users: AtomicBool,
    /// Whether access was closed when the node last stopped.
    was_closed: bool,
    /// Whether the node showed its own state after the last round of its loop.
    readability: watch::Sender<Readability>,
    /// The rules after the last round of the node's loop. None before the first round.
    rules: watch::Sender<Option<Arc<Rules>>>,
    watch_streams: WatchStreams,
    long_reads: LongReads,
    value_reads: ValueReads,
    traffic: Arc<Traffic>,
    closing: watch::Receiver<bool>,
    /// Each connection holds the service, and with it this sender. The receiver notices when the
    /// last one is dropped.
    _alive: mpsc::Sender<Infallible>,
}

impl Service {
    /// `machine` is the initial state machine. The version in force is never lower than its
    /// version, and clients may connect before the first round of the node loop.
    pub(super) fn new(
        config: &NodeConfig,
        unreachable_after: Duration,
        machine: &impl StateMachine,
        closing: watch::Receiver<bool>,
        alive: mpsc::Sender<Infallible>,
    ) -> Self {
        // Without TLS, and if access was open at the last stop, this node cannot miss any rights.
        let was_closed = was_closed(&config.data_dir);
        let has_caught_up = config.tls_dir.is_none() && !was_closed;
        Self {
            machine: MachineKind::of(machine),
            state_max: config.state_max,
            quota: Arc::new(Quota::new(client_connections_max(config))),
            disk_use: DiskUse::new(config.data_dir.clone()),
            unreachable_after_ticks: ticks_in(unreachable_after),
            dialer: OnceLock::new(),
            backups: Arc::default(),
            operator: tokio::sync::Mutex::new(()),
            observed: Mutex::new(Observed {
                header: Header::default(),
                cluster_version: machine.version(),
                leads: false,
                hears_leader: false,
                has_caught_up,
            }),
            has_caught_up: AtomicBool::new(has_caught_up),
            may_lack_users: AtomicBool::new(!has_caught_up && MachineKind::of(machine).is_store()),
            was_closed,
            readability: watch::Sender::new(Readability::CatchingUp),
            rules: watch::Sender::new(None),
            watch_streams: WatchStreams::new(config.watch_progress_notify_interval),
            long_reads: LongReads::default(),
            value_reads: ValueReads::default(),
            traffic: Arc::default(),
            closing,
            _alive: alive,
        }
    }

    /// Tries until this node has applied everything that was committed.
    async fn catch_up(&self, inbox: &RequestQueue) {
        while !self.has_caught_up.load(Ordering::Relaxed) {
            match admin::read(inbox, Freshness::LinearizableHere, |_| ()).await {
                Ok(()) => self.has_caught_up.store(true, Ordering::Relaxed),
                Err(_) => sleep(CATCH_UP_PAUSE).await,
            }
        }
    }

    /// Wakes the node loop when it can send more changes to watchers, or have more long reads
    /// answered. Without this, they would wait for the next tick.
    async fn wake_loop(&self, inbox: &RequestQueue) {
        loop {
            tokio::select! {
                () = self.watch_streams.has_capacity() => {}
                () = self.long_reads.ready() => {}
            }
            // An empty request starts a round.
            if inbox.send(requests::LoopRequest::Wake).await.is_err() {
                return;
            }
        }
    }

    /// Never poisoned, because no code panics while it holds the lock.
    fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a client may learn the addresses of the members, as in the status.
    fn may_know_members(&self, caller: Option<&Caller>) -> bool {
        let rules = self.rules.borrow().clone().unwrap_or_default();
        let observed = *self.observed();
        caller.is_some_and(|caller| {
            let admission = Admission {
                caller,
                rules: &rules,
                observed,
                machine: self.machine,
            };
            admission.authorize(&Request::Status).is_ok()
        })
    }

    /// Passes the rules to the connections. Logs whether access is open or closed.
    fn observe_rules(&self, store: Option<&Store>) {
        self.rules.send_if_modified(|known| {
            let rules = match (store.map(Store::rules), &*known) {
                // The rules are replaced as a whole, so the same pointer means no change.
                (Some(now), Some(before)) if Arc::ptr_eq(now, before) => return false,
                (Some(now), _) => now.clone(),
                (None, Some(_)) => return false,
                // Other state machines have no users.
                (None, None) => Arc::new(Rules::only_admin()),
            };
            let was_closed = known.as_ref().is_some_and(|before| before.is_closed());
            if store.is_some() && rules.is_closed() != was_closed {
                let version = rules.version();
                let state = access_state(&rules);
                tracing::info!(version, "access is {state} now");
            }
            *known = Some(rules);
            true
        });
    }
}

/// What the node calls.
impl Service {
    /// Called by the node loop after each round, before [`observe`](Self::observe).
    pub(super) fn set_readability(&self, now: Readability) {
        self.readability
            .send_if_modified(|known| std::mem::replace(known, now) != now);
    }

    /// Called by the node loop after each round, with the node's current state. Returns whether it
    /// should be called again soon, even if nothing happens.
    pub(super) fn observe(&self, context: &Context<'_, NodeMachine>) -> bool {
        let store = context.machine.store();
        let header = status::header(&context.view, context.machine.store());
        let readability = *self.readability.borrow();

        // If nobody has ever defined a user, there are no rights that a replay could miss.
        let has_no_users = !self.was_closed && store.is_some_and(|it| it.rules().version() == 0);
        let needs_no_leader = has_no_users && readability == Readability::Readable;
        *self.observed() = Observed {
            header,
            cluster_version: context.machine.version(),
            leads: store.is_some_and(Store::leads),
            hears_leader: context.view.hears_leader,
            has_caught_up: needs_no_leader || self.has_caught_up.load(Ordering::Relaxed),
        };
        self.observe_rules(store);
        let Some(store) = store else { return false };
        self.long_reads.begin(store, context.archive, context.view);
        // This node may not know yet who was removed. Clients continue their watches elsewhere.
        let may_miss_rights = store.rules().is_closed() && !context.view.hears_leader;
        if may_miss_rights || readability == Readability::Removed {
            self.watch_streams.end_all(header);
        }
        self.watch_streams.notify(store, context.archive, header)
    }

    /// Answers a read from the current state, or has it answered by a thread. `has_time` tells
    /// whether the round may still work for clients. Returns the read if it has to wait until
    /// another command is applied. That is the renewal of a long lease, because the state must
    /// first record the full time.
    #[must_use]
    pub(super) fn answer_read(
        &self,
        read: ClientRead,
        context: &mut Context<'_, NodeMachine>,
        has_time: impl FnOnce() -> bool,
    ) -> Option<ClientRead> {
        match (read, context.machine.store()) {
            (ClientRead::Client(pending), Some(store))
                if pending.request.is_long(store, has_time) =>
            {
                self.long_reads.add(pending);
            }
            (ClientRead::Client(pending), _) => {
                let view = &context.view;
                let machine = &mut *context.machine;
                let (body, evicted) = pending.read(view.term, machine.store_mut(), context.archive);
                let header = status::header(view, machine.store());
                match body {
                    // Only the renewal of a long lease is busy here. It is tried again after the
                    // next entry.
                    Err(RequestError::Busy) => return Some(ClientRead::Client(pending)),
                    Ok(Reply::Query(reply)) if !evicted.is_empty() => {
                        self.value_reads.add(ValueRead {
                            pending,
                            header,
                            reply,
                            evicted,
                        });
                    }
                    // The missing values may decide which branch is executed, so the thread starts
                    // again.
                    Ok(Reply::Transaction(_)) if !evicted.is_empty() => {
                        self.long_reads.add(pending);
                    }
                    body => pending.responder.send(header, body),
                }
            }
            (read, _) => read.done(context, Ok(())),
        }
        None
    }

    /// Answers requests for the status.
    pub(super) fn report_status(
        &self,
        request: StatusRequest,
        inspection: &Inspection<'_, NodeMachine, ClientWrite, ClientRead>,
    ) {
        let machine = inspection.replica.machine();
        let store = machine.store();
        let disk_bytes = request.disk_bytes;
        let (header, mut node) =
            status::of_machine(inspection, machine, store, disk_bytes, self.state_max);
        let has_caught_up = self.observed().has_caught_up;
        // With a hash of the whole state, a user could check a guess of a secret value.
        let is_secret = |store: &Store| store.rules().is_closed() || !has_caught_up;
        let is_secret = store.is_some_and(is_secret);
        let is_admin = store.is_some_and(|store| store.rules().is_admin(&request.user));
        if is_secret && !is_admin {
            node.hashes.clear();
        }
        if is_secret && !is_admin && !may_monitor(&request.user) {
            node.hide_sizes();
        }
        for responder in request.responders {
            responder.send(header, Ok(Reply::Status(Box::new(node.clone()))));
        }
    }

    /// Sends the addresses of the members to the clients. Called after a membership change is
    /// committed.
    pub(super) fn announce_members(&self, members: MemberAddresses) {
        let header = self.observed().header;
        let may_know = |caller: Option<&Caller>| self.may_know_members(caller);
        self.watch_streams
            .announce_members(header, members, may_know);
    }

    /// Ends all watches. Called once, when the node starts to shut down. Open requests are still
    /// answered.
    pub(super) fn stop(&self, context: &Context<'_, NodeMachine>) {
        self.watch_streams
            .stop(status::header(&context.view, context.machine.store()));
    }

    /// Refuses the long reads that are left. Called after the last round.
    pub(super) fn end(&self, context: &mut Context<'_, NodeMachine>) {
        let view = context.view;
        if let Some(store) = context.machine.store_mut() {
            self.long_reads.stop(store, view);
        }
    }

    /// Whether only known users may do anything. Then connections need TLS. None if the node does
    /// not know it yet.
    pub(super) fn is_closed(&self, machine: &NodeMachine) -> Option<bool> {
        let Some(store) = machine.store() else {
            return Some(false);
        };
        let is_closed = store.rules().is_closed();
        // A snapshot may be from before the closing.
        let knows = is_closed || self.has_caught_up.load(Ordering::Relaxed);
        knows.then_some(is_closed)
    }

    /// Called by the node loop after [`observe`](Self::observe), if the replica has caught up.
    pub(super) fn note_caught_up(&self) {
        self.may_lack_users.store(false, Ordering::Release);
    }

    /// Whether the rules may lack users, tokens and rights from before the start of this node. Then
    /// a client that they deny is told to try again. Ask this before you look at the rules.
    pub(super) fn may_lack_users(&self) -> bool {
        self.may_lack_users.load(Ordering::Acquire)
    }

    /// Whether a client may send requests now: its user is known, and its token is valid.
    pub(super) fn admits(&self, caller: &Caller) -> bool {
        let rules = self.rules.borrow().clone();
        rules.is_some_and(|rules| {
            if self.has_caught_up.load(Ordering::Relaxed) {
                rules.knows(caller)
            } else {
                // This node may not know a new user yet.
                rules.admit(caller).is_ok()
            }
        })
    }

    /// The highest percentage of its share of the data that any user has used. Visits all users.
    pub(super) fn share_percent(&self, machine: &NodeMachine) -> u64 {
        let store = machine.store();
        store.map_or(0, |store| store.share_percent_max(self.state_max))
    }

    /// Metrics of the state machine and the clients.
    pub(super) fn metrics(&self, machine: &NodeMachine, share_percent: u64) -> StoreMetrics {
        let store = machine.store();
        StoreMetrics {
            revision: store.map_or(0, Store::revision),
            keys: store.map_or(0, Store::key_count),
            state_bytes: store.map_or(0, |store| store.used_bytes(self.state_max)),
            state_max: self.state_max,
            share_percent,
            leases: store.map_or(0, Store::lease_count),
            sessions: machine.session_count(),
            watches: self.watch_streams.count(),
            traffic: self.traffic.metrics(),
        }
    }

    /// Called once, when the node starts to accept connections. Ends when the node stops.
    pub(super) async fn run(self: Arc<Self>, inbox: RequestQueue) {
        let mut closing = self.closing.clone();
        let tasks = async { tokio::join!(self.catch_up(&inbox), self.wake_loop(&inbox)) };
        tokio::select! {
            _ = tasks => {}
            _ = closing.wait_for(|closing| *closing) => {}
        }
    }
}
