//! Peers that start late, restart, move to another address, or hang. F-N7, F-N8, F-N12, F-P19.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::common::{
    address, dial_node, ignore_stalls, listen, listen_on, local, patient_network, soon, spawn_peer,
    status,
};
use raft_net_tcp::{
    AdmitAll, CloseReason, ConnectError, Dial, Link, Peer, PeerError, PeerStatus, Plain, Refusal,
    Role, Secured, Security, SendError, Socket, Transport,
};
use tokio::sync::Notify;
use xtask_fixtures::free_ports;

fn spawn(address: impl ToString, node: u64) -> Peer {
    spawn_peer(address, dial_node(Role::Peer, node))
}

/// An address without a listener. A test can bind it later.
fn free_address() -> SocketAddr {
    ([127, 0, 0, 1], free_ports::port()).into()
}

fn connected(status: &PeerStatus) -> bool {
    status.connected.is_some()
}

async fn frame_with(link: &mut Link, id: u64) {
    while soon(link.receiver.recv()).await.unwrap().request_id != id {}
}

/// The two sides may start in any order. Failed attempts at the start do not end the peer. They
/// drop the frames that wait, so that none is delivered late.
#[tokio::test]
async fn the_peer_may_start_before_the_listener() {
    let address = free_address();
    let peer = spawn(address, 1);
    peer.try_send(1, 1, "old").unwrap();
    status(&peer, |status| status.failures >= 2).await;
    assert!(peer.dropped_frames() >= 1);
    let before = status(&peer, |status| status.failures >= 3).await;
    match before.last_error {
        Some(PeerError::Connect(ConnectError::Tcp { kind, .. })) => {
            assert_eq!(kind, std::io::ErrorKind::ConnectionRefused);
        }
        // Windows tries again for two seconds before it reports a refusal.
        Some(PeerError::Connect(ConnectError::Timeout { .. })) if cfg!(windows) => {}
        other => panic!("{other:?}"),
    }

    let mut listener = listen_on(&address.to_string(), 1, patient_network(), AdmitAll).await;
    let mut link = soon(listener.accept()).await;
    status(&peer, connected).await;
    peer.try_send(1, 2, "new").unwrap();
    assert_eq!(soon(link.receiver.recv()).await.unwrap().request_id, 2);
}

/// A restarted peer is connected again without delay, each time.
#[tokio::test]
async fn a_restarted_peer_is_found_again() {
    let address = free_address().to_string();
    let peer = spawn(&address, 1);
    for round in 1..=5 {
        let mut listener = listen_on(&address, 1, patient_network(), AdmitAll).await;
        let mut link = soon(listener.accept()).await;
        status(&peer, |status| {
            connected(status) && status.connections == round
        })
        .await;
        peer.try_send(1, round, "again").unwrap();
        frame_with(&mut link, round).await;
        drop((listener, link));
        status(&peer, |status| !connected(status)).await;
    }
}

/// While another node uses the address, nothing is sent to it. The right node gets the later
/// frames.
#[tokio::test]
async fn another_node_at_the_address() {
    let wrong = listen(3, patient_network()).await;
    let peer = spawn(address(&wrong), 2);
    let seen = status(&peer, |status| status.failures >= 2).await;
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
    assert_eq!(wrong.stats().accepted, 0);

    let mut right = listen(2, patient_network()).await;
    peer.set_address(address(&right));
    let mut link = soon(right.accept()).await;
    status(&peer, connected).await;
    peer.try_send(1, 5, "to node 2").unwrap();
    frame_with(&mut link, 5).await;
}

#[tokio::test]
async fn a_peer_that_moves_is_followed() {
    let mut old = listen(1, patient_network()).await;
    let mut new = listen(1, patient_network()).await;
    let peer = spawn(address(&old), 1);
    let mut before = soon(old.accept()).await;
    status(&peer, connected).await;
    peer.set_address(address(&new));
    assert_eq!(
        soon(before.receiver.recv()).await,
        Err(CloseReason::Remote(Refusal::Finished))
    );
    let mut after = soon(new.accept()).await;
    status(&peer, |status| status.connections == 2 && connected(status)).await;
    peer.try_send(1, 1, "here").unwrap();
    frame_with(&mut after, 1).await;
}

/// Ends a connection on demand, as TLS does when a CA is removed.
struct Rotating(Notify);

