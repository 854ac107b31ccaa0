//! Serves health checks, metrics and the status page on the port of a node.
//!
//! This crate is internal. Applications use `raft-node` with its feature `http`.
//!
//! Requests are served on threads that ask the node's loop for its state. So HTTP requests do not
//! delay heartbeats. Health checks share the thread of the handshakes, so that a flood of other
//! requests does not delay them.
//!
//! A [`Handler`] can serve further requests, also over HTTP/2. [`Tabs`] add to the status page.

mod allowed_hosts;
mod cluster_report;
mod commit_check;
mod forwarding_check;
mod handler;
mod handler_threads;
mod health;
pub mod html;
mod metrics;
mod process_stats;
mod routes;
mod status_page;
mod web_ui_tabs;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use raft_net_tcp::Security;
use raft_net_tcp::advanced::{Secured, Stream};
use raft_node_runtime::{HttpPort, RuntimeThread, Service};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::runtime;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet, yield_now};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

pub use allowed_hosts::AllowedHosts;
pub use cluster_report::MemberPoller;
pub use handler::{BoxBody, BoxFuture, Handler, RespondFn};
use handler_threads::HandlerThreads;
pub use hyper::StatusCode;
pub use routes::{HttpResponse, Site, UNKNOWN_HOST_MESSAGE, is_health_check_path, text_response};
pub use web_ui_tabs::{Tab, TabContent, Tabs, Visitor};

/// The size of a connection's read buffer, which each of thousands of etcd clients has.
const READ_BUFFER_BYTES: usize = 4 << 10;

/// The limit on open HTTP connections. Further connections get status 503.
const CONNECTIONS_MAX: usize = 64;
/// The lower bound of the limit on evictable connections, which is otherwise the limit on waiting
/// clients. The limit applies separately to connections that wait for their first
/// request, and to unauthenticated connections.
pub const EVICTABLE_CONNECTIONS_MIN: usize = 64;
/// Limit on the connections that wait for the thread that serves pages.
const PAGE_CONNECTION_QUEUE_MAX: usize = 16;
/// Limit on the size of a request's head.
pub const REQUEST_HEAD_BYTES_MAX: usize = 8 << 10;
/// How long a client may take to send the head of a request. Idle connections are closed after this
/// time too.
const REQUEST_HEAD_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum lifetime of a connection. Without a limit, clients that never read their responses
/// could use up all connections.
const CONNECTION_LIFETIME_MAX: Duration = Duration::from_secs(60);
/// How long a request in progress may still take when its connection is to be closed.
pub const GRACEFUL_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// An accepted client connection whose protocol is HTTP.
pub struct Connection {
    /// The stream, whose buffer holds the start of the first request.
    pub stream: BufReader<Box<dyn Stream>>,
    /// Whether the connection uses TLS, and the certificate of its client.
    pub security: Security,
}

impl Connection {
    /// The IP address of the client, if it is known.
    pub fn remote_ip(&mut self) -> Option<IpAddr> {
        let remote = self.stream.get_mut().socket().remote();
        remote.map(|remote| remote.ip())
    }
}

/// A bounded set of connections that evicts the oldest when it is full. So a new connection is
/// served even while many others are idle.
struct EvictableConnections {
    capacity: usize,
    /// The task of each connection, oldest first, with a flag that exempts the connection from
    /// eviction.
    connections: VecDeque<(AbortHandle, Arc<AtomicBool>)>,
}

impl EvictableConnections {
    fn new(capacity: usize) -> Self {
        Self {
            capacity,
            connections: VecDeque::new(),
        }
    }

    /// Adds a connection, and evicts the oldest if the set is full. A connection is safe from
    /// eviction once `is_exempt` is set.
    fn add(&mut self, connection: AbortHandle, is_exempt: Arc<AtomicBool>) {
        self.connections
            .retain(|(task, is_exempt)| !task.is_finished() && !is_exempt.load(Ordering::Relaxed));
        if self.connections.len() >= self.capacity
            && let Some((oldest, _)) = self.connections.pop_front()
        {
            oldest.abort();
        }
        self.connections.push_back((connection, is_exempt));
    }
}

