//! Which connections the listener accepts, and that the rejected ones do not block the others.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use crate::common::{
    WAIT_TIMEOUT, address, connect_pair, dial, dial_node, expect_handshake_failure, listen,
    listen_on, local, network_with_long_timeouts, pause_clock_during_stalls, read_to_end,
    wait_until, with_timeout,
};
use raft_net_tcp::advanced::{Secured, Socket};
use raft_net_tcp::{
    AdmitAll, CloseReason, ConnectError, Dial, Hello, Link, Listener, Local, Plain, Policy,
    ProcessIdentity, Refusal, Role, Transport, Versions,
};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

#[tokio::test]
async fn frames_go_both_ways_in_order() {
    let mut listener = listen(1, network_with_long_timeouts()).await;
    let (mut near, mut far) = connect_pair(&mut listener, Role::Peer).await;
    assert_eq!((near.hello.identity.node, far.hello.identity.node), (1, 9));
    assert_eq!((near.version, far.version), (1, 1));
    for id in 0..1000 {
        near.sender.try_send(3, id, format!("near {id}")).unwrap();
        far.sender.try_send(4, id, format!("far {id}")).unwrap();
    }
    for id in 0..1000 {
        let at_far = with_timeout(far.receiver.recv()).await.unwrap();
        let at_near = with_timeout(near.receiver.recv()).await.unwrap();
        assert_eq!(
            (at_far.kind, at_far.request_id, at_far.body),
            (3, id, format!("near {id}").into())
        );
        assert_eq!(
            (at_near.kind, at_near.request_id, at_near.body),
            (4, id, format!("far {id}").into())
        );
    }
}

#[tokio::test]
async fn frames_queued_before_a_close_are_delivered() {
    let mut listener = listen(1, network_with_long_timeouts()).await;
    let (near, mut far) = connect_pair(&mut listener, Role::Client).await;
    for id in 0..100 {
        near.sender.try_send(1, id, vec![id as u8; 10_000]).unwrap();
    }
    drop(near);
    let mut got = 0;
    let reason = loop {
        match with_timeout(far.receiver.recv_many()).await {
            Ok(frames) => got += frames.len(),
            Err(reason) => break reason,
        }
    };
    assert_eq!((got, reason), (100, CloseReason::Remote(Refusal::Finished)));
    assert!(far.sender.is_closed());
}

#[tokio::test]
async fn the_other_side_receives_the_reason_of_a_close() {
    let mut listener = listen(1, network_with_long_timeouts()).await;
    let (near, mut far) = connect_pair(&mut listener, Role::Client).await;
    let refusal = Refusal::Application {
        code: 7,
        message: "not now".into(),
    };

    near.sender.close_with(refusal.clone());
    drop(near);

    let reason = with_timeout(far.receiver.recv_many()).await.unwrap_err();
    assert_eq!(reason, CloseReason::Remote(refusal));
}

