//! Serves the HTTP/1 and HTTP/2 connections of etcd clients on the node's port.

#[cfg(test)]
mod stranger_tests;

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use http_body_util::{BodyExt, Either, Full};
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use raft_core::Index;
use raft_kv_api::{Advisor, Readability};
use raft_kv_client::{Client, Options, raw};
use raft_kv_etcd::{
    Arrivals, Batches, Body, ClientConnection, EtcdBudgets, FairIo, FrontEnd, GroupSlot, Groups,
    Identity, Login, NodeSignals, PasswordSalt,
};
use raft_kv_service::KvService;
use raft_net_tcp::Security;
use raft_node_http::{
    BoxFuture, Connection, HEAD_BYTES_MAX, Handler, HttpResponse, LAST_RESPONSE_MAX, Respond, Site,
    UNKNOWN_HOST, is_about_health, text,
};
use raft_node_runtime::ClusterView;
use raft_node_runtime::monitoring::MonitorRequest;
use raft_node_runtime::{HandshakePolicy, HttpPort, NodeSecurity};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{debug, info};

/// How long a connection may be idle, and how long a client may take to send a request head.
/// Clients keep connections open between requests; Patroni does so for 10 s.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The maximum number of concurrent HTTP/2 streams on one connection. Further requests wait.
const STREAMS_MAX: u32 = 1_000;
/// A connection is closed after this many unauthenticated requests. An unauthenticated flood then
/// needs many connections, which cost the client more time than the node. Health checkers
/// reconnect.
const UNPROVEN_MAX: usize = 32;
/// A connection ends when its client has vanished, or takes no data, for this time. Otherwise, a
/// watch without events would stay open.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The HTTP/2 flow control window, in bytes. The largest request fits, and so needs only one round
/// trip. The node reads all data as it arrives, so none stays buffered in the window.
const WINDOW_BYTES: u32 = 4 << 20;
/// The send buffer of an HTTP/2 stream. The stream produces its next message only when fewer bytes
/// than this wait for the socket.
const UNSENT_BYTES_MAX: usize = 32 << 10;
/// The maximum number of one user's requests in flight to the leader. The rest of the 4,096 that a
/// node allows is for the requests that it serves locally.
const IN_FLIGHT_MAX: usize = 3000;

/// Creates a library client for the given endpoints. Returns None if that fails.
type Connect = dyn Fn(Vec<String>, Options) -> Option<Client> + Send + Sync;

/// The HTTP handler that serves the etcd API of a node.
pub(crate) struct Etcd {
    node: u64,
    /// The addresses of the cluster, with this node first.
    endpoints: Vec<String>,
    handshake: Arc<HandshakePolicy>,
    connect: Arc<Connect>,
    password_salt: Arc<PasswordSalt>,
    readability: watch::Receiver<Readability>,
    view: watch::Receiver<ClusterView>,
    draining: watch::Sender<bool>,
    budgets: EtcdBudgets,
    /// The front end is created on the first request, because it needs a tokio runtime.
    front_end: OnceLock<Option<Arc<FrontEnd>>>,
    connections: Arc<Groups>,
    progress_interval: Duration,
    advisor: Advisor,
}

impl Etcd {
    /// Creates the etcd API handler for the HTTP port of a running node.
    pub(crate) fn of(port: &HttpPort<KvService>, progress_interval: Duration) -> Self {
        let config = &port.config;
        // This node comes first, because it is reached without a socket.
        let mut endpoints = vec![port.clients.address.clone()];
        let others = config.cluster.iter().filter(|(id, _)| **id != config.id);
        endpoints.extend(others.map(|(_, address)| address.clone()));

        let clients = port.clients.clone();
        let connect = move |endpoints: Vec<String>, options: Options| {
            let node = clients.local_node(&options);
            raw::in_process(node, clients.transport(), endpoints, options).ok()
        };
        let clients = port.clients.clone();
        let password_salt = move |user: &str| clients.rules()?.0.password_salt(user);

        Self {
            node: config.id,
            endpoints,
            handshake: port.handshake.clone(),
            connect: Arc::new(connect),
            password_salt: Arc::new(password_salt),
            readability: port.clients.readability.clone(),
            view: port.clients.view.clone(),
            draining: port.draining.clone(),
            budgets: EtcdBudgets::new(&port.clients.budgets),
            front_end: OnceLock::new(),
            connections: Arc::new(Groups::new(port.client_connections_max)),
            progress_interval,
            advisor: config.advisor,
        }
    }

