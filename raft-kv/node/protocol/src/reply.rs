//! Replies to clients.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    AdminReply, CommandReply, LeaseReply, MemberAddresses, NodeStatus, QueryReply, Refusal,
    Revision, RevisionError, TransactionReply, WatchReply, bytes_text,
};
use crate::Store;
use crate::access::{Access, Denied, DeniedAction, WouldRefuse};
use crate::wire::{DecodeError, packed};

/// The response of a node to a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Response {
    /// The state of the node when it answered.
    pub header: Header,
    /// The reply or an error.
    pub body: Result<Reply, RequestError>,
}

/// The state of a node when it answered. Every response contains it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Header {
    /// The cluster id; zeros before the cluster exists.
    pub cluster: [u8; 16],
    /// The id of the node.
    pub node: u64,
    /// The revision of its store.
    pub revision: Revision,
    /// Its last applied index.
    pub applied: u64,
    /// Its current term.
    pub term: u64,
}

/// The reply to a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// The reply to [`Request::Write`](super::Request::Write).
    Command(CommandReply),
    /// The reply to [`Request::Read`](super::Request::Read).
    Query(QueryReply),
    /// The reply to [`Request::Status`](super::Request::Status).
    Status(Box<NodeStatus>),
    /// The reply to [`Request::Admin`](super::Request::Admin).
    Admin(AdminReply),
    /// The reply to [`Request::Lease`](super::Request::Lease).
    Lease(LeaseReply),
    /// A message of a [`Request::Watch`](super::Request::Watch).
    Watch(WatchReply),
    /// The reply to [`Request::Backup`](super::Request::Backup).
    Backup(BackupChunk),
    /// The addresses of the members. A node sends them without a request when a client connects,
    /// and again when a new membership is committed. The request id is
    /// [`NOT_ASKED`](crate::wire::NOT_ASKED).
    Addresses(MemberAddresses),
    /// The reply to [`Request::Access`](super::Request::Access).
    Access(AccessReply),
    /// The reply to [`Request::ReadTransaction`](super::Request::ReadTransaction). The limits are
    /// those of every transaction.
    Transaction(Result<TransactionReply, Refusal>),
}

/// The access document.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccessReply {
    /// How many times it was changed.
    pub version: u64,
    /// The encoded document.
    #[serde(with = "packed::shared")]
    document: Bytes,
    /// While access is open: requests that would be refused if it were closed, by user. Only the
    /// answering node's own counts, since the last change of the document.
    #[serde(deserialize_with = "packed::list")]
    pub would_refuse: Vec<WouldRefuse>,
    /// For how long the node has counted them, in milliseconds.
    pub counted_ms: u64,
    /// The approximate size of the keys that each user wrote last, in bytes. The name is empty
    /// for clients without TLS.
    #[serde(deserialize_with = "packed::list")]
    pub data_bytes: Vec<(String, u64)>,
}

impl AccessReply {
    /// The document in force, with the requests that it refuses or would refuse.
    #[must_use]
    pub fn of(store: &Store) -> Self {
        let rules = store.rules();
        let users = store.keys.bytes().users();
        let bytes = |(user, bytes): (&[u8], usize)| {
            let user = String::from_utf8_lossy(user).into_owned();
            (user, bytes as u64)
        };
        Self {
            version: rules.version(),
            document: rules.encoded().clone(),
            would_refuse: rules.would_refuse(),
            counted_ms: rules.counted_ms(),
            data_bytes: users.map(bytes).collect(),
        }
    }

    /// The document.
    ///
    /// # Errors
    /// What is wrong with its bytes.
    pub fn access(&self) -> Result<Access, DecodeError> {
        Access::decode(&self.document)
    }
}

/// A chunk of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupChunk {
    /// The id of the backup, never 0.
    pub id: u64,
    /// The offset of the chunk in the backup file, in bytes.
    pub offset: u64,
    /// The content.
    #[serde(with = "packed::shared")]
    pub bytes: Bytes,
    /// Whether this is the last chunk.
    pub end: bool,
}

