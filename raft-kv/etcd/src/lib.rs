//! The etcd v3 API, over gRPC and JSON. This crate is internal: use `raft-kv` with the feature
//! `etcd`.
//!
//! The front end of a node translates requests for the client library, with a client for each user.
//! It adds no rules about consistency. Besides those clients, it only keeps open streams and the
//! highest term that it has sent. So every node can answer every request.
//!
//! A request takes this path: `body` takes its messages from the HTTP request, `methods` decodes
//! them and calls the function for its method, and `body` encodes the answer. JSON requests are
//! first encoded as gRPC messages, so there is one path for both. `batches` runs all requests of a
//! connection on one task.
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
mod methods;
mod outbox;
mod password;
pub mod proto;
mod queue;
mod range;
mod recipes;
mod stream;
mod transaction;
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
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode, Version};
use raft_kv_api::{Header, KeyRange, Query, Readability, Revision};
use raft_kv_client::Client;
use raft_kv_client::raw::{NO_KEYS, lasting, read};
use raft_net_tcp::Security;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, SemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use body::{Format, Messages, Requests, ResponseCapacity};
use error::{CATCHING_UP, REMOVED, STOPPING, Status, TOO_MANY_REQUESTS, USER_EMPTY};
use login::{Agent, Clients, ListParts};
use proto::etcdserverpb::ResponseHeader;
use queue::{Queue, one, queued};
use stream::{Replies, spawn_stream, stream};

pub use batches::{Arrivals, Batches, Buffered};
pub use body::{Body, HEAD_BYTES, frame};
pub use fair_io::{FairIo, GroupSlot, Groups};
pub use login::{Identity, Login, PasswordSalt};

