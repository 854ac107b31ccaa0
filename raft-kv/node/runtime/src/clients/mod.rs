//! Serves clients: commands, reads, and requests of operators.
//!
//! Each connection has two tasks, for any number of requests. One decodes and checks the requests,
//! and passes them to the node loop in batches. The other encodes and sends the responses. Each
//! request gets exactly one response, unless the connection ends before.
//!
//! Clients connect over the network (`socket`), or from the process of the node (`in_process`): the
//! HTTP server, and programs that run a node. Both kinds use the same `connection`.
//! A client that cannot reach a member asks this node to pass its connection on (`forwarding`).

mod admin;
pub(crate) mod admission;
mod announcements;
pub(crate) mod backup;
mod connection;
pub(crate) mod forwarding;
pub(crate) mod in_process;
pub(crate) mod membership_change;
pub(crate) mod metrics;
pub(crate) mod quota;
pub(crate) mod requests;
pub(crate) mod responder;
pub(crate) mod response;
pub(crate) mod socket;
pub mod testing;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use raft_node_budget::Budgets;
use raft_node_protocol::access::Caller;
use raft_node_protocol::{Header, Protocol, Readability};
use raft_node_replica::ticks::ticks_in;
use raft_node_replica::{Backend, Freshness};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::config::NodeConfig;
use crate::peers::Dialer;
use crate::port::security::was_closed;
use crate::scheduler::Scheduler;
use crate::service::{
    Access, Admit, Authentication, BackendOf, Polled, ProtocolOf, ReplicaOf, Service,
};
use crate::threads::disk_use::DiskUse;
use admission::Observed;
use announcements::Announcements;
use backup::Backups;
use metrics::Traffic;
use quota::Quota;
use requests::{LoopRequest, RequestQueue};
use response::header;

/// The pause between the attempts of a node to catch up after its start.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(100);

/// How long a stopped node waits until its last responses are sent.
const LAST_RESPONSES_MAX: Duration = Duration::from_millis(300);

/// Ends all connections of clients, also when it is dropped.
pub(crate) struct Closer {
    close: watch::Sender<bool>,
    connections: mpsc::Receiver<Infallible>,
}

impl Closer {
    /// Ends the connections, and waits until they have sent their last responses.
    pub(crate) async fn close(mut self) {
        let _ = self.close.send(true);
        // Nothing is ever sent on this channel. It closes when the last connection has ended.
        let _ = timeout(LAST_RESPONSES_MAX, self.connections.recv()).await;
    }
}

/// The state that all client connections share.
#[derive(Debug)]
pub(crate) struct Clients<S: Service> {
    pub(crate) scheduler: Scheduler,
    pub(crate) budgets: Arc<Budgets>,
    quota: Arc<Quota>,
    disk_use: DiskUse,
    /// A member that has been silent for longer does not count as reachable.
    pub(crate) unreachable_after_ticks: u64,
    /// Connects to other nodes. Set at the start, before the first request.
    pub(crate) dialer: OnceLock<Dialer>,
    /// Whether the addresses of members are `host:port`, and not those of a custom transport.
    uses_tcp: bool,
    backups: Arc<Backups>,
    /// Held while a command of an operator runs, so that only one runs at a time.
    operator: tokio::sync::Mutex<()>,
    observed: Mutex<Observed>,
    /// See [`Observed::has_caught_up`].
    has_caught_up: AtomicBool,
    /// See [`Self::may_lack_users`].
    may_lack_users: AtomicBool,
    /// Whether access was closed when the node last stopped.
    was_closed: bool,
    /// Whether it is closed in the newest rules.
    is_closed: AtomicBool,
    /// Whether the node showed its own state after the last round of its loop.
    readability: watch::Sender<Readability>,
    /// The rules after the last round of the node's loop. None before the first round.
    rules: watch::Sender<Option<S::Rules>>,
    announcements: Mutex<Announcements<S>>,
    pub(crate) traffic: Arc<Traffic>,
    closing: watch::Receiver<bool>,
    /// Each connection holds this sender. The receiver notices when the
    /// last one is dropped.
    _alive: mpsc::Sender<Infallible>,
}

impl<S: Service> Clients<S> {
    /// `backend` has the initial state. The version in force is never lower than its
    /// version, and clients may connect before the first round of the node loop.
    pub(crate) fn new(
        config: &NodeConfig,
        backend: &BackendOf<S>,
        connections_max: usize,
    ) -> (Self, Closer) {
        // Without TLS, and if access was open at the last stop, this node cannot miss any rights.
        let was_closed = was_closed(&config.data_dir);
        let has_caught_up = !config.authenticates() && !was_closed;

        let (close, closing) = watch::channel(false);
        let (alive, connections) = mpsc::channel(1);
        let budgets = Arc::new(Budgets::default());
        let clients = Self {
            scheduler: Scheduler::default(),
            quota: Arc::new(Quota::new(&budgets, connections_max)),
            budgets,
            disk_use: DiskUse::new(config.data_dir.clone()),
            unreachable_after_ticks: ticks_in(config.election_timeout * 2),
            dialer: OnceLock::new(),
            uses_tcp: config.transport.is_none(),
            backups: Arc::default(),
            operator: tokio::sync::Mutex::new(()),
            observed: Mutex::new(Observed {
                header: Header::default(),
                versions: backend.status().versions,
                leads: false,
                hears_leader: false,
                has_caught_up,
            }),
            has_caught_up: AtomicBool::new(has_caught_up),
            may_lack_users: AtomicBool::new(!has_caught_up && S::Rules::HAS_USERS),
            was_closed,
            is_closed: AtomicBool::new(false),
            readability: watch::Sender::new(Readability::CatchingUp),
            rules: watch::Sender::new(None),
            announcements: Mutex::default(),
            traffic: Arc::new(Traffic::new(ProtocolOf::<S>::KINDS)),
            closing,
            _alive: alive,
        };
        (clients, Closer { close, connections })
    }