/// Why a request failed. "Not applied" means that it never will be.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum RequestError {
    /// This node is not the leader. Not applied.
    #[error("this node does not lead{}", .leader.as_ref().map(|l| format!("; node {} at {} does", l.node, l.address)).unwrap_or_default())]
    NotLeader {
        /// The leader, if this node knows it.
        leader: Option<LeaderHint>,
    },
    /// The node has too many requests in progress. Not applied; try again soon.
    #[error("the node is busy; try again soon")]
    Busy,
    /// The disk of the leader, or of too many followers, is full. Not applied.
    #[error(
        "the disk is full, on that node or on a majority; writes are refused until there is space (see `raft-cli status`)"
    )]
    DiskFull,
    /// The keys and values of the cluster take as much space as the leader allows. Commands that
    /// add data are refused until keys are deleted. The command was not applied.
    #[error(
        "the data has reached its size limit: delete keys, or raise --state-max of every node (see `raft-cli status`)"
    )]
    StateFull,
    /// The node has not joined a cluster yet. Says what it waits for. Not applied.
    #[error("this node has not joined a cluster yet: {0}")]
    NotFormed(String),
    /// The node lost its leadership or is stopping. The command may have been applied, or may still
    /// be.
    #[error("the leader changed during the request; it may have been applied, or may still be")]
    Unknown,
    /// A change of the leader interrupted the read. Try again.
    #[error("the read could not be confirmed; ask again")]
    ReadFailed,
    /// The request is not valid. Not applied, and a retry does not help.
    #[error("{0}")]
    Invalid(String),
    /// The request is not possible at the moment and was not applied. It may work soon.
    #[error("{0}")]
    NotNow(String),
    /// The request, or a key or value in it, exceeds a size limit. Not applied.
    #[error("{what} is {bytes} bytes; at most {max} are allowed")]
    TooLarge {
        /// The part that is too large.
        what: String,
        /// Its size in bytes.
        bytes: u64,
        /// The limit in bytes.
        max: u64,
    },
    /// The revision cannot be read or watched.
    #[error(transparent)]
    Revision(#[from] RevisionError),
    /// The lease does not exist, or is about to expire. Do not rely on it any more.
    #[error("the lease no longer exists")]
    NoSuchLease,
    /// The client has not proven who it is, or its token has ended. Not applied.
    #[error("log in with a certificate or a token")]
    Unauthenticated,
    /// The user may not do this. Not applied.
    #[error("{0}")]
    Forbidden(Denied),
    /// The node has too many watches, or too many that are neither for a key nor for a short
    /// prefix. Another node may have room.
    #[error("there are too many watches; those of single keys and short prefixes need less room")]
    TooManyWatches,
    /// The user has as much data as one user may have, or the command would take it beyond both
    /// its share and the limit for all. Not applied.
    #[error(
        "user {user} has used up its share of the data, or would with this write (it has {}): delete keys, or ask an admin for more", bytes_text(*.bytes)
    )]
    ShareUsed {
        /// The name of the user.
        user: String,
        /// The approximate size of its keys and values, in bytes.
        bytes: u64,
    },
}

impl RequestError {
    /// Whether access control refuses the request. A follower may do that only because it does not
    /// know a new token or right yet.
    pub fn is_denial(&self) -> bool {
        matches!(self, Self::Unauthenticated | Self::Forbidden(_))
    }

    /// Whether the client may do nothing, because its user is not proven or not known.
    pub fn is_about_stranger(&self) -> bool {
        match self {
            Self::Unauthenticated => true,
            Self::Forbidden(denied) => denied.action == DeniedAction::Anything,
            _ => false,
        }
    }
}

impl From<Denied> for RequestError {
    /// The lease of another user looks as if it did not exist.
    fn from(denied: Denied) -> Self {
        match denied.action {
            DeniedAction::UseLease(_) => Self::NoSuchLease,
            _ => Self::Forbidden(denied),
        }
    }
}

/// The leader and its address.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaderHint {
    /// The id of the leader.
    pub node: u64,
    /// The address of the leader.
    pub address: String,
}
