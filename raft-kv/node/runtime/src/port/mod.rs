//! Accepts connections. Messages of other nodes become events of the node loop, and clients are
//! passed to [`server`].

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft_core::Boot;
use raft_net_tcp::{CloseReason, Frame, HEADER_BYTES, Link, Listener, Refusal, Role, Sender};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tracing::warn;

use super::config::check_address;
use super::handshake_thread::HandshakeThread;
use super::inbox::{Inbox, QueuedPeerEvent};
use super::replica::events::PeerEvent;
use super::security::NodeSecurity;
use super::server::{self, Service};
use crate::convert;
use crate::wire::{self, DecodeError, kind};

/// Limit on the bytes of one peer's frames that wait for the node loop. Beyond it, its connection
/// is not read.
const PEER_BYTES_MAX: u32 = 16 << 20;

/// The open port of a node.
pub(crate) struct Port {
    /// Accepts connections until the node loop ends.
    pub acceptor: JoinHandle<()>,
    pub connections: Arc<Connections>,
    /// Returns an error when the HTTP thread has ended. It ends after the acceptor.
    pub http_ended: oneshot::Receiver<Infallible>,
    pub handshakes: HandshakeThread,
    pub security: Arc<NodeSecurity>,
}

impl Port {
    /// Starts to accept connections.
    pub(super) fn open(
        listener: Listener,
        http_ended: oneshot::Receiver<Infallible>,
        handshakes: HandshakeThread,
        security: Arc<NodeSecurity>,
        inbox: &Inbox,
        service: &Arc<Service>,
    ) -> Self {
        security.log(listener.local_addr());
        let connections = Arc::new(Connections::default());
        let accepting = accept(
            listener,
            security.clone(),
            inbox.clone(),
            service.clone(),
            connections.clone(),
        );
        // Not on the thread of the node loop, which must not wait for files or certificates.
        handshakes.runtime.spawn(security.clone().watch_files());
        tokio::spawn(service.clone().run(inbox.requests.clone()));
        Self {
            acceptor: tokio::spawn(accepting),
            connections,
            http_ended,
            handshakes,
            security,
        }
    }

    /// What an operator has to do about the security of connections.
    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        self.security.problems(self.connections.plain())
    }
}

/// Accepts connections until the task is dropped. `security` has the transport of the listener.
async fn accept(
    mut listener: Listener,
    security: Arc<NodeSecurity>,
    inbox: Inbox,
    service: Arc<Service>,
    connections: Arc<Connections>,
) {
    loop {
        let mut link = listener.accept().await;
        let open = connections.open(&link);
        let security = security.clone();
        let sender = link.sender.clone();
        match link.hello.role {
            Role::Client => {
                link.security = security.of_client(link.security);
                let client = link.security.clone();
                let served = server::serve(service.clone(), link, inbox.requests.clone());
                let outdated = async move { security.client_outdated(&client).await };
                tokio::spawn(async move {
                    tokio::select! {
                        () = served => {}
                        () = close_when(outdated, sender) => {}
                    }
                    drop(open);
                });
            }
            Role::Peer | Role::PeerBulk => {
                let received = connections.received_from(link.hello.identity.node);
                let peers = inbox.peers.clone();
                let node = peers.clone();
                let peer = link.security.clone();
                let outdated = async move { security.transport.outdated(&peer).await };
                tokio::spawn(async move {
                    tokio::select! {
                        () = serve_peer(link, peers, &received) => {}
                        () = close_when(outdated, sender) => {}
                        // The node has stopped, but the process may go on. The peer has to notice
                        // it, also if it sends no messages.
                        () = node.closed() => {}
                    }
                    drop(open);
                });
            }
        }
    }
}

/// Closes a connection when it is outdated. The other side connects again at once. Never returns.
async fn close_when(outdated: impl Future<Output = ()>, sender: Sender) {
    outdated.await;
    sender.close();
    std::future::pending::<()>().await;
}

/// Passes the messages of a peer to the node loop until the connection ends or a message cannot be
/// decoded.
async fn serve_peer(mut link: Link, peers: mpsc::Sender<QueuedPeerEvent>, received: &AtomicU64) {
    // First, because the replica has to know the release before it hears anything else of this
    // boot.
    let event = node_info(&link.hello, link.remote.ip());
    if peers
        .send(QueuedPeerEvent {
            event,
            _permit: None,
        })
        .await
        .is_err()
    {
        return;
    }
    let Some(reason) = forward_frames(&mut link, &peers, received).await else {
        return;
    };
    if let Some(event) = disconnected_event(link.hello.role, &link.hello.identity, &reason) {
        // This fails only if the node has stopped.
        let _ = peers
            .send(QueuedPeerEvent {
                event,
                _permit: None,
            })
            .await;
    }
}

