//! Incoming peer connections, whose messages become events of the node loop.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_net_tcp::{CloseReason, Frame, HEADER_BYTES, Link, Refusal};
use raft_node_protocol::wire::DecodeError;
use raft_node_replica::{NodeProcess, PeerEvent, PeerMessage, type_conversions};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tracing::warn;

use super::process_verification::{UnverifiedConnection, VerifiedPeers};
use crate::config::check_address;
use crate::inbox::QueuedPeerEvent;

/// Limit on the bytes of one peer's frames that wait for the node loop. At the limit, the peer's
/// connection is not read.
const QUEUED_BYTES_MAX: u32 = 16 << 20;

/// Passes a peer's messages to the node loop until the connection ends, a message cannot be
/// decoded, or another process is verified at the peer's address.
pub(crate) async fn serve_peer(
    link: Link,
    verified: &VerifiedPeers,
    events: mpsc::Sender<QueuedPeerEvent>,
    received_bytes: &AtomicU64,
) {
    let process = NodeProcess::from_hello(&link.hello);
    let mut incoming = IncomingConnection {
        link,
        events,
        received_bytes,
        capacity: Arc::new(Semaphore::new(QUEUED_BYTES_MAX as usize)),
    };

    if incoming
        .buffer_until_verified(verified.until_verified(process))
        .await
        .is_some()
    {
        tokio::select! {
            biased;
            () = verified.until_superseded(process) => {}
            _ = incoming.deliver_messages() => {}
        }
    }
}

/// A connection from a peer. Its methods return `None` when the connection or the node has ended.
struct IncomingConnection<'a> {
    link: Link,
    events: mpsc::Sender<QueuedPeerEvent>,
    received_bytes: &'a AtomicU64,
    /// Limits the memory of queued messages. When it is used up, nothing is read, and TCP applies
    /// backpressure to the peer.
    capacity: Arc<Semaphore>,
}

impl IncomingConnection<'_> {
    /// Buffers the peer's messages until its process is verified, and then delivers them.
    async fn buffer_until_verified(&mut self, verified: impl Future<Output = ()>) -> Option<()> {
        self.send(connected_event(&self.link.hello, self.link.remote), 0)
            .await?;

        let mut unverified = UnverifiedConnection::new(self.link.hello.clone());
        let mut verified = pin!(verified);
        loop {
            let frames = tokio::select! {
                biased;
                () = &mut verified => break,
                frames = self.receive() => frames.ok()?,
            };
            for frame in frames {
                let bytes = frame.body.len();
                let event = self.log_if_malformed(unverified.buffer_frame(frame))?;
                self.send(event, bytes).await?;
            }
        }

        for event in unverified.into_events() {
            self.send(event, 0).await?;
        }
        Some(())
    }

    /// Delivers the messages of a verified process, and then the end of its connection.
    async fn deliver_messages(&mut self) -> Option<()> {
        let identity = self.link.hello.identity;
        let from = type_conversions::member_from_handshake(&identity);
        loop {
            let frames = match self.receive().await {
                Ok(frames) => frames,
                Err(reason) => return self.send(disconnected_event(&identity, &reason)?, 0).await,
            };
            for frame in frames {
                let bytes = frame.body.len();
                let message = self.log_if_malformed(decode_frame(&identity, frame))?;
                self.send(PeerEvent::Message { from, message }, bytes)
                    .await?;
            }
        }
    }

    async fn receive(&mut self) -> Result<Vec<Frame>, CloseReason> {
        let frames = self.link.receiver.recv_many().await?;
        let bytes: usize = frames
            .iter()
            .map(|frame| HEADER_BYTES + frame.body.len())
            .sum();
        self.received_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
        Ok(frames)
    }

    /// Queues an event for the node loop, as soon as there is capacity for its `bytes`.
    async fn send(&self, event: PeerEvent, bytes: usize) -> Option<()> {
        let _permit = reserve_capacity(&self.capacity, bytes).await;
        self.events
            .send(QueuedPeerEvent { event, _permit })
            .await
            .ok()
    }

    /// Logs a decoding error and returns `None`, which ends the connection. The peer then
    /// reconnects with a growing backoff.
    fn log_if_malformed<T>(&self, decoded: Result<T, DecodeError>) -> Option<T> {
        if let Err(error) = &decoded {
            let Link { hello, remote, .. } = &self.link;
            warn!(who = %hello.identity, %remote, %error, "cannot decode a frame from a peer");
        }
        decoded.ok()
    }
}