    fn front_end(&self, site: &Site) -> Option<Arc<FrontEnd>> {
        let make = || {
            let send = site.send().clone();
            let defragment = Box::new(move |from, done| {
                send(MonitorRequest::Defragment(Index(from), done));
            });

            let groups = self.connections.clone();
            let signals = NodeSignals {
                readability: self.readability.clone(),
                knows_leader: knows_leader(self.view.clone()),
                draining: self.draining.clone(),
            };
            let interval = self.progress_interval;
            FrontEnd::new(
                self.node,
                self.login(site),
                defragment,
                groups,
                interval,
                signals,
            )
            .map(|front_end| Arc::new(front_end.with_advisor(self.advisor)))
        };
        self.front_end.get_or_init(make).clone()
    }

    fn login(&self, site: &Site) -> Login {
        let handshake = self.handshake.clone();
        let endpoints = self.endpoints.clone();
        let closed = site.security().clone();
        let plain = site.security().clone();
        let connect = self.connect.clone();
        let hosts = site.hosts().clone();
        let users = handshake.clone();
        let starting = handshake.clone();

        // Pass callbacks, because their results change while the node runs, and the etcd crate does
        // not know the node's types.
        Login {
            knows_host: Box::new(move |target, headers| {
                if hosts.knows(target, headers) {
                    Ok(())
                } else {
                    Err(UNKNOWN_HOST)
                }
            }),
            may_lack_users: Box::new(move || starting.may_lack_users()),
            admits: Box::new(move |caller| users.admits(caller)),
            has_token: Box::new(move |token| handshake.has_token(token)),
            password_salt: self.password_salt.clone(),
            is_closed: Box::new(move || closed.is_closed()),
            takes_plain: Box::new(move || plain.takes_plain()),
            connect: Box::new(move |identity| {
                let mut options = client_options();
                match identity {
                    Identity::Node => {}
                    Identity::User(user) => options.machine.user = user.clone().into(),
                    Identity::CommonName(user) => {
                        options.machine.user = user.clone().into();
                        options.by_common_name = true;
                    }
                    Identity::Token(token) => {
                        options.machine.user = token.user().to_owned().into();
                        options.token = Some(token.clone());
                    }
                }
                connect(endpoints.clone(), options)
            }),
        }
    }
}

/// The options of the library client that all connections of one user share.
fn client_options() -> Options {
    let mut options = Options::default();
    // The memory budgets already limit the requests of each connection.
    options.machine.requests_max = 1 << 20;
    options.machine.in_flight_max = IN_FLIGHT_MAX;
    options.machine.session_window = IN_FLIGHT_MAX as u64;
    options
}

/// Returns a channel that tracks whether the node knows a leader, until the node stops.
fn knows_leader(mut view: watch::Receiver<ClusterView>) -> watch::Receiver<bool> {
    let (sender, knows_leader) = watch::channel(view.borrow_and_update().leader.is_some());
    tokio::spawn(async move {
        while view.changed().await.is_ok() {
            sender.send_replace(view.borrow_and_update().leader.is_some());
        }
    });
    knows_leader
}

impl Handler for Etcd {
    fn takes(&self, start: &[u8]) -> bool {
        // `PRI ` starts the connection preface of HTTP/2, which gRPC uses.
        let firsts = [&b"PRI "[..], b"POST /v3", b"GET /version"];
        firsts.iter().any(|first| start.starts_with(first))
    }

    fn serve(
        self: Arc<Self>,
        site: Arc<Site>,
        connection: Connection,
        closing: watch::Receiver<()>,
        is_proven: Arc<AtomicBool>,
    ) -> BoxFuture<()> {
        Box::pin(serve(self, site, connection, closing, is_proven))
    }

    fn responder(
        self: Arc<Self>,
        site: Arc<Site>,
        connection: &mut Connection,
        closing: watch::Receiver<()>,
        has_slot: bool,
    ) -> Respond {
        let client = client_of(
            &self,
            connection,
            closing,
            Arc::default(),
            GroupSlot::default(),
        );
        Box::new(move |request| {
            let answer = answer(&self, &site, &client, request, has_slot);
            Box::pin(async { answer.await.map(BodyExt::boxed_unsync) })
        })
    }
}

/// Routes an HTTP request to the etcd API or to the node's other pages, and returns the response.
fn answer(
    etcd: &Etcd,
    site: &Arc<Site>,
    client: &Arc<ClientConnection>,
    request: Request<Incoming>,
    has_slot: bool,
) -> impl Future<Output = Response<Either<Full<Bytes>, Body>>> + use<> {
    match etcd.front_end(site) {
        Some(front_end) if FrontEnd::serves(&request) => {
            let answer = front_end.answer(request, client);
            answer.map(|answer| answer.map(Either::Right)).left_future()
        }
        // Box the page's future. Otherwise, the future of every etcd request would be as large.
        front_end => {
            let page = page(front_end, site.clone(), client.clone(), request, has_slot);
            let page = Box::pin(page).map(|page| page.map(Either::Left));
            page.right_future()
        }
    }
}

