//! The etcd v3 API, over gRPC and JSON. This crate is internal: use `raft-kv` with the feature
//! `etcd`.
//!
//! The front end of a node translates etcd requests into calls of the client library, with one
//! client for each user. It adds no consistency rules. Besides those clients, it only keeps open
//! streams, and the highest term and revision that it has sent. So every node can serve every
//! request.
//!
//! A request takes this path: `request_body` extracts its messages from the HTTP request,
//! `method_dispatch` calls the handler of its gRPC method, and `response_body` encodes the
//! response. JSON requests are first encoded as gRPC messages, so there is one path for both.
//! `request_batches` runs all requests of a connection on one task, and `memory_budgets` limits
//! their memory.
//!
//! Each request allocates and copies its future. So the handlers of common requests must have small
//! futures, and they box their rare branches.

mod authentication;
mod connection_fairness;
mod error;
mod in_memory_results;
mod json_gateway;
mod json_request;
mod json_response;
mod lease;
mod locks_and_elections;
mod maintenance;
mod members;
mod memory_budgets;
mod method_dispatch;
mod password;
pub mod proto;
mod put_delete_compact;
mod range;
mod range_encoding;
mod range_pages;
mod read_mode;
mod renewal_rounds;
mod request_batches;
mod request_body;
mod response_body;
mod stream_outbox;
mod stream_pipeline;
mod streaming_calls;
mod transaction;
mod unary_calls;
mod users_and_roles;
mod watch;
mod watch_events;
mod watch_feeds;
mod watch_progress;

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::future::Either;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode, Version};
use raft_kv_api::access::Caller;
use raft_kv_api::{Advisor, Header, KeyRange, Query, Revision};
use raft_kv_client::raw::{NO_KEYS, read, read_from_first_endpoint, without_deadline};
use raft_kv_client::{Client, ReadError};
use raft_net_tcp::Security;
use raft_node_protocol::budget::{Account, Permit, UNAUTHENTICATED_USER};
use raft_node_protocol::{Availability, Exclusion};
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use authentication::{ClientCache, UserContext};
use error::{
    CATCHING_UP, DEADLINE_EXCEEDED, INVALID_TOKEN, STOPPING, STREAM_OVERLOADED, Status,
    TOO_MANY_REQUESTS, USER_NAME_EMPTY,
};
use memory_budgets::{
    ConnectionAccounts, MessageMemory, OPEN_REQUEST_MEMORY_BYTES, OPEN_STREAM_MEMORY_BYTES,
};
use proto::etcdserverpb::ResponseHeader;
use read_mode::ReadMode;
use renewal_rounds::RenewalRounds;
use request_body::RequestReader;
use response_body::{ResponseMessages, WireFormat};
use streaming_calls::{ResponseSender, spawn_stream};

pub use authentication::{AuthCallbacks, Identity, PasswordSaltLookup};
pub use connection_fairness::{ConnectionGroups, ConnectionSlot, FairIo};
pub use memory_budgets::EtcdBudgets;
pub use request_batches::{BatchExecutor, BufferedSocket, RequestBatches};
pub use response_body::{Body, GRPC_PREFIX_BYTES, encode_grpc_message};
pub use users_and_roles::permission_to_grant;

/// The etcd release whose API this crate implements and reports to clients.
const VERSION: &str = "3.7.0";
/// The maximum total size of the large requests that one connection executes concurrently. The
/// limit keeps the writes of other connections from queueing behind all of them.
const LARGE_REQUESTS_BYTES_MAX: usize = 4 << 20;
/// The maximum number of concurrent reads that assemble a response from several pages.
const CONCURRENT_LARGE_READS_MAX: usize = 4;
/// The gRPC method that issues a token, and therefore requires none.
const AUTHENTICATE_METHOD: &str = "etcdserverpb.Auth/Authenticate";
/// The gRPC method that tells a client whether it needs a token, and therefore requires none.
const AUTH_STATUS_METHOD: &str = "etcdserverpb.Auth/AuthStatus";
/// The time limit of a request without the header `grpc-timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the front end waits for the body of a rejected request before it responds.
const DISCARD_BODY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stream survives without a leader, if its client requires one (`hasleader`).
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a stream retries a read that failed because the cluster was unavailable.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The future of a method's handler, which yields the encoded response messages or a gRPC error.
type ResponseFuture = Pin<Box<dyn Future<Output = Result<ResponseMessages, Status>> + Send>>;