/// Passes frames on until the connection ends. Returns the reason, or none if this side ended it.
async fn forward_frames(
    link: &mut Link,
    peers: &mpsc::Sender<QueuedPeerEvent>,
    received: &AtomicU64,
) -> Option<CloseReason> {
    // Limits the memory of messages that wait. When it is full, nothing is read, and TCP slows the
    // peer down.
    let capacity = Arc::new(Semaphore::new(PEER_BYTES_MAX as usize));
    loop {
        let frames = match link.receiver.recv_many().await {
            Ok(frames) => frames,
            Err(reason) => return Some(reason),
        };
        let bytes = frames.iter().map(|frame| HEADER_BYTES + frame.body.len());
        received.fetch_add(bytes.sum::<usize>() as u64, Ordering::Relaxed);
        for frame in frames {
            let permit = reserve(&capacity, frame.body.len()).await;
            match decode_frame(&link.hello.identity, frame) {
                Ok(event) => {
                    if peers
                        .send(QueuedPeerEvent {
                            event,
                            _permit: permit,
                        })
                        .await
                        .is_err()
                    {
                        return None;
                    }
                }
                Err(error) => {
                    // Returning closes the connection. The peer connects again, with a longer
                    // back-off each time.
                    warn!(who = %link.hello.identity, remote = %link.remote, %error, "cannot decode a frame from a peer");
                    return None;
                }
            }
        }
    }
}

/// Waits until there is room for a frame. A frame larger than the limit takes all of it.
async fn reserve(capacity: &Arc<Semaphore>, bytes: usize) -> Option<OwnedSemaphorePermit> {
    let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(PEER_BYTES_MAX);
    capacity.clone().acquire_many_owned(bytes).await.ok()
}

/// The release and the address that a peer's handshake contains.
fn node_info(hello: &raft_net_tcp::Hello, remote: IpAddr) -> PeerEvent {
    let (release, address) = convert::node_info(hello);
    PeerEvent::NodeInfo {
        from: convert::member_from_net(&hello.identity),
        boot: Boot(hello.identity.boot),
        release,
        address: peer_address(address, remote),
    }
}

/// The address of a peer that listens on `address` and connected from `remote`.
fn peer_address(address: String, remote: IpAddr) -> Option<String> {
    match address.parse::<SocketAddr>() {
        // The peer listens on all of its addresses. Only the connection shows one of them.
        Ok(all) if all.ip().is_unspecified() => {
            Some(SocketAddr::new(remote.to_canonical(), all.port()).to_string())
        }
        // The text comes from the network, and this node will connect to it.
        _ => check_address(&address).is_ok().then_some(address),
    }
}

/// Returns an event if the end of a connection suggests that the peer's process has ended. A silent
/// connection does not: the silence may be shorter than an election timeout.
pub fn disconnected_event(
    role: Role,
    named: &raft_net_tcp::Identity,
    reason: &CloseReason,
) -> Option<PeerEvent> {
    let ended = matches!(
        reason,
        CloseReason::Ended
            | CloseReason::Truncated { .. }
            | CloseReason::Remote(Refusal::Finished)
            | CloseReason::Io(ErrorKind::ConnectionReset)
    );
    // The extra connection for bulk data also ends when it is not needed any more.
    (role == Role::Peer && ended).then(|| PeerEvent::Disconnected {
        from: convert::member_from_net(named),
    })
}

/// Decodes a frame of a peer. `named` is the identity in the handshake of the connection.
///
/// # Errors
/// The frame is malformed, or its sender does not match the handshake.
pub fn decode_frame(
    named: &raft_net_tcp::Identity,
    frame: Frame,
) -> Result<PeerEvent, DecodeError> {
    match frame.kind {
        kind::ENVELOPE => {
            let envelope = wire::decode_envelope(frame.body)?;
            let from = envelope.from;
            // Otherwise, a node could vote in the name of another one.
            if from.member != convert::member_from_net(named) || from.boot.0 != named.boot {
                let detail = "the sender does not match the handshake";
                return Err(DecodeError::Malformed {
                    what: "envelope",
                    detail,
                });
            }
            Ok(PeerEvent::Envelope(envelope))
        }
        kind::BOOTSTRAP => Ok(PeerEvent::Bootstrap {
            // These messages take their sender from the handshake, so it cannot be forged in them.
            from: convert::member_from_net(named),
            message: wire::decode_bootstrap(frame.body)?,
        }),
        kind::FETCH => Ok(PeerEvent::Fetch {
            from: convert::member_from_net(named),
            message: wire::decode_fetch(frame.body)?,
        }),
        kind::SNAPSHOT => Ok(PeerEvent::Snapshot {
            from: convert::member_from_net(named),
            message: wire::decode_snapshot_message(frame.body)?,
        }),
        kind::PING => Ok(PeerEvent::Ping {
            from: convert::member_from_net(named),
            message: wire::decode_ping(frame.body)?,
        }),
        kind => Err(DecodeError::UnknownKind {
            what: "frame between nodes",
            kind,
        }),
    }
}

