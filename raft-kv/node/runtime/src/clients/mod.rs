//! Serves client connections: commands, reads and admin requests.
//!
//! Each connection has two tasks, for any number of requests. One decodes and checks the requests,
//! and passes them to the node loop in batches. The other encodes and sends the responses. Each
//! request gets exactly one response, unless the connection ends before.
//!
//! Clients connect over the network (`socket`), or from the node's process (`in_process`): the HTTP
//! server, and the application that embeds the node. Both kinds use the same `connection`. A client
//! that cannot reach a member asks this node to forward its connection (`forwarding`). All
//! clients for whom this node acts share one connection to each member (`carriers`).

mod admin;
pub(crate) mod admission;
pub(crate) mod backup;
mod carriers;
mod connection;
pub(crate) mod forwarding;
pub(crate) mod in_process;
mod member_announcements;
pub(crate) mod metrics;
pub(crate) mod node_loop_requests;
pub(crate) mod quota;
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

use raft_node_protocol::access::Caller;
use raft_node_protocol::budget::Budgets;
use raft_node_protocol::connection_limit::ConnectionLimit;
use raft_node_protocol::{Availability, Header, Protocol};
use raft_node_replica::{Backend, Freshness};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::config::NodeConfig;
use crate::peers::Dialer;
use crate::port::security::was_auth_enabled_at_stop;
use crate::scheduler::Scheduler;
use crate::service::{
    AccessControlState, Admit, Authentication, BackendOf, PollOutcome, ProtocolOf, ReplicaOf,
    Service,
};
use crate::threads::disk_use::DiskUse;
use admission::ObservedState;
use backup::Backups;
use carriers::Carriers;
use member_announcements::Announcements;
use metrics::ClientTraffic;
use node_loop_requests::{LoopRequest, RequestQueue};
use quota::NodeQuota;
use response::response_header;

/// The delay between a node's attempts to catch up with the leader after its start.
const CATCH_UP_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long a stopping node waits for its connections to send their last responses.
const LAST_RESPONSES_TIMEOUT: Duration = Duration::from_millis(300);

/// Closes all client connections, either explicitly or when it is dropped.
pub(crate) struct ConnectionCloser {
    close: watch::Sender<bool>,
    connections_ended: mpsc::Receiver<Infallible>,
}

impl ConnectionCloser {
    /// Ends the connections, and waits until they have sent their last responses.
    pub(crate) async fn close(mut self) {
        let _ = self.close.send(true);
        // Nothing is ever sent on this channel. It closes when the last connection has ended.
        let _ = timeout(LAST_RESPONSES_TIMEOUT, self.connections_ended.recv()).await;
    }
}

/// The state that all client connections share.
#[derive(Debug)]
pub(crate) struct Clients<S: Service> {
    pub(crate) scheduler: Scheduler,
    pub(crate) budgets: Arc<Budgets>,
    quota: Arc<NodeQuota>,
    pub(crate) connection_limit: Arc<ConnectionLimit>,
    carriers: Arc<Carriers>,
    disk_use: DiskUse,
    /// Connects to other nodes. Set at the start, before the first request.
    pub(crate) dialer: OnceLock<Dialer>,
    /// Whether the addresses of members are `host:port`, and not those of a custom transport.
    uses_tcp: bool,
    backups: Arc<Backups>,
    /// Serializes admin commands: each command holds this lock while it runs.
    admin_lock: tokio::sync::Mutex<()>,
    observed: Mutex<ObservedState>,
    /// Whether the node has caught up since its start. See [`ObservedState::has_caught_up`].
    has_caught_up: AtomicBool,
    /// Whether the access rules may still be incomplete. See [`Self::may_lack_users`].
    may_lack_users: AtomicBool,
    /// Whether authentication is enabled in the newest access rules.
    is_auth_enabled: AtomicBool,
    /// Whether the node serves clients, as of the last round of the node loop.
    availability: watch::Sender<Availability>,
    /// The access rules as of the last round of the node loop. `None` before the first round.
    rules: watch::Sender<Option<S::Rules>>,
    announcements: Mutex<Announcements<S>>,
    /// Whether the node may announce the members' addresses, as of the last round of the node loop.
    may_announce: AtomicBool,
    pub(crate) traffic: Arc<ClientTraffic>,
    closing: watch::Receiver<bool>,
    /// Keeps the channel of [`ConnectionCloser`] open while any connection holds this shared state.
    _shutdown_guard: mpsc::Sender<Infallible>,
}

