//! The etcd v3 API, over gRPC and JSON. This crate is internal: use `raft-kv` with the feature
//! `etcd`.
//!
//! The front end of a node translates requests for the client library, with a client for each user.
//! It adds no rules about consistency. Besides those clients, it only keeps open streams, and the
//! highest term and revision that it has sent. So every node can answer every request.
//!
//! A request takes this path: `requests` takes its messages from the HTTP request, `methods`
//! calls the function for its method, and `body` encodes the answer. JSON requests are
//! first encoded as gRPC messages, so there is one path for both. `batches` runs all requests of a
//! connection on one task, and `memory` limits what they may hold.
//!
//! Each request allocates and copies its future. So the common ones must have small futures, and
//! their rare branches are in boxes.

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
use stream::{Replies, spawn_stream, stream};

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

/// The release of etcd whose requests this API answers.
const VERSION: &str = "3.7.0";
/// The most bytes of a connection's large requests that are carried out at the same time. So the
/// writes of others do not wait for all of them.
const LARGE_REQUESTS_BYTES: usize = 4 << 20;
/// The most reads that collect an answer from several replies of the store at the same time.
const LARGE_READS_MAX: usize = 4;
/// This method gives a client its token, so it needs none.
const AUTHENTICATE: &str = "etcdserverpb.Auth/Authenticate";
/// This method tells a client whether it needs a token, so it works without one.
const AUTH_STATUS: &str = "etcdserverpb.Auth/AuthStatus";
/// The time limit of a request without the header `grpc-timeout`.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a refusal waits until the request has arrived.
const ARRIVAL_MAX: Duration = Duration::from_secs(1);
/// A stream whose client asks for a leader ends after this time without one.
const WITHOUT_LEADER_MAX: Duration = Duration::from_secs(3);
/// The pause before a stream repeats a read that the cluster could not answer.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The messages that a method will answer.
type Answer = Pin<Box<dyn Future<Output = Result<Messages, Status>> + Send>>;

/// Waits until a request that is refused has arrived. Some clients ignore an answer that arrives
/// while they are sending.
async fn discard(request: &mut Incoming) {
    let arrival = async { while let Some(Ok(_)) = request.frame().await {} };
    // The request of a stream may never end.
    let _ = timeout(ARRIVAL_MAX, arrival).await;
}

/// Answers a request without looking at its messages.
async fn at_once(answer: Response<Body>, head: Parts, mut request: Incoming) -> Response<Body> {
    // Other clients send the messages only if they are asked to.
    if !head.headers.contains_key(header::EXPECT) {
        discard(&mut request).await;
    }

    // A stranger could leave this answer unread, and fill the window of its connection meanwhile.
    if head.version == Version::HTTP_2 && !answer.body().is_end_stream() {
        return answer;
    }
    answer.map(|body| body.after(request))
}

/// Lets the node free the space of everything that is compacted at a log index. It answers whether
/// that has succeeded.
pub type Defragment = Box<dyn Fn(u64, oneshot::Sender<bool>) + Send + Sync>;

/// Answers etcd's clients at one node.
pub struct FrontEnd {
    /// The first endpoint of each client is the node itself.
    clients: Clients,
    node: u64,
    defragment: Defragment,
    /// The highest term that was sent. Patroni leaves a node whose term goes down.
    term: AtomicU64,
    /// The highest revision that was sent. A new watch gets no event up to it.
    revision: AtomicU64,
    large_reads: Semaphore,
    renewal_rounds: lease::RenewalRounds,
    sharing_watches: Arc<Semaphore>,
    passwords: password::Passwords,
    /// This node knows all changes of users from before this time. Held while it learns more.
    users_learned_at: tokio::sync::Mutex<Option<Instant>>,
    /// Held during a change of users or roles, so that concurrent changes do not undo each other's
    /// attempts.
    changing_users: tokio::sync::Mutex<()>,
    groups: Arc<Groups>,
    /// How often a watch without events reports its progress, if its client wants that.
    progress_interval: Duration,
    started: Instant,
    advisor: Advisor,
    readability: tokio::sync::watch::Receiver<Readability>,
    knows_leader: tokio::sync::watch::Receiver<bool>,
    draining: tokio::sync::watch::Sender<bool>,
}

/// Tells a front end about the state of its node.
pub struct NodeSignals {
    /// Whether the node shows its own state.
    pub readability: tokio::sync::watch::Receiver<Readability>,
    /// Whether the node knows a leader.
    pub knows_leader: tokio::sync::watch::Receiver<bool>,
    /// Becomes true when a graceful stop begins. Each receiver delays the stop, for a limited time.
    pub draining: tokio::sync::watch::Sender<bool>,
}