/// Starts to serve health checks, metrics and the status page on the port of a node, without a
/// [`Handler`]. [`spawn`] describes the threads and the result.
pub fn serve<S: Service>(port: HttpPort<S>) -> oneshot::Receiver<Infallible> {
    spawn(Site::for_port(&port), port.connections, &port.runtime)
}

/// Starts to serve `connections`: health checks in the runtime `health`, and everything else on a
/// thread that the first such request starts. Both end when the sender is dropped and the requests
/// in progress are finished. Then the returned receiver gets an error.
pub fn spawn(
    site: Site,
    connections: mpsc::Receiver<Secured>,
    health: &runtime::Handle,
) -> oneshot::Receiver<Infallible> {
    let site = Arc::new(site);
    let (pages, other_requests) = mpsc::channel(PAGE_CONNECTION_QUEUE_MAX);
    health.spawn(dispatch_connections(site.clone(), connections, pages));

    let (alive, ended) = oneshot::channel();
    health.spawn(async move {
        serve_on_lazy_thread(site, other_requests).await;
        drop(alive);
    });
    ended
}

/// Starts the HTTP thread when the first connection arrives, and waits until the thread has served
/// all connections.
async fn serve_on_lazy_thread(site: Arc<Site>, mut connections: mpsc::Receiver<Connection>) {
    while let Some(first) = connections.recv().await {
        match RuntimeThread::start("http") {
            Ok(thread) => {
                let _ = thread
                    .runtime
                    .spawn(serve_connections(site, first, connections))
                    .await;
                return;
            }
            // Only log the failure. The next connection tries to start the thread again.
            Err(error) => warn!(%error, "cannot start the thread for HTTP; a connection is closed"),
        }
    }
}

/// Serves the connections that begin with a health check, and sends all others to `pages`.
async fn dispatch_connections(
    site: Arc<Site>,
    mut connections: mpsc::Receiver<Secured>,
    pages: mpsc::Sender<Connection>,
) {
    let (close_sender, closing) = watch::channel(());
    let mut tasks = JoinSet::new();
    let mut evictable = EvictableConnections::new(site.evictable_connections_max);

    while let Some(Secured {
        stream, security, ..
    }) = connections.recv().await
    {
        while tasks.try_join_next().is_some() {}
        let connection = Connection {
            stream: BufReader::with_capacity(READ_BUFFER_BYTES, stream),
            security: site.node_security.trusted_client_security(security),
        };
        let dispatch =
            dispatch_connection(connection, site.clone(), pages.clone(), closing.clone());
        evictable.add(tasks.spawn(dispatch), Arc::default());

        // Let the new task read its request before a flood of further connections can end it.
        yield_now().await;
    }

    drop(close_sender);
    while tasks.join_next().await.is_some() {}
}

/// Reads the start of a connection. Serves a health check directly, and sends any other connection
/// to `pages`.
async fn dispatch_connection(
    mut connection: Connection,
    site: Arc<Site>,
    pages: mpsc::Sender<Connection>,
    mut closing: watch::Receiver<()>,
) {
    let is_health_check = tokio::select! {
        start = connection.stream.fill_buf() => start.is_ok_and(routes::starts_with_health_check),
        () = sleep(REQUEST_HEAD_TIMEOUT) => return,
        _ = closing.changed() => return,
    };

    if is_health_check {
        serve_connection(connection, site, None, false, closing).await;
    } else {
        // Sending fails only if the HTTP thread has ended.
        let _ = pages.send(connection).await;
    }
}