/// A slow receiver makes the sender wait. Memory stays bounded and no frame is lost.
#[tokio::test]
async fn backpressure_reaches_the_sender() {
    pause_clock_during_stalls();
    let mut config = network_with_long_timeouts();
    config.client.receive_queue_bytes = 64 * 1024;
    let mut listener = listen(1, config).await;
    let (near, mut far) = connect_pair(&mut listener, Role::Client).await;
    let sent = Arc::new(AtomicU64::new(0));
    let sending = tokio::spawn({
        let sender = near.sender.clone();
        let sent = sent.clone();
        async move {
            for id in 0..2000u64 {
                sender.send(1, id, vec![0; 50_000]).await.unwrap();
                sent.store(id + 1, Ordering::Relaxed);
            }
        }
    });
    // 100 MB exceed all buffers together, so the sender has to stop.
    with_timeout(async {
        let mut before = u64::MAX;
        while before != sent.load(Ordering::Relaxed) {
            before = sent.load(Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    let stopped_at = sent.load(Ordering::Relaxed);
    assert!((1..1000).contains(&stopped_at), "{stopped_at} frames");
    let full = near.sender.try_send(2, 0, vec![0; 500_000]);
    assert_eq!(full, Err(raft_net_tcp::SendError::Full));
    let mut next = 0;
    while next < 2000 {
        for frame in with_timeout(far.receiver.recv_many()).await.unwrap() {
            assert_eq!(frame.request_id, next);
            next += 1;
        }
    }
    sending.await.unwrap();
}

#[tokio::test]
async fn many_frames_are_received_as_few_batches() {
    let mut listener = listen(1, network_with_long_timeouts()).await;
    let (near, mut far) = connect_pair(&mut listener, Role::Client).await;
    for id in 0..10_000 {
        near.sender.try_send(1, id, vec![1; 300]).unwrap();
    }
    let mut frames = 0;
    let mut batches = 0;
    while frames < 10_000 {
        frames += with_timeout(far.receiver.recv_many()).await.unwrap().len();
        batches += 1;
    }
    assert!(batches < 500, "{batches} batches");
}

/// All connections may share a thread with the node loop. The frames that a connection's task reads
/// before it yields form one batch here.
#[tokio::test]
async fn busy_connection_yields_after_a_bounded_number_of_bytes() {
    let mut listener = listen(1, network_with_long_timeouts()).await;
    let (near, mut far) = connect_pair(&mut listener, Role::Client).await;
    for id in 0..2000 {
        near.sender.try_send(1, id, vec![0; 3000]).unwrap();
    }
    let mut frames = 0;
    while frames < 2000 {
        let batch = with_timeout(far.receiver.recv_many()).await.unwrap();
        // The last read before the task yields may exceed its byte budget.
        assert!(batch.len() * 3000 <= 128 << 10, "{} frames", batch.len());
        frames += batch.len();
    }
}

/// The expected node moved, and another one listens at its address.
#[tokio::test]
async fn dial_fails_if_another_node_listens_at_the_address() {
    let listener = listen(3, network_with_long_timeouts()).await;
    let error = with_timeout(dial_node(Role::Peer, 2).connect(&address(&listener)))
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        format!(
            "{}: closed by the other side: node 2 was expected, but node 3 is there; correct the address of node 2, or the id of the node there",
            listener.local_addr()
        )
    );
}

/// Lets no other process replace the one that is connected.
struct KeepsFirstProcess;

impl Policy for KeepsFirstProcess {
    fn admit(&self, _: &Hello) -> Result<(), Refusal> {
        Ok(())
    }

    fn admit_duplicate(&self, remote: &Hello, connected: &Hello) -> Result<(), Refusal> {
        if remote.identity == connected.identity {
            return Ok(());
        }
        Err(Refusal::TooManyConnections { role: remote.role })
    }
}

#[tokio::test]
async fn a_policy_can_reject_a_second_process_while_the_first_is_connected() {
    let mut listener = listen_on(
        "127.0.0.1:0",
        1,
        network_with_long_timeouts(),
        KeepsFirstProcess,
    )
    .await;
    let to = address(&listener);
    let with_boot = |boot| {
        connect_with_identity(
            ProcessIdentity {
                node: 2,
                boot,
                ..ProcessIdentity::default()
            },
            &to,
        )
    };
    let first = with_boot(3).await.unwrap();
    let mut accepted = listener.accept().await;
    let reason = expect_handshake_failure(with_boot(4).await);
    let refusal = Refusal::TooManyConnections { role: Role::Peer };
    assert_eq!(reason, CloseReason::Remote(refusal));
    first.sender.try_send(1, 0, "still open").unwrap();
    with_timeout(accepted.receiver.recv()).await.unwrap();

    drop((first, accepted));
    with_timeout(async {
        while with_boot(4).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn dialer_policy_can_refuse_the_connection() {
    let mut listener = listen(1, network_with_long_timeouts()).await;
    let refusal = Refusal::Application {
        code: 12,
        message: "not with me".into(),
    };
    let told = refusal.clone();
    let picky = dial(Role::Client).policy(move |_: &Hello| Err(told.clone()));
    let reason = expect_handshake_failure(with_timeout(picky.connect(&address(&listener))).await);
    assert_eq!(reason, CloseReason::Refused(refusal.clone()));
    // The acceptor had already opened the connection when the dialer rejected it.
    let mut link = with_timeout(listener.accept()).await;
    assert_eq!(
        with_timeout(link.receiver.recv()).await,
        Err(CloseReason::Remote(refusal))
    );
}

/// The identity is read again for each connection, because a node learns its cluster id at run
/// time.
#[tokio::test]
async fn listener_sends_the_current_identity_in_each_handshake() {
    let boot = Arc::new(AtomicU64::new(1));
    let current = boot.clone();
    let local = move || {
        let identity = ProcessIdentity {
            boot: current.load(Ordering::Relaxed),
            ..ProcessIdentity::default()
        };
        Local::new(Versions::only(1), identity)
    };
    let listener = Listener::bind("127.0.0.1:0", network_with_long_timeouts(), local, AdmitAll)
        .await
        .unwrap();
    let seen = async || {
        with_timeout(dial(Role::Client).connect(&address(&listener)))
            .await
            .unwrap()
            .hello
            .identity
            .boot
    };
    assert_eq!(seen().await, 1);
    boot.store(2, Ordering::Relaxed);
    assert_eq!(seen().await, 2);
}

/// Each role has its own quota, so clients cannot use up the connections of peers.
#[tokio::test]
async fn connection_quota_is_per_role_and_freed_on_close() {
    let mut config = network_with_long_timeouts();
    config.client.connections_max = 2;
    config.peer.connections_max = 1;
    let mut listener = listen(1, config).await;
    let first = connect_pair(&mut listener, Role::Client).await;
    let mut second = connect_pair(&mut listener, Role::Client).await;
    let reason = expect_handshake_failure(
        with_timeout(dial(Role::Client).connect(&address(&listener))).await,
    );
    assert_eq!(
        reason,
        CloseReason::Remote(Refusal::TooManyConnections { role: Role::Client })
    );
    let _peer = connect_pair(&mut listener, Role::Peer).await;
    assert_delivers(&mut second).await;

    drop(first);
    with_timeout(async {
        while dial(Role::Client)
            .connect(&address(&listener))
            .await
            .is_err()
        {
            tokio::task::yield_now().await;
        }
    })
    .await;
    drop(second);
}

async fn assert_delivers((near, far): &mut (Link, Link)) {
    near.sender.try_send(3, 0, "bystander").unwrap();
    assert_eq!(
        with_timeout(far.receiver.recv()).await.unwrap().body,
        "bystander"
    );
}

#[tokio::test]
async fn listener_closes_connections_beyond_the_socket_limit() {
    let mut config = network_with_long_timeouts();
    config.sockets_max = 2;
    let mut listener = listen(1, config).await;
    let mut bystander = connect_pair(&mut listener, Role::Client).await;
    let last = connect_pair(&mut listener, Role::Client).await;
    let connect = async || dial(Role::Client).connect(&address(&listener)).await;

    with_timeout(connect()).await.unwrap_err();
    assert_delivers(&mut bystander).await;

    drop(last);
    with_timeout(async { while connect().await.is_err() {} }).await;
}

/// Connects with this node id and incarnation.
async fn connect_as(node: u64, incarnation: u64, to: &str) -> Result<Link, ConnectError> {
    let identity = ProcessIdentity {
        node,
        incarnation,
        ..ProcessIdentity::default()
    };
    connect_with_identity(identity, to).await
}

async fn connect_with_identity(identity: ProcessIdentity, to: &str) -> Result<Link, ConnectError> {
    let local = move || Local::new(Versions::only(1), identity);
    with_timeout(Dial::new(network_with_long_timeouts(), Role::Peer, local).connect(to)).await
}

/// After a network failure, the listener may still wait for the earlier connection to time out.
#[tokio::test]
async fn reconnecting_node_replaces_its_earlier_connection() {
    let mut config = network_with_long_timeouts();
    config.peer.connections_max = 2;
    let mut listener = listen(1, config).await;
    let to = address(&listener);
    let _first = connect_as(2, 1, &to).await.unwrap();
    let mut replaced = with_timeout(listener.accept()).await;
    let second = connect_as(2, 1, &to).await.unwrap();
    let mut current = with_timeout(listener.accept()).await;
    let reason = with_timeout(replaced.receiver.recv()).await;
    assert_eq!(reason, Err(CloseReason::Replaced));

    // A process with another data directory and the same id disturbs nobody.
    let _other = connect_as(2, 7, &to).await.unwrap();
    second.sender.try_send(1, 5, "frame").unwrap();
    assert_eq!(
        with_timeout(current.receiver.recv())
            .await
            .unwrap()
            .request_id,
        5
    );
}

/// Knows the nodes 2 and 3.
struct KnowsNodes2And3;

impl Policy for KnowsNodes2And3 {
    fn admit(&self, _remote: &Hello) -> Result<(), Refusal> {
        Ok(())
    }

    fn knows(&self, remote: &Hello) -> bool {
        [2, 3].contains(&remote.identity.node)
    }
}

#[tokio::test]
async fn unknown_nodes_cannot_take_the_slots_of_known_nodes() {
    let mut config = network_with_long_timeouts();
    config.peer.connections_max = 3;
    let listener = listen_on("127.0.0.1:0", 1, config, KnowsNodes2And3).await;
    let to = address(&listener);
    let mut open = Vec::new();
    // A node can make up any number of incarnations.
    for incarnation in 0..20 {
        open.push(connect_as(7, incarnation, &to).await.unwrap());
    }
    open.push(connect_as(8, 0, &to).await.unwrap());
    let reason = expect_handshake_failure(connect_as(9, 0, &to).await);
    let role = Role::Peer;
    let full = Refusal::TooManyConnections { role };
    assert_eq!(reason, CloseReason::Remote(full));
    for node in [2, 3] {
        open.push(connect_as(node, 0, &to).await.unwrap());
    }
}

/// With capacity for 64 handshakes, 200 silent connections do not keep a peer out.
#[tokio::test]
async fn many_idle_connections_do_not_keep_a_peer_out() {
    let mut config = network_with_long_timeouts();
    config.pending_handshakes_max = 64;
    let mut listener = listen(1, config).await;
    let mut idle = Vec::new();
    for _ in 0..200 {
        idle.push(
            with_timeout(TcpStream::connect(listener.local_addr()))
                .await
                .unwrap(),
        );
    }
    let (_near, far) = connect_pair(&mut listener, Role::Peer).await;
    assert_eq!(far.hello.role, Role::Peer);
    // The connection that was silent for longest has made room.
    assert!(read_to_end(&mut idle[0]).await.is_empty());
}

/// Tells that a handshake has begun, and blocks its thread until it may go on.
struct BlockingTransport {
    begun: mpsc::Sender<()>,
    resume: Mutex<mpsc::Receiver<()>>,
}

#[async_trait::async_trait]
impl Transport for BlockingTransport {
    async fn accept(&self, socket: Socket) -> io::Result<Secured> {
        self.begun.send(()).unwrap();
        let may = self.resume.lock().unwrap().recv_timeout(WAIT_TIMEOUT);
        may.map_err(|_| io::ErrorKind::TimedOut)?;
        Plain.accept(socket).await
    }

    async fn connect(&self, socket: Socket, node: Option<u64>) -> io::Result<Secured> {
        Plain.connect(socket, node).await
    }
}

/// Handshakes have their own runtime here. Even one that blocks it delays no open connection.
#[tokio::test]
async fn slow_handshake_does_not_delay_open_connections() {
    let handshakes = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let (begun, begins) = mpsc::channel();
    let (release, go_on) = mpsc::channel();
    let transport = Arc::new(BlockingTransport {
        begun,
        resume: Mutex::new(go_on),
    });
    let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    socket.set_nonblocking(true).unwrap();
    let mut listener = {
        let _entered = handshakes.enter();
        let socket = tokio::net::TcpListener::from_std(socket).unwrap();
        let config = network_with_long_timeouts();
        Listener::from_tcp(socket, config, transport, local(1), AdmitAll, None).unwrap()
    };
    release.send(()).unwrap();
    let (near, mut far) = connect_pair(&mut listener, Role::Peer).await;
    begins.recv().unwrap();

    let address = address(&listener);
    let second = tokio::spawn(async move { dial(Role::Peer).connect(&address).await });
    wait_until(|| begins.try_recv().is_ok()).await;
    for id in 0..10 {
        near.sender.try_send(1, id, "frame").unwrap();
        assert_eq!(
            with_timeout(far.receiver.recv()).await.unwrap().request_id,
            id
        );
    }
    assert!(!second.is_finished());
    release.send(()).unwrap();
    let _ = with_timeout(second).await.unwrap().unwrap();
    handshakes.shutdown_background();
}

/// Handshakes that need 100 steps. Counts the steps by the first byte of the connection.
#[cfg(target_os = "linux")]
#[derive(Default)]
struct StepCountingTransport([AtomicU64; 2]);

#[cfg(target_os = "linux")]
#[async_trait::async_trait]
impl Transport for StepCountingTransport {
    async fn accept(&self, mut socket: Socket) -> io::Result<Secured> {
        let first = socket.first_byte().await?.unwrap();
        for _ in 0..100 {
            self.0[usize::from(first)].fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
        }
        Err(io::ErrorKind::Other.into())
    }

    async fn connect(&self, socket: Socket, node: Option<u64>) -> io::Result<Secured> {
        Plain.connect(socket, node).await
    }
}

/// Other systems have only one address of this kind.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn handshake_flood_from_one_address_does_not_delay_other_addresses() {
    let steps = Arc::new(StepCountingTransport::default());
    let socket = tokio::net::TcpListener::bind("0.0.0.0:0").await.unwrap();
    let port = socket.local_addr().unwrap().port();
    let config = network_with_long_timeouts();
    let _listener =
        Listener::from_tcp(socket, config, steps.clone(), local(1), AdmitAll, None).unwrap();
    let connect = async |from: &str, first: u8| {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(from.parse().unwrap()).unwrap();
        let to = ([127, 0, 0, 1], port).into();
        let mut stream = with_timeout(socket.connect(to)).await.unwrap();
        stream.write_all(&[first]).await.unwrap();
        stream
    };
    let mut flood = Vec::new();
    for _ in 0..100 {
        flood.push(connect("127.0.0.2:0", 0).await);
    }
    let before = steps.0[0].load(Ordering::Relaxed);
    let mut other = connect("127.0.0.3:0", 1).await;
    read_to_end(&mut other).await;
    let meanwhile = steps.0[0].load(Ordering::Relaxed) - before;
    assert!(meanwhile < 1000, "{meanwhile} steps");
}

/// The handshake has one deadline. Sending a byte now and then does not extend it.
#[tokio::test]
async fn slow_loris_does_not_extend_the_handshake_deadline() {
    pause_clock_during_stalls();
    let mut config = network_with_long_timeouts();
    config.handshake_timeout = Duration::from_millis(200);
    let mut listener = listen(1, config).await;
    let (mut read, mut write) = TcpStream::connect(listener.local_addr())
        .await
        .unwrap()
        .into_split();
    // Each pause is shorter than the deadline, and all together are much longer.
    let dripping = tokio::spawn(async move {
        for byte in raft_net_tcp::advanced::PREAMBLE.iter() {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let _ = write.write_all(&[*byte]).await;
        }
        write
    });
    let mut bystander = connect_pair(&mut listener, Role::Client).await;
    let mut rest = Vec::new();
    let _ = with_timeout(tokio::io::AsyncReadExt::read_to_end(&mut read, &mut rest)).await;
    assert!(!dripping.is_finished(), "the bytes extended the deadline");
    assert_delivers(&mut bystander).await;
    let _ = dripping.await;
}

#[tokio::test]
async fn other_protocols_do_not_disturb_the_listener() {
    let mut listener = listen(1, network_with_long_timeouts()).await;
    for hello in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xFF; 4096], b"raft"] {
        let mut stream = TcpStream::connect(listener.local_addr()).await.unwrap();
        stream.write_all(hello).await.unwrap();
        stream.shutdown().await.unwrap();
        assert!(read_to_end(&mut stream).await.is_empty());
    }
    let _ = connect_pair(&mut listener, Role::Client).await;
}

/// One port serves HTTP and frames. The listener passes HTTP connections on without reading them.
#[tokio::test]
async fn listener_passes_http_connections_to_the_http_channel() {
    pause_clock_during_stalls();
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (http, mut connections) = tokio::sync::mpsc::channel(1);
    let mut config = network_with_long_timeouts();
    config.handshake_timeout = Duration::from_millis(200);
    let mut listener = Listener::from_tcp(
        socket,
        config,
        Arc::new(Plain),
        local(1),
        AdmitAll,
        Some(http),
    )
    .unwrap();
    let mut silent = TcpStream::connect(listener.local_addr()).await.unwrap();
    let mut other = TcpStream::connect(listener.local_addr()).await.unwrap();
    other.write_all(b"get / HTTP/1.1").await.unwrap();
    let mut browser = TcpStream::connect(listener.local_addr()).await.unwrap();
    browser.write_all(b"G").await.unwrap();
    let mut served = with_timeout(connections.recv()).await.unwrap().stream;
    browser.write_all(b"ET / HTTP/1.1").await.unwrap();
    browser.shutdown().await.unwrap();
    assert_eq!(read_to_end(&mut served).await, b"GET / HTTP/1.1");
    served.write_all(b"HTTP/1.1 200 OK").await.unwrap();
    drop(served);
    assert_eq!(read_to_end(&mut browser).await, b"HTTP/1.1 200 OK");

    let _ = connect_pair(&mut listener, Role::Client).await;
    // These two are neither HTTP nor frames, so they are closed.
    assert!(read_to_end(&mut other).await.is_empty());
    assert!(read_to_end(&mut silent).await.is_empty());
}

/// The error of the dialer names the protocol of the server.
#[tokio::test]
async fn dialing_an_http_server_reports_the_wrong_protocol() {
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (mut stream, _) = server.accept().await.unwrap();
        stream
            .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            .await
            .unwrap();
        read_to_end(&mut stream).await;
    });
    let error = with_timeout(dial(Role::Client).connect(&address))
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        format!(
            "{address}: the other side does not speak this protocol: it looks like HTTP; check address and port"
        )
    );
}