/// Limit on the number of nodes whose received bytes are counted. Former members may connect too,
/// so nothing else limits it.
const NODES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Connections {
    // Each open connection holds a clone, so the reference counts are the numbers of connections.
    clients: Arc<()>,
    peers: Arc<()>,
    bulk: Arc<()>,
    /// Those without TLS, of all roles.
    plain: Arc<()>,
    received: Mutex<BTreeMap<u64, Arc<AtomicU64>>>,
}

impl Connections {
    /// Counts a connection as open until the result is dropped.
    fn open(&self, link: &Link) -> (Arc<()>, Option<Arc<()>>) {
        let role = match link.hello.role {
            Role::Client => &self.clients,
            Role::Peer => &self.peers,
            Role::PeerBulk => &self.bulk,
        };
        let plain = (!link.security.tls).then(|| self.plain.clone());
        (role.clone(), plain)
    }

    /// The number of open connections without TLS.
    pub(crate) fn plain(&self) -> u64 {
        (Arc::strong_count(&self.plain) - 1) as u64
    }

    /// The number of open connections by role.
    pub(crate) fn count(&self) -> [(&'static str, u64); 3] {
        let count = |held: &Arc<()>| (Arc::strong_count(held) - 1) as u64;
        [
            ("client", count(&self.clients)),
            ("peer", count(&self.peers)),
            ("bulk", count(&self.bulk)),
        ]
    }

    /// The counter for bytes received from a node.
    fn received_from(&self, node: u64) -> Arc<AtomicU64> {
        let mut received = self.received();
        if received.len() < NODES_MAX {
            received.entry(node).or_default().clone()
        } else {
            received.get(&node).cloned().unwrap_or_default()
        }
    }

    /// The number of bytes received from a node.
    pub(crate) fn received_bytes(&self, node: u64) -> u64 {
        let received = self.received();
        received
            .get(&node)
            .map_or(0, |bytes| bytes.load(Ordering::Relaxed))
    }

    /// Never poisoned, because no code panics while it holds the lock.
    fn received(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<AtomicU64>>> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_peer_on_a_wildcard_address_is_reached_at_its_connection_address() {
        let at = |address: &str, remote: &str| {
            let reached = peer_address(address.to_owned(), remote.parse().unwrap());
            reached.unwrap_or_default()
        };
        assert_eq!(at("0.0.0.0:7101", "10.0.0.5"), "10.0.0.5:7101");
        assert_eq!(at("[::]:7101", "::ffff:10.0.0.5"), "10.0.0.5:7101");
        assert_eq!(at("[::]:7101", "fe80::1"), "[fe80::1]:7101");
        assert_eq!(at("10.0.0.6:7101", "10.0.0.5"), "10.0.0.6:7101");
        assert_eq!(at("node-1:7101", "10.0.0.5"), "node-1:7101");
        assert_eq!(at("", "10.0.0.5"), "");
        assert_eq!(at("a\u{7}:1", "10.0.0.5"), "");
    }

    #[test]
    fn only_the_end_of_a_process_counts_as_disconnected() {
        let identity = raft_net_tcp::Identity::default();
        let is_reported = |role, reason| disconnected_event(role, &identity, &reason).is_some();
        assert!(is_reported(Role::Peer, CloseReason::Ended));
        assert!(is_reported(
            Role::Peer,
            CloseReason::Io(ErrorKind::ConnectionReset)
        ));
        assert!(is_reported(
            Role::Peer,
            CloseReason::Truncated { have: 1, need: 9 }
        ));
        assert!(is_reported(
            Role::Peer,
            CloseReason::Remote(Refusal::Finished)
        ));
        let after = Duration::from_millis(500);
        assert!(!is_reported(Role::Peer, CloseReason::Silence { after }));
        assert!(!is_reported(
            Role::Peer,
            CloseReason::Remote(Refusal::Silence)
        ));
        assert!(!is_reported(Role::PeerBulk, CloseReason::Ended));
    }
}
