//! The etcd v3 API, over gRPC and JSON. This crate is internal: use `raft-kv` with the feature
//! `etcd`.
//!
//! The front end of a node translates etcd requests into calls of the client library, with one
//! client for each user. It adds no consistency rules. Besides those clients, it only keeps open
//! streams, and the highest term and revision that it has sent. So every node can serve every
//! request.
//!
//! A request takes this path: `request_body` extracts its messages from the HTTP request, `methods`
//! calls the handler of its gRPC method, and `response_body` encodes the response. JSON requests
//! are first encoded as gRPC messages, so there is one path for both. `request_batches` runs all
//! requests of a connection on one task, and `memory_budgets` limits their memory.
//!
//! Each request allocates and copies its future. So the handlers of common requests must have small
//! futures, and they box their rare branches.

mod batches;
mod body;
mod error;
mod fair_io;
mod json;
mod json_request;
mod json_response;
mod keys;
mod lease;
mod login;
mod maintenance;
mod members;
mod memory;
mod methods;
mod outbox;
mod password;
mod pipeline;
pub mod proto;
mod range;
mod range_encoding;
mod recipes;
mod requests;
mod stream;
mod transaction;
mod unary;
mod users;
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
use raft_kv_api::{Advisor, Header, KeyRange, Query, Readability, Revision};
use raft_kv_client::raw::{NO_KEYS, lasting, read, read_first};
use raft_kv_client::{Client, ReadError};
use raft_net_tcp::Security;
use raft_node_budget::{Account, Permit, STRANGERS};
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use body::{Format, Messages};
use error::{
    CATCHING_UP, INVALID_TOKEN, REMOVED, STOPPING, STREAM_OVERLOADED, Status, TOO_MANY_REQUESTS,
    USER_EMPTY,
};
use login::{Agent, Clients};
use memory::{Accounts, Memory, REQUEST_BYTES, STREAM_BYTES};
use proto::etcdserverpb::ResponseHeader;
use range::Source;
use requests::Requests;
use stream::{Replies, spawn_stream};

pub use batches::{Arrivals, Batches, Buffered};
pub use body::{Body, HEAD_BYTES, frame};
pub use fair_io::{FairIo, GroupSlot, Groups};
pub use login::{Identity, Login, PasswordSalt};
pub use memory::EtcdBudgets;
pub use users::key_grant;

/// Compiles the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// The etcd release whose API this crate implements and reports to clients.
const VERSION: &str = "3.7.0";
/// The maximum total size of the large requests that one connection executes concurrently. The
/// limit keeps the writes of other connections from queueing behind all of them.
const LARGE_REQUESTS_BYTES: usize = 4 << 20;
/// The maximum number of concurrent reads that assemble a response from several pages.
const LARGE_READS_MAX: usize = 4;
/// The gRPC method that issues a token, and therefore requires none.
const AUTHENTICATE: &str = "etcdserverpb.Auth/Authenticate";
/// The gRPC method that tells a client whether it needs a token, and therefore requires none.
const AUTH_STATUS: &str = "etcdserverpb.Auth/AuthStatus";
/// The time limit of a request without the header `grpc-timeout`.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long the front end waits for the body of a rejected request before it responds.
const ARRIVAL_MAX: Duration = Duration::from_secs(1);
/// How long a stream survives without a leader, if its client requires one (`hasleader`).
const WITHOUT_LEADER_MAX: Duration = Duration::from_secs(3);
/// The pause before a stream retries a read that failed because the cluster was unavailable.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The future of a method's handler, which yields the encoded response messages or a gRPC error.
type Answer = Pin<Box<dyn Future<Output = Result<Messages, Status>> + Send>>;

/// Reads and discards the body of a rejected request. Some clients ignore a response that arrives
/// while they are still sending.
async fn discard(request: &mut Incoming) {
    let arrival = async { while let Some(Ok(_)) = request.frame().await {} };
    // The body of a streaming request may never end.
    let _ = timeout(ARRIVAL_MAX, arrival).await;
}

