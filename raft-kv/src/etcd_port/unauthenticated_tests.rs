//! Tests the guarantee of `SECURITY.md` about TLS clients that have neither a certificate nor a
//! token: they can use neither unbounded memory nor the node loop's time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use raft_core::{Boot, ClusterId, Identity, Incarnation, MemberId, NodeId};
use raft_kv_api::Kv;
use raft_kv_api::access::Caller;
use raft_kv_api::release::Release;
use raft_net_tcp::advanced::Secured;
use raft_net_tcp::{Certificate, Listener, NetworkConfig, Plain};
use raft_node_http::{EVICTABLE_CONNECTIONS_MIN, MemberPoller, spawn};
use raft_node_runtime::monitoring::Liveness;
use raft_node_runtime::{NodeConfig, SharedHandshakePolicy};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::*;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn unauthenticated_client() -> Security {
    Security {
        tls: true,
        certificate: None,
    }
}

/// A client with the certificate of a user.
fn client_with_certificate(name: &str) -> Security {
    let name = format!("{name}.user.raft-kv.internal");
    let names = [name.clone()];
    let is_for = move |other: &str| other == name;
    Security {
        tls: true,
        certificate: Some(Certificate::new(names, is_for, watch::channel(0).1)),
    }
}

/// The HTTP server of a node, with a stub in place of the node loop.
struct TestServer {
    address: String,
    /// The TLS state and client certificate that the server attributes to new connections.
    security: watch::Sender<Security>,
    /// The number of requests that have reached the stub of the node loop.
    node_loop_requests: Arc<AtomicUsize>,
    _data_dir: tempfile::TempDir,
}

fn handshake_policy() -> Arc<HandshakePolicy> {
    let identity = Identity {
        cluster: ClusterId([1; 16]),
        member: MemberId {
            node: NodeId(1),
            incarnation: Incarnation(1),
        },
        boot: Boot(1),
    };
    let handshake = HandshakePolicy::new(identity, Release::default(), 1);

    // No token is valid.
    let admits = |caller: &Caller| caller.token.is_none() && caller.user != "removed";
    Arc::new(handshake.with_client_authentication(Box::new(admits)))
}

impl TestServer {
    async fn start(security: Security) -> Self {
        let data_dir = tempfile::tempdir().unwrap();
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let local_addr = socket.local_addr().unwrap();
        let address = local_addr.to_string();
        let config = NodeConfig::new(1, data_dir.path(), [(1, address.clone())]);
        let handshake = handshake_policy();
        let node_security = Arc::new(NodeSecurity::load(&config, &[]).unwrap());
        let node_loop_requests = Arc::<AtomicUsize>::default();
        let request_counter = node_loop_requests.clone();
        let respond = move |request| {
            request_counter.fetch_add(1, Ordering::Relaxed);
            if let MonitorRequest::Read(_, respond) = request {
                respond.send(Ok(())).unwrap();
            }
        };
        let etcd = EtcdHandler {
            advisor: Advisor::default(),
            node_id: config.id,
            endpoints: vec![address.clone()],
            handshake: handshake.clone(),
            new_client: Arc::new(|endpoints, options| Client::connect(endpoints, options).ok()),
            password_salt: Arc::new(|_| None),
            availability: watch::channel(Availability::Serving).1,
            cluster_view: watch::channel(ClusterView::default()).1,
            draining: watch::Sender::new(false),
            budgets: EtcdBudgets::new(&raft_node_protocol::budget::Budgets::default()),
            front_end: OnceLock::new(),
            connection_groups: Arc::new(ConnectionGroups::new(
                raft_node_protocol::connection_limit::ConnectionLimit::new(10_000, 64, 1),
            )),
            progress_interval: Duration::from_secs(5),
        };
        let members = MemberPoller::new::<Kv>(local_addr, BTreeMap::new(), |_, _| None);
        let site = Site::new(
            &config,
            members,
            handshake.clone(),
            Arc::new(Liveness::new()),
            node_security,
            Handle::current(),
            Arc::new(respond),
        );
        let (plain, mut accepted) = mpsc::channel(1);
        let (secured, connections) = mpsc::channel(1);
        let local = handshake.clone();
        let listener = Listener::from_tcp(
            socket,
            NetworkConfig::default(),
            Arc::new(Plain),
            move || local.local_hello(),
            SharedHandshakePolicy(handshake),
            Some(plain),
        );
        let (security, current) = watch::channel(security);
        tokio::spawn(async move {
            let _listener = listener.unwrap();
            while let Some(connection) = accepted.recv().await {
                let security = current.borrow().clone();
                let connection = Secured {
                    security,
                    ..connection
                };
                secured.send(connection).await.unwrap();
            }
        });
        spawn(
            site.with_handler(Arc::new(etcd)),
            connections,
            &Handle::current(),
        );
        Self {
            address,
            security,
            node_loop_requests,
            _data_dir: data_dir,
        }
    }

    /// Opens an authenticated connection of the user `web`, and checks that it is served.
    async fn connect_as_user(&self) -> TcpStream {
        let previous_security = self.security.send_replace(client_with_certificate("web"));
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        assert_is_served(&mut stream).await;
        self.security.send_replace(previous_security);
        stream
    }
}

