//! The queue of a lock or an election: keys under its name, in the order of their creation.
//!
//! This is the recipe of etcd's clients, so all of them exclude each other:
//!
//! 1. A client puts the key `NAME/LEASE`, which lives by a lease of its own. The lease is in
//!    hexadecimal digits.
//! 2. The key with the lowest create revision holds the lock.
//! 3. Every other client waits until the key before its own is deleted, then looks again.
//!
//! So a release wakes one client, however many wait. This module only builds requests and reads
//! answers. The simulator's clients use it too.

use bytes::Bytes;
use raft_kv_api::{
    CommandReply, Event, KeyRange, KeyValue, LeaseId, Put, Query, QueryReply, SortBy, Step,
    StepReply, Token, Transaction,
};

/// The key of a client with this lease.
pub fn key(name: &[u8], lease: LeaseId) -> Bytes {
    [name, format!("/{lease:x}").as_bytes()].concat().into()
}

/// The name of the lock that a key holds or waits for. None for an ordinary key.
pub fn name(kv: &KeyValue) -> Option<&[u8]> {
    if kv.lease == 0 {
        return None;
    }
    kv.key.strip_suffix(&*key(b"", kv.lease))
}

/// All keys of the queue.
pub fn keys(name: &[u8]) -> KeyRange {
    KeyRange::Prefix([name, b"/"].concat().into())
}

/// Reads the key that holds the lock.
pub fn holder_query(name: &[u8]) -> Query {
    Query {
        sort_by: SortBy::CreateRevision,
        limit: 1,
        ..Query::new(keys(name))
    }
}

/// Puts a client's key. [`QueuePosition::entered`] reads the answer.
pub fn enter(name: &[u8], lease: LeaseId, value: Bytes) -> Transaction {
    let put = Put {
        lease,
        ..Put::new(key(name, lease), value)
    };
    Transaction {
        // The new key is the newest one, so no bound is needed.
        then: vec![Step::Put(put), Step::Get(position_query(name, 0))],
        ..Transaction::default()
    }
}

/// Reads a client's key and the one before it. [`QueuePosition::seen`] reads the answer.
pub fn position_query(name: &[u8], token: Token) -> Query {
    Query {
        // The first two in this order are the client's own key and the one before it.
        sort_by: SortBy::CreateRevision,
        reverse: true,
        max_create_revision: token,
        limit: 2,
        // The values can be large, and are not needed here.
        keys_only: true,
        ..Query::new(keys(name))
    }
}

/// A client's place in the queue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QueuePosition {
    /// The client's key. Its create revision is a fencing token only for the holder of the lock:
    /// the keys of waiting clients pass the same comparison.
    pub own: KeyValue,
    /// The key to wait for; none if the client holds the lock.
    pub before: Option<KeyValue>,
}

impl QueuePosition {
    /// Reads the answer to [`enter`].
    pub fn entered(reply: &CommandReply, name: &[u8], lease: LeaseId) -> Option<Self> {
        match reply {
            CommandReply::Transaction(done) => match done.steps.as_slice() {
                // The replies to the two steps of `enter`.
                [_, StepReply::Got(found)] => Self::seen(found, name, lease),
                _ => None,
            },
            _ => None,
        }
    }

    /// Reads the answer to [`position_query`]. None if the client's key is gone, or has another
    /// lease.
    pub fn seen(found: &QueryReply, name: &[u8], lease: LeaseId) -> Option<Self> {
        let (own, before) = found.kvs.split_first()?;
        let is_own = own.key == key(name, lease) && own.lease == lease;
        is_own.then(|| Self {
            own: own.clone(),
            before: before.first().cloned(),
        })
    }
}

/// Whether a watched key lost its place in the queue or its lease. If it is a client's own key, the
/// client does not hold the lock any more.
pub fn is_changed(key: &KeyValue, events: &[Event]) -> bool {
    !events
        .iter()
        .all(|event| matches!(event, Event::Put { kv, .. } if is_same(key, kv)))
}

/// Whether a key still has its place in the queue and its lease. A transaction may delete a key and
/// put it again. Then only the create revision shows that the key is the last one now.
pub fn is_same(before: &KeyValue, now: &KeyValue) -> bool {
    now.create_revision == before.create_revision && now.lease == before.lease
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_the_same_names_as_those_of_etcds_clients() {
        assert_eq!(key(b"demo", 0x2f), "demo/2f");
        assert_eq!(keys(b"demo"), KeyRange::Prefix("demo/".into()));
    }
}
