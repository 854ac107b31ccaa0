//! What all reads have in common: the request and its errors.

use bytes::Bytes;

use super::Client;
use super::failure::{Cause, EndpointState, Failure};
use super::machine::{Ask, End};
use crate::api::{
    Header, KeyRange, Query, QueryReply, Refusal, Reply, RequestError, RevisionError, Transaction,
    TransactionReply,
};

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

/// What a client can read: a query, or a transaction that only reads.
pub trait Readable: Clone {
    /// What a node answers.
    type Reply;

    /// The request to the leader, or with `stale` to any node.
    fn ask(self, stale: bool) -> Ask;

    /// The request to the node at an address.
    fn ask_node(self, address: String, has_seen: bool) -> Ask;

    /// None if the reply belongs to another kind of request.
    fn reply(reply: Reply) -> Option<Self::Reply>;
}

impl Readable for Query {
    type Reply = QueryReply;

    fn ask(self, stale: bool) -> Ask {
        Ask::Read { query: self, stale }
    }

    fn ask_node(self, address: String, has_seen: bool) -> Ask {
        Ask::ReadNode {
            address,
            query: self,
            has_seen,
        }
    }

    fn reply(reply: Reply) -> Option<Self::Reply> {
        match reply {
            Reply::Query(reply) => Some(reply),
            _ => None,
        }
    }
}

impl Readable for Transaction {
    type Reply = Result<TransactionReply, Refusal>;

    fn ask(self, stale: bool) -> Ask {
        Ask::ReadTransaction {
            transaction: self,
            stale,
        }
    }

    fn ask_node(self, address: String, has_seen: bool) -> Ask {
        Ask::ReadNodeTransaction {
            address,
            transaction: self,
            has_seen,
        }
    }

    fn reply(reply: Reply) -> Option<Self::Reply> {
        match reply {
            Reply::Transaction(reply) => Some(reply),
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
    answer::<R>(client.ask(what.ask(stale)).await)
}

/// Reads from the state of the client's first endpoint. With `has_seen`, the answer is not older
/// than what this client has already seen.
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
    answer::<R>(client.ask(what.ask_node(address, has_seen)).await)
}

fn answer<R: Readable>(end: End) -> Result<(Header, R::Reply), ReadError> {
    match end {
        End::Replied { header, reply } => match R::reply(reply) {
            Some(reply) => Ok((header, reply)),
            None => Err(ReadError::Unavailable(Cause::Protocol.into())),
        },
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
