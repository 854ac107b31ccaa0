//! Peer verification: a process may act as a member only after this node has reached that process
//! at the member's address.
//!
//! A copy of a data directory has the identity and the certificate of its original, so no message
//! can tell the two apart. See `docs/reference/guarantees.md`.
//!
//! Each process sends a random id in its handshakes. It is *verified* when it has answered this
//! node's own connection to the member's address. Comparing source IP addresses would be simpler,
//! but fails behind NAT and proxies, and for several processes on one host.
//!
//! | a process connects, and | this node |
//! | --- | --- |
//! | it is the last one that answered at the address | accepts its messages |
//! | another one is verified, and is connected | rejects the connection |
//! | neither holds | holds its messages back until it is verified |
//!
//! The last row is how every restart begins. Neither node can delay its handshake until it has
//! verified the other, because the other needs that handshake for the same purpose.

use std::collections::{BTreeMap, VecDeque};

use raft_core::{Boot, NodeId};
use raft_net_tcp::{Frame, Hello};
use raft_node_protocol::wire::DecodeError;
use raft_node_replica::{NodeProcess, PeerEvent, PeerMessage, type_conversions};
use tokio::sync::watch;

use super::incoming::decode_frame;

/// How many messages an unverified connection buffers. Older ones are lost, which Raft tolerates.
const BUFFERED_MESSAGES_MAX: usize = 32;
/// The size of the largest message that an unverified connection buffers.
const BUFFERED_MESSAGE_BYTES_MAX: usize = 64 << 10;

/// The verified process of each peer: the last one that this node has reached at the peer's
/// address.
#[derive(Debug, Default)]
pub struct VerifiedPeers(watch::Sender<BTreeMap<NodeId, NodeProcess>>);

impl VerifiedPeers {
    /// Marks a process as verified, given the handshake that it returned when this node dialed the
    /// peer's address.
    pub fn record(&self, hello: &Hello) {
        let process = NodeProcess::from_hello(hello);
        self.0.send_if_modified(|processes| {
            processes.insert(process.member.node, process) != Some(process)
        });
    }

    /// Whether the process that sent `hello` is verified.
    pub fn is_verified(&self, hello: &Hello) -> bool {
        let process = NodeProcess::from_hello(hello);
        self.0.borrow().get(&process.member.node) == Some(&process)
    }

    /// Forgets the nodes that are no longer peers.
    pub(super) fn retain(&self, is_peer: impl Fn(&NodeId) -> bool) {
        self.0
            .send_modify(|processes| processes.retain(|node, _| is_peer(node)));
    }

    /// Waits until this node has reached `process` at its member's address.
    pub(super) async fn until_verified(&self, process: NodeProcess) {
        self.wait_until(process.member.node, |verified| *verified == process)
            .await;
    }

    /// Waits until this node has reached a different process at the address of `process`'s member.
    pub(super) async fn until_superseded(&self, process: NodeProcess) {
        self.wait_until(process.member.node, |verified| *verified != process)
            .await;
    }

    async fn wait_until(&self, node: NodeId, condition: impl Fn(&NodeProcess) -> bool) {
        let mut changes = self.0.subscribe();
        // Waiting cannot fail, because `self` owns the sender.
        let _ = changes
            .wait_for(|processes| processes.get(&node).is_some_and(&condition))
            .await;
    }
}

/// An accepted connection whose process is not verified yet. It buffers the newest messages, so
/// that a restarted node need not send them again.
#[derive(Debug)]
pub struct UnverifiedConnection {
    hello: Hello,
    buffered: VecDeque<PeerMessage>,
}

impl UnverifiedConnection {
    pub fn new(hello: Hello) -> Self {
        Self {
            hello,
            buffered: VecDeque::new(),
        }
    }

    /// Decodes a frame, buffers its message, and returns the message as [`PeerEvent::Unverified`].
    ///
    /// # Errors
    /// See [`decode_frame`].
    pub fn buffer_frame(&mut self, frame: Frame) -> Result<PeerEvent, DecodeError> {
        let is_small = frame.body.len() <= BUFFERED_MESSAGE_BYTES_MAX;
        let message = decode_frame(&self.hello.identity, frame)?;

        if is_small {
            if self.buffered.len() == BUFFERED_MESSAGES_MAX {
                self.buffered.pop_front();
            }
            self.buffered.push_back(message.clone());
        }

        let from = type_conversions::member_from_handshake(&self.hello.identity);
        Ok(PeerEvent::Unverified { from, message })
    }

    /// The events to deliver once the process is verified.
    pub fn into_events(self) -> Vec<PeerEvent> {
        let from = type_conversions::member_from_handshake(&self.hello.identity);
        let mut events = vec![PeerEvent::Verified {
            from,
            boot: Boot(self.hello.identity.boot),
            release: type_conversions::node_info(&self.hello).release,
        }];
        for message in self.buffered {
            events.push(PeerEvent::Message { from, message });
        }
        events
    }
}