async fn assert_is_served(stream: &mut TcpStream) {
    let request = b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n";
    stream.write_all(request).await.unwrap();

    let mut response = Vec::new();
    while !response.ends_with(b"}") {
        let read_result = timeout(WAIT_TIMEOUT, stream.read_buf(&mut response)).await;
        assert_ne!(read_result.unwrap().unwrap(), 0, "the connection has ended");
    }
    assert!(response.starts_with(b"HTTP/1.1 200"));
}

/// Encodes an HTTP/2 frame.
fn http2_frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).unwrap().to_be_bytes();
    let head = [&length[1..], &[kind, flags], &stream.to_be_bytes()].concat();
    [&head, body].concat()
}

/// Opens an HTTP/2 connection, and sends `requests` requests without waiting. Returns the number of
/// responses.
async fn send_request_flood(address: String, path: &str, requests: u32) -> usize {
    let path = [&[u8::try_from(path.len()).unwrap()], path.as_bytes()].concat();
    // `GET` and `https` are entries of HPACK's static table.
    let head = [
        &b"\x82\x87\x00\x05:path"[..],
        &path,
        b"\x00\x0a:authority\x01a",
    ]
    .concat();
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(http2_frame(4, 0, 0, b""));
    for request in 0..requests {
        bytes.extend(http2_frame(1, 5, 2 * request + 1, &head));
    }
    let (mut reading, mut writing) = TcpStream::connect(address).await.unwrap().into_split();
    // The node may close the connection before all requests are sent.
    let sending = tokio::spawn(async move {
        let _ = writing.write_all(&bytes).await;
        writing
    });
    let mut responses = 0;
    let mut head = [0; 9];
    while responses < requests as usize && reading.read_exact(&mut head).await.is_ok() {
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut body = vec![0; length as usize];
        if reading.read_exact(&mut body).await.is_err() {
            break;
        }
        responses += usize::from(head[3] == 1);
    }
    drop(sending.await);
    responses
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_flood_gets_few_responses_and_barely_reaches_the_node_loop() {
    let server = TestServer::start(unauthenticated_client()).await;
    let mut user_connection = server.connect_as_user().await;
    let started = Instant::now();
    let mut floods = JoinSet::new();
    for _ in 0..8 {
        for path in ["/health", "/readyz", "/metrics"] {
            floods.spawn(send_request_flood(server.address.clone(), path, 5_000));
        }
    }
    for _ in 0..3 * UNAUTHENTICATED_REQUESTS_MAX {
        assert_is_served(&mut user_connection).await;
    }
    while let Some(responses) = floods.join_next().await {
        // Requests that arrive in the same socket read as the last allowed one get responses, too.
        let responses = responses.unwrap();
        assert!(responses <= 100, "{responses} answers");
    }
    // The node loop gets three kinds of requests, each at most once in 100 ms.
    let periods = started.elapsed().as_millis() / 100 + 1;
    let node_loop_requests = server.node_loop_requests.load(Ordering::Relaxed);
    assert!(
        node_loop_requests as u128 <= 3 * periods,
        "{node_loop_requests} questions"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oldest_unauthenticated_connections_are_closed_at_the_limit() {
    let server = TestServer::start(unauthenticated_client()).await;
    let mut oldest = server.connect_as_user().await;
    let mut open = JoinSet::new();
    for _ in 0..EVICTABLE_CONNECTIONS_MIN + 20 {
        // The first byte from the node shows that it serves the connection.
        let mut stream = TcpStream::connect(&server.address).await.unwrap();
        let start = [
            &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
            &http2_frame(4, 0, 0, b""),
        ];
        stream.write_all(&start.concat()).await.unwrap();
        stream.read_u8().await.unwrap();
        open.spawn(async move { while stream.read_u8().await.is_ok() {} });
    }
    for _ in 0..20 {
        let ended = timeout(WAIT_TIMEOUT, open.join_next()).await;
        ended
            .expect("the node closes the oldest connections")
            .unwrap()
            .unwrap();
    }

    assert_is_served(&mut oldest).await;
    assert_is_served(&mut server.connect_as_user().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authenticated_connection_has_no_request_limit() {
    let server = TestServer::start(client_with_certificate("web")).await;
    assert_eq!(
        send_request_flood(server.address.clone(), "/livez", 900).await,
        900
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn body_of_a_rejected_request_is_not_read() {
    let token = "Authorization: web.made-up\r\n";
    for (security, headers, expected) in [
        (unauthenticated_client(), "", "400"),
        (unauthenticated_client(), token, "401"),
        (client_with_certificate("removed"), "", "403"),
        // With `100 Continue`, the node asks for the request body.
        (client_with_certificate("web"), "", "100"),
    ] {
        let server = TestServer::start(security).await;
        let mut stream = TcpStream::connect(&server.address).await.unwrap();
        let head = format!(
            "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\n{headers}Expect: 100-continue\r\n\
             Content-Length: 2\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut status_line = [0; 12];
        let read_result = timeout(WAIT_TIMEOUT, stream.read_exact(&mut status_line)).await;
        read_result.expect("the node responds in time").unwrap();
        assert_eq!(
            str::from_utf8(&status_line),
            Ok(&*format!("HTTP/1.1 {expected}"))
        );
    }
}
