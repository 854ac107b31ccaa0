//! Connections from other nodes. Their messages become events of the node loop.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_core::Boot;
use raft_net_tcp::{CloseReason, Frame, HEADER_BYTES, Link, Refusal};
use raft_node_protocol::wire::DecodeError;
use raft_node_replica::{PeerEvent, PeerMessage, convert};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tracing::warn;

use crate::config::check_address;
use crate::node_loop::inbox::QueuedPeerEvent;

/// Limit on the bytes of one peer's frames that wait for the node loop. Beyond it, its connection
/// is not read.
const PEER_BYTES_MAX: u32 = 16 << 20;

/// Passes the messages of a peer to the node loop until the connection ends or a message cannot be
/// decoded.
pub(crate) async fn serve_peer(
    mut link: Link,
    peers: mpsc::Sender<QueuedPeerEvent>,
    received: &AtomicU64,
) {
    // First, because the replica has to know the release before it hears anything else of this
    // boot.
    let event = node_info(&link.hello, link.remote);
    if peers.send(QueuedPeerEvent::small(event)).await.is_err() {
        return;
    }

    let Some(reason) = forward_frames(&mut link, &peers, received).await else {
        return;
    };

    if let Some(event) = disconnected_event(&link.hello.identity, &reason) {
        // This fails only if the node has stopped.
        let _ = peers.send(QueuedPeerEvent::small(event)).await;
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
                    let queued = QueuedPeerEvent {
                        event,
                        _permit: permit,
                    };
                    peers.send(queued).await.ok()?;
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
fn node_info(hello: &raft_net_tcp::Hello, remote: SocketAddr) -> PeerEvent {
    let (release, address) = convert::node_info(hello);
    let address = if remote == raft_net_tcp::Tunnel::NO_ADDRESS {
        check_address(&address, false).is_ok().then_some(address)
    } else {
        peer_address(address, remote.ip())
    };

    PeerEvent::NodeInfo {
        from: convert::member_from_net(&hello.identity),
        boot: Boot(hello.identity.boot),
        release,
        address,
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
        _ => check_address(&address, true).is_ok().then_some(address),
    }
}

/// Returns an event if the end of a connection suggests that the peer's process has ended. A silent
/// connection does not.
///
/// Both connections of a peer report it. Otherwise, its last append could arrive after the report,
/// and would look like a sign of life.
pub fn disconnected_event(
    named: &raft_net_tcp::ProcessIdentity,
    reason: &CloseReason,
) -> Option<PeerEvent> {
    let ended = matches!(
        reason,
        CloseReason::Ended
            | CloseReason::Truncated { .. }
            | CloseReason::Remote(Refusal::Finished)
            | CloseReason::Io(ErrorKind::ConnectionReset)
    );
    ended.then(|| PeerEvent::Disconnected {
        from: convert::member_from_net(named),
    })
}

/// Decodes a frame of a peer. `named` is the identity in the handshake of the connection.
///
/// # Errors
/// The frame is malformed, or its sender does not match the handshake.
pub fn decode_frame(
    named: &raft_net_tcp::ProcessIdentity,
    frame: Frame,
) -> Result<PeerEvent, DecodeError> {
    let from = convert::member_from_net(named);
    let message = PeerMessage::decode(frame.kind, frame.body)?;

    // Otherwise, a node could vote in the name of another one. All other messages take their sender
    // from the handshake, so it cannot be forged in them.
    if let PeerMessage::Raft(envelope) = &message
        && (envelope.from.member != from || envelope.from.boot.0 != named.boot)
    {
        return Err(DecodeError::Malformed {
            what: "envelope",
            detail: "the sender does not match the handshake",
        });
    }

    Ok(PeerEvent::Message { from, message })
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
        let identity = raft_net_tcp::ProcessIdentity::default();
        let is_reported = |reason| disconnected_event(&identity, &reason).is_some();

        assert!(is_reported(CloseReason::Ended));
        assert!(is_reported(CloseReason::Io(ErrorKind::ConnectionReset)));
        assert!(is_reported(CloseReason::Truncated { have: 1, need: 9 }));
        assert!(is_reported(CloseReason::Remote(Refusal::Finished)));

        let after = Duration::from_millis(500);
        assert!(!is_reported(CloseReason::Silence { after }));
        assert!(!is_reported(CloseReason::Remote(Refusal::Silence)));
    }
}