/// Ends when the node stops.
pub type Closing = tokio::sync::watch::Receiver<()>;

/// What the requests of one connection have in common.
pub struct ClientConnection {
    /// Whether it uses TLS, and the certificate of the client.
    pub security: Security,
    /// The address of the client, if it is known.
    pub remote: Option<IpAddr>,
    closing: Closing,
    accounts: Accounts,
    /// One permit for each of [`LARGE_REQUESTS_BYTES`].
    large_requests: Semaphore,
    /// Held by the only large read of this connection that is in the node's queue. So connections
    /// take turns.
    next_large_read: tokio::sync::Mutex<()>,
    /// One permit for each of [`pipeline::RUNNING_MAX`].
    stream_messages: Arc<Semaphore>,
    /// The user of the certificate.
    user: OnceLock<Option<(String, Caller)>>,
    /// Whether the client has proven who it is, in the last request that needed a proof.
    is_proven: Arc<AtomicBool>,
    group: GroupSlot,
    /// The number of requests while it had not.
    unproven: tokio::sync::watch::Sender<usize>,
}

impl ClientConnection {
    /// `is_proven` tells whether the client has proven who it is. It is updated, like the `group`.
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

    /// Counts a request, if it comes from somebody who has not proven who it is.
    pub fn begin_request(&self) {
        if !self.is_proven.load(Ordering::Relaxed) {
            self.unproven.send_modify(|count| *count += 1);
        }
    }

    /// Waits until there were this many such requests.
    pub async fn sends_unproven(&self, count: usize) {
        let mut unproven = self.unproven.subscribe();
        // This cannot fail, because the sender lives as long.
        let _ = unproven.wait_for(|now| *now >= count).await;
    }

    /// Takes the memory of an open request that anybody may send. None if there is none.
    pub fn open_request(&self) -> Option<Permit> {
        let account = self.accounts.requests.of_user(STRANGERS);
        account.try_take(REQUEST_BYTES)
    }

    /// Waits until the client has stopped reading a large message. `written` is from
    /// [`FairIo::written`].
    pub async fn stalls(&self, written: &AtomicU64) {
        self.accounts.unread.stalls(written).await;
    }

    /// The user of the client's certificate.
    fn certified(&self) -> Option<&(String, Caller)> {
        let user = || login::certified_user(&self.security);
        self.user.get_or_init(user).as_ref()
    }
}

/// A request that may be sent. Its messages are not read yet.
struct Admitted<'a> {
    method: &'a str,
    format: Format,
    call: Call,
    /// What the open request takes.
    memory: Permit,
}

/// What a method needs to know about its request.
#[derive(Clone)]
struct Call {
    front_end: Arc<FrontEnd>,
    connection: Arc<ClientConnection>,
    agent: Arc<Agent>,
    /// Acts for the sender. Its requests end in time.
    client: Client,
    ends: Instant,
    /// When the caller stops waiting, if it has said so.
    deadline: Option<Instant>,
    /// Whether the caller prefers an error to waiting for a leader.
    needs_leader: bool,
}

impl FrontEnd {
    /// The front end of a node. None if it cannot connect.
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

    /// Lets a program add its advice to the errors for which etcd has no text.
    #[must_use]
    pub fn with_advisor(self, advisor: Advisor) -> Self {
        Self { advisor, ..self }
    }

    /// Whether a request is for the etcd API.
    pub fn serves<B>(request: &Request<B>) -> bool {
        let path = request.uri().path();
        is_grpc(request.headers()) || path.starts_with("/v3") || path == "/version"
    }

    /// Answers a request. Its head decides whether it may be sent at all. If not, its messages are
    /// thrown away, so that a flood of requests does little harm.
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
        // Anyone may send these requests, so they must not take much memory.
        if method == AUTHENTICATE || method == AUTH_STATUS {
            requests.only_small();
        }

