//! The request machine of `raft-node-client`, with the reads and watches of the store.

use raft_kv_api::{Freshness, Kv, KvReply, KvRequest, LeaseRequest, Query, Transaction};
use raft_node_client::machine::{self, Extension};
pub use raft_node_client::machine::{
    Config, ConnectionId, NodeProcess, RequestKey, SendFailure, StreamKey as WatchKey, Time,
};

pub use crate::watch_cursor::{WatchCursor, WatchMessage};

/// The client's sans-I/O state machine. It routes and retries requests, without sockets or a clock.
pub type Machine = machine::Machine<Kv, ReadsAndWatches>;
/// A request to submit to the [`Machine`].
pub type Submission = machine::Submission<Kv, Read>;
/// The outcome of a request: a reply, not applied, or unknown.
pub type RequestOutcome = machine::RequestOutcome<Kv>;
/// An action that the [`Machine`] requests from the I/O layer.
pub type Output = machine::Output<Kv, ReadsAndWatches>;

/// The extension that adds the store's reads and watches to the generic request machine.
#[derive(Debug)]
pub struct ReadsAndWatches;

impl Extension<Kv> for ReadsAndWatches {
    type Read = Read;
    type Stream = WatchCursor;
}

/// A request to the store that needs no log entry.
#[derive(Clone, Debug)]
pub enum Read {
    /// Read keys.
    Query(Query),
    /// Execute a transaction that only reads.
    Transaction(Transaction),
    /// Read or renew leases. Only the leader serves this request.
    Lease(LeaseRequest),
    /// Read the access document. Only the leader serves this request.
    Access,
}

impl machine::Read<Kv> for Read {
    fn to_request(&self, freshness: Freshness, min_applied: u64) -> KvRequest {
        match self.clone() {
            Read::Query(query) => KvRequest::Read {
                query,
                freshness,
                min_applied,
            },
            Read::Transaction(transaction) => KvRequest::ReadTransaction {
                transaction,
                freshness,
                min_applied,
            },
            Read::Lease(request) => KvRequest::Lease(request),
            Read::Access => KvRequest::Access,
        }
    }

    /// Lease and access requests need the leader. Only the leader knows a lease's remaining time,
    /// and counts the requests that authentication would reject.
    fn needs_leader(&self) -> bool {
        matches!(self, Read::Lease(_) | Read::Access)
    }

    fn expects_reply(&self, reply: &KvReply) -> bool {
        match self {
            Read::Query(_) => matches!(reply, KvReply::Query(_)),
            Read::Transaction(_) => matches!(reply, KvReply::Transaction(_)),
            Read::Lease(_) => matches!(reply, KvReply::Lease(_)),
            Read::Access => matches!(reply, KvReply::Access(_)),
        }
    }

    /// Lease renewals are urgent, because a client under load must not lose its locks.
    fn is_urgent(&self) -> bool {
        matches!(self, Read::Lease(LeaseRequest::KeepAlive { .. }))
    }
}
