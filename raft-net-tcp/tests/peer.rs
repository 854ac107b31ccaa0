//! Peers that start late, restart, move to another address, or hang. One peer must not block the
//! others, and a failed connection attempt must not be the last one.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::common::{
    address, dial_node, listen, listen_on, local, network_with_long_timeouts,
    pause_clock_during_stalls, spawn_peer, wait_for_status, with_timeout,
};
use raft_net_tcp::advanced::{Secured, Socket};
use raft_net_tcp::{
    AdmitAll, CloseReason, ConnectError, Dial, Link, Peer, PeerError, PeerStatus, Plain, Refusal,
    Role, Security, SendError, Transport,
};
use tokio::sync::Notify;
use xtask_testing::free_ports;

fn spawn_peer_for_node(address: impl ToString, node: u64) -> Peer {
    spawn_peer(address, dial_node(Role::Peer, node))
}

/// An address without a listener. A test can bind it later.
fn free_address() -> SocketAddr {
    ([127, 0, 0, 1], free_ports::port()).into()
}

fn is_connected(status: &PeerStatus) -> bool {
    status.connected.is_some()
}

async fn wait_for_frame_with_id(link: &mut Link, id: u64) {
    while with_timeout(link.receiver.recv()).await.unwrap().request_id != id {}
}

/// The two sides may start in any order. Failed attempts at the start do not end the peer. They
/// drop the frames that wait, so that none is delivered late.
#[tokio::test]
async fn peer_connects_to_a_listener_that_starts_later() {
    let address = free_address();
    let peer = spawn_peer_for_node(address, 1);
    peer.try_send(1, 1, "old").unwrap();
    wait_for_status(&peer, |status| status.failures >= 2).await;
    assert!(peer.dropped_frames() >= 1);
    let before = wait_for_status(&peer, |status| status.failures >= 3).await;
    match before.last_error {
        Some(PeerError::Connect(ConnectError::Tcp { kind, .. })) => {
            assert_eq!(kind, std::io::ErrorKind::ConnectionRefused);
        }
        // Windows tries again for two seconds before it reports a refusal.
        Some(PeerError::Connect(ConnectError::Timeout { .. })) if cfg!(windows) => {}
        other => panic!("{other:?}"),
    }

    let mut listener = listen_on(
        &address.to_string(),
        1,
        network_with_long_timeouts(),
        AdmitAll,
    )
    .await;
    let mut link = with_timeout(listener.accept()).await;
    wait_for_status(&peer, is_connected).await;
    peer.try_send(1, 2, "new").unwrap();
    assert_eq!(
        with_timeout(link.receiver.recv()).await.unwrap().request_id,
        2
    );
}

/// A restarted peer is connected again without delay, each time.
#[tokio::test]
async fn peer_reconnects_after_each_listener_restart() {
    let address = free_address().to_string();
    let peer = spawn_peer_for_node(&address, 1);
    for round in 1..=5 {
        let mut listener = listen_on(&address, 1, network_with_long_timeouts(), AdmitAll).await;
        let mut link = with_timeout(listener.accept()).await;
        wait_for_status(&peer, |status| {
            is_connected(status) && status.connections == round
        })
        .await;
        peer.try_send(1, round, "again").unwrap();
        wait_for_frame_with_id(&mut link, round).await;
        drop((listener, link));
        wait_for_status(&peer, |status| !is_connected(status)).await;
    }
}

/// While another node uses the address, nothing is sent to it. The right node gets the later
/// frames.
#[tokio::test]
async fn peer_sends_nothing_to_the_wrong_node_at_its_address() {
    let wrong = listen(3, network_with_long_timeouts()).await;
    let peer = spawn_peer_for_node(address(&wrong), 2);
    let seen = wait_for_status(&peer, |status| status.failures >= 2).await;
    let refusal = Refusal::WrongNode {
        expected: 2,
        actual: 3,
    };
    assert_eq!(
        seen.last_error,
        Some(PeerError::Connect(ConnectError::Handshake {
            address: address(&wrong),
            reason: CloseReason::Remote(refusal)
        }))
    );

    let mut right = listen(2, network_with_long_timeouts()).await;
    peer.set_address(address(&right));
    let mut link = with_timeout(right.accept()).await;
    wait_for_status(&peer, is_connected).await;
    peer.try_send(1, 5, "to node 2").unwrap();
    wait_for_frame_with_id(&mut link, 5).await;
}