/// Reserves queue capacity for a frame, and waits if there is none. A frame larger than the limit
/// takes the whole capacity.
async fn reserve_capacity(capacity: &Arc<Semaphore>, bytes: usize) -> Option<OwnedSemaphorePermit> {
    let bytes = u32::try_from(bytes)
        .unwrap_or(u32::MAX)
        .min(QUEUED_BYTES_MAX);
    capacity.clone().acquire_many_owned(bytes).await.ok()
}

/// The event for a new connection, with the address that the peer reports for itself.
fn connected_event(hello: &raft_net_tcp::Hello, remote: SocketAddr) -> PeerEvent {
    let address = type_conversions::node_info(hello).address;
    let address = if remote == raft_net_tcp::Tunnel::NO_ADDRESS {
        check_address(&address, false).is_ok().then_some(address)
    } else {
        peer_address(address, remote.ip())
    };

    PeerEvent::Connected {
        from: type_conversions::member_from_handshake(&hello.identity),
        address,
    }
}

/// The address of a peer that listens on `address` and connected from `remote`.
fn peer_address(address: String, remote: IpAddr) -> Option<String> {
    match address.parse::<SocketAddr>() {
        // Replace a wildcard address by the IP address from which the peer has connected.
        Ok(wildcard) if wildcard.ip().is_unspecified() => {
            Some(SocketAddr::new(remote.to_canonical(), wildcard.port()).to_string())
        }
        // Validate the address, because it comes from the network and goes into the log.
        _ => check_address(&address, true).is_ok().then_some(address),
    }
}

/// Returns an event if the end of a connection suggests that the peer's process has ended. A silent
/// connection does not.
///
/// Both connections of a peer report the event. Otherwise, the peer's last `AppendEntries` could
/// arrive after the report, and would look like a sign of life.
pub fn disconnected_event(
    identity: &raft_net_tcp::ProcessIdentity,
    reason: &CloseReason,
) -> Option<PeerEvent> {
    let has_process_ended = matches!(
        reason,
        CloseReason::Ended
            | CloseReason::Truncated { .. }
            | CloseReason::Remote(Refusal::Finished)
            | CloseReason::Io(ErrorKind::ConnectionReset)
    );
    has_process_ended.then(|| PeerEvent::Disconnected {
        from: type_conversions::member_from_handshake(identity),
    })
}

/// Decodes a peer's frame. `identity` is the identity from the connection's handshake.
///
/// # Errors
/// The frame is malformed, or its sender does not match the handshake.
pub fn decode_frame(
    identity: &raft_net_tcp::ProcessIdentity,
    frame: Frame,
) -> Result<PeerMessage, DecodeError> {
    let from = type_conversions::member_from_handshake(identity);
    let message = PeerMessage::decode(frame.kind, frame.body)?;

    // Check the sender, or a node could vote in the name of another node. All other messages take
    // their sender from the handshake, so it cannot be forged in them.
    if let PeerMessage::Raft(envelope) = &message
        && (envelope.from.member != from || envelope.from.boot.0 != identity.boot)
    {
        return Err(DecodeError::Malformed {
            what: "envelope",
            detail: "the sender does not match the handshake",
        });
    }

    Ok(message)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_peer_on_a_wildcard_address_is_reached_at_its_connection_address() {
        let reachable_at = |address: &str, remote: &str| {
            let reached = peer_address(address.to_owned(), remote.parse().unwrap());
            reached.unwrap_or_default()
        };
        assert_eq!(reachable_at("0.0.0.0:7101", "10.0.0.5"), "10.0.0.5:7101");
        assert_eq!(
            reachable_at("[::]:7101", "::ffff:10.0.0.5"),
            "10.0.0.5:7101"
        );
        assert_eq!(reachable_at("[::]:7101", "fe80::1"), "[fe80::1]:7101");
        assert_eq!(reachable_at("10.0.0.6:7101", "10.0.0.5"), "10.0.0.6:7101");
        assert_eq!(reachable_at("node-1:7101", "10.0.0.5"), "node-1:7101");
        assert_eq!(reachable_at("", "10.0.0.5"), "");
        assert_eq!(reachable_at("a\u{7}:1", "10.0.0.5"), "");
    }

    #[test]
    fn closed_connection_reports_peer_disconnected_but_silence_does_not() {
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