/// After the handshake, the other side disappears without closing the connection.
#[tokio::test]
async fn a_half_open_connection_is_closed() {
    pause_clock_during_stalls();
    let mut config = network_with_long_timeouts();
    config.peer.silence_timeout = Duration::from_millis(200);
    config.peer.ping_interval = Duration::from_millis(50);
    let mut listener = listen(1, config.clone()).await;
    let mut stream = TcpStream::connect(listener.local_addr()).await.unwrap();
    let mut machine = raft_net_tcp::advanced::Connection::dial(
        Arc::new(config),
        Role::Peer,
        &local(9)(),
        None,
        Duration::ZERO,
    );
    for bytes in machine.take_transmit(Duration::ZERO) {
        stream.write_all(&bytes).await.unwrap();
    }
    let mut link = with_timeout(listener.accept()).await;
    let reason = with_timeout(link.receiver.recv()).await.unwrap_err();
    assert_eq!(
        reason,
        CloseReason::Silence {
            after: Duration::from_millis(200)
        }
    );
}

/// An idle connection stays open for many times its silence timeout, because both ends send pings.
#[tokio::test]
async fn an_idle_connection_stays_open() {
    pause_clock_during_stalls();
    let mut config = network_with_long_timeouts();
    config.peer.silence_timeout = Duration::from_millis(300);
    config.peer.ping_interval = Duration::from_millis(100);
    let mut listener = listen(1, config).await;
    let (near, far) = connect_pair(&mut listener, Role::Peer).await;
    tokio::time::sleep(Duration::from_millis(1000)).await;
    assert_eq!(
        (near.receiver.close_reason(), far.receiver.close_reason()),
        (None, None)
    );
}

#[tokio::test]
async fn bind_error_names_the_invalid_config_field() {
    let mut config = network_with_long_timeouts();
    config.in_flight_max = 0;
    let error = Listener::bind("127.0.0.1:0", config, local(1), AdmitAll)
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "invalid configuration: in_flight_max must be more than zero"
    );
}
