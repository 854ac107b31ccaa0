//! The responses that a node sends to clients: a header, and a reply or an error.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::wire::{cbor, packed};
use crate::{AdminReply, MemberAddresses, NodeStatus, Protocol, RequestError, SessionReply};

/// The response of a node to a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct Response<P: Protocol> {
    /// The state of the node when it responded.
    pub header: Header,
    /// The reply or an error.
    pub body: Result<Reply<P>, RequestError<P::Error>>,
}

/// The header of every response, which describes the node at the time when it responded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Header {
    /// The cluster id; zeros before the cluster exists.
    pub cluster: [u8; 16],
    /// The id of the node.
    pub node: u64,
    /// The revision of the node's state; 0 if the state machine has no revisions.
    pub revision: u64,
    /// The index of the last log entry that the node has applied.
    pub applied: u64,
    /// The node's current term.
    pub term: u64,
}

/// The reply to a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Reply<P: Protocol> {
    /// The reply to a [`Request::Write`](crate::Request::Write) that has not reached the state
    /// machine.
    Session(SessionReply),
    /// The reply to [`Request::Confirm`](crate::Request::Confirm).
    Confirmed,
    /// The reply to [`Request::Status`](crate::Request::Status).
    #[serde(skip_serializing, deserialize_with = "cbor::reject_packed")]
    Status(Box<NodeStatus>),
    /// The reply to [`Request::Admin`](crate::Request::Admin).
    Admin(AdminReply),
    /// The reply to [`Request::Backup`](crate::Request::Backup).
    Backup(BackupChunk),
    /// The addresses of the members. A node sends them without a request when a client connects,
    /// and again when a new membership is committed or the node learns of a leader. The request id
    /// is [`UNSOLICITED_REQUEST_ID`](crate::wire::UNSOLICITED_REQUEST_ID).
    Addresses(MemberAddresses),
    /// A reply to [`Request::App`](crate::Request::App).
    App(P::Reply),
    // `Command` has an encoding of its own. It comes last, so that the other variants keep their
    // numbers.
    /// The state machine's reply to a [`Request::Write`](crate::Request::Write).
    #[serde(skip)]
    Command(P::Output),
}

/// A chunk of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupChunk {
    /// The id of the backup, never 0.
    pub id: u64,
    /// The offset of the chunk in the backup file, in bytes.
    pub offset: u64,
    /// The content of the chunk.
    #[serde(with = "packed::shared")]
    pub bytes: Bytes,
    /// Whether this is the last chunk.
    pub end: bool,
}

impl BackupChunk {
    /// Creates an empty chunk, which tells the client that the chunk at this offset is not ready
    /// yet. The client asks again.
    #[must_use]
    pub fn pending(id: u64, offset: u64) -> Self {
        Self {
            id,
            offset,
            bytes: Bytes::new(),
            end: false,
        }
    }

    /// Whether the chunk is [`pending`](Self::pending). All other chunks have content.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.bytes.is_empty() && !self.end
    }
}
