//! Peer verification: a process speaks for a member only if it has answered at the member's address.
//!
//! A copy of a data directory has the identity and the certificate of its original, so nothing that
//! it says can tell the two apart. See `docs/addresses.md`.

use std::collections::{BTreeMap, VecDeque};

use raft_core::{Boot, MemberId, NodeId};
use raft_net_tcp::{Frame, Hello};
use raft_node_protocol::wire::DecodeError;
use raft_node_replica::{PeerEvent, PeerMessage, convert};
use tokio::sync::watch;

use super::incoming::decode_frame;

/// How many messages of a connection are held back. Older ones are lost, which Raft tolerates.
const HELD_MESSAGES_MAX: usize = 32;
/// The size of the largest message that is held back.
const HELD_MESSAGE_BYTES_MAX: usize = 64 << 10;

/// One start of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Process {
    member: MemberId,
    /// For releases up to 0.2.0, which have no `id`.
    boot: Boot,
    id: Option<u64>,
}

impl Process {
    pub(crate) fn new(member: MemberId, boot: Boot, id: Option<u64>) -> Self {
        Self { member, boot, id }
    }

    /// The process that has sent this handshake.
    pub(crate) fn of(hello: &Hello) -> Self {
        Self {
            member: convert::member_from_net(&hello.identity),
            boot: Boot(hello.identity.boot),
            id: convert::node_info(hello).process_id,
        }
    }
}

/// For each peer, the last process that has answered at its address.
#[derive(Debug, Default)]
pub struct VerifiedPeers(watch::Sender<BTreeMap<NodeId, Process>>);

impl VerifiedPeers {
    /// Records the handshake that has answered this node's connection to the address of a peer.
    pub fn record(&self, answer: &Hello) {
        let process = Process::of(answer);
        self.0
            .send_if_modified(|all| all.insert(process.member.node, process) != Some(process));
    }

    /// Whether the sender of this handshake is verified.
    pub fn contains(&self, hello: &Hello) -> bool {
        let process = Process::of(hello);
        self.0.borrow().get(&process.member.node) == Some(&process)
    }

    /// Forgets the nodes that are no longer peers.
    pub(super) fn retain(&self, is_peer: impl Fn(&NodeId) -> bool) {
        self.0
            .send_modify(|all| all.retain(|node, _| is_peer(node)));
    }

    /// Waits until this process answers at the address of its member.
    pub(super) async fn until_verified(&self, process: Process) {
        self.until(process.member.node, |verified| *verified == process)
            .await;
    }

    /// Waits until another process answers at the address of this process's member.
    pub(super) async fn until_superseded(&self, process: Process) {
        self.until(process.member.node, |verified| *verified != process)
            .await;
    }

    async fn until(&self, node: NodeId, holds: impl Fn(&Process) -> bool) {
        let mut changes = self.0.subscribe();
        // This cannot fail, because the sender is in `self`.
        let _ = changes
            .wait_for(|all| all.get(&node).is_some_and(&holds))
            .await;
    }
}

/// An accepted connection whose process is not verified yet. It holds the newest messages back, so
/// that a restarted node need not send them again.
#[derive(Debug)]
pub struct UnverifiedConnection {
    hello: Hello,
    held: VecDeque<PeerMessage>,
}

impl UnverifiedConnection {
    pub fn new(hello: Hello) -> Self {
        Self {
            hello,
            held: VecDeque::new(),
        }
    }

    /// Holds the message in a frame back, and returns it as [`PeerEvent::Unverified`].
    ///
    /// # Errors
    /// See [`decode_frame`].
    pub fn hold(&mut self, frame: Frame) -> Result<PeerEvent, DecodeError> {
        let is_small = frame.body.len() <= HELD_MESSAGE_BYTES_MAX;
        let message = decode_frame(&self.hello.identity, frame)?;

        if is_small {
            if self.held.len() == HELD_MESSAGES_MAX {
                self.held.pop_front();
            }
            self.held.push_back(message.clone());
        }

        let from = convert::member_from_net(&self.hello.identity);
        Ok(PeerEvent::Unverified { from, message })
    }

    /// The events to deliver once the process is verified.
    pub fn into_events(self) -> Vec<PeerEvent> {
        let from = convert::member_from_net(&self.hello.identity);
        let mut events = vec![PeerEvent::Verified {
            from,
            boot: Boot(self.hello.identity.boot),
            release: convert::node_info(&self.hello).release,
        }];
        for message in self.held {
            events.push(PeerEvent::Message { from, message });
        }
        events
    }
}