    /// Tries until this node has applied everything that was committed.
    async fn catch_up(&self, inbox: &RequestQueue<S>) {
        while !self.has_caught_up.load(Ordering::Relaxed) {
            match admin::read(inbox, Freshness::LinearizableHere, |_| ()).await {
                Ok(()) => self.has_caught_up.store(true, Ordering::Relaxed),
                Err(_) => sleep(CATCH_UP_PAUSE).await,
            }
        }
    }

    /// Wakes the node loop when the service can continue its work. Without this, the work would
    /// wait for the next tick.
    async fn wake_loop(&self, inbox: &RequestQueue<S>) {
        loop {
            self.scheduler.woken().await;
            // An empty request starts a round.
            if inbox.send(LoopRequest::Wake).await.is_err() {
                return;
            }
        }
    }

    /// Never poisoned, because no code panics while it holds the lock.
    pub(crate) fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The newest rules that this node knows. None before the first round of the node loop.
    fn rules(&self) -> Option<S::Rules> {
        self.rules.borrow().clone()
    }

    /// Passes the rules to the connections. Logs whether access is open or closed.
    fn observe_rules(&self, rules: S::Rules, Access { version, is_closed }: Access) {
        self.rules.send_if_modified(|known| {
            if known.as_ref() == Some(&rules) {
                return false;
            }

            if self.is_closed.swap(is_closed, Ordering::Relaxed) != is_closed {
                let state = if is_closed { "enabled" } else { "disabled" };
                tracing::info!(version, "authentication is now {state}");
            }

            *known = Some(rules);
            true
        });
    }
}

/// What the node calls.
impl<S: Service> Clients<S> {
    /// Called by the node loop after each round, with the node's current state.
    pub(crate) fn observe(
        &self,
        replica: &ReplicaOf<S>,
        polled: Polled<S::Rules>,
        readability: Readability,
    ) {
        self.readability
            .send_if_modified(|known| std::mem::replace(known, readability) != readability);

        // If nobody has ever defined a user, there are no rights that a replay could miss.
        let has_no_users = S::Rules::HAS_USERS && !self.was_closed && polled.access.version == 0;
        let needs_no_leader = has_no_users && readability == Readability::Readable;
        let view = replica.view();
        let observed = Observed {
            header: header::<S>(&view, replica.backend()),
            versions: replica.format_versions(),
            leads: polled.leads,
            hears_leader: view.hears_leader,
            has_caught_up: needs_no_leader || self.has_caught_up.load(Ordering::Relaxed),
        };
        let before = std::mem::replace(&mut *self.observed(), observed);
        self.observe_rules(polled.rules, polled.access);

        let knew_leader = before.hears_leader && before.header.term == observed.header.term;
        if observed.hears_leader && !knew_leader {
            self.announce_leader();
        }
    }

    /// Whether only known users may do anything. Then connections need TLS. None if the node does
    /// not know it yet.
    pub(crate) fn is_closed(&self) -> Option<bool> {
        if !S::Rules::HAS_USERS {
            return Some(false);
        }

        let is_closed = self.is_closed.load(Ordering::Relaxed);
        // A snapshot may be from before the closing.
        let knows = is_closed || self.has_caught_up.load(Ordering::Relaxed);
        knows.then_some(is_closed)
    }

    /// Called by the node loop after [`observe`](Self::observe), if the replica has caught up.
    pub(crate) fn note_caught_up(&self) {
        self.may_lack_users.store(false, Ordering::Release);
    }

    /// Whether the rules may lack users, tokens and rights from before the start of this node. Then
    /// a client that they deny is told to try again. Ask this before you look at the rules.
    pub(crate) fn may_lack_users(&self) -> bool {
        self.may_lack_users.load(Ordering::Acquire)
    }

    /// Whether a client may send requests now: its user is known, and its token is valid.
    pub(crate) fn admits(&self, caller: &Caller) -> bool {
        match self.rules().map(|rules| rules.authenticate(caller)) {
            Some(Authentication::Known) => true,
            // This node may not know a new user yet.
            Some(Authentication::Unknown) => !self.has_caught_up.load(Ordering::Relaxed),
            Some(Authentication::Rejected) | None => false,
        }
    }

    /// Called once, when the node starts to accept connections. Ends when the node stops.
    pub(crate) async fn run(self: Arc<Self>, inbox: RequestQueue<S>) {
        let mut closing = self.closing.clone();
        let tasks = async { tokio::join!(self.catch_up(&inbox), self.wake_loop(&inbox)) };
        tokio::select! {
            _ = tasks => {}
            _ = closing.wait_for(|closing| *closing) => {}
        }
    }
}