#[tokio::test]
async fn peer_reconnects_after_an_address_change() {
    let mut old = listen(1, network_with_long_timeouts()).await;
    let mut new = listen(1, network_with_long_timeouts()).await;
    let peer = spawn_peer_for_node(address(&old), 1);
    let mut before = with_timeout(old.accept()).await;
    wait_for_status(&peer, is_connected).await;
    peer.set_address(address(&new));
    assert_eq!(
        with_timeout(before.receiver.recv()).await,
        Err(CloseReason::Remote(Refusal::Finished))
    );
    let mut after = with_timeout(new.accept()).await;
    wait_for_status(&peer, |status| {
        status.connections == 2 && is_connected(status)
    })
    .await;
    peer.try_send(1, 1, "here").unwrap();
    wait_for_frame_with_id(&mut after, 1).await;
}

/// Ends a connection on demand, as TLS does when a CA is removed.
struct CaRotationTransport(Notify);

#[async_trait::async_trait]
impl Transport for CaRotationTransport {
    async fn accept(&self, socket: Socket) -> io::Result<Secured> {
        Plain.accept(socket).await
    }

    async fn connect(&self, socket: Socket, node: Option<u64>) -> io::Result<Secured> {
        Plain.connect(socket, node).await
    }

    async fn outdated(&self, _: &Security) {
        self.0.notified().await;
    }
}

#[tokio::test]
async fn peer_reconnects_when_the_transport_reports_an_outdated_connection() {
    let listener = listen(1, network_with_long_timeouts()).await;
    let transport = Arc::new(CaRotationTransport(Notify::new()));
    let peer = spawn_peer(
        address(&listener),
        dial_node(Role::Peer, 1).transport(transport.clone()),
    );
    wait_for_status(&peer, is_connected).await;

    transport.0.notify_one();

    let seen = wait_for_status(&peer, |status| status.connections == 2).await;
    let error = seen.last_error.unwrap();
    assert!(matches!(error, PeerError::Closed { .. }), "{error}");
}

/// One peer accepts connections but never responds, and another accepts none. Frames for a third
/// peer are not delayed.
#[tokio::test]
async fn unresponsive_peers_do_not_delay_a_healthy_peer() {
    pause_clock_during_stalls();
    let hole = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let black_holed = {
        let mut config = network_with_long_timeouts();
        config.connect_timeout = Duration::from_millis(300);
        let dial = Dial::new(config, Role::Peer, local(9)).expect_node(1);
        spawn_peer(hole.local_addr().unwrap(), dial)
    };
    let absent = spawn_peer_for_node(free_address(), 2);
    let mut listener = listen(3, network_with_long_timeouts()).await;
    let healthy = spawn_peer_for_node(address(&listener), 3);
    let mut link = with_timeout(listener.accept()).await;
    wait_for_status(&healthy, is_connected).await;

    for id in 0..20_000 {
        black_holed.try_send(1, id, vec![0; 10_000]).unwrap();
        absent.try_send(1, id, vec![0; 10_000]).unwrap();
        if id % 100 == 0 {
            healthy.try_send(1, id, "heartbeat").unwrap();
        }
    }
    wait_for_frame_with_id(&mut link, 19_900).await;
    assert!(black_holed.dropped_frames() > 15_000);
    let seen = wait_for_status(&black_holed, |status| status.last_error.is_some()).await;
    assert!(
        matches!(
            seen.last_error,
            Some(PeerError::Connect(ConnectError::Silent { .. }))
        ),
        "{seen:?}"
    );
}