impl<S: Service> Clients<S> {
    /// Creates the shared state. `backend` provides the initial format versions, because clients
    /// may connect before the first round of the node loop. The cluster's active versions are never
    /// lower.
    pub(crate) fn new(
        config: &NodeConfig,
        backend: &BackendOf<S>,
        connection_limit: Arc<ConnectionLimit>,
    ) -> (Self, ConnectionCloser) {
        // Count as caught up from the start if no permissions apply: there is no TLS, and
        // authentication was disabled at the last stop.
        let was_auth_enabled = was_auth_enabled_at_stop(&config.data_dir);
        let has_caught_up = !config.has_authenticated_connections() && !was_auth_enabled;

        let (close, closing) = watch::channel(false);
        let (shutdown_guard, connections_ended) = mpsc::channel(1);
        let budgets = Arc::new(Budgets::default());
        let clients = Self {
            scheduler: Scheduler::default(),
            quota: Arc::new(NodeQuota::new(&budgets)),
            connection_limit,
            carriers: Arc::new(Carriers::in_current_runtime()),
            budgets,
            disk_use: DiskUse::new(config.data_dir.clone()),
            dialer: OnceLock::new(),
            uses_tcp: config.transport.is_none(),
            backups: Arc::default(),
            admin_lock: tokio::sync::Mutex::new(()),
            observed: Mutex::new(ObservedState {
                header: Header::default(),
                versions: backend.status().versions,
                is_established_leader: false,
                hears_leader: false,
                has_caught_up,
            }),
            has_caught_up: AtomicBool::new(has_caught_up),
            may_lack_users: AtomicBool::new(!has_caught_up && S::Rules::HAS_USERS),
            is_auth_enabled: AtomicBool::new(false),
            availability: watch::Sender::new(Availability::CatchingUp),
            rules: watch::Sender::new(None),
            announcements: Mutex::default(),
            may_announce: AtomicBool::new(false),
            traffic: Arc::new(ClientTraffic::new(ProtocolOf::<S>::SERVICE_REQUEST_KINDS)),
            closing,
            _shutdown_guard: shutdown_guard,
        };
        (
            clients,
            ConnectionCloser {
                close,
                connections_ended,
            },
        )
    }

    /// Retries a linearizable read until this node has applied every committed entry.
    async fn catch_up(&self, inbox: &RequestQueue<S>) {
        while !self.has_caught_up.load(Ordering::Relaxed) {
            match admin::read_state(inbox, Freshness::LinearizableHere, |_| ()).await {
                Ok(()) => self.has_caught_up.store(true, Ordering::Relaxed),
                Err(_) => sleep(CATCH_UP_RETRY_INTERVAL).await,
            }
        }
    }

    /// Wakes the node loop when the service can continue its work. Without this, the work would
    /// wait for the next tick.
    async fn wake_node_loop(&self, inbox: &RequestQueue<S>) {
        loop {
            self.scheduler.wait_for_wakeup().await;
            // An empty request starts a round.
            if inbox.send(LoopRequest::Wake).await.is_err() {
                return;
            }
        }
    }

    /// Locks the observed state. The lock is never poisoned, because no holder panics.
    pub(crate) fn observed(&self) -> MutexGuard<'_, ObservedState> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the first round of the node loop has published the access rules. Returns `None`
    /// if the node stops first.
    async fn wait_for_rules(&self) -> Option<()> {
        let mut closing = self.closing.clone();
        let mut rules = self.rules.subscribe();
        tokio::select! {
            _ = rules.wait_for(Option::is_some) => Some(()),
            _ = closing.wait_for(|closing| *closing) => None,
        }
    }

