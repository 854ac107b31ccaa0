//! The inputs and outputs of the request machine.

use raft_node_protocol::{Admin, Header, LogOperation, Never, Protocol, Reply, Request};

use super::read_and_stream_traits::{Extension, Message, Read};
use super::streams::StreamKey;
use crate::failure::Failure;

/// Identifies a request that was submitted to the client's state machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestKey(pub(super) u64);

/// Identifies an attempt to connect, and the resulting connection. It is never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ConnectionId(pub(super) u64);

/// A request that a caller submits to the machine. `R` is the [`Read`] of an extension.
#[derive(Clone)]
pub enum Submission<P: Protocol, R = Never> {
    /// Apply a write once. The machine assigns its sequence number, and retries it as needed.
    Write(P::Operation),
    /// End the session of the machine, unless it has open requests.
    EndSession,
    /// Wait until the machine has chosen its cluster, or has found none to choose, as all requests
    /// but status requests do. The reply is [`Reply::Confirmed`], with an empty header.
    ChooseCluster,
    /// Ask the leader to confirm that a majority still follows it.
    Confirm,
    /// Ask the leader to commit a command that changes nothing. It needs no session, and is
    /// repeated like a read.
    TestWrite,
    /// Read the replicated state from any suitable node.
    Read {
        /// The protocol's read request.
        read: R,
        /// Whether any connected node may serve the read from its local state. The reply is never
        /// older than earlier replies to this machine. Otherwise the read is linearizable, and
        /// [`Config::read_from`](super::Config::read_from) says which node is asked.
        stale: bool,
    },
    /// Read the local state of one node, without retries. The reply may be stale.
    ReadNode {
        /// The address of the node. The machine need not know it yet.
        address: String,
        /// The protocol's read request.
        read: R,
        /// Whether the reply must be at least as new as earlier replies to this machine.
        is_monotonic: bool,
    },
    /// Ask the node at an address for its status, without retries.
    Status {
        /// The address of the node. The machine need not know it yet.
        address: String,
    },
    /// Send an admin request to one node, which should be the leader, without retries.
    Admin {
        /// The address of the node. The machine need not know it yet.
        address: String,
        /// The admin request to send.
        admin: Admin,
    },
    /// Fetch a chunk of a backup from one node, without retries.
    Backup {
        /// The address of the node. The machine need not know it yet.
        address: String,
        /// The id of the backup; 0 to start a new one.
        id: u64,
        /// The offset of the chunk in the backup, in bytes.
        offset: u64,
        /// Whether the node starts a new backup even if it is not the leader.
        allow_follower: bool,
    },
}

impl<P: Protocol, R: Read<P>> Submission<P, R> {
    /// The address of the target node, if the request is for one node only.
    pub(super) fn address(&self) -> Option<&str> {
        match self {
            Submission::ReadNode { address, .. }
            | Submission::Status { address }
            | Submission::Admin { address, .. }
            | Submission::Backup { address, .. } => Some(address),
            Submission::Write(_)
            | Submission::EndSession
            | Submission::Read { .. }
            | Submission::ChooseCluster
            | Submission::Confirm
            | Submission::TestWrite => None,
        }
    }

    pub(super) fn is_status(&self) -> bool {
        matches!(self, Submission::Status { .. })
    }

    /// Whether the request is sent ahead of all other queued requests.
    pub(crate) fn is_urgent(&self) -> bool {
        matches!(self, Submission::Read { read, .. } if read.is_urgent())
    }

    /// The approximate size in bytes, for the limit on requests in flight.
    pub(super) fn size_bytes(&self) -> usize {
        const OVERHEAD_BYTES: usize = 64;
        match self {
            Submission::Write(operation) => OVERHEAD_BYTES + operation.data_bytes(),
            _ => OVERHEAD_BYTES,
        }
    }
}

/// The outcome of a request: a reply, certainly not applied, or unknown.
#[derive(Clone, PartialEq, Eq)]
pub enum RequestOutcome<P: Protocol> {
    /// A node has replied to the request. The reply may report a failed condition.
    Replied {
        /// The response header, with the state of the node that replied.
        header: Header,
        /// The reply to the command or read.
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
        /// The id from an earlier [`Connect`](Output::Connect), which is not open yet.
        connection: ConnectionId,
        /// The address of the node that is to forward it.
        via: String,
    },
    /// Close a connection, or stop opening it. Do not report anything more about it.
    Disconnect {
        /// The connection to close.
        connection: ConnectionId,
    },
    /// Send a request. Keep the order of the outputs.
    Send {
        /// The connection to send the request on.
        connection: ConnectionId,
        /// The request id for the frame, which the response repeats. It is unique in this machine.
        request_id: u64,
        /// The request to encode and send.
        request: Request<P>,
    },
    /// Deliver the outcome of a completed request to its caller.
    Complete {
        /// The key that [`Machine::submit`](super::Machine::submit) returned for the request.
        key: RequestKey,
        /// The outcome of the request.
        outcome: RequestOutcome<P>,
    },
    /// Deliver a message of a stream to the caller.
    Streamed {
        /// The stream that has received the message.
        key: StreamKey,
        /// The message for the caller.
        message: Message<P, X>,
    },
}

/// Why a request was not sent, for [`Machine::not_sent`](super::Machine::not_sent).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SendFailure {
    /// The connection is closed, or its queue is full. The machine tries again.
    Retryable,
    /// The request exceeds the limit for frames.
    TooLarge {
        /// The size of the request, in bytes.
        bytes: u64,
        /// The limit, in bytes.
        max: u64,
    },
}
