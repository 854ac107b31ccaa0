//! Tests the guarantee of `SECURITY.md` about TLS clients that have neither a certificate nor a
//! token: they can use neither unbounded memory nor the node loop's time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use raft_core::{Boot, ClusterId, Identity, Incarnation, MemberId, NodeId};
use raft_kv_api::Kv;
use raft_kv_api::access::Caller;
use raft_kv_api::release::Release;
use raft_net_tcp::Secured;
use raft_net_tcp::{Certificate, Listener, NetworkConfig, Plain};
use raft_node_http::{Members, REPLACEABLE_MIN, spawn};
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

fn stranger() -> Security {
    Security {
        tls: true,
        certificate: None,
    }
}

/// A client with the certificate of a user.
fn user(name: &str) -> Security {
    let name = format!("{name}.user.raft-kv.internal");
    let names = [name.clone()];
    let is_for = move |other: &str| other == name;
    Security {
        tls: true,
        certificate: Some(Certificate::new(names, is_for, watch::channel(0).1)),
    }
}

/// The HTTP server of a node, with a stub in place of the node loop.
struct Server {
    address: String,
    /// The TLS state and client certificate that the server attributes to new connections.
    security: watch::Sender<Security>,
    /// The number of requests that have reached the stub of the node loop.
    questions: Arc<AtomicUsize>,
    _home: tempfile::TempDir,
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
    Arc::new(handshake.with_clients(Box::new(admits)))
}

impl Server {
    async fn start(security: Security) -> Self {
        let home = tempfile::tempdir().unwrap();
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let local_addr = socket.local_addr().unwrap();
        let address = local_addr.to_string();
        let config = NodeConfig::new(1, home.path(), [(1, address.clone())]);
        let handshake = handshake_policy();
        let node_security = Arc::new(NodeSecurity::load(&config, &[]).unwrap());
        let questions = Arc::<AtomicUsize>::default();
        let asked = questions.clone();
        let answer = move |question| {
            asked.fetch_add(1, Ordering::Relaxed);
            if let MonitorRequest::Read(_, answer) = question {
                answer.send(Ok(())).unwrap();
            }
        };
        let etcd = Etcd {
            advisor: Advisor::default(),
            node: config.id,
            endpoints: vec![address.clone()],
            handshake: handshake.clone(),
            connect: Arc::new(|endpoints, options| Client::connect(endpoints, options).ok()),
            password_salt: Arc::new(|_| None),
            readability: watch::channel(Readability::Readable).1,
            view: watch::channel(ClusterView::default()).1,
            draining: watch::Sender::new(false),
            budgets: EtcdBudgets::new(&raft_node_budget::Budgets::default()),
            front_end: OnceLock::new(),
            connections: Arc::new(Groups::new(NetworkConfig::default().client.connections_max)),
            progress_interval: Duration::from_secs(5),
        };
        let members = Members::new::<Kv>(local_addr, BTreeMap::new(), |_, _| None);
        let site = Site::new(
            &config,
            members,
            handshake.clone(),
            Arc::new(Liveness::new()),
            node_security,
            Handle::current(),
            Arc::new(answer),
        );
        let (plain, mut accepted) = mpsc::channel(1);
        let (secured, connections) = mpsc::channel(1);
        let local = handshake.clone();
        let listener = Listener::from_tcp(
            socket,
            NetworkConfig::default(),
            Arc::new(Plain),
            move || local.local(),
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
            questions,
            _home: home,
        }
    }

    /// Opens an authenticated connection of the user `web`, and checks that it is served.
    async fn bystander(&self) -> TcpStream {
        let of_others = self.security.send_replace(user("web"));
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        assert_is_served(&mut stream).await;
        self.security.send_replace(of_others);
        stream
    }
}

async fn assert_is_served(stream: &mut TcpStream) {
    let request = b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n";
    stream.write_all(request).await.unwrap();

    let mut response = Vec::new();
    while !response.ends_with(b"}") {
        let arrival = timeout(WAIT_TIMEOUT, stream.read_buf(&mut response)).await;
        assert_ne!(arrival.unwrap().unwrap(), 0, "the connection has ended");
    }
    assert!(response.starts_with(b"HTTP/1.1 200"));
}