/// Reads and discards the body of a rejected request. Some clients ignore a response that arrives
/// while they are still sending.
async fn discard_body(request: &mut Incoming) {
    let arrival = async { while let Some(Ok(_)) = request.frame().await {} };
    // Limit the wait, because the body of a streaming request may never end.
    let _ = timeout(DISCARD_BODY_TIMEOUT, arrival).await;
}

/// Sends `response` without decoding the messages of the request.
async fn respond_without_decoding(
    response: Response<Body>,
    head: Parts,
    mut request: Incoming,
) -> Response<Body> {
    // Discard the body, unless the client sent `Expect`, and so sends it only when asked to.
    if !head.headers.contains_key(header::EXPECT) {
        discard_body(&mut request).await;
    }

    // Do not keep the request: an unauthenticated client could leave this response unread, and fill
    // the flow-control window of its connection meanwhile.
    if head.version == Version::HTTP_2 && !response.body().is_end_stream() {
        return response;
    }
    response.map(|body| body.keep_request_alive(request))
}

/// A callback that makes the node free the disk space of all history that is compacted as of a log
/// index. The node reports on the channel whether it has succeeded.
pub type Defragment = Box<dyn Fn(u64, oneshot::Sender<bool>) + Send + Sync>;

/// Serves the etcd v3 API at one node, by translating requests into calls of the client library.
pub struct FrontEnd {
    /// The library clients of the node and of its users. Their first endpoint is this node.
    clients: ClientCache,
    node_id: u64,
    defragment: Defragment,
    /// The highest term sent in a response header. Patroni leaves a node whose term decreases.
    highest_sent_term: AtomicU64,
    /// The highest revision sent in a response header. A new watch gets no event up to it.
    highest_sent_revision: AtomicU64,
    large_read_permits: Semaphore,
    renewal_rounds: Mutex<RenewalRounds>,
    feed_sharing_permits: Arc<Semaphore>,
    password_hashing: password::PasswordHashing,
    /// This node has applied all changes of users from before this time. Locked while it catches
    /// up.
    users_synced_at: tokio::sync::Mutex<Option<Instant>>,
    /// Held during a change of users or roles, so that concurrent changes do not force each other
    /// to retry.
    access_change_lock: tokio::sync::Mutex<()>,
    connection_groups: Arc<ConnectionGroups>,
    /// How often an idle watch sends a progress notification, if its client asked for them.
    progress_interval: Duration,
    started_at: Instant,
    advisor: Advisor,
    availability: tokio::sync::watch::Receiver<Availability>,
    knows_leader: tokio::sync::watch::Receiver<bool>,
    draining: tokio::sync::watch::Sender<bool>,
}

/// The channels through which a [`FrontEnd`] observes the state of its node.
pub struct NodeSignals {
    /// Whether the node serves stale reads and streams from its local state.
    pub availability: tokio::sync::watch::Receiver<Availability>,
    /// Whether the node knows a leader.
    pub knows_leader: tokio::sync::watch::Receiver<bool>,
    /// Becomes true when a graceful stop begins. Each receiver delays the stop, for a limited time.
    pub draining: tokio::sync::watch::Sender<bool>,
}

/// A signal that fires when the node stops.
pub type ShutdownSignal = tokio::sync::watch::Receiver<()>;