    /// Returns the newest access rules. `None` before the first round of the node loop.
    fn rules(&self) -> Option<S::Rules> {
        self.rules.borrow().clone()
    }

    /// Publishes the access rules to the connections, and logs when authentication is enabled or
    /// disabled.
    fn publish_rules(
        &self,
        rules: S::Rules,
        AccessControlState {
            version,
            is_auth_enabled,
        }: AccessControlState,
    ) {
        self.rules.send_if_modified(|current| {
            if current.as_ref() == Some(&rules) {
                return false;
            }

            if self
                .is_auth_enabled
                .swap(is_auth_enabled, Ordering::Relaxed)
                != is_auth_enabled
            {
                let state = if is_auth_enabled {
                    "enabled"
                } else {
                    "disabled"
                };
                tracing::info!(version, "authentication is now {state}");
            }

            *current = Some(rules);
            true
        });
    }
}

/// Methods for the node loop and the port.
impl<S: Service> Clients<S> {
    /// Publishes the node's state to the connections. The node loop calls this after each round.
    pub(crate) fn publish_state(
        &self,
        replica: &ReplicaOf<S>,
        polled: PollOutcome<S::Rules>,
        availability: Availability,
    ) {
        self.availability
            .send_if_modified(|current| std::mem::replace(current, availability) != availability);

        let view = replica.view();
        let observed = ObservedState {
            header: response_header::<S>(&view, replica.backend()),
            versions: replica.format_versions(),
            is_established_leader: polled.is_established_leader,
            hears_leader: view.has_live_leader,
            has_caught_up: self.has_caught_up.load(Ordering::Relaxed),
        };
        let previous = std::mem::replace(&mut *self.observed(), observed);
        self.connection_limit.set_lease_count(polled.lease_count);
        self.publish_rules(polled.rules, polled.access);

        let may_announce = replica.may_announce_addresses();
        let could_announce = self.may_announce.swap(may_announce, Ordering::Relaxed);
        if observed.has_new_leader_since(&previous) || (may_announce && !could_announce) {
            self.repeat_announcement();
        }
    }

    /// Whether authentication is enabled, in which case connections need TLS. `None` if the node
    /// does not know yet.
    pub(crate) fn is_auth_enabled(&self) -> Option<bool> {
        if !S::Rules::HAS_USERS {
            return Some(false);
        }

        let is_auth_enabled = self.is_auth_enabled.load(Ordering::Relaxed);
        // Trust "disabled" only after catching up: the node's snapshot may be older than the entry
        // that enabled authentication.
        let is_known = is_auth_enabled || self.has_caught_up.load(Ordering::Relaxed);
        is_known.then_some(is_auth_enabled)
    }

    /// Records that the access rules are complete. The node loop calls this after
    /// [`publish_state`](Self::publish_state), once the replica has caught up.
    pub(crate) fn mark_caught_up(&self) {
        self.may_lack_users.store(false, Ordering::Release);
    }

    /// Whether the access rules may lack users, tokens and permissions from before this node's
    /// start. If so, a denied client is told to retry. Call this before reading the rules.
    pub(crate) fn may_lack_users(&self) -> bool {
        self.may_lack_users.load(Ordering::Acquire)
    }

    /// Whether a client may send requests now: its user is known, and its token is valid.
    pub(crate) fn is_authenticated(&self, caller: &Caller) -> bool {
        match self.rules().map(|rules| rules.authenticate(caller)) {
            Some(Authentication::Known) => true,
            // Accept an unknown user until this node has caught up, because the user may be new.
            Some(Authentication::Unknown) => !self.has_caught_up.load(Ordering::Relaxed),
            Some(Authentication::Rejected) | None => false,
        }
    }

    /// Runs the background tasks for clients until the node stops. Called once, when the node
    /// starts to accept connections.
    pub(crate) async fn run(self: Arc<Self>, inbox: RequestQueue<S>) {
        let mut closing = self.closing.clone();
        let tasks = async { tokio::join!(self.catch_up(&inbox), self.wake_node_loop(&inbox)) };
        tokio::select! {
            _ = tasks => {}
            _ = closing.wait_for(|closing| *closing) => {}
        }
    }
}