/// Encodes an HTTP/2 frame.
fn frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).unwrap().to_be_bytes();
    let head = [&length[1..], &[kind, flags], &stream.to_be_bytes()].concat();
    [&head, body].concat()
}

/// Opens an HTTP/2 connection, and sends `requests` requests without waiting. Returns the number of
/// responses.
async fn flood(address: String, path: &str, requests: u32) -> usize {
    let path = [&[u8::try_from(path.len()).unwrap()], path.as_bytes()].concat();
    // `GET` and `https` are entries of HPACK's static table.
    let head = [
        &b"\x82\x87\x00\x05:path"[..],
        &path,
        b"\x00\x0a:authority\x01a",
    ]
    .concat();
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(4, 0, 0, b""));
    for request in 0..requests {
        bytes.extend(frame(1, 5, 2 * request + 1, &head));
    }
    let (mut reading, mut writing) = TcpStream::connect(address).await.unwrap().into_split();
    // The node may close the connection before all requests are sent.
    let sending = tokio::spawn(async move {
        let _ = writing.write_all(&bytes).await;
        writing
    });
    let mut answers = 0;
    let mut head = [0; 9];
    while answers < requests as usize && reading.read_exact(&mut head).await.is_ok() {
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut body = vec![0; length as usize];
        if reading.read_exact(&mut body).await.is_err() {
            break;
        }
        answers += usize::from(head[3] == 1);
    }
    drop(sending.await);
    answers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_strangers_costs_little() {
    let server = Server::start(stranger()).await;
    let mut bystander = server.bystander().await;
    let started = Instant::now();
    let mut floods = JoinSet::new();
    for _ in 0..8 {
        for path in ["/health", "/readyz", "/metrics"] {
            floods.spawn(flood(server.address.clone(), path, 5_000));
        }
    }
    for _ in 0..3 * UNPROVEN_MAX {
        assert_is_served(&mut bystander).await;
    }
    while let Some(answers) = floods.join_next().await {
        // Requests that arrive in the same socket read as the last allowed one get responses, too.
        let answers = answers.unwrap();
        assert!(answers <= 100, "{answers} answers");
    }
    // The node loop gets three kinds of requests, each at most once in 100 ms.
    let periods = started.elapsed().as_millis() / 100 + 1;
    let questions = server.questions.load(Ordering::Relaxed);
    assert!(questions as u128 <= 3 * periods, "{questions} questions");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_newest_connections_of_strangers_stay_open() {
    let server = Server::start(stranger()).await;
    let mut oldest = server.bystander().await;
    let mut open = JoinSet::new();
    for _ in 0..REPLACEABLE_MIN + 20 {
        // The first byte from the node shows that it serves the connection.
        let mut stream = TcpStream::connect(&server.address).await.unwrap();
        let start = [
            &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
            &frame(4, 0, 0, b""),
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
    assert_is_served(&mut server.bystander().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_may_send_any_number_of_requests() {
    let server = Server::start(user("web")).await;
    assert_eq!(flood(server.address.clone(), "/livez", 900).await, 900);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_messages_of_a_refused_request_are_not_read() {
    let token = "Authorization: web.made-up\r\n";
    for (security, headers, expected) in [
        (stranger(), "", "400"),
        (stranger(), token, "401"),
        (user("removed"), "", "403"),
        // With `100 Continue`, the node asks for the request body.
        (user("web"), "", "100"),
    ] {
        let server = Server::start(security).await;
        let mut stream = TcpStream::connect(&server.address).await.unwrap();
        let head = format!(
            "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\n{headers}Expect: 100-continue\r\n\
             Content-Length: 2\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut answer = [0; 12];
        let arrival = timeout(WAIT_TIMEOUT, stream.read_exact(&mut answer)).await;
        arrival.expect("the node responds in time").unwrap();
        assert_eq!(
            str::from_utf8(&answer),
            Ok(&*format!("HTTP/1.1 {expected}"))
        );
    }
}
