//! The code that all reads share: sending the request, and `ReadError`.

use bytes::Bytes;
use raft_kv_api::{
    Header, KeyRange, KvError, KvReply, Query, QueryReply, Refusal, Reply, RequestError,
    RevisionError, Transaction, TransactionReply,
};

use super::Client;
use super::machine::{Ask, End, Read};
use super::{Cause, EndpointState, Failure};

/// Why a read failed.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The request was rejected as invalid or not allowed. A retry does not help.
    #[error("{0}")]
    Refused(RequestError),
    /// The requested revision is compacted, or does not exist yet.
    #[error("{0}")]
    Revision(RevisionError),
    /// No node responded in time.
    #[error("{0}")]
    Unavailable(Failure),
}

impl Client {
    /// Makes a linearizable read without a result. It succeeds if a quorum of the cluster serves
    /// requests, whatever its state machine is.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn confirm(&self) -> Result<(), ReadError> {
        self.inner.confirm().await.map_err(refused)
    }
}

/// An empty key range, which every user may read.
pub const NO_KEYS: KeyRange = KeyRange::Range(Bytes::new(), Some(Bytes::new()));

/// A read request: a query, or a read-only transaction.
pub trait Readable: Clone {
    /// The type of the reply to this read.
    type Reply;

    /// Wraps the read for the request machine.
    fn into_read(self) -> Read;

    /// Extracts the reply to this read. Returns `None` if the reply belongs to another kind of
    /// request.
    fn reply(reply: Reply) -> Option<Self::Reply>;
}

impl Readable for Query {
    type Reply = QueryReply;

    fn into_read(self) -> Read {
        Read::Query(self)
    }

    fn reply(reply: Reply) -> Option<Self::Reply> {
        match reply {
            Reply::App(KvReply::Query(reply)) => Some(reply),
            _ => None,
        }
    }
}

impl Readable for Transaction {
    type Reply = Result<TransactionReply, Refusal>;

    fn into_read(self) -> Read {
        Read::Transaction(self)
    }

    fn reply(reply: Reply) -> Option<Self::Reply> {
        match reply {
            Reply::App(KvReply::Transaction(reply)) => Some(reply),
            _ => None,
        }
    }
}

/// Reads keys: linearizably, or with `stale` from the state of any node.
///
/// # Errors
/// See [`ReadError`].
pub async fn read<R: Readable>(
    client: &Client,
    what: R,
    stale: bool,
) -> Result<(Header, R::Reply), ReadError> {
    let read = what.into_read();
    answer::<R>(client.ask(Ask::Read { read, stale }).await)
}

/// Reads from the local state of the client's first endpoint. With `has_seen`, the reply is not
/// older than any state that this client has already seen.
///
/// # Errors
/// See [`ReadError`].
pub async fn read_first<R: Readable>(
    client: &Client,
    what: R,
    has_seen: bool,
) -> Result<(Header, R::Reply), ReadError> {
    // A client within a node has that node as its first endpoint.
    let address = client.endpoints().first().cloned().unwrap_or_default();
    let ask = Ask::ReadNode {
        address,
        read: what.into_read(),
        has_seen,
    };
    answer::<R>(client.ask(ask).await)
}

fn answer<R: Readable>(end: End) -> Result<(Header, R::Reply), ReadError> {
    match end {
        End::Replied { header, reply } => match R::reply(reply) {
            Some(reply) => Ok((header, reply)),
            None => Err(ReadError::Unavailable(Cause::Protocol.into())),
        },
        // A read changes nothing, so it does not matter whether a node has executed it.
        End::NotApplied(failure) | End::Unknown(failure) => Err(refused(failure)),
    }
}

/// Converts the failure of a read request to a [`ReadError`].
pub(super) fn refused(failure: Failure) -> ReadError {
    match failure.cause {
        Cause::Refused(RequestError::App(KvError::Revision(error)))
        | Cause::Endpoint(EndpointState::Error(RequestError::App(KvError::Revision(error)))) => {
            ReadError::Revision(error)
        }
        Cause::Refused(error)
        | Cause::Endpoint(EndpointState::Error(error @ RequestError::Invalid(_))) => {
            ReadError::Refused(error)
        }
        _ => ReadError::Unavailable(failure),
    }
}
