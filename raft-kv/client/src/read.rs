//! The code that all reads share: sending the request, and `ReadError`.

use bytes::Bytes;
use raft_kv_api::{
    Header, KeyRange, KvError, KvReply, Query, QueryReply, Rejection, Reply, RequestError,
    RevisionError, Transaction, TransactionReply,
};

use super::Client;
use super::request_machine::{Read, RequestOutcome, Submission};
use super::{Cause, EndpointState, Failure};

/// Why a read failed.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The request was rejected as invalid or not allowed. A retry does not help.
    #[error("{0}")]
    Rejected(RequestError),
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
    pub async fn confirm_quorum(&self) -> Result<(), ReadError> {
        self.inner.confirm_quorum().await.map_err(read_error)
    }

    /// Commits a log entry that changes nothing, as `raft-cli health` does. It needs no permission,
    /// and succeeds if the cluster can commit writes, whatever its state machine is. Returns a
    /// committed log index that includes the entry.
    ///
    /// # Errors
    /// See [`ReadError`]. The entry has no effect, so it does not matter whether it was applied.
    pub async fn confirm_commit(&self) -> Result<u64, ReadError> {
        self.inner.confirm_commit().await.map_err(read_error)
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
    fn extract_reply(reply: Reply) -> Option<Self::Reply>;
}

impl Readable for Query {
    type Reply = QueryReply;

    fn into_read(self) -> Read {
        Read::Query(self)
    }

    fn extract_reply(reply: Reply) -> Option<Self::Reply> {
        match reply {
            Reply::App(KvReply::Query(reply)) => Some(reply),
            _ => None,
        }
    }
}

impl Readable for Transaction {
    type Reply = Result<TransactionReply, Rejection>;

    fn into_read(self) -> Read {
        Read::Transaction(self)
    }

    fn extract_reply(reply: Reply) -> Option<Self::Reply> {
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
    request: R,
    stale: bool,
) -> Result<(Header, R::Reply), ReadError> {
    let read = request.into_read();
    read_result::<R>(client.submit(Submission::Read { read, stale }).await)
}

/// Reads from the local state of the client's first endpoint. With `is_monotonic`, the reply is not
/// older than any state that this client has already seen.
///
/// # Errors
/// See [`ReadError`].
pub async fn read_from_first_endpoint<R: Readable>(
    client: &Client,
    request: R,
    is_monotonic: bool,
) -> Result<(Header, R::Reply), ReadError> {
    // Use the first endpoint. For a client that runs within a node, that is the node itself.
    let address = client.endpoints().first().cloned().unwrap_or_default();
    let submission = Submission::ReadNode {
        address,
        read: request.into_read(),
        is_monotonic,
    };
    read_result::<R>(client.submit(submission).await)
}

fn read_result<R: Readable>(outcome: RequestOutcome) -> Result<(Header, R::Reply), ReadError> {
    match outcome {
        RequestOutcome::Replied { header, reply } => match R::extract_reply(reply) {
            Some(reply) => Ok((header, reply)),
            None => Err(ReadError::Unavailable(Cause::Protocol.into())),
        },
        // Treat both outcomes alike: a read changes nothing, whether or not a node has executed it.
        RequestOutcome::NotApplied(failure) | RequestOutcome::Unknown(failure) => {
            Err(read_error(failure))
        }
    }
}

/// Converts the failure of a read request to a [`ReadError`].
pub(super) fn read_error(failure: Failure) -> ReadError {
    match failure.cause {
        Cause::Rejected(RequestError::App(KvError::Revision(error)))
        | Cause::Endpoint(EndpointState::Error(RequestError::App(KvError::Revision(error)))) => {
            ReadError::Revision(error)
        }
        Cause::Rejected(error)
        | Cause::Endpoint(EndpointState::Error(error @ RequestError::Invalid(_))) => {
            ReadError::Rejected(error)
        }
        _ => ReadError::Unavailable(failure),
    }
}
