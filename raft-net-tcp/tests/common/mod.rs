//! Helpers for tests with real sockets.

use raft_net_tcp::{
    AdmitAll, Client, CloseReason, ConnectError, Dial, Link, Listener, Local, NetworkConfig,
    Overflow, Peer, PeerStatus, Policy, ProcessIdentity, Role, Versions,
};
use tokio::io::AsyncRead;

pub(crate) use xtask_testing::clock::pause_clock_during_stalls;
pub(crate) use xtask_testing::timeouts::{WAIT_TIMEOUT, network_with_long_timeouts, with_timeout};

/// Waits for something that other tasks of this thread do.
pub(crate) async fn wait_until(is_done: impl Fn() -> bool) {
    with_timeout(async {
        while !is_done() {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

/// Why the handshake failed.
pub(crate) fn expect_handshake_failure(result: Result<Link, ConnectError>) -> CloseReason {
    match result {
        Err(ConnectError::Handshake { reason, .. }) => reason,
        other => panic!("not refused: {other:?}"),
    }
}

pub(crate) fn local(node: u64) -> impl Fn() -> Local + Send + Sync + Clone + 'static {
    move || {
        Local::new(
            Versions::only(1),
            ProcessIdentity {
                node,
                ..ProcessIdentity::default()
            },
        )
    }
}

pub(crate) async fn listen(node: u64, config: NetworkConfig) -> Listener {
    listen_on("127.0.0.1:0", node, config, AdmitAll).await
}

pub(crate) async fn listen_on(
    address: &str,
    node: u64,
    config: NetworkConfig,
    policy: impl Policy,
) -> Listener {
    // Both ends of each connection are in this process.
    xtask_process::raise_soft_limits();
    Listener::bind(address, config, local(node), policy)
        .await
        .expect("it works")
}

pub(crate) fn address(listener: &Listener) -> String {
    listener.local_addr().to_string()
}

pub(crate) fn dial(role: Role) -> Dial {
    Dial::new(network_with_long_timeouts(), role, local(9))
}

pub(crate) fn dial_node(role: Role, node: u64) -> Dial {
    dial(role).expect_node(node)
}

/// A peer that drops the oldest frames if its queue is full.
pub(crate) fn spawn_peer(address: impl ToString, dial: Dial) -> Peer {
    Peer::spawn(address.to_string(), dial, Overflow::DropOldest, 1).unwrap()
}

/// Both ends of a new connection.
pub(crate) async fn connect_pair(listener: &mut Listener, role: Role) -> (Link, Link) {
    let address = address(listener);
    let (near, far) = with_timeout(async {
        tokio::join!(
            async { dial(role).connect(&address).await.expect("it works") },
            listener.accept()
        )
    })
    .await;
    (near, far)
}

/// Sends every frame back.
pub(crate) fn spawn_echo_server(mut listener: Listener) {
    tokio::spawn(async move {
        loop {
            let mut link = listener.accept().await;
            tokio::spawn(async move {
                while let Ok(frames) = link.receiver.recv_many().await {
                    for frame in frames {
                        if link
                            .sender
                            .send(frame.kind, frame.request_id, frame.body)
                            .await
                            .is_err()
                        {
                            return;
                        }
                    }
                }
            });
        }
    });
}

pub(crate) async fn echo_client(config: NetworkConfig) -> Client {
    let listener = listen(1, config.clone()).await;
    let address = address(&listener);
    spawn_echo_server(listener);
    Client::connect(&address, &Dial::new(config, Role::Client, local(9)))
        .await
        .expect("it works")
}

/// Waits until the status of the peer is as wanted.
pub(crate) async fn wait_for_status(
    peer: &Peer,
    predicate: impl Fn(&PeerStatus) -> bool,
) -> PeerStatus {
    let mut watch = peer.status();
    with_timeout(watch.wait_for(|status| predicate(status)))
        .await
        .expect("it works")
        .clone()
}

/// Reads until the other side closes or resets the connection.
pub(crate) async fn read_to_end(stream: &mut (impl AsyncRead + Unpin)) -> Vec<u8> {
    use tokio::io::AsyncReadExt;
    let mut bytes = Vec::new();
    let _ = with_timeout(stream.read_to_end(&mut bytes)).await;
    bytes
}
