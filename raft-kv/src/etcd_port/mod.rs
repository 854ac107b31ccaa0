//! Serves the HTTP/1 and HTTP/2 connections of etcd clients on the node's port.

#[cfg(test)]
mod unauthenticated_tests;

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
use raft_kv_api::Advisor;
use raft_kv_client::{Client, Options, raw};
use raft_kv_etcd::{
    AuthCallbacks, BatchExecutor, Body, ClientConnection, ConnectionGroups, ConnectionSlot,
    EtcdBudgets, FairIo, FrontEnd, Identity, NodeSignals, PasswordSaltLookup, RequestBatches,
};
use raft_kv_service::KvService;
use raft_net_tcp::Security;
use raft_node_http::{
    BoxFuture, Connection, GRACEFUL_CLOSE_TIMEOUT, Handler, HttpResponse, REQUEST_HEAD_BYTES_MAX,
    RespondFn, Site, UNKNOWN_HOST_MESSAGE, is_health_check_path, text_response,
};
use raft_node_protocol::Availability;
use raft_node_runtime::ClusterView;
use raft_node_runtime::monitoring::MonitorRequest;
use raft_node_runtime::{FailedLogin, HandshakePolicy, HttpPort, NodeSecurity};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{debug, info};

/// How long a connection may be idle, and how long a client may take to send a request head.
/// Clients keep connections open between requests; Patroni does so for 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of concurrent HTTP/2 streams on one connection. Further requests wait.
const STREAMS_PER_CONNECTION_MAX: u32 = 1_000;
/// A connection is closed after this many unauthenticated requests. An unauthenticated flood then
/// needs many connections, which cost the client more time than the node. Health checkers
/// reconnect.
const UNAUTHENTICATED_REQUESTS_MAX: usize = 32;
/// A connection ends when its client has vanished, or takes no data, for this time. Otherwise, a
/// watch without events would stay open.
const DEAD_CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// The HTTP/2 flow control window, in bytes. The largest request fits, and so needs only one round
/// trip. The node reads all data as it arrives, so none stays buffered in the window.
const FLOW_CONTROL_WINDOW_BYTES: u32 = 4 << 20;
/// The send buffer of an HTTP/2 stream. The stream produces its next message only when fewer bytes
/// than this wait for the socket.
const UNSENT_BYTES_MAX: usize = 32 << 10;
/// The maximum number of one user's requests in flight to the leader. The rest of the 4,096 that a
/// node allows is for the requests that it serves locally.
const USER_REQUESTS_IN_FLIGHT_MAX: usize = 3000;

/// Creates a library client for the given endpoints. Returns None if that fails.
type ClientFactory = dyn Fn(Vec<String>, Options) -> Option<Client> + Send + Sync;

/// The HTTP handler that serves the etcd API of a node.
pub(crate) struct EtcdHandler {
    node_id: u64,
    /// The addresses of the cluster, with this node first.
    endpoints: Vec<String>,
    handshake: Arc<HandshakePolicy>,
    new_client: Arc<ClientFactory>,
    password_salt: Arc<PasswordSaltLookup>,
    availability: watch::Receiver<Availability>,
    cluster_view: watch::Receiver<ClusterView>,
    draining: watch::Sender<bool>,
    budgets: EtcdBudgets,
    /// The front end is created on the first request, because it needs a tokio runtime.
    front_end: OnceLock<Option<Arc<FrontEnd>>>,
    connection_groups: Arc<ConnectionGroups>,
    progress_interval: Duration,
    advisor: Advisor,
}