/// Sends `response` without decoding the messages of the request.
async fn at_once(answer: Response<Body>, head: Parts, mut request: Incoming) -> Response<Body> {
    // A client that sent `Expect` sends the body only if it is asked to.
    if !head.headers.contains_key(header::EXPECT) {
        discard(&mut request).await;
    }

    // Do not keep the request: an unauthenticated client could leave this response unread, and fill
    // the flow-control window of its connection meanwhile.
    if head.version == Version::HTTP_2 && !answer.body().is_end_stream() {
        return answer;
    }
    answer.map(|body| body.after(request))
}

/// A callback that makes the node free the disk space of all history that is compacted as of a log
/// index. The node reports on the channel whether it has succeeded.
pub type Defragment = Box<dyn Fn(u64, oneshot::Sender<bool>) + Send + Sync>;

/// Serves the etcd v3 API at one node, by translating requests into calls of the client library.
pub struct FrontEnd {
    /// The library clients of the node and of its users. Their first endpoint is this node.
    clients: Clients,
    node: u64,
    defragment: Defragment,
    /// The highest term sent in a response header. Patroni leaves a node whose term decreases.
    term: AtomicU64,
    /// The highest revision sent in a response header. A new watch gets no event up to it.
    revision: AtomicU64,
    large_reads: Semaphore,
    renewal_rounds: lease::RenewalRounds,
    sharing_watches: Arc<Semaphore>,
    passwords: password::Passwords,
    /// This node has applied all changes of users from before this time. Locked while it catches
    /// up.
    users_learned_at: tokio::sync::Mutex<Option<Instant>>,
    /// Held during a change of users or roles, so that concurrent changes do not force each other
    /// to retry.
    changing_users: tokio::sync::Mutex<()>,
    groups: Arc<Groups>,
    /// How often an idle watch sends a progress notification, if its client asked for them.
    progress_interval: Duration,
    started: Instant,
    advisor: Advisor,
    readability: tokio::sync::watch::Receiver<Readability>,
    knows_leader: tokio::sync::watch::Receiver<bool>,
    draining: tokio::sync::watch::Sender<bool>,
}

/// The channels through which a [`FrontEnd`] observes the state of its node.
pub struct NodeSignals {
    /// Whether the node serves stale reads and streams from its local state.
    pub readability: tokio::sync::watch::Receiver<Readability>,
    /// Whether the node knows a leader.
    pub knows_leader: tokio::sync::watch::Receiver<bool>,
    /// Becomes true when a graceful stop begins. Each receiver delays the stop, for a limited time.
    pub draining: tokio::sync::watch::Sender<bool>,
}

/// A signal that fires when the node stops.
pub type Closing = tokio::sync::watch::Receiver<()>;

/// The state that all requests of one client connection share.
pub struct ClientConnection {
    /// Whether the connection uses TLS, and the client certificate.
    pub security: Security,
    /// The address of the client, if it is known.
    pub remote: Option<IpAddr>,
    closing: Closing,
    accounts: Accounts,
    /// Limits the large requests in progress: one permit per byte of [`LARGE_REQUESTS_BYTES_MAX`].
    large_requests: Semaphore,
    /// Held by the connection's only large read that waits in the node's queue, so that connections
    /// are queued fairly.
    next_large_read: tokio::sync::Mutex<()>,
    /// The slots for pipelined requests of all streams, [`stream_pipeline::IN_FLIGHT_MAX`] in
    /// total.
    stream_messages: Arc<Semaphore>,
    /// The user of the client certificate, computed on first use.
    user: OnceLock<Option<(String, Caller)>>,
    /// Whether the client was authenticated in the last request that required authentication.
    is_proven: Arc<AtomicBool>,
    group: GroupSlot,
    /// The number of requests that the client has sent while it was unauthenticated.
    unproven: tokio::sync::watch::Sender<usize>,
}

impl ClientConnection {
    /// Creates the state of a new connection. Later requests update `is_authenticated` and `group`.
    pub fn new(
        security: Security,
        closing: Closing,
        is_proven: Arc<AtomicBool>,
        group: GroupSlot,
        budgets: &EtcdBudgets,
    ) -> Self {
        Self {
            security,
            remote: None,
            closing,
            accounts: Accounts::new(budgets),
            large_requests: Semaphore::new(LARGE_REQUESTS_BYTES),
            next_large_read: tokio::sync::Mutex::new(()),
            stream_messages: Arc::new(Semaphore::new(pipeline::RUNNING_MAX)),
            user: OnceLock::new(),
            is_proven,
            group,
            unproven: tokio::sync::watch::Sender::new(0),
        }
    }