/// Serves a request that is not for the etcd API: a health check, the metrics or the web UI.
async fn page(
    front_end: Option<Arc<FrontEnd>>,
    site: Arc<Site>,
    client: Arc<ClientConnection>,
    mut request: Request<Incoming>,
    has_slot: bool,
) -> HttpResponse {
    // Reserve memory for a page request too, because HTTP/2 lets one connection send many at once.
    let Some(_memory) = client.open_request() else {
        let why = "this connection has too many open requests";
        return text(StatusCode::SERVICE_UNAVAILABLE, why);
    };

    // The site rejects a request with a body. Skip its password check, during which the body would
    // stay buffered.
    let needs_user = !is_about_health(request.uri().path()) && request.body().is_end_stream();
    if let Some(front_end) = front_end.filter(|_| needs_user) {
        front_end
            .replace_password(request.headers_mut(), &client)
            .await;
    }
    site.answer(&request, &client.security, has_slot).await
}

/// Creates the state that all requests of one connection share.
fn client_of(
    etcd: &Etcd,
    connection: &mut Connection,
    closing: watch::Receiver<()>,
    is_proven: Arc<AtomicBool>,
    group: GroupSlot,
) -> Arc<ClientConnection> {
    let security = connection.security.clone();
    let mut client = ClientConnection::new(security, closing, is_proven, group, &etcd.budgets);

    // Password checks are queued fairly by IP address.
    let remote = connection.stream.get_mut().socket().remote();
    client.remote = remote.map(|remote| remote.ip());
    Arc::new(client)
}

/// Waits until a connection must be closed because its TLS state is outdated, or because it has no
/// TLS and authentication was enabled.
async fn outdated(node: &NodeSecurity, security: &Security) {
    if security.tls {
        node.client_outdated(security).await;
    } else {
        // A new connection without TLS gets an error that says why it does not work.
        node.closes().await;
    }
}

/// Serves one connection of an etcd client until either side ends it. `is_authenticated` is set
/// once the client has authenticated.
async fn serve(
    etcd: Arc<Etcd>,
    site: Arc<Site>,
    mut connection: Connection,
    mut closing: watch::Receiver<()>,
    is_proven: Arc<AtomicBool>,
) {
    let is_known = is_proven.load(Ordering::Relaxed);
    let Some(group) = etcd.connections.join(&connection.security, is_known) else {
        return debug!("an etcd client was refused, because too many connections are open");
    };
    if let Err(error) = connection
        .stream
        .get_mut()
        .socket()
        .end_after_silence(SILENCE_MAX)
    {
        return debug!(%error, "the connection of an etcd client has ended");
    }

    let client = client_of(
        &etcd,
        &mut connection,
        closing.clone(),
        is_proven.clone(),
        group.clone(),
    );
    let stream = FairIo::new(connection.stream, is_proven, group);
    let written = stream.written();
    let mut batches = Batches::new(stream);
    let answer = service_fn(|request| {
        client.begin_request();
        answer(&etcd, &site, &client, request, true).map(Ok::<_, Infallible>)
    });
    let builder = builder(batches.executor());
    let connection = builder.serve_connection(TokioIo::new(batches.stream()), answer);
    tokio::pin!(connection);

    tokio::select! {
        // Ignore a connection error, because it only affects this client.
        () = batches.serve(connection.as_mut()) => return,
        _ = closing.changed() => {}
        () = outdated(site.security(), &client.security) => {}
        () = client.sends_unproven(UNPROVEN_MAX) => {}
        () = client.stalls(&written) => {
            return info!(remote = ?client.remote, "an etcd client was disconnected, because it has stopped reading");
        }
    }

    // Open requests get a limited time to finish.
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        _ = timeout(LAST_RESPONSE_MAX, batches.serve(connection)) => {}
        // The client keeps sending requests, although it was told to open another connection.
        () = client.sends_unproven(2 * UNPROVEN_MAX) => {}
    }
}

/// Creates hyper's connection builder, with the limits for HTTP/1 and HTTP/2.
fn builder(executor: Arrivals) -> auto::Builder<Arrivals> {
    let mut builder = auto::Builder::new(executor);
    builder
        .http1()
        .timer(TokioTimer::new())
        // Some clients compare header names case-sensitively.
        .title_case_headers(true)
        .header_read_timeout(IDLE_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        // No gRPC client reads the `Date` header.
        .auto_date_header(false)
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEAD_BYTES_MAX as u32)
        // After a short pause of this process, clients may have reset many streams that timed out.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .max_send_buf_size(UNSENT_BYTES_MAX)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    builder
}