#[async_trait::async_trait]
impl Transport for Rotating {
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
async fn an_outdated_connection_is_replaced() {
    let listener = listen(1, patient_network()).await;
    let transport = Arc::new(Rotating(Notify::new()));
    let peer = spawn_peer(
        address(&listener),
        dial_node(Role::Peer, 1).transport(transport.clone()),
    );
    status(&peer, connected).await;

    transport.0.notify_one();

    let seen = status(&peer, |status| status.connections == 2).await;
    let error = seen.last_error.unwrap();
    assert!(matches!(error, PeerError::Closed { .. }), "{error}");
}

/// One peer accepts connections but never responds, and another accepts none. Frames for a third
/// peer are not delayed.
#[tokio::test]
async fn a_black_hole_delays_nobody_else() {
    ignore_stalls();
    let hole = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let black_holed = {
        let mut config = patient_network();
        config.connect_timeout = Duration::from_millis(300);
        let dial = Dial::new(config, Role::Peer, local(9)).expect_node(1);
        spawn_peer(hole.local_addr().unwrap(), dial)
    };
    let absent = spawn(free_address(), 2);
    let mut listener = listen(3, patient_network()).await;
    let healthy = spawn(address(&listener), 3);
    let mut link = soon(listener.accept()).await;
    status(&healthy, connected).await;

    for id in 0..20_000 {
        black_holed.try_send(1, id, vec![0; 10_000]).unwrap();
        absent.try_send(1, id, vec![0; 10_000]).unwrap();
        if id % 100 == 0 {
            healthy.try_send(1, id, "heartbeat").unwrap();
        }
    }
    frame_with(&mut link, 19_900).await;
    assert!(black_holed.dropped_frames() > 15_000);
    let seen = status(&black_holed, |status| status.last_error.is_some()).await;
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
    ignore_stalls();
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = patient_network();
    config.peer.silence_timeout = Duration::from_millis(200);
    config.peer.ping_interval = Duration::from_millis(50);
    let dial = Dial::new(config, Role::Peer, local(9));
    let peer = spawn_peer(server.local_addr().unwrap(), dial);
    let mut held = Vec::new();
    for _ in 0..2 {
        let (mut stream, _) = soon(server.accept()).await.unwrap();
        answer_once(&mut stream).await;
        held.push(stream);
    }
    let seen = status(&peer, |status| status.connections == 2).await;
    let silent = CloseReason::Silence {
        after: Duration::from_millis(200),
    };
    assert!(matches!(seen.last_error, Some(PeerError::Closed { reason, .. }) if reason == silent));
}

/// The time limit grows until it is enough for a node that is far away.
#[tokio::test]
async fn a_handshake_may_take_longer_than_the_connect_timeout() {
    ignore_stalls();
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = patient_network();
    config.connect_timeout = Duration::from_millis(100);
    let dial = Dial::new(config, Role::Peer, local(9));
    let peer = spawn_peer(server.local_addr().unwrap(), dial);

    let serving = tokio::spawn(async move {
        let mut attempts = tokio::task::JoinSet::new();
        loop {
            let (mut stream, _) = server.accept().await.unwrap();
            attempts.spawn(async move {
                tokio::time::sleep(Duration::from_millis(300)).await;
                answer_once(&mut stream).await;
                stream
            });
        }
    });
    status(&peer, connected).await;
    serving.abort();
}

/// Completes the handshake and sends nothing more.
async fn answer_once(stream: &mut tokio::net::TcpStream) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let now = Duration::ZERO;
    let mut machine = raft_net_tcp::Connection::accept(patient_network().into(), now);
    while machine.next_event().is_none() {
        let mut bytes = [0; 1024];
        let count = soon(stream.read(&mut bytes)).await.unwrap();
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
async fn bulk_does_not_delay_heartbeats() {
    let mut listener = listen(1, patient_network()).await;
    let peer = spawn(address(&listener), 1);
    let mut urgent_link = soon(listener.accept()).await;
    status(&peer, connected).await;
    peer.open_bulk();
    let mut bulk_link = soon(listener.accept()).await;
    assert_eq!(bulk_link.hello.role, Role::PeerBulk);
    soon(peer.bulk_status().wait_for(connected)).await.unwrap();

    let send_bulk = |id| peer.try_send_bulk(1, id, vec![0; 1 << 20]);
    let sent = (0..).find(|id| send_bulk(*id) == Err(SendError::Full));

    // Nobody reads the bulk connection yet. The other one still works.
    for id in 0..50 {
        peer.try_send(1, id, "heartbeat").unwrap();
        frame_with(&mut urgent_link, id).await;
    }
    for id in 0..sent.unwrap() {
        let frame = soon(bulk_link.receiver.recv()).await.unwrap();
        assert_eq!((frame.request_id, frame.body.len()), (id, 1 << 20));
    }
    drop(peer);
    assert_eq!(
        soon(bulk_link.receiver.recv()).await,
        Err(CloseReason::Remote(Refusal::Finished))
    );
}

#[tokio::test]
async fn dropping_a_peer_closes_its_connection() {
    let mut listener = listen(1, patient_network()).await;
    let peer = spawn(address(&listener), 1);
    let mut link = soon(listener.accept()).await;
    status(&peer, connected).await;
    peer.try_send(1, 1, "last").unwrap();
    drop(peer);
    assert_eq!(soon(link.receiver.recv()).await.unwrap().request_id, 1);
    assert_eq!(
        soon(link.receiver.recv()).await,
        Err(CloseReason::Remote(Refusal::Finished))
    );
}
