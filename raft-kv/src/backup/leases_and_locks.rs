//! Ends the short leases and the locks of a backup.
//!
//! A short lease says that a client is alive, and a lock says who acts now. Neither is true in a
//! backup: the old cluster may have given the lock to others since.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_kv_api::LeaseId;
use raft_kv_client::raw::lock_queue::lock_name;
use raft_kv_state::Store;

/// The leases and locks that a restore has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EndedLeases {
    /// The number of ended leases.
    pub leases: u64,
    /// The number of deleted keys, including those of locks.
    pub keys: u64,
    /// The names of the locks, semaphores and elections that had holders.
    pub locks: BTreeSet<Bytes>,
}

/// Deletes the keys of all locks, semaphores and elections, and ends the leases below five minutes.
///
/// A longer lease also ends if it had only keys of locks, because a holder that watches only its
/// lease would not notice the loss otherwise.
pub(super) fn end_short_leases_and_locks(store: &mut Store) -> EndedLeases {
    let mut locks = BTreeSet::new();
    let mut lock_keys = Vec::new();
    let mut lock_key_counts = BTreeMap::<LeaseId, usize>::new();
    for item in store.items().filter(|item| item.metadata().lease != 0) {
        let kv = item.without_value();
        if let Some(name) = lock_name(&kv) {
            locks.insert(Bytes::copy_from_slice(name));
            *lock_key_counts.entry(kv.lease).or_default() += 1;
            lock_keys.push(kv.key);
        }
    }

    let mut leases = Vec::new();
    for (lease, ttl_ms) in store.leases(0) {
        let has_only_locks = lock_key_counts.get(&lease) == Some(&store.lease_key_count(lease));
        if ttl_ms < store.settings().long_ttl_ms || has_only_locks {
            leases.push(lease);
        }
    }

    let keys_before = store.key_count();
    store.remove_before_restore(lock_keys, &leases);
    EndedLeases {
        leases: leases.len() as u64,
        keys: (keys_before - store.key_count()) as u64,
        locks,
    }
}
