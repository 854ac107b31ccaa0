//! The client protocol of the key-value store: the requests, replies and errors that it adds to the
//! common protocol of all nodes.

use bytes::Bytes;
use raft_node_protocol::wire::Encoded;
use raft_node_protocol::{AppError, Freshness, Protocol, RequestKind};
use serde::{Deserialize, Serialize};

use crate::CreateRevisions;
use crate::wire::{DecodeError, KEY_VALUES_MAX, packed};
use crate::{
    Access, CommandReply, Denied, DeniedAction, LeaseReply, LeaseRequest, Operation, Query,
    QueryReply, Rejection, Revision, RevisionError, StepReply, Transaction, TransactionReply,
    Watch, WatchReply, WouldReject, bytes_text,
};
use raft_node_protocol::connection_limit::Priority;

/// The first protocol version with [`KvRequest::FilteredWatch`].
const FILTERED_WATCH_VERSION: u16 = 4;
/// The first protocol version with [`KvRequest::ResumedWatch`].
const RESUMED_WATCH_VERSION: u16 = 5;

/// The protocol of the key-value store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Kv;

/// A command of the store, as the log holds it.
pub type Command = raft_node_protocol::Command<Operation>;
/// A request to a node of the store.
pub type Request = raft_node_protocol::Request<Kv>;
/// The reply to a [`Request`].
pub type Reply = raft_node_protocol::Reply<Kv>;
/// The response of a node of the store.
pub type Response = raft_node_protocol::Response<Kv>;
/// Why a [`Request`] failed.
pub type RequestError = raft_node_protocol::RequestError<KvError>;

// The request kinds of the store, as indexes into `Protocol::SERVICE_REQUEST_KINDS`.
const WATCH_REQUEST_KIND: RequestKind = RequestKind::Service(0);
const LEASE_REQUEST_KIND: RequestKind = RequestKind::Service(1);

impl Protocol for Kv {
    const ID: u8 = 1;
    const PROTOCOL_MISMATCH_MESSAGE: &'static str =
        "this cluster runs the key-value store, which does not know the commands of other programs";
    const SERVICE_REQUEST_KINDS: &'static [&'static str] = &["watch", "lease"];
    const OUTPUT_BYTES_MAX: Option<usize> = None;

    type Operation = Operation;
    type Output = CommandReply;
    type Request = KvRequest;
    type Reply = KvReply;
    type Error = KvError;

    fn encode_output(out: Vec<u8>, output: &CommandReply) -> Vec<Bytes> {
        packed::pack(out, output)
    }

    fn decode_output(bytes: Bytes) -> Result<CommandReply, DecodeError> {
        packed::unpack("reply", &bytes, KEY_VALUES_MAX)
    }

    fn request_kind(request: &Request) -> RequestKind {
        match request {
            Request::Write(command) => match command.operation {
                Some(Operation::Grant(_) | Operation::Revoke(_)) => LEASE_REQUEST_KIND,
                _ => RequestKind::Write,
            },
            Request::App(KvRequest::Read { .. } | KvRequest::ReadTransaction { .. }) => {
                RequestKind::Read
            }
            Request::App(KvRequest::Lease(_)) => LEASE_REQUEST_KIND,
            Request::App(
                KvRequest::Watch(_)
                | KvRequest::FilteredWatch(..)
                | KvRequest::ResumedWatch(..)
                | KvRequest::Unwatch { .. }
                | KvRequest::WatchProgress { .. },
            ) => WATCH_REQUEST_KIND,
            Request::App(KvRequest::Access) => RequestKind::Admin,
            _ => RequestKind::of(request),
        }
    }

    fn priority(request: &Request) -> Priority {
        match request {
            Request::Write(command) if matches!(command.operation, Some(Operation::Grant(_))) => {
                Priority::Grant
            }
            Request::App(KvRequest::Lease(LeaseRequest::KeepAlive { .. })) => Priority::Renewal,
            Request::App(
                KvRequest::Watch(_) | KvRequest::FilteredWatch(..) | KvRequest::ResumedWatch(..),
            ) => Priority::Stream,
            _ => Priority::of(request),
        }
    }

    fn for_version(request: KvRequest, version: u16) -> KvRequest {
        match request {
            KvRequest::FilteredWatch(watch, _) if version < FILTERED_WATCH_VERSION => {
                KvRequest::Watch(watch)
            }
            KvRequest::ResumedWatch(watch, _) if version < RESUMED_WATCH_VERSION => {
                KvRequest::Watch(watch)
            }
            request => request,
        }
    }

    fn is_rejection(output: &Encoded) -> bool {
        CommandReply::is_rejection(output)
    }

    fn content_bytes(reply: &KvReply) -> usize {
        match reply {
            KvReply::Query(query_reply) => query_reply.content_bytes(),
            KvReply::Transaction(Ok(reply)) => step_replies_bytes(&reply.steps),
            KvReply::Lease(LeaseReply::List { leases, .. }) => size_of_val(leases.as_slice()),
            KvReply::Lease(LeaseReply::Info(Some(lease))) => lease
                .keys
                .iter()
                .map(|key| size_of_val(key) + key.len())
                .sum(),
            _ => 0,
        }
    }
}

/// The approximate memory size of the step replies of a read-only transaction, in bytes.
fn step_replies_bytes(steps: &[StepReply]) -> usize {
    let content = steps.iter().map(|step| match step {
        StepReply::Got(query_reply) => query_reply.content_bytes(),
        StepReply::Transaction { steps, .. } => step_replies_bytes(steps),
        StepReply::Put { .. } | StepReply::Deleted { .. } => 0,
    });
    size_of_val(steps) + content.sum::<usize>()
}