/// The state that all requests of one client connection share.
pub struct ClientConnection {
    /// Whether the connection uses TLS, and the client certificate.
    pub security: Security,
    /// The address of the client, if it is known.
    pub remote_ip: Option<IpAddr>,
    shutdown: ShutdownSignal,
    memory_accounts: ConnectionAccounts,
    /// Limits the large requests in progress: one permit per byte of [`LARGE_REQUESTS_BYTES_MAX`].
    large_request_permits: Semaphore,
    /// Held by the connection's only large read that waits in the node's queue, so that connections
    /// are queued fairly.
    large_read_queue_lock: tokio::sync::Mutex<()>,
    /// The slots for pipelined requests of all streams, [`stream_pipeline::PIPELINED_REQUESTS_MAX`]
    /// in total.
    pipeline_slots: Arc<Semaphore>,
    /// The user of the client certificate, computed on first use.
    cached_certificate_user: OnceLock<Option<(String, Caller)>>,
    /// Keeps the library client of the last sender, so that the next request finds it.
    user: Mutex<Option<Arc<UserContext>>>,
    /// Whether the client was authenticated in the last request that required authentication.
    is_authenticated: Arc<AtomicBool>,
    group: ConnectionSlot,
    /// The number of requests that the client has sent while it was unauthenticated.
    unauthenticated_requests: tokio::sync::watch::Sender<usize>,
}

impl ClientConnection {
    /// Creates the state of a new connection. Later requests update `is_authenticated` and `group`.
    pub fn new(
        security: Security,
        shutdown: ShutdownSignal,
        is_authenticated: Arc<AtomicBool>,
        group: ConnectionSlot,
        budgets: &EtcdBudgets,
    ) -> Self {
        Self {
            security,
            remote_ip: None,
            shutdown,
            memory_accounts: ConnectionAccounts::new(budgets),
            large_request_permits: Semaphore::new(LARGE_REQUESTS_BYTES_MAX),
            large_read_queue_lock: tokio::sync::Mutex::new(()),
            pipeline_slots: Arc::new(Semaphore::new(stream_pipeline::PIPELINED_REQUESTS_MAX)),
            cached_certificate_user: OnceLock::new(),
            user: Mutex::default(),
            is_authenticated,
            group,
            unauthenticated_requests: tokio::sync::watch::Sender::new(0),
        }
    }

    /// Counts a new request if the client is not authenticated.
    pub fn count_request_if_unauthenticated(&self) {
        if !self.is_authenticated.load(Ordering::Relaxed) {
            self.unauthenticated_requests
                .send_modify(|count| *count += 1);
        }
    }

    /// Waits until the client has sent `count` unauthenticated requests.
    pub async fn wait_for_unauthenticated_requests(&self, count: usize) {
        let mut unauthenticated_requests = self.unauthenticated_requests.subscribe();
        // Waiting cannot fail, because `self` owns the sender.
        let _ = unauthenticated_requests.wait_for(|now| *now >= count).await;
    }

    /// Reserves the memory for an open request that needs no authentication. None if the budget is
    /// exhausted.
    pub fn try_reserve_unauthenticated_request(&self) -> Option<Permit> {
        let account = self.memory_accounts.requests.for_user(UNAUTHENTICATED_USER);
        account.try_take(OPEN_REQUEST_MEMORY_BYTES)
    }

    /// Waits until the client has stopped reading a large message. `written` is from
    /// [`FairIo::written_bytes`].
    pub async fn wait_until_stalled(&self, written: &AtomicU64) {
        self.memory_accounts
            .unread
            .wait_until_stalled(written)
            .await;
    }

    /// Returns the name and the identity of the user in the client certificate.
    fn certificate_user(&self) -> Option<&(String, Caller)> {
        let user = || authentication::user_of_certificate(&self.security);
        self.cached_certificate_user.get_or_init(user).as_ref()
    }
}

/// A request that has passed authentication and admission control. Its body is not read yet.
struct AdmittedRequest<'a> {
    method: &'a str,
    format: WireFormat,
    call: Call,
    /// The memory reserved for the open request.
    memory: Permit,
}