    /// Counts a new request if the client is not authenticated.
    pub fn begin_request(&self) {
        if !self.is_proven.load(Ordering::Relaxed) {
            self.unproven.send_modify(|count| *count += 1);
        }
    }

    /// Waits until the client has sent `count` unauthenticated requests.
    pub async fn sends_unproven(&self, count: usize) {
        let mut unproven = self.unproven.subscribe();
        // Waiting cannot fail, because `self` owns the sender.
        let _ = unproven.wait_for(|now| *now >= count).await;
    }

    /// Reserves the memory for an open request that needs no authentication. None if the budget is
    /// exhausted.
    pub fn open_request(&self) -> Option<Permit> {
        let account = self.accounts.requests.of_user(STRANGERS);
        account.try_take(REQUEST_BYTES)
    }

    /// Waits until the client has stopped reading a large message. `written` is from
    /// [`FairIo::written_bytes`].
    pub async fn stalls(&self, written: &AtomicU64) {
        self.accounts.unread.stalls(written).await;
    }

    /// Returns the name and the identity of the user in the client certificate.
    fn certified(&self) -> Option<&(String, Caller)> {
        let user = || login::certified_user(&self.security);
        self.user.get_or_init(user).as_ref()
    }
}

/// A request that has passed authentication and admission control. Its body is not read yet.
struct Admitted<'a> {
    method: &'a str,
    format: Format,
    call: Call,
    /// The memory reserved for the open request.
    memory: Permit,
}

/// The context of one gRPC call: its sender, its connection and its deadline.
#[derive(Clone)]
struct Call {
    front_end: Arc<FrontEnd>,
    connection: Arc<ClientConnection>,
    agent: Arc<Agent>,
    /// The library client that acts for the sender. Its requests time out at the effective
    /// deadline.
    client: Client,
    /// The caller's deadline, or else the end of the default timeout.
    ends: Instant,
    /// The caller's deadline from the header `grpc-timeout`, if there is one.
    deadline: Option<Instant>,
    /// Whether the caller prefers an error to waiting for a leader.
    needs_leader: bool,
}