/// A request that is specific to the key-value store, and needs no log entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum KvRequest {
    /// Read keys.
    Read {
        /// The keys to read.
        query: Query,
        /// The consistency level of the read, and whether a follower serves it.
        freshness: Freshness,
        /// Wait until this node has applied this index; 0 to respond at once.
        min_applied: u64,
    },
    /// Read or renew leases, linearizably.
    Lease(LeaseRequest),
    /// Watch keys. The node sends [`KvReply::Watch`] repeatedly, until an error,
    /// [`KvRequest::Unwatch`] or the end of the connection ends the watch.
    Watch(Watch),
    /// End a watch of this connection. The last message of the watch is [`WatchReply::Ended`].
    Unwatch {
        /// The request id of the watch.
        request: u64,
    },
    /// Read the users, roles and permissions, linearizably.
    Access,
    /// Request a progress notification for a watch of this connection. When the node has applied
    /// `revision`, and the watch has caught up, it sends [`WatchReply::Progress`]. There is no
    /// other response.
    WatchProgress {
        /// The request id of the watch.
        request: u64,
        /// The minimum revision that the notification must report.
        revision: Revision,
    },
    /// Execute a transaction that [only reads](Transaction::is_read_only), without a log entry.
    ReadTransaction {
        /// The read-only transaction.
        transaction: Transaction,
        /// The consistency level of the read, and whether a follower serves it.
        freshness: Freshness,
        /// Wait until this node has applied this index; 0 to respond at once.
        min_applied: u64,
    },
    /// Like [`Watch`](Self::Watch), but the node may leave out the revisions that concern none of
    /// these keys. Needs protocol version 4.
    FilteredWatch(Watch, CreateRevisions),
    /// Like [`Watch`](Self::Watch), but the node may leave out the events of the first revision
    /// before the event of this key. Needs protocol version 5.
    ResumedWatch(Watch, Bytes),
}

/// The reply to a [`KvRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum KvReply {
    /// The reply to [`KvRequest::Read`].
    Query(QueryReply),
    /// The reply to [`KvRequest::Lease`].
    Lease(LeaseReply),
    /// A message of a [`KvRequest::Watch`].
    Watch(WatchReply),
    /// The reply to [`KvRequest::Access`].
    Access(AccessReply),
    /// The reply to [`KvRequest::ReadTransaction`]. The limits are those of every transaction.
    Transaction(Result<TransactionReply, Rejection>),
}

/// The reply to [`KvRequest::Access`]: the access document, and statistics about its users.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccessReply {
    /// The version of the access document: how many times it was changed.
    pub version: u64,
    /// The encoded document.
    #[serde(with = "packed::shared")]
    pub document: Bytes,
    /// While authentication is disabled: the requests that would be denied if it were enabled, by
    /// user. Covers only the responding node, and omits requests that have been permitted since.
    #[serde(deserialize_with = "packed::list")]
    #[serde(rename = "would_refuse")]
    pub would_reject: Vec<WouldReject>,
    /// For how long the node has counted the requests in `would_reject`, in milliseconds.
    pub counted_ms: u64,
    /// The approximate size of the keys that each user wrote last, in bytes. The name is empty
    /// for clients without TLS.
    #[serde(deserialize_with = "packed::list")]
    pub data_bytes: Vec<(String, u64)>,
}

impl AccessReply {
    /// Decodes the access document.
    ///
    /// # Errors
    /// If the document cannot be decoded.
    pub fn access(&self) -> Result<Access, DecodeError> {
        Access::decode(&self.document)
    }
}

/// Why the store has rejected a request. A request that "was not applied" never will be.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum KvError {
    /// The revision cannot be read or watched.
    #[error(transparent)]
    Revision(#[from] RevisionError),
    /// The lease does not exist, or is about to expire. Do not rely on it any more.
    #[error("the lease no longer exists")]
    NoSuchLease,
    /// Permission denied. The request was not applied.
    #[error("{0}")]
    Forbidden(Denied),
    /// The node has too many watches, or too many expensive watches: those that are neither for one
    /// key nor for a short prefix. Another node may have capacity.
    #[error(
        "there are too many watches: a node serves 50,000, of which 2,000 may be of ranges other than short prefixes, and one user gets at most half"
    )]
    TooManyWatches,
    /// The user has reached its storage quota, or the command would exceed both that quota and the
    /// quota of the whole store. The command was not applied.
    #[error(
        "user {user} has used up its share of the data, or would with this write (it has {}): delete keys, or ask an admin for more", bytes_text(*.bytes)
    )]
    ShareUsed {
        /// The name of the user.
        user: String,
        /// The approximate size of the user's keys and values, in bytes.
        bytes: u64,
    },
}

impl AppError for KvError {
    fn is_denial(&self) -> bool {
        matches!(self, Self::Forbidden(_))
    }

    fn is_authentication_failure(&self) -> bool {
        matches!(self, Self::Forbidden(denied) if denied.action == DeniedAction::Anything)
    }
}

impl From<KvRequest> for Request {
    fn from(request: KvRequest) -> Self {
        Self::App(request)
    }
}

impl From<KvReply> for Reply {
    fn from(reply: KvReply) -> Self {
        Self::App(reply)
    }
}

impl From<KvError> for RequestError {
    fn from(error: KvError) -> Self {
        Self::App(error)
    }
}

impl From<RevisionError> for RequestError {
    fn from(error: RevisionError) -> Self {
        Self::App(KvError::Revision(error))
    }
}

impl From<Denied> for RequestError {
    /// Converts a permission denial to an error. Another user's lease is reported as missing, and
    /// every other denial as forbidden.
    fn from(denied: Denied) -> Self {
        match denied.action {
            DeniedAction::UseLease(_) => Self::App(KvError::NoSuchLease),
            _ => Self::App(KvError::Forbidden(denied)),
        }
    }
}