impl EtcdHandler {
    /// Creates the etcd API handler for the HTTP port of a running node.
    pub(crate) fn for_port(port: &HttpPort<KvService>, progress_interval: Duration) -> Self {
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
            node_id: config.id,
            endpoints,
            handshake: port.handshake.clone(),
            new_client: Arc::new(connect),
            password_salt: Arc::new(password_salt),
            availability: port.clients.availability.clone(),
            cluster_view: port.clients.view.clone(),
            draining: port.draining.clone(),
            budgets: EtcdBudgets::new(&port.clients.budgets),
            front_end: OnceLock::new(),
            connection_groups: Arc::new(ConnectionGroups::new(port.connection_limit.clone())),
            progress_interval,
            advisor: config.advisor,
        }
    }

    fn front_end(&self, site: &Site) -> Option<Arc<FrontEnd>> {
        let create_front_end = || {
            let send = site.send_request().clone();
            let defragment = Box::new(move |from, done| {
                send(MonitorRequest::Defragment(Index(from), done));
            });

            let groups = self.connection_groups.clone();
            let signals = NodeSignals {
                availability: self.availability.clone(),
                knows_leader: watch_knows_leader(self.cluster_view.clone()),
                draining: self.draining.clone(),
            };
            let interval = self.progress_interval;
            FrontEnd::new(
                self.node_id,
                self.auth_callbacks(site),
                defragment,
                groups,
                interval,
                signals,
            )
            .map(|front_end| Arc::new(front_end.with_advisor(self.advisor)))
        };
        self.front_end.get_or_init(create_front_end).clone()
    }

    fn auth_callbacks(&self, site: &Site) -> AuthCallbacks {
        let handshake = self.handshake.clone();
        let endpoints = self.endpoints.clone();
        let security_for_auth = site.security().clone();
        let security_for_plaintext = site.security().clone();
        let connect = self.new_client.clone();
        let hosts = site.hosts().clone();
        let handshake_for_users = handshake.clone();
        let handshake_for_startup = handshake.clone();
        let handshake_for_log = handshake.clone();

        // Pass callbacks, because their results change while the node runs, and the etcd crate does
        // not know the node's types.
        AuthCallbacks {
            check_host: Box::new(move |target, headers| {
                if hosts.allows(target, headers) {
                    Ok(())
                } else {
                    Err(UNKNOWN_HOST_MESSAGE)
                }
            }),
            may_lack_users: Box::new(move || handshake_for_startup.may_lack_users()),
            admits_user: Box::new(move |caller| handshake_for_users.is_authenticated(caller)),
            is_token_valid: Box::new(move |token| handshake.is_valid_token(token)),
            log_failed_login: Box::new(move |user, remote, reason| {
                handshake_for_log.log_failed_login(FailedLogin {
                    user,
                    remote,
                    reason,
                });
            }),
            password_salt: self.password_salt.clone(),
            is_auth_enabled: Box::new(move || security_for_auth.is_auth_enabled()),
            accepts_plaintext: Box::new(move || security_for_plaintext.accepts_plaintext()),
            connect: Box::new(move |identity| {
                let mut options = client_options();
                options.machine.connects_on_demand = *identity != Identity::Node;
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
    // Set a very high limit on requests, because the memory budgets already limit each connection.
    options.machine.requests_max = 1 << 20;
    options.machine.in_flight_max = USER_REQUESTS_IN_FLIGHT_MAX;
    options.machine.session_window = USER_REQUESTS_IN_FLIGHT_MAX as u64;
    options
}

/// Returns a channel that tracks whether the node knows a leader, until the node stops.
fn watch_knows_leader(mut view: watch::Receiver<ClusterView>) -> watch::Receiver<bool> {
    let (sender, knows_leader) = watch::channel(view.borrow_and_update().leader.is_some());
    tokio::spawn(async move {
        while view.changed().await.is_ok() {
            sender.send_replace(view.borrow_and_update().leader.is_some());
        }
    });
    knows_leader
}

impl Handler for EtcdHandler {
    fn accepts_connection(&self, start: &[u8]) -> bool {
        // `PRI ` starts the connection preface of HTTP/2, which gRPC uses.
        let prefixes = [&b"PRI "[..], b"POST /v3", b"GET /version"];
        prefixes.iter().any(|prefix| start.starts_with(prefix))
    }

    fn serve(
        self: Arc<Self>,
        site: Arc<Site>,
        connection: Connection,
        shutdown: watch::Receiver<()>,
        is_authenticated: Arc<AtomicBool>,
    ) -> BoxFuture<()> {
        Box::pin(serve(self, site, connection, shutdown, is_authenticated))
    }

    fn responder(
        self: Arc<Self>,
        site: Arc<Site>,
        connection: &mut Connection,
        shutdown: watch::Receiver<()>,
        has_slot: bool,
    ) -> RespondFn {
        let client = new_client_connection(
            &self,
            connection,
            shutdown,
            Arc::default(),
            ConnectionSlot::default(),
        );
        Box::new(move |request| {
            let response = route_request(&self, &site, &client, request, has_slot);
            Box::pin(async { response.await.map(BodyExt::boxed_unsync) })
        })
    }
}

/// Routes an HTTP request to the etcd API or to the node's other pages, and returns the response.
fn route_request(
    etcd: &EtcdHandler,
    site: &Arc<Site>,
    client: &Arc<ClientConnection>,
    request: Request<Incoming>,
    has_slot: bool,
) -> impl Future<Output = Response<Either<Full<Bytes>, Body>>> + use<> {
    match etcd.front_end(site) {
        Some(front_end) if FrontEnd::serves(&request) => {
            let response = front_end.respond(request, client);
            response
                .map(|response| response.map(Either::Right))
                .left_future()
        }
        // Box the page's future. Otherwise, the future of every etcd request would be as large.
        front_end => {
            let page = serve_page(front_end, site.clone(), client.clone(), request, has_slot);
            let page = Box::pin(page).map(|page| page.map(Either::Left));
            page.right_future()
        }
    }
}

/// Serves a request that is not for the etcd API: a health check, the metrics or the web UI.
async fn serve_page(
    front_end: Option<Arc<FrontEnd>>,
    site: Arc<Site>,
    client: Arc<ClientConnection>,
    mut request: Request<Incoming>,
    has_slot: bool,
) -> HttpResponse {
    // Reserve memory for a page request too, because HTTP/2 lets one connection send many at once.
    let Some(_memory) = client.try_reserve_unauthenticated_request() else {
        let reason = "this connection has too many open requests";
        return text_response(StatusCode::SERVICE_UNAVAILABLE, reason);
    };

    // The site rejects a request with a body. Skip its password check, during which the body would
    // stay buffered.
    let needs_user = !is_health_check_path(request.uri().path()) && request.body().is_end_stream();
    if let Some(front_end) = front_end.filter(|_| needs_user) {
        front_end
            .replace_password_with_token(request.headers_mut(), &client)
            .await;
    }
    site.respond(&request, &client.security, client.remote_ip, has_slot)
        .await
}

/// Creates the state that all requests of one connection share.
fn new_client_connection(
    etcd: &EtcdHandler,
    connection: &mut Connection,
    shutdown: watch::Receiver<()>,
    is_authenticated: Arc<AtomicBool>,
    group: ConnectionSlot,
) -> Arc<ClientConnection> {
    let security = connection.security.clone();
    let mut client =
        ClientConnection::new(security, shutdown, is_authenticated, group, &etcd.budgets);

    // Password checks are queued fairly by IP address.
    client.remote_ip = connection.remote_ip();
    Arc::new(client)
}

/// Waits until a connection must be closed because its TLS state is outdated, or because it has no
/// TLS and authentication was enabled.
async fn wait_until_security_outdated(node: &NodeSecurity, security: &Security) {
    if security.tls {
        node.wait_until_client_outdated(security).await;
    } else {
        // Close a connection without TLS once authentication is enabled. When the client
        // reconnects, it gets an error that explains why.
        node.wait_for_auth_enabled().await;
    }
}

/// Serves one connection of an etcd client until either side ends it. `is_authenticated` is set
/// once the client has authenticated.
async fn serve(
    etcd: Arc<EtcdHandler>,
    site: Arc<Site>,
    mut connection: Connection,
    mut shutdown: watch::Receiver<()>,
    is_authenticated: Arc<AtomicBool>,
) {
    let was_authenticated = is_authenticated.load(Ordering::Relaxed);
    let groups = &etcd.connection_groups;
    let group = groups.add_connection(&connection.security, was_authenticated);
    if let Err(error) = connection
        .stream
        .get_mut()
        .socket()
        .end_after_silence(DEAD_CLIENT_TIMEOUT)
    {
        return debug!(%error, "the connection of an etcd client has ended");
    }

    let client = new_client_connection(
        &etcd,
        &mut connection,
        shutdown.clone(),
        is_authenticated.clone(),
        group.clone(),
    );
    let stream = FairIo::new(connection.stream, is_authenticated, group.clone());
    let written = stream.written_bytes();
    let mut batches = RequestBatches::new(stream);
    let service = service_fn(|request| {
        client.count_request_if_unauthenticated();
        route_request(&etcd, &site, &client, request, true).map(Ok::<_, Infallible>)
    });
    let builder = connection_builder(batches.executor());
    let connection = builder.serve_connection(TokioIo::new(batches.stream()), service);
    tokio::pin!(connection);

    let certificates = &site.security().client_certificates;
    tokio::select! {
        // Ignore a connection error, because it only affects this client.
        () = batches.serve(connection.as_mut()) => return,
        _ = shutdown.changed() => {}
        () = wait_until_security_outdated(site.security(), &client.security) => {}
        _ = certificates.follow(&client.security, client.remote_ip) => {}
        () = client.wait_for_unauthenticated_requests(UNAUTHENTICATED_REQUESTS_MAX) => {}
        () = group.wait_until_displaced() => return,
        () = client.wait_until_stalled(&written) => {
            return info!(
                remote = ?client.remote_ip,
                "an etcd client was disconnected, because it has stopped reading"
            );
        }
    }

    // Open requests get a limited time to finish.
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        _ = timeout(GRACEFUL_CLOSE_TIMEOUT, batches.serve(connection)) => {}
        // Close at once if the client keeps sending unauthenticated requests during the graceful
        // shutdown.
        () = client.wait_for_unauthenticated_requests(2 * UNAUTHENTICATED_REQUESTS_MAX) => {}
    }
}

/// Creates hyper's connection builder, with the limits for HTTP/1 and HTTP/2.
fn connection_builder(executor: BatchExecutor) -> auto::Builder<BatchExecutor> {
    let mut builder = auto::Builder::new(executor);
    builder
        .http1()
        .timer(TokioTimer::new())
        // Some clients compare header names case-sensitively.
        .title_case_headers(true)
        .header_read_timeout(IDLE_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        // No gRPC client reads the `Date` header.
        .auto_date_header(false)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .max_header_list_size(REQUEST_HEAD_BYTES_MAX as u32)
        // Tolerate resets of all streams, because clients may time out on many of them during a
        // short pause of this process.
        .max_pending_accept_reset_streams(STREAMS_PER_CONNECTION_MAX as usize)
        .max_send_buf_size(UNSENT_BYTES_MAX)
        .initial_stream_window_size(FLOW_CONTROL_WINDOW_BYTES)
        .initial_connection_window_size(FLOW_CONTROL_WINDOW_BYTES);
    builder
}
