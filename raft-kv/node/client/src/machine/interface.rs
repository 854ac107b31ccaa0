//! The inputs and outputs of the request machine.

use raft_node_protocol::{Admin, Header, LogOperation, Never, Protocol, Reply, Request};

use super::extension::{Extension, Message, Read};
use super::streams::StreamKey;
use crate::failure::Failure;

/// Identifies a request that was submitted to the client's state machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestKey(pub(super) u64);

/// Identifies an attempt to connect, and the resulting connection. It is never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ConnectionId(pub(super) u64);

/// A request to submit. `R` is the [`Read`] of an extension.
#[derive(Clone)]
pub enum Ask<P: Protocol, R = Never> {
    /// Apply a write once. The machine numbers it and repeats it as needed.
    Write(P::Operation),
    /// End the session of the machine, unless it has open requests.
    EndSession,
    /// Ask the leader to confirm that a majority still follows it.
    Confirm,
    /// Read the state.
    Read {
        /// What to read.
        read: R,
        /// Whether any connected node may answer from its own state. The answer is never older than
        /// what this machine has already received. Otherwise the read is linearizable, and
        /// [`Config::read_from`](super::Config::read_from) says which node is asked.
        stale: bool,
    },
    /// Read the state of the node at an address, once. It may be old.
    ReadNode {
        /// The address, which may be new to the machine.
        address: String,
        /// What to read.
        read: R,
        /// Whether the answer must not be older than what this machine has already received.
        has_seen: bool,
    },
    /// Ask the node at an address for its status, once.
    Status {
        /// The address, which may be new to the machine.
        address: String,
    },
    /// Send an operator's request to the node at an address, once. The node should be the leader.
    Admin {
        /// The address, which may be new to the machine.
        address: String,
        /// The request.
        admin: Admin,
    },
    /// Fetch a chunk of a backup from the node at an address, once.
    Backup {
        /// The address, which may be new to the machine.
        address: String,
        /// The id of the backup; 0 to start a new one.
        id: u64,
        /// The offset of the chunk.
        offset: u64,
        /// Whether the node makes a new backup even if it does not lead.
        here: bool,
    },
}

impl<P: Protocol, R: Read<P>> Ask<P, R> {
    /// The address, if the request is for one node only.
    pub(super) fn address(&self) -> Option<&str> {
        match self {
            Ask::ReadNode { address, .. }
            | Ask::Status { address }
            | Ask::Admin { address, .. }
            | Ask::Backup { address, .. } => Some(address),
            Ask::Write(_) | Ask::EndSession | Ask::Read { .. } | Ask::Confirm => None,
        }
    }

    /// Whether it is sent before all other requests that wait.
    pub(crate) fn is_urgent(&self) -> bool {
        matches!(self, Ask::Read { read, .. } if read.is_urgent())
    }

    /// The approximate size in bytes, for the limit on requests in flight.
    pub(super) fn bytes(&self) -> usize {
        const FIXED: usize = 64;
        match self {
            Ask::Write(operation) => FIXED + operation.bytes(),
            _ => FIXED,
        }
    }
}

/// The result of a request.
#[derive(Clone, PartialEq, Eq)]
pub enum End<P: Protocol> {
    /// The request was answered. The reply may be that a condition is false.
    Replied {
        /// The state of the answering node.
        header: Header,
        /// The reply.
        reply: Reply<P>,
    },
    /// The request was not applied and never will be.
    NotApplied(Failure<P::Error>),
    /// The request may have been applied, or may still be.
    Unknown(Failure<P::Error>),
}

/// An action for the I/O layer.
#[must_use]
pub enum Output<P: Protocol, X: Extension<P> = ()> {
    /// Open a connection. Report [`Machine::connected`](super::Machine::connected) or
    /// [`Machine::not_connected`](super::Machine::not_connected) within a limited time.
    Connect {
        /// The id of the new connection.
        connection: ConnectionId,
        /// The address to connect to.
        address: String,
        /// The expected cluster id; zeros to accept any.
        cluster: [u8; 16],
    },
    /// Try to open a connection through another node, in addition to the direct attempt, unless
    /// that attempt succeeds soon. Use the first connection that opens. Report a failure only when
    /// both have failed.
    Forward {
        /// The connection of an earlier [`Connect`](Output::Connect), which is not open yet.
        connection: ConnectionId,
        /// The address of the node that is to forward it.
        via: String,
    },
    /// Close a connection, or stop opening it. Do not report anything more about it.
    Disconnect {
        /// The connection.
        connection: ConnectionId,
    },
    /// Send a request. Keep the order of the outputs.
    Send {
        /// The connection.
        connection: ConnectionId,
        /// The request id for the frame, which the response repeats. It is unique in this machine.
        request_id: u64,
        /// The request.
        request: Request<P>,
    },
    /// A request is complete.
    Complete {
        /// The request.
        key: RequestKey,
        /// Its result.
        end: End<P>,
    },
    /// A stream has received a message.
    Streamed {
        /// The stream.
        key: StreamKey,
        /// The message.
        message: Message<P, X>,
    },
}

/// Why a request was not sent, for [`Machine::not_sent`](super::Machine::not_sent).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NotSent {
    /// The connection is closed, or its queue is full. The machine tries again.
    Later,
    /// The request exceeds the limit for frames.
    TooLarge {
        /// The size of the request, in bytes.
        bytes: u64,
        /// The limit, in bytes.
        max: u64,
    },
}