/// The context of one gRPC call: its sender, its connection and its deadline.
#[derive(Clone)]
struct Call {
    front_end: Arc<FrontEnd>,
    connection: Arc<ClientConnection>,
    user: Arc<UserContext>,
    /// The library client that acts for the sender. Its requests time out at the effective
    /// deadline.
    client: Client,
    /// The caller's deadline, or else the end of the default timeout.
    effective_deadline: Instant,
    /// The caller's deadline from the header `grpc-timeout`, if there is one.
    caller_deadline: Option<Instant>,
    /// Whether the caller prefers an error to waiting for a leader.
    requires_leader: bool,
}

impl FrontEnd {
    /// Creates the front end of a node. None if no library client can be created for the node.
    pub fn new(
        node_id: u64,
        login: AuthCallbacks,
        defragment: Defragment,
        connection_groups: Arc<ConnectionGroups>,
        progress_interval: Duration,
        signals: NodeSignals,
    ) -> Option<Self> {
        Some(Self {
            clients: ClientCache::new(login)?,
            node_id,
            defragment,
            highest_sent_term: AtomicU64::new(0),
            highest_sent_revision: AtomicU64::new(0),
            large_read_permits: Semaphore::new(CONCURRENT_LARGE_READS_MAX),
            renewal_rounds: Mutex::default(),
            feed_sharing_permits: Arc::new(Semaphore::new(watch_feeds::FEED_SHARING_WATCHES_MAX)),
            password_hashing: password::PasswordHashing::new(),
            users_synced_at: tokio::sync::Mutex::new(None),
            access_change_lock: tokio::sync::Mutex::new(()),
            connection_groups,
            progress_interval,
            started_at: Instant::now(),
            advisor: Advisor::default(),
            availability: signals.availability,
            knows_leader: signals.knows_leader,
            draining: signals.draining,
        })
    }

    /// Sets the advisor with which a binary adds hints to errors for which etcd has no text.
    #[must_use]
    pub fn with_advisor(self, advisor: Advisor) -> Self {
        Self { advisor, ..self }
    }

    /// Whether a request is for the etcd API.
    pub fn serves<B>(request: &Request<B>) -> bool {
        let path = request.uri().path();
        is_grpc(request.headers()) || path.starts_with("/v3") || path == "/version"
    }