/// If the acceptor falls silent after the handshake, the dialer closes the connection within the
/// silence timeout and dials again.
#[tokio::test]
async fn a_silent_peer_is_dialled_again() {
    pause_clock_during_stalls();
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = network_with_long_timeouts();
    config.peer.silence_timeout = Duration::from_millis(200);
    config.peer.ping_interval = Duration::from_millis(50);
    let dial = Dial::new(config, Role::Peer, local(9));
    let peer = spawn_peer(server.local_addr().unwrap(), dial);
    let mut held = Vec::new();
    for _ in 0..2 {
        let (mut stream, _) = with_timeout(server.accept()).await.unwrap();
        complete_handshake(&mut stream).await;
        held.push(stream);
    }
    let seen = wait_for_status(&peer, |status| status.connections == 2).await;
    let silent = CloseReason::Silence {
        after: Duration::from_millis(200),
    };
    assert!(matches!(seen.last_error, Some(PeerError::Closed { reason, .. }) if reason == silent));
}

/// The time limit grows until it is enough for a node that is far away.
#[tokio::test]
async fn a_handshake_may_take_longer_than_the_connect_timeout() {
    pause_clock_during_stalls();
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = network_with_long_timeouts();
    config.connect_timeout = Duration::from_millis(100);
    let dial = Dial::new(config, Role::Peer, local(9));
    let peer = spawn_peer(server.local_addr().unwrap(), dial);

    let serving = tokio::spawn(async move {
        let mut attempts = tokio::task::JoinSet::new();
        loop {
            let (mut stream, _) = server.accept().await.unwrap();
            attempts.spawn(async move {
                tokio::time::sleep(Duration::from_millis(300)).await;
                complete_handshake(&mut stream).await;
                stream
            });
        }
    });
    wait_for_status(&peer, is_connected).await;
    serving.abort();
}

/// Completes the handshake and sends nothing more.
async fn complete_handshake(stream: &mut tokio::net::TcpStream) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let now = Duration::ZERO;
    let mut machine =
        raft_net_tcp::advanced::Connection::accept(network_with_long_timeouts().into(), now);
    while machine.next_event().is_none() {
        let mut bytes = [0; 1024];
        let count = with_timeout(stream.read(&mut bytes)).await.unwrap();
        machine.receive(&bytes[..count], now);
    }
    machine.admit(&local(1)(), |_| Ok(()), now);
    for bytes in machine.take_transmit(now) {
        stream.write_all(&bytes).await.unwrap();
    }
}

/// Bulk frames have their own connection, whose full queue makes the sender wait. Heartbeats are
/// not delayed.
#[tokio::test]
async fn bulk_frames_do_not_delay_heartbeats() {
    let mut listener = listen(1, network_with_long_timeouts()).await;
    let peer = spawn_peer_for_node(address(&listener), 1);
    let mut urgent_link = with_timeout(listener.accept()).await;
    wait_for_status(&peer, is_connected).await;
    peer.open_bulk();
    let mut bulk_link = with_timeout(listener.accept()).await;
    assert_eq!(bulk_link.hello.role, Role::PeerBulk);
    with_timeout(peer.bulk_status().wait_for(is_connected))
        .await
        .unwrap();

    let send_bulk = |id| peer.try_send_bulk(1, id, vec![0; 1 << 20]);
    let sent = (0..).find(|id| send_bulk(*id) == Err(SendError::Full));

    // Nobody reads the bulk connection yet. The other one still works.
    for id in 0..50 {
        peer.try_send(1, id, "heartbeat").unwrap();
        wait_for_frame_with_id(&mut urgent_link, id).await;
    }
    for id in 0..sent.unwrap() {
        let frame = with_timeout(bulk_link.receiver.recv()).await.unwrap();
        assert_eq!((frame.request_id, frame.body.len()), (id, 1 << 20));
    }
    drop(peer);
    assert_eq!(
        with_timeout(bulk_link.receiver.recv()).await,
        Err(CloseReason::Remote(Refusal::Finished))
    );
}

#[tokio::test]
async fn dropping_a_peer_closes_its_connection() {
    let mut listener = listen(1, network_with_long_timeouts()).await;
    let peer = spawn_peer_for_node(address(&listener), 1);
    let mut link = with_timeout(listener.accept()).await;
    wait_for_status(&peer, is_connected).await;
    peer.try_send(1, 1, "last").unwrap();
    drop(peer);
    assert_eq!(
        with_timeout(link.receiver.recv()).await.unwrap().request_id,
        1
    );
    assert_eq!(
        with_timeout(link.receiver.recv()).await,
        Err(CloseReason::Remote(Refusal::Finished))
    );
}