/// Serves all connections that are not health checks, through the site or its handler.
async fn serve_connections(
    site: Arc<Site>,
    first: Connection,
    mut connections: mpsc::Receiver<Connection>,
) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let (close_sender, closing) = watch::channel(());
    let mut tasks = JoinSet::new();
    let mut evictable = EvictableConnections::new(site.evictable_connections_max);
    let mut threads = HandlerThreads::for_this_machine();

    let mut first = Some(first);
    let mut next = async || match first.take() {
        Some(first) => Some(first),
        None => connections.recv().await,
    };

    while let Some(mut connection) = next().await {
        while tasks.try_join_next().is_some() {}

        let accepts =
            |handler: &Arc<dyn Handler>| handler.accepts_connection(connection.stream.buffer());
        let handler = site.handler.clone().filter(accepts);
        let runtime = match handler {
            Some(_) => threads.next_runtime(),
            None => runtime::Handle::current(),
        };
        if let Err(error) = move_to_runtime(&runtime, &mut connection) {
            debug!(%error, "an HTTP connection cannot be served");
            continue;
        }

        let is_unauthenticated = site.lacks_required_certificate(&connection.security);
        if let Some(handler) = handler {
            let is_authenticated = Arc::new(AtomicBool::new(!is_unauthenticated));
            let task = handler.serve(
                site.clone(),
                connection,
                closing.clone(),
                is_authenticated.clone(),
            );
            let count_guard = site.handler_connections.clone();
            let counted_task = async move {
                task.await;
                drop(count_guard);
            };
            let task = tasks.spawn_on(counted_task, &runtime);
            if is_unauthenticated {
                evictable.add(task, is_authenticated);
                yield_now().await;
            }
            continue;
        }

        // Give connection slots only to authenticated clients, so that others cannot use them up.
        let slot = if is_unauthenticated {
            None
        } else {
            slots.clone().try_acquire_owned().ok()
        };
        let is_evictable = slot.is_none();
        let has_slot = !is_evictable || is_unauthenticated;

        let task = serve_connection(connection, site.clone(), slot, has_slot, closing.clone());
        let task = tasks.spawn(task);
        if is_evictable {
            evictable.add(task, Arc::default());
            // Let the new task read its request before a flood of others can end it.
            yield_now().await;
        }
    }

    drop(close_sender);
    while tasks.join_next().await.is_some() {}
}

/// Registers the socket of a connection with `runtime`, whose thread then polls it.
fn move_to_runtime(runtime: &runtime::Handle, connection: &mut Connection) -> io::Result<()> {
    let _entered = runtime.enter();
    connection.stream.get_mut().socket().enter_runtime()
}

/// Serves one connection until either side closes it. Without a `slot`, serves only one request.
/// That request must be a health check unless `has_slot` is set, as it is for an unauthenticated
/// client, which may still send a token.
async fn serve_connection(
    mut connection: Connection,
    site: Arc<Site>,
    slot: Option<OwnedSemaphorePermit>,
    has_slot: bool,
    mut closing: watch::Receiver<()>,
) {
    let keep_alive = slot.is_some();
    let respond = responder(&site, &mut connection, closing.clone(), has_slot);
    let response = service_fn(|request| {
        let response = respond(request);
        async { Ok::<_, Infallible>(response.await) }
    });

    let remote = connection.remote_ip();
    let Connection { stream, security } = connection;
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_HEAD_TIMEOUT)
        .max_buf_size(REQUEST_HEAD_BYTES_MAX)
        .keep_alive(keep_alive)
        .serve_connection(TokioIo::new(stream), response);
    tokio::pin!(connection);

    tokio::select! {
        // The connection has ended. Ignore its error, which concerns only this client.
        _ = connection.as_mut() => return,
        _ = closing.changed() => {}
        // Close the connection when authentication is enabled, because it may lose its permissions.
        () = site.node_security.wait_for_auth_enabled() => {}
        () = site.node_security.wait_for_node_removal(&security) => {}
        _ = site.node_security.client_certificates.follow(&security, remote) => {}
        () = sleep(CONNECTION_LIFETIME_MAX) => {}
    }

    // A request in progress may still finish, but a slow client cannot keep the connection.
    connection.as_mut().graceful_shutdown();
    let _ = timeout(GRACEFUL_CLOSE_TIMEOUT, connection).await;
}

/// Returns the function that responds to the requests of a connection.
fn responder(
    site: &Arc<Site>,
    connection: &mut Connection,
    closing: watch::Receiver<()>,
    has_slot: bool,
) -> RespondFn {
    let site = site.clone();
    if let Some(handler) = site.handler.clone() {
        return handler.responder(site, connection, closing, has_slot);
    }

    let security = connection.security.clone();
    let remote = connection.remote_ip();
    Box::new(move |request| {
        let site = site.clone();
        let security = security.clone();
        Box::pin(async move {
            let response = site.respond(&request, &security, remote, has_slot).await;
            response.map(|body| body.map_err(Into::into).boxed_unsync())
        })
    })
}