    /// Serves an HTTP request for the etcd API. The headers alone decide whether it is admitted.
    /// The body of a rejected request is discarded, so that a flood of requests does little harm.
    pub fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
        connection: &Arc<ClientConnection>,
    ) -> impl Future<Output = Response<Body>> + Send + use<> {
        let advisor = self.advisor;
        let (head, body) = request.into_parts();
        let AdmittedRequest {
            method,
            format,
            call,
            memory,
        } = match self.validate_and_admit(&head, connection) {
            Ok(admitted) => admitted,
            Err(response) => {
                return Either::Left(Box::pin(respond_without_decoding(response, head, body)));
            }
        };

        let account = memory.account().clone();
        let mut requests = RequestReader::new(body, format.clone(), account, call.user.clone());
        requests.is_long_lived = method_dispatch::is_long_lived(method);
        // These methods need no authentication, so their requests must not take much memory.
        if method == AUTHENTICATE_METHOD || method == AUTH_STATUS_METHOD {
            requests.limit_to_small_messages();
        }

        let has_token = matches!(call.user.identity, Identity::Token(_));
        let deadline = call.caller_deadline;
        let response = method_dispatch::dispatch(call, method, requests);
        Either::Right(async move {
            format.response(match response.await {
                Ok(response) => Ok((response, memory)),
                // Each step reports the end of its time in its own words, such as "no leader".
                Err(_) if deadline.is_some_and(|deadline| deadline <= Instant::now()) => {
                    Err(DEADLINE_EXCEEDED)
                }
                // Report "catching up" if this node has accepted the sender's certificate, but the
                // leader has not. This node has missed a change, such as its own removal.
                Err(error) if error == INVALID_TOKEN && !has_token => Err(CATCHING_UP),
                Err(error) => Err(error.with_advice(advisor)),
            })
        })
    }

    /// Validates the head of an HTTP request, and admits the request. The error is the complete
    /// response to a request that is rejected, or that needs no body, such as `/version`.
    #[expect(
        clippy::result_large_err,
        reason = "it is built once for each refused request"
    )]
    fn validate_and_admit<'a>(
        self: Arc<Self>,
        head: &'a Parts,
        connection: &Arc<ClientConnection>,
    ) -> Result<AdmittedRequest<'a>, Response<Body>> {
        let path = head.uri.path();
        let headers = &head.headers;

        // Browsers add these headers to every POST of a web page, and other clients do not.
        // Rejecting them keeps web pages from writing to a local store.
        let fetch_site = headers.get("sec-fetch-site");
        if headers.contains_key(header::ORIGIN)
            || fetch_site.is_some_and(|fetch_site| fetch_site != "none")
        {
            let reason = "requests of web pages are refused";
            return Err(text_response(StatusCode::FORBIDDEN, reason));
        }

        // As in etcd, everyone may ask for the version.
        if path == "/version" {
            let version = format!(r#"{{"etcdserver":"{VERSION}","etcdcluster":"{VERSION}"}}"#);
            return Err(json_text_response(version));
        }

        let is_grpc = is_grpc(headers);
        // Skip the host check for gRPC: some clients name another endpoint as the host, and
        // browsers cannot use gRPC.
        if !(is_grpc && head.version == Version::HTTP_2) {
            let knows_host = &self.clients.auth_callbacks().check_host;
            let rejection = |reason| text_response(StatusCode::MISDIRECTED_REQUEST, reason);
            knows_host(&head.uri, headers).map_err(rejection)?;
        }

        let (method, format) = match (is_grpc, json_gateway::grpc_method_for_path(path)) {
            (true, _) => (path.trim_start_matches('/'), WireFormat::Grpc),
            (false, Some(method)) => (
                method,
                WireFormat::Json(json_gateway::method_descriptor(method)),
            ),
            (false, None) => {
                return Err(text_response(
                    StatusCode::NOT_FOUND,
                    "there is no such path",
                ));
            }
        };
        if head.method != Method::POST {
            let reason = "only POST is allowed";
            return Err(text_response(StatusCode::METHOD_NOT_ALLOWED, reason));
        }

        match self.admit_request(method, headers, connection) {
            Ok((call, memory)) => Ok(AdmittedRequest {
                method,
                format,
                call,
                memory,
            }),
            Err(rejection) => Err(format.response(Err(rejection))),
        }
    }

    /// Authenticates the sender of a request, and reserves the memory for the open request.
    fn admit_request(
        self: Arc<Self>,
        method: &str,
        headers: &HeaderMap,
        connection: &Arc<ClientConnection>,
    ) -> Result<(Call, Permit), Status> {
        let Some(sender) = self.authenticate_sender(method, headers, connection)? else {
            let memory = connection
                .try_reserve_unauthenticated_request()
                .ok_or(TOO_MANY_REQUESTS)?;
            return Ok((self.new_call(&Identity::Node, headers, connection)?, memory));
        };

        let call = self.new_call(&sender, headers, connection)?;
        let accounts = &connection.memory_accounts;
        let memory = if method_dispatch::is_long_lived(method) {
            let memory = call
                .sender_account(&accounts.streams)
                .try_take(OPEN_STREAM_MEMORY_BYTES);
            memory.ok_or(STREAM_OVERLOADED)?
        } else {
            let memory = call
                .sender_account(&accounts.requests)
                .try_take(OPEN_REQUEST_MEMORY_BYTES);
            memory.ok_or(TOO_MANY_REQUESTS)?
        };
        Ok((call, memory))
    }

    /// Authenticates the sender of a request. None if the client is unauthenticated, and the method
    /// allows that.
    fn authenticate_sender(
        &self,
        method: &str,
        headers: &HeaderMap,
        connection: &ClientConnection,
    ) -> Result<Option<Identity>, Status> {
        if method == AUTHENTICATE_METHOD {
            return Ok(None);
        }

        let sender = self.identify_sender(headers, connection);
        connection
            .is_authenticated
            .store(sender.is_ok(), Ordering::Relaxed);
        match sender {
            Ok(sender) => Ok(Some(sender)),
            Err(rejection) if rejection == USER_NAME_EMPTY && method == AUTH_STATUS_METHOD => {
                Ok(None)
            }
            Err(rejection) if rejection == USER_NAME_EMPTY => {
                let reason = "the client has no token, and no certificate that names a user";
                (self.clients.auth_callbacks().log_failed_login)(
                    None,
                    connection.remote_ip,
                    reason,
                );
                Err(rejection)
            }
            Err(rejection) if rejection == CATCHING_UP => {
                Err(method_dispatch::retry_elsewhere_error(method, rejection))
            }
            Err(rejection) => Err(rejection),
        }
    }

    /// Identifies the sender of a request. A token moves the connection to the group of its user.
    fn identify_sender(
        &self,
        headers: &HeaderMap,
        connection: &ClientConnection,
    ) -> Result<Identity, Status> {
        let sender = self
            .clients
            .auth_callbacks()
            .identify_sender(headers, connection)?;
        if let Identity::Token(token) = &sender {
            connection
                .group
                .move_to_user(token.user(), &self.connection_groups);
        }
        Ok(sender)
    }

    fn new_call(
        self: Arc<Self>,
        sender: &Identity,
        headers: &HeaderMap,
        connection: &Arc<ClientConnection>,
    ) -> Result<Call, Status> {
        let timeout = headers.get("grpc-timeout").and_then(parse_grpc_timeout);
        let now = Instant::now();
        let effective_deadline = now + timeout.unwrap_or(DEFAULT_TIMEOUT);
        let user = self.clients.for_connection(sender, connection)?;

        Ok(Call {
            client: user.client.until(effective_deadline),
            user,
            connection: connection.clone(),
            effective_deadline,
            // The caller's deadline has no default. Without one, a wait for a lock or a paged read
            // has no time limit.
            caller_deadline: timeout.map(|timeout| now + timeout),
            requires_leader: grpc_metadata(headers, "hasleader").is_some_and(|has| has == "true"),
            front_end: self,
        })
    }

    /// Waits until this node knows a leader or, if `is_known` is false, until it knows none. Never
    /// returns after the node has stopped.
    async fn wait_until_leader_known(&self, is_known: bool) {
        let mut knows_leader = self.knows_leader.clone();
        if knows_leader.wait_for(|now| *now == is_known).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Call {
    /// Builds etcd's response header, and records the highest term and revision sent.
    fn response_header(&self, store_header: &Header, revision: Revision) -> Option<ResponseHeader> {
        let [a, b, c, d, e, f, g, h, ..] = store_header.cluster;
        // Track the highest term sent, so that a client never sees the term decrease.
        let sent_term = self
            .front_end
            .highest_sent_term
            .fetch_max(store_header.term, Ordering::Relaxed);
        self.front_end
            .highest_sent_revision
            .fetch_max(revision, Ordering::Relaxed);
        Some(ResponseHeader {
            cluster_id: u64::from_be_bytes([a, b, c, d, e, f, g, h]),
            member_id: self.front_end.node_id,
            revision: revision.cast_signed(),
            raft_term: store_header.term.max(sent_term),
        })
    }

    /// Returns the current header of the store, from a linearizable read of no keys.
    async fn linearizable_header(&self) -> Result<Header, Status> {
        self.confirm_read_permission(NO_KEYS).await
    }

    /// Like [`linearizable_header`](Self::linearizable_header), but fails unless the sender may
    /// read `keys`.
    async fn confirm_read_permission(&self, keys: KeyRange) -> Result<Header, Status> {
        let count = Query {
            count_only: true,
            ..Query::new(keys)
        };
        Ok(read(&self.client, count, false).await?.0)
    }

    /// A revision that the store has reached, as far as this node knows without waiting.
    async fn known_revision(&self) -> Revision {
        let sent_revision = self.front_end.highest_sent_revision.load(Ordering::Relaxed);
        if self.availability() != Availability::Serving {
            return sent_revision;
        }

        match read_from_first_endpoint(&self.client, Query::new(NO_KEYS), false).await {
            Ok((header, _)) => header.revision.max(sent_revision),
            Err(_) => sent_revision,
        }
    }

    /// Returns the header of this node's local state, with at least the highest revision sent.
    /// Waits for no other node, unless this node does not serve stale reads at the moment.
    async fn local_header(&self) -> Result<Header, Status> {
        let read_locally = async || {
            // Use a fresh deadline, because that of the call covers the whole stream, and may have
            // passed.
            let effective_deadline = Instant::now() + DEFAULT_TIMEOUT;
            let call = Self {
                effective_deadline,
                ..self.clone()
            };
            // Read without a timeout: on an overloaded node, a retry would only wait in the same
            // queue.
            let local = call.client.timeout(Duration::MAX);
            Box::pin(ReadMode::read_stale(&call, &local, Query::new(NO_KEYS))).await
        };

        let mut header = loop {
            match read_locally().await {
                Err(ReadError::Unavailable(_)) => sleep(RETRY_PAUSE).await,
                result => break result?.0,
            }
        };
        let sent_revision = self.front_end.highest_sent_revision.load(Ordering::Relaxed);
        header.revision = header.revision.max(sent_revision);
        Ok(header)
    }

    /// Returns the sender's memory account within an account of the connection.
    fn sender_account(&self, connection_account: &Account) -> Account {
        connection_account.for_user(self.user.name.clone())
    }

    /// Returns the sender's memory budget for large responses.
    fn reply_memory(&self) -> MessageMemory {
        self.sender_memory(&self.connection.memory_accounts.replies)
    }

    /// Returns the sender's memory budget for the pages of large lists.
    fn list_memory(&self) -> MessageMemory {
        self.sender_memory(&self.connection.memory_accounts.lists)
    }

    /// Returns the sender's memory budget for large messages of streams.
    fn stream_memory(&self) -> MessageMemory {
        self.sender_memory(&self.connection.memory_accounts.streams)
    }

    fn sender_memory(&self, connection_account: &Account) -> MessageMemory {
        MessageMemory {
            account: self.sender_account(connection_account),
            unread: self.connection.memory_accounts.unread.clone(),
        }
    }

    /// Returns a copy of the call for a stream or a long wait. Its client has no overall deadline,
    /// only a timeout for each request.
    fn without_deadline(&self) -> Self {
        Self {
            client: without_deadline(&self.client),
            ..self.clone()
        }
    }

    /// Removes the default timeout, for a call that takes several round trips. Without a deadline
    /// of the caller, the call continues until the caller disconnects.
    fn without_default_timeout(mut self) -> Self {
        if self.caller_deadline.is_none() {
            self.client = without_deadline(&self.client);
        }
        self
    }

    /// Waits until the caller's deadline. Never returns if the caller has set none.
    async fn wait_until_caller_deadline(&self) {
        match self.caller_deadline {
            // Box the timer, because most streams have no deadline, and there may be many.
            Some(deadline) => Box::pin(sleep_until(deadline)).await,
            None => std::future::pending().await,
        }
    }

    /// Waits until the connection has capacity for a large request. Fails at the call's deadline.
    async fn acquire_large_request_permit(
        &self,
        bytes: usize,
    ) -> Result<SemaphorePermit<'_>, Status> {
        let bytes = u32::try_from(bytes.min(LARGE_REQUESTS_BYTES_MAX)).unwrap_or(u32::MAX);
        let permit = self.connection.large_request_permits.acquire_many(bytes);
        let permit = timeout_at(self.effective_deadline, permit).await;
        permit.ok().and_then(Result::ok).ok_or(TOO_MANY_REQUESTS)
    }

    /// Takes a permit for a read that may need a lot of memory, if one is free now.
    fn try_acquire_large_read_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.front_end.large_read_permits.try_acquire().ok()
    }

    /// Waits for a permit for a read that may need a lot of memory. Hold no such memory while you
    /// wait, and never wait for a client while you hold the permit.
    async fn acquire_large_read_permit(&self) -> Option<SemaphorePermit<'_>> {
        let _next = self.connection.large_read_queue_lock.lock().await;
        // The semaphore is never closed.
        self.front_end.large_read_permits.acquire().await.ok()
    }

    /// Returns whether this node serves clients.
    fn availability(&self) -> Availability {
        *self.front_end.availability.borrow()
    }

    /// Waits until this node serves stale reads. etcd's clients expect no rejection after a start,
    /// because etcd accepts no connections until it is ready.
    async fn wait_until_readable(&self) -> Result<(), Status> {
        let mut availability = self.front_end.availability.clone();
        let decided = availability.wait_for(|now| *now != Availability::CatchingUp);
        let decided = timeout_at(self.effective_deadline, decided).await;
        match decided.map_err(|_| CATCHING_UP)?.as_deref() {
            Ok(&Availability::Excluded(exclusion)) => Err(exclusion.into()),
            Ok(_) => Ok(()),
            Err(_) => Err(STOPPING),
        }
    }

    /// Waits until this node rejects all requests, and returns why. `None` if the node has stopped
    /// instead.
    async fn wait_until_excluded(&self) -> Option<Exclusion> {
        let mut availability = self.front_end.availability.clone();
        let excluded = availability.wait_for(|now| now.exclusion().is_some());
        excluded.await.ok()?.exclusion()
    }

    /// Waits until this node has known no leader for [`NO_LEADER_TIMEOUT`]. Never returns if the
    /// caller does not require a leader.
    async fn wait_until_leader_lost(&self) {
        if !self.requires_leader {
            return std::future::pending().await;
        }

        loop {
            self.front_end.wait_until_leader_known(false).await;
            let leader_returns = self.front_end.wait_until_leader_known(true);
            if timeout(NO_LEADER_TIMEOUT, leader_returns).await.is_err() {
                return;
            }
        }
    }
}

/// Locks a mutex, and ignores poisoning: no code panics while it holds a lock.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE);
    content_type
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
}

/// Returns the value of a gRPC metadata entry. In JSON requests, its header has a prefix.
fn grpc_metadata<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a HeaderValue> {
    let is_named = |header: &str| header.strip_prefix("grpc-metadata-").unwrap_or(header) == name;
    let found = headers.iter().find(|(header, _)| is_named(header.as_str()));
    found.map(|(_, value)| value)
}

/// Parses the header `grpc-timeout`: up to 8 digits and a unit.
fn parse_grpc_timeout(header: &HeaderValue) -> Option<Duration> {
    let text = header.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    // The limit on the digits also keeps the products below from overflowing.
    let count: u64 = digits.parse().ok().filter(|_| digits.len() <= 8)?;

    Some(match unit {
        "H" => Duration::from_secs(count * 3600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

fn text_response(status: StatusCode, line: &str) -> Response<Body> {
    let mut response = Response::new(Body::whole(format!("{line}\n")));
    *response.status_mut() = status;
    response
}

fn json_text_response(text: String) -> Response<Body> {
    let mut response = Response::new(Body::whole(text));
    let content_type = HeaderValue::from_static("application/json");
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, content_type);
    response
}
