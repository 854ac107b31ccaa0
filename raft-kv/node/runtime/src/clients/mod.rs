//! Serves client connections: commands, reads and admin requests.
//!
//! Each connection has two tasks, for any number of requests. One decodes and checks the requests,
//! and passes them to the node loop in batches. The other encodes and sends the responses. Each
//! request gets exactly one response, unless the connection ends before.
//!
//! Clients connect over the network (`socket`), or from the node's process (`in_process`): the HTTP
//! server, and the application that embeds the node. Both kinds use the same `connection`. A client
//! that cannot reach a member asks this node to forward its connection (`forwarding`).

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

/// The delay between a node's attempts to catch up with the leader after its start.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(100);

/// How long a stopping node waits for its connections to send their last responses.
const LAST_RESPONSES_MAX: Duration = Duration::from_millis(300);

/// Closes all client connections, either explicitly or when it is dropped.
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
    /// The number of ticks without a message after which a member counts as unreachable.
    pub(crate) unreachable_after_ticks: u64,
    /// Connects to other nodes. Set at the start, before the first request.
    pub(crate) dialer: OnceLock<Dialer>,
    /// Whether the addresses of members are `host:port`, and not those of a custom transport.
    uses_tcp: bool,
    backups: Arc<Backups>,
    /// Serializes admin commands: each command holds this lock while it runs.
    operator: tokio::sync::Mutex<()>,
    observed: Mutex<Observed>,
    /// Whether the node has caught up since its start. See [`ObservedState::has_caught_up`].
    has_caught_up: AtomicBool,
    /// Whether the access rules may still be incomplete. See [`Self::may_lack_users`].
    may_lack_users: AtomicBool,
    /// Whether authentication was enabled when the node last stopped.
    was_closed: bool,
    /// Whether authentication is enabled in the newest access rules.
    is_closed: AtomicBool,
    /// Whether the node can serve stale reads, as of the last round of the node loop.
    readability: watch::Sender<Readability>,
    /// The access rules as of the last round of the node loop. `None` before the first round.
    rules: watch::Sender<Option<S::Rules>>,
    announcements: Mutex<Announcements<S>>,
    pub(crate) traffic: Arc<Traffic>,
    closing: watch::Receiver<bool>,
    /// Keeps the channel of [`ConnectionCloser`] open while any connection holds this shared state.
    _alive: mpsc::Sender<Infallible>,
}

impl<S: Service> Clients<S> {
    /// Creates the shared state. `backend` provides the initial format versions, because clients
    /// may connect before the first round of the node loop. The versions in force are never lower.
    pub(crate) fn new(
        config: &NodeConfig,
        backend: &BackendOf<S>,
        connections_max: usize,
    ) -> (Self, Closer) {
        // Without TLS, and with authentication disabled at the last stop, no permissions apply.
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

    /// Retries a linearizable read until this node has applied every committed entry.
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

    /// Locks the observed state. The lock is never poisoned, because no holder panics.
    pub(crate) fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the newest access rules. `None` before the first round of the node loop.
    fn rules(&self) -> Option<S::Rules> {
        self.rules.borrow().clone()
    }

    /// Publishes the access rules to the connections, and logs when authentication is enabled or
    /// disabled.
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

/// Methods for the node loop and the port.
impl<S: Service> Clients<S> {
    /// Publishes the node's state to the connections. The node loop calls this after each round.
    pub(crate) fn observe(
        &self,
        replica: &ReplicaOf<S>,
        polled: Polled<S::Rules>,
        readability: Readability,
    ) {
        self.readability
            .send_if_modified(|known| std::mem::replace(known, readability) != readability);

        // If no user was ever defined, a replay of the log cannot miss any permissions.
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

    /// Whether authentication is enabled, in which case connections need TLS. `None` if the node
    /// does not know yet.
    pub(crate) fn is_closed(&self) -> Option<bool> {
        if !S::Rules::HAS_USERS {
            return Some(false);
        }

        let is_closed = self.is_closed.load(Ordering::Relaxed);
        // The node's snapshot may be older than the entry that enabled authentication.
        let knows = is_closed || self.has_caught_up.load(Ordering::Relaxed);
        knows.then_some(is_closed)
    }

    /// Records that the access rules are complete. The node loop calls this after
    /// [`publish_state`](Self::publish_state), once the replica has caught up.
    pub(crate) fn note_caught_up(&self) {
        self.may_lack_users.store(false, Ordering::Release);
    }

    /// Whether the access rules may lack users, tokens and permissions from before this node's
    /// start. If so, a denied client is told to retry. Call this before reading the rules.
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

    /// Runs the background tasks for clients until the node stops. Called once, when the node
    /// starts to accept connections.
    pub(crate) async fn run(self: Arc<Self>, inbox: RequestQueue<S>) {
        let mut closing = self.closing.clone();
        let tasks = async { tokio::join!(self.catch_up(&inbox), self.wake_loop(&inbox)) };
        tokio::select! {
            _ = tasks => {}
            _ = closing.wait_for(|closing| *closing) => {}
        }
    }
}