/// Compiles the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// The release of etcd whose requests this API answers.
const VERSION: &str = "3.7.0";
/// Memory for requests, and as much for answers that clients have not read yet, in bytes.
const CAPACITY_BYTES: usize = 256 << 20;
/// The requests that each connection may always have open. Streams count too.
const CONNECTION_SLOTS: usize = 16;
/// The further open requests of all connections. Beyond that, requests are refused.
const SHARED_SLOTS: usize = 4_096;
/// The requests of each [`Queue`] that are carried out at the same time. Each answer may need 1 MiB
/// or more.
const RUNNING_MAX: usize = 256;
/// The most leases that are renewed at the same time.
const RENEWALS_MAX: usize = 1_024;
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
/// How often such a stream looks for a leader.
const LOOK_EVERY: Duration = Duration::from_millis(500);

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
async fn at_once(answer: Response<Body>, is_sent: bool, mut request: Incoming) -> Response<Body> {
    // Other clients send the messages only if they are asked to.
    if is_sent {
        discard(&mut request).await;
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
    request_capacity: Arc<Semaphore>,
    response_capacity: Arc<Semaphore>,
    slots: Arc<Semaphore>,
    /// The permits of each [`Queue`].
    permits: Semaphore,
    local_permits: Semaphore,
    list_permits: Semaphore,
    large_reads: Semaphore,
    renewals: Semaphore,
    renewal_rounds: lease::RenewalRounds,
    sharing_watches: Arc<Semaphore>,
    passwords: password::Turns,
    groups: Arc<Groups>,
    /// How often a watch without events reports its progress, if its client wants that.
    progress_interval: Duration,
    started: Instant,
    readability: tokio::sync::watch::Receiver<Readability>,
    /// Whether this node knew a leader, and when.
    leader_known: tokio::sync::Mutex<Option<(Instant, bool)>>,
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
    slots: Arc<Semaphore>,
    /// The user of the certificate.
    user: OnceLock<Option<String>>,
    /// Whether the client has proven who it is, in the last request that needed a proof.
    is_proven: Arc<AtomicBool>,
    group: GroupSlot,
    /// The number of requests while it had not.
    unproven: tokio::sync::watch::Sender<usize>,
    /// Notified when the client has not read an answer for too long.
    unread: Arc<Notify>,
}

impl ClientConnection {
    /// `is_proven` tells whether the client has proven who it is. It is updated, like the `group`.
    pub fn new(
        security: Security,
        closing: Closing,
        is_proven: Arc<AtomicBool>,
        group: GroupSlot,
    ) -> Self {
        Self {
            security,
            remote: None,
            closing,
            slots: Arc::new(Semaphore::new(CONNECTION_SLOTS)),
            user: OnceLock::new(),
            is_proven,
            group,
            unproven: tokio::sync::watch::Sender::new(0),
            unread: Arc::default(),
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

    /// One of the slots that are only for this connection. None if all of them are taken.
    pub fn own_slot(&self) -> Option<OwnedSemaphorePermit> {
        self.slots.clone().try_acquire_owned().ok()
    }

    /// Waits until the client has not read an answer for too long.
    pub async fn stops_reading(&self) {
        self.unread.notified().await;
    }

    fn user(&self) -> Option<&str> {
        let user = || login::certified_user(&self.security);
        self.user.get_or_init(user).as_deref()
    }
}

/// A request that may be sent. Its messages are not read yet.
struct Admitted<'a> {
    method: &'a str,
    format: Format,
    call: Call,
    /// Its slot among the open requests.
    slot: OwnedSemaphorePermit,
}

/// What a method needs to know about its request.
#[derive(Clone)]
struct Call {
    front_end: Arc<FrontEnd>,
    sender: Identity,
    /// Acts for the sender. Its requests end in time.
    client: Client,
    /// Held while a large request of the sender is decoded.
    decoding: Arc<Semaphore>,
    /// The sender's share of [`Queue::Lists`].
    lists: Arc<Semaphore>,
    list_parts: Arc<ListParts>,
    ends: Instant,
    /// When the caller stops waiting, if it has said so.
    deadline: Option<Instant>,
    /// Whether the caller prefers an error to waiting for a leader.
    needs_leader: bool,
    response_capacity: ResponseCapacity,
    uses_tls: bool,
    remote: Option<IpAddr>,
    closing: Closing,
}

impl FrontEnd {
    /// The front end of a node. None if it cannot connect.
    pub fn new(
        node: u64,
        login: Login,
        defragment: Defragment,
        groups: Arc<Groups>,
        progress_interval: Duration,
        readability: tokio::sync::watch::Receiver<Readability>,
    ) -> Option<Self> {
        Some(Self {
            clients: Clients::new(login)?,
            node,
            defragment,
            term: AtomicU64::new(0),
            request_capacity: Arc::new(Semaphore::new(CAPACITY_BYTES)),
            response_capacity: Arc::new(Semaphore::new(CAPACITY_BYTES)),
            slots: Arc::new(Semaphore::new(SHARED_SLOTS)),
            permits: Semaphore::new(RUNNING_MAX),
            local_permits: Semaphore::new(RUNNING_MAX),
            list_permits: Semaphore::new(RUNNING_MAX),
            large_reads: Semaphore::new(LARGE_READS_MAX),
            renewals: Semaphore::new(RENEWALS_MAX),
            renewal_rounds: lease::RenewalRounds::default(),
            sharing_watches: Arc::new(Semaphore::new(watch_feeds::SHARING_WATCHES_MAX)),
            passwords: password::Turns::new(),
            groups,
            progress_interval,
            started: Instant::now(),
            readability,
            leader_known: tokio::sync::Mutex::new(None),
        })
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
        connection: &ClientConnection,
    ) -> impl Future<Output = Response<Body>> + Send + use<> {
        let (head, body) = request.into_parts();
        let capacity = self.request_capacity.clone();
        let Admitted {
            method,
            format,
            call,
            slot,
        } = match self.check(&head, connection) {
            Ok(admitted) => admitted,
            Err(answer) => {
                let is_sent = !head.headers.contains_key(header::EXPECT);
                return Either::Left(Box::pin(at_once(answer, is_sent, body)));
            }
        };

        let mut requests = Requests::new(body, format.clone(), capacity, call.decoding.clone());
        // Anyone may send these requests, so they must not take much memory.
        if method == AUTHENTICATE || method == AUTH_STATUS {
            requests.only_small();
        }

        let answer = methods::dispatch(call, method, requests);
        Either::Right(async move { format.response(answer.await.map(|answer| (answer, slot))) })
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
        connection: &ClientConnection,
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
            Ok((call, slot)) => Ok(Admitted {
                method,
                format,
                call,
                slot,
            }),
            Err(refused) => Err(format.response(Err(refused))),
        }
    }

    /// Identifies the sender of a request, and gives the request a slot among the open ones.
    fn admit(
        self: Arc<Self>,
        method: &str,
        headers: &HeaderMap,
        connection: &ClientConnection,
    ) -> Result<(Call, OwnedSemaphorePermit), Status> {
        let slot = connection.slots.clone().try_acquire_owned();
        // Anyone may send this, so it must not take the slots of others.
        if method == AUTHENTICATE {
            let slot = slot.map_err(|_| TOO_MANY_REQUESTS)?;
            return Ok((self.call(Identity::Node, headers, connection)?, slot));
        }

        let sender = self.identify(headers, connection);
        connection
            .is_proven
            .store(sender.is_ok(), Ordering::Relaxed);

        // When a connection has used all of its slots, it can take one that all share.
        let shared = |_| self.slots.clone().try_acquire_owned();
        let (sender, slot) = match sender {
            Ok(sender) => (sender, slot.or_else(shared)),
            Err(refused) if refused == USER_EMPTY && method == AUTH_STATUS => {
                (Identity::Node, slot)
            }
            Err(refused) if refused == CATCHING_UP => {
                return Err(methods::send_away(method, refused));
            }
            Err(refused) => return Err(refused),
        };
        let slot = slot.map_err(|_| TOO_MANY_REQUESTS)?;
        Ok((self.call(sender, headers, connection)?, slot))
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
        sender: Identity,
        headers: &HeaderMap,
        connection: &ClientConnection,
    ) -> Result<Call, Status> {
        let timeout = headers.get("grpc-timeout").and_then(duration);
        let now = Instant::now();
        let ends = now + timeout.unwrap_or(TIMEOUT);
        let Agent {
            client,
            decoding,
            lists,
            list_parts,
        } = self.clients.of(&sender)?;

        Ok(Call {
            client: client.until(ends),
            decoding,
            lists,
            list_parts,
            sender,
            ends,
            // Unlike `ends`, this has no default. Without a deadline of the caller, a wait for a
            // lock or a read in parts has no time limit.
            deadline: timeout.map(|timeout| now + timeout),
            needs_leader: metadata(headers, "hasleader").is_some_and(|has| has == "true"),
            response_capacity: ResponseCapacity {
                left: self.response_capacity.clone(),
                unread: connection.unread.clone(),
            },
            uses_tls: connection.security.tls,
            remote: connection.remote,
            closing: connection.closing.clone(),
            front_end: self,
        })
    }

    /// Whether this node knows a leader. All streams share an answer, because there may be
    /// thousands of them.
    async fn knows_leader(&self) -> bool {
        // Held during the request below, so that other streams wait for its result instead of
        // asking too.
        let mut known = self.leader_known.lock().await;
        if let Some((since, is_known)) = *known
            && since.elapsed() < LOOK_EVERY
        {
            return is_known;
        }

        let status = maintenance::own_status(&self.clients.node.client).await;
        let is_known = status.is_ok_and(|(_, status)| status.leader.is_some());
        *known = Some((Instant::now(), is_known));
        is_known
    }
}

impl Call {
    /// The header of an answer.
    fn header(&self, from: &Header, revision: Revision) -> Option<ResponseHeader> {
        let [a, b, c, d, e, f, g, h, ..] = from.cluster;
        // A node may not know the newest term yet, but for a client, terms must not go back.
        let sent = self.front_end.term.fetch_max(from.term, Ordering::Relaxed);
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

    /// Waits for a permit until the time of the request is over.
    async fn permit<'a>(&self, of: &'a Semaphore) -> Result<Option<SemaphorePermit<'a>>, Status> {
        // Usually there is one, and no timer is necessary.
        if let Ok(permit) = of.try_acquire() {
            return Ok(Some(permit));
        }

        let permit = Box::pin(timeout_at(self.ends, of.acquire())).await;
        // The semaphore is never closed.
        permit.map(Result::ok).map_err(|_| TOO_MANY_REQUESTS)
    }

    /// Waits for the turn of a read that may need a lot of memory. Never wait for a client in it.
    async fn large_read(&self) -> Option<SemaphorePermit<'_>> {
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

        let mut known = Instant::now();
        while known.elapsed() < WITHOUT_LEADER_MAX {
            sleep(LOOK_EVERY).await;
            if self.front_end.knows_leader().await {
                known = Instant::now();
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