impl FrontEnd {
    /// Creates the front end of a node. None if no library client can be created for the node.
    pub fn new(
        node: u64,
        login: Login,
        defragment: Defragment,
        groups: Arc<Groups>,
        progress_interval: Duration,
        signals: NodeSignals,
    ) -> Option<Self> {
        Some(Self {
            clients: Clients::new(login)?,
            node,
            defragment,
            term: AtomicU64::new(0),
            revision: AtomicU64::new(0),
            large_reads: Semaphore::new(LARGE_READS_MAX),
            renewal_rounds: lease::RenewalRounds::default(),
            sharing_watches: Arc::new(Semaphore::new(watch_feeds::SHARING_WATCHES_MAX)),
            passwords: password::Passwords::new(),
            users_learned_at: tokio::sync::Mutex::new(None),
            changing_users: tokio::sync::Mutex::new(()),
            groups,
            progress_interval,
            started: Instant::now(),
            advisor: Advisor::default(),
            readability: signals.readability,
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
    pub fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        connection: &Arc<ClientConnection>,
    ) -> impl Future<Output = Response<Body>> + Send + use<> {
        let advisor = self.advisor;
        let (head, body) = request.into_parts();
        let Admitted {
            method,
            format,
            call,
            memory,
        } = match self.check(&head, connection) {
            Ok(admitted) => admitted,
            Err(answer) => return Either::Left(Box::pin(at_once(answer, head, body))),
        };

        let account = memory.account().clone();
        let mut requests = Requests::new(body, format.clone(), account, call.agent.clone());
        requests.may_stay_open = methods::may_stay_open(method);
        // These methods need no authentication, so their requests must not take much memory.
        if method == AUTHENTICATE || method == AUTH_STATUS {
            requests.only_small();
        }

        let has_token = matches!(call.agent.identity, Identity::Token(_));
        let answer = methods::dispatch(call, method, requests);
        Either::Right(async move {
            format.response(match answer.await {
                Ok(answer) => Ok((answer, memory)),
                // This node has accepted the sender's certificate, but the leader has not. So this
                // node has missed a change, such as its own removal from a cluster of 0.2.0.
                Err(error) if error == INVALID_TOKEN && !has_token => Err(CATCHING_UP),
                Err(error) => Err(error.advised(advisor)),
            })
        })
    }

    /// Validates the head of an HTTP request, and admits the request. The error is the complete
    /// response to a request that is rejected, or that needs no body, such as `/version`.
    #[expect(
        clippy::result_large_err,
        reason = "it is built once for each refused request"
    )]
    fn check<'a>(
        self: Arc<Self>,
        head: &'a Parts,
        connection: &Arc<ClientConnection>,
    ) -> Result<Admitted<'a>, Response<Body>> {
        let path = head.uri.path();
        let headers = &head.headers;

        // Browsers add these headers to every POST of a web page, and other clients do not.
        // Rejecting them keeps web pages from writing to a local store.
        let from = headers.get("sec-fetch-site");
        if headers.contains_key(header::ORIGIN) || from.is_some_and(|from| from != "none") {
            let why = "requests of web pages are refused";
            return Err(plain(StatusCode::FORBIDDEN, why));
        }

        // As in etcd, everyone may ask for the version.
        if path == "/version" {
            let version = format!(r#"{{"etcdserver":"{VERSION}","etcdcluster":"{VERSION}"}}"#);
            return Err(json_text(version));
        }

        let is_grpc = is_grpc(headers);
        // Skip the host check for gRPC: some clients name another endpoint as the host, and
        // browsers cannot use gRPC.
        if !(is_grpc && head.version == Version::HTTP_2) {
            let knows_host = &self.clients.login().knows_host;
            let refused = |why| plain(StatusCode::MISDIRECTED_REQUEST, why);
            knows_host(&head.uri, headers).map_err(refused)?;
        }

        let (method, format) = match (is_grpc, json::method_name(path)) {
            (true, _) => (path.trim_start_matches('/'), Format::Grpc),
            (false, Some(method)) => (method, Format::Json(json::method(method))),
            (false, None) => return Err(plain(StatusCode::NOT_FOUND, "there is no such path")),
        };
        if head.method != Method::POST {
            let why = "only POST is allowed";
            return Err(plain(StatusCode::METHOD_NOT_ALLOWED, why));
        }

        match self.admit(method, headers, connection) {
            Ok((call, memory)) => Ok(Admitted {
                method,
                format,
                call,
                memory,
            }),
            Err(refused) => Err(format.response(Err(refused))),
        }
    }

    /// Authenticates the sender of a request, and reserves the memory for the open request.
    fn admit(
        self: Arc<Self>,
        method: &str,
        headers: &HeaderMap,
        connection: &Arc<ClientConnection>,
    ) -> Result<(Call, Permit), Status> {
        let Some(sender) = self.sender(method, headers, connection)? else {
            let memory = connection.open_request().ok_or(TOO_MANY_REQUESTS)?;
            return Ok((self.call(&Identity::Node, headers, connection)?, memory));
        };

        let call = self.call(&sender, headers, connection)?;
        let accounts = &connection.accounts;
        let memory = if methods::may_stay_open(method) {
            let memory = call.account(&accounts.streams).try_take(STREAM_BYTES);
            memory.ok_or(STREAM_OVERLOADED)?
        } else {
            let memory = call.account(&accounts.requests).try_take(REQUEST_BYTES);
            memory.ok_or(TOO_MANY_REQUESTS)?
        };
        Ok((call, memory))
    }

    /// Authenticates the sender of a request. None if the client is unauthenticated, and the method
    /// allows that.
    fn sender(
        &self,
        method: &str,
        headers: &HeaderMap,
        connection: &ClientConnection,
    ) -> Result<Option<Identity>, Status> {
        if method == AUTHENTICATE {
            return Ok(None);
        }

        let sender = self.identify(headers, connection);
        connection
            .is_proven
            .store(sender.is_ok(), Ordering::Relaxed);
        match sender {
            Ok(sender) => Ok(Some(sender)),
            Err(refused) if refused == USER_EMPTY && method == AUTH_STATUS => Ok(None),
            Err(refused) if refused == CATCHING_UP => Err(methods::send_away(method, refused)),
            Err(refused) => Err(refused),
        }
    }

    /// Identifies the sender of a request. A token moves the connection to the group of its user.
    fn identify(
        &self,
        headers: &HeaderMap,
        connection: &ClientConnection,
    ) -> Result<Identity, Status> {
        let sender = self.clients.login().identify(headers, connection)?;
        if let Identity::Token(token) = &sender {
            connection.group.change(token.user(), &self.groups)?;
        }
        Ok(sender)
    }

    fn call(
        self: Arc<Self>,
        sender: &Identity,
        headers: &HeaderMap,
        connection: &Arc<ClientConnection>,
    ) -> Result<Call, Status> {
        let timeout = headers.get("grpc-timeout").and_then(duration);
        let now = Instant::now();
        let ends = now + timeout.unwrap_or(TIMEOUT);
        let agent = self.clients.of(sender)?;

        Ok(Call {
            client: agent.client.until(ends),
            agent,
            connection: connection.clone(),
            ends,
            // The caller's deadline has no default. Without one, a wait for a lock or a paged read
            // has no time limit.
            deadline: timeout.map(|timeout| now + timeout),
            needs_leader: metadata(headers, "hasleader").is_some_and(|has| has == "true"),
            front_end: self,
        })
    }

    /// Waits until this node knows a leader or, if `is_known` is false, until it knows none. Never
    /// returns after the node has stopped.
    async fn until_leader_is_known(&self, is_known: bool) {
        let mut knows_leader = self.knows_leader.clone();
        if knows_leader.wait_for(|now| *now == is_known).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Call {
    /// Builds etcd's response header, and records the highest term and revision sent.
    fn header(&self, from: &Header, revision: Revision) -> Option<ResponseHeader> {
        let [a, b, c, d, e, f, g, h, ..] = from.cluster;
        // A node may not know the newest term yet, but for a client, terms must not go back.
        let sent = self.front_end.term.fetch_max(from.term, Ordering::Relaxed);
        self.front_end
            .revision
            .fetch_max(revision, Ordering::Relaxed);
        Some(ResponseHeader {
            cluster_id: u64::from_be_bytes([a, b, c, d, e, f, g, h]),
            member_id: self.front_end.node,
            revision: revision.cast_signed(),
            raft_term: from.term.max(sent),
        })
    }

    /// Returns the current header of the store, from a linearizable read of no keys.
    async fn now(&self) -> Result<Header, Status> {
        self.count(NO_KEYS).await
    }

    /// Like [`linearizable_header`](Self::linearizable_header), but fails unless the sender may
    /// read `keys`.
    async fn count(&self, keys: KeyRange) -> Result<Header, Status> {
        let count = Query {
            count_only: true,
            ..Query::new(keys)
        };
        Ok(read(&self.client, count, false).await?.0)
    }

    /// A revision that the store has reached, as far as this node knows without waiting.
    async fn known_revision(&self) -> Revision {
        let sent = self.front_end.revision.load(Ordering::Relaxed);
        if self.readability() != Readability::Readable {
            return sent;
        }

        match read_first(&self.client, Query::new(NO_KEYS), false).await {
            Ok((header, _)) => header.revision.max(sent),
            Err(_) => sent,
        }
    }

    /// Returns the header of this node's local state, with at least the highest revision sent.
    /// Waits for no other node, unless this node does not serve stale reads at the moment.
    async fn own_state(&self) -> Result<Header, Status> {
        let read_here = async || {
            // The deadline of the call covers the whole stream, and may have passed.
            let ends = Instant::now() + TIMEOUT;
            let call = Self {
                ends,
                ..self.clone()
            };
            // On an overloaded node, a repeated read would only wait in the same queue again.
            let local = call.client.timeout(Duration::MAX);
            Box::pin(Source::read_stale(&call, &local, Query::new(NO_KEYS))).await
        };

        let mut header = loop {
            match read_here().await {
                Err(ReadError::Unavailable(_)) => sleep(RETRY_PAUSE).await,
                answered => break answered?.0,
            }
        };
        let sent = self.front_end.revision.load(Ordering::Relaxed);
        header.revision = header.revision.max(sent);
        Ok(header)
    }

    /// Returns the sender's memory account within an account of the connection.
    fn account(&self, of_connection: &Account) -> Account {
        of_connection.of_user(self.agent.user.clone())
    }

    /// Returns the sender's memory budget for large responses.
    fn replies(&self) -> Memory {
        self.memory(&self.connection.accounts.replies)
    }

    /// Returns the sender's memory budget for large messages of streams.
    fn streams(&self) -> Memory {
        self.memory(&self.connection.accounts.streams)
    }

    fn memory(&self, of_connection: &Account) -> Memory {
        Memory {
            account: self.account(of_connection),
            unread: self.connection.accounts.unread.clone(),
        }
    }

    /// Returns a copy of the call for a stream or a long wait. Its client has no overall deadline,
    /// only a timeout for each request.
    fn lasting(&self) -> Self {
        Self {
            client: lasting(&self.client),
            ..self.clone()
        }
    }

    /// Removes the default timeout, for a call that takes several round trips. Without a deadline
    /// of the caller, the call continues until the caller disconnects.
    fn unhurried(mut self) -> Self {
        if self.deadline.is_none() {
            self.client = lasting(&self.client);
        }
        self
    }

    /// Waits until the connection has capacity for a large request. Fails at the call's deadline.
    async fn large_request(&self, bytes: usize) -> Result<SemaphorePermit<'_>, Status> {
        let bytes = u32::try_from(bytes.min(LARGE_REQUESTS_BYTES)).unwrap_or(u32::MAX);
        let permit = self.connection.large_requests.acquire_many(bytes);
        let permit = timeout_at(self.ends, permit).await;
        permit.ok().and_then(Result::ok).ok_or(TOO_MANY_REQUESTS)
    }

    /// Takes a permit for a read that may need a lot of memory, if one is free now.
    fn try_large_read(&self) -> Option<SemaphorePermit<'_>> {
        self.front_end.large_reads.try_acquire().ok()
    }

    /// Waits for a permit for a read that may need a lot of memory. Hold no such memory while you
    /// wait, and never wait for a client while you hold the permit.
    async fn large_read(&self) -> Option<SemaphorePermit<'_>> {
        let _next = self.connection.next_large_read.lock().await;
        // The semaphore is never closed.
        self.front_end.large_reads.acquire().await.ok()
    }

    /// Returns whether this node serves stale reads and streams from its local state.
    fn readability(&self) -> Readability {
        *self.front_end.readability.borrow()
    }

    /// Waits until this node serves stale reads. etcd's clients expect no rejection after a start,
    /// because etcd accepts no connections until it is ready.
    async fn until_readable(&self) -> Result<(), Status> {
        let mut readability = self.front_end.readability.clone();
        let decided = readability.wait_for(|now| *now != Readability::CatchingUp);
        let decided = timeout_at(self.ends, decided).await;
        match decided.map_err(|_| CATCHING_UP)?.as_deref() {
            Ok(Readability::Removed) => Err(REMOVED),
            Ok(_) => Ok(()),
            Err(_) => Err(STOPPING),
        }
    }

    /// Waits until this node knows that it was removed. False if the node has stopped instead.
    async fn is_removed_later(&self) -> bool {
        let mut readability = self.front_end.readability.clone();
        let removed = readability.wait_for(|now| *now == Readability::Removed);
        removed.await.is_ok()
    }

    /// Waits until this node has known no leader for [`NO_LEADER_TIMEOUT`]. Never returns if the
    /// caller does not require a leader.
    async fn leader_lost(&self) {
        if !self.needs_leader {
            return std::future::pending().await;
        }

        loop {
            self.front_end.until_leader_is_known(false).await;
            let is_back = self.front_end.until_leader_is_known(true);
            if timeout(WITHOUT_LEADER_MAX, is_back).await.is_err() {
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
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Returns the value of a gRPC metadata entry. In JSON requests, its header has a prefix.
fn metadata<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a HeaderValue> {
    let is_named = |header: &str| header.strip_prefix("grpc-metadata-").unwrap_or(header) == name;
    let found = headers.iter().find(|(header, _)| is_named(header.as_str()));
    found.map(|(_, value)| value)
}

/// Parses the header `grpc-timeout`: up to 8 digits and a unit.
fn duration(header: &HeaderValue) -> Option<Duration> {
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

fn plain(status: StatusCode, line: &str) -> Response<Body> {
    let mut response = Response::new(Body::whole(format!("{line}\n")));
    *response.status_mut() = status;
    response
}

fn json_text(text: String) -> Response<Body> {
    let mut response = Response::new(Body::whole(text));
    let kind = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}
