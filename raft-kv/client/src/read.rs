//! What all reads have in common: the request and its errors.

use bytes::Bytes;

use super::Client;
use super::failure::{Cause, EndpointState, Failure};
use super::machine::{Ask, End};
use crate::api::{Header, KeyRange, Query, QueryReply, Reply, RequestError, RevisionError};

/// Why a read failed.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The request is not valid. A retry does not help.
    #[error("{0}")]
    Refused(RequestError),
    /// The requested revision is compacted, or does not exist yet.
    #[error("{0}")]
    Revision(RevisionError),
    /// No node answered in time.
    #[error("{0}")]
    Unavailable(Failure),
}

impl Client {
    /// Makes a linearizable read without a result. It succeeds if a majority of the cluster serves
    /// requests, whatever its state machine is.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn confirm(&self) -> Result<(), ReadError> {
        // Every state machine can count the keys that it does not have.
        self.range(NO_KEYS).count_only().await.map(drop)
    }
}

/// A range without any key. Every user may read it.
pub const NO_KEYS: KeyRange = KeyRange::Range(Bytes::new(), Some(Bytes::new()));

/// Reads keys: linearizably, or with `stale` from the state of any node.
///
/// # Errors
/// See [`ReadError`].
pub async fn read(
    client: &Client,
    query: Query,
    stale: bool,
) -> Result<(Header, QueryReply), ReadError> {
    ask(client, Ask::Read { query, stale }).await
}

/// Reads from the state of the client's first endpoint. With `has_seen`, the answer is not older
/// than what this client has already seen.
///
/// # Errors
/// See [`ReadError`].
pub async fn read_first(
    client: &Client,
    query: Query,
    has_seen: bool,
) -> Result<(Header, QueryReply), ReadError> {
    // A client within a node has that node as its first endpoint.
    let address = client.endpoints().first().cloned().unwrap_or_default();
    let read = Ask::ReadNode {
        address,
        query,
        has_seen,
    };
    ask(client, read).await
}

async fn ask(client: &Client, read: Ask) -> Result<(Header, QueryReply), ReadError> {
    match client.ask(read).await {
        End::Replied {
            header,
            reply: Reply::Query(reply),
        } => Ok((header, reply)),
        End::Replied { .. } => Err(ReadError::Unavailable(Cause::Protocol.into())),
        // A read changes nothing, so it does not matter whether a node has carried it out.
        End::NotApplied(failure) | End::Unknown(failure) => Err(refused(failure)),
    }
}

/// Converts the failure of a read.
pub(super) fn refused(failure: Failure) -> ReadError {
    match failure.cause {
        Cause::Refused(RequestError::Revision(error))
        | Cause::Endpoint(EndpointState::Error(RequestError::Revision(error))) => {
            ReadError::Revision(error)
        }
        Cause::Refused(error)
        | Cause::Endpoint(EndpointState::Error(error @ RequestError::Invalid(_))) => {
            ReadError::Refused(error)
        }
        _ => ReadError::Unavailable(failure),
    }
}