        let has_token = matches!(call.agent.identity, Identity::Token(_));
        let answer = methods::dispatch(call, method, requests);
        Either::Right(async move {
            format.response(match answer.await {
                Ok(answer) => Ok((answer, memory)),
                // This node has accepted the sender's certificate, and the leader disagrees. So this
                // node has missed a change, such as its own removal from a cluster of 0.2.0.
                Err(error) if error == INVALID_TOKEN && !has_token => Err(CATCHING_UP),
                Err(error) => Err(error.advised(advisor)),
            })
        })
    }

    /// Checks the head of a request. The error is the answer to a request whose messages do not
    /// matter.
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

        // Browsers add these headers to every POST of a page, and other programs do not. Refusing
        // them keeps web pages from writing to a local store.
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
        // Some clients of gRPC name another endpoint here. Browsers cannot use gRPC.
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

    /// Identifies the sender of a request, and takes the memory for the open request.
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

    /// The sender of a request. None if it is a stranger, and anybody may send the request.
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

    /// Decides who sends a request. A token moves the connection to the group of its user.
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
            // Unlike `ends`, this has no default. Without a deadline of the caller, a wait for a
            // lock or a read in parts has no time limit.
            deadline: timeout.map(|timeout| now + timeout),
            needs_leader: metadata(headers, "hasleader").is_some_and(|has| has == "true"),
            front_end: self,
        })
    }

    /// Waits until this node knows a leader, or knows none. Never returns after the node has stopped.
    async fn until_leader_is_known(&self, is_known: bool) {
        let mut knows_leader = self.knows_leader.clone();
        if knows_leader.wait_for(|now| *now == is_known).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Call {
    /// The header of an answer.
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

    /// The state of the cluster at a time after the call.
    async fn now(&self) -> Result<Header, Status> {
        self.count(NO_KEYS).await
    }

    /// Like [`now`](Self::now), if the sender may read these keys.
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

    /// The state of this node, with at least the highest revision that it has sent. It waits for no
    /// other node, unless this one may not show its state.
    async fn own_state(&self) -> Result<Header, Status> {
        let read_here = async || {
            // The time limit of the call is that of the whole stream, and may be over.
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

    /// The account of the connection, for the sender.
    fn account(&self, of_connection: &Account) -> Account {
        of_connection.of_user(self.agent.user.clone())
    }

    /// The memory for large responses.
    fn replies(&self) -> Memory {
        self.memory(&self.connection.accounts.replies)
    }

    /// The memory for the large messages of streams.
    fn streams(&self) -> Memory {
        self.memory(&self.connection.accounts.streams)
    }

    fn memory(&self, of_connection: &Account) -> Memory {
        Memory {
            account: self.account(of_connection),
            unread: self.connection.accounts.unread.clone(),
        }
    }

    /// For a stream or for a long wait: each request of its client has a time limit of its own.
    fn lasting(&self) -> Self {
        Self {
            client: lasting(&self.client),
            ..self.clone()
        }
    }

    /// For a request in parts. Without a deadline, it goes on until the caller leaves.
    fn unhurried(mut self) -> Self {
        if self.deadline.is_none() {
            self.client = lasting(&self.client);
        }
        self
    }

    /// Waits until a large request may be carried out, or its time is over.
    async fn large_request(&self, bytes: usize) -> Result<SemaphorePermit<'_>, Status> {
        let bytes = u32::try_from(bytes.min(LARGE_REQUESTS_BYTES)).unwrap_or(u32::MAX);
        let permit = self.connection.large_requests.acquire_many(bytes);
        let permit = timeout_at(self.ends, permit).await;
        permit.ok().and_then(Result::ok).ok_or(TOO_MANY_REQUESTS)
    }

    /// The turn of a read that may need a lot of memory, if it need not wait for it.
    fn try_large_read(&self) -> Option<SemaphorePermit<'_>> {
        self.front_end.large_reads.try_acquire().ok()
    }

    /// Waits for the turn of a read that may need a lot of memory. Hold none while waiting for
    /// it, and never wait for a client in it.
    async fn large_read(&self) -> Option<SemaphorePermit<'_>> {
        let _next = self.connection.next_large_read.lock().await;
        // The semaphore is never closed.
        self.front_end.large_reads.acquire().await.ok()
    }

    /// Whether this node shows its own state.
    fn readability(&self) -> Readability {
        *self.front_end.readability.borrow()
    }

    /// Waits until this node shows its own state. etcd's clients expect no refusal after a start,
    /// because etcd accepts no connections until then.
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

    /// Waits until a caller who asked for a leader has been without one for some time.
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

/// Never poisoned, because no code panics while it holds the lock.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// The metadata of gRPC with this name. In JSON requests, its header has a prefix.
fn metadata<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a HeaderValue> {
    let is_named = |header: &str| header.strip_prefix("grpc-metadata-").unwrap_or(header) == name;
    let found = headers.iter().find(|(header, _)| is_named(header.as_str()));
    found.map(|(_, value)| value)
}

/// Reads the header `grpc-timeout`: up to 8 digits and a unit.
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
