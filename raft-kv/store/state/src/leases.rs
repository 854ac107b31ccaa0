//! Leases, and the keys that are bound to them.
//!
//! A command must not depend on a clock. So a command removes a lease: `Revoke` from a client, or
//! `Expire` from the leader, according to the leader's clock. The lease ends at the same log entry
//! on every node.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::Index;
use raft_kv_api::LeaseId;
use raft_node_machine::hash::{HashSum, ItemHash};

use crate::access::UserCounts;
use crate::cow_map::{CowMap, Keyed};
use crate::state_hash_tags;

/// The replicated state of a lease.
#[derive(Clone)]
pub(super) struct Lease {
    /// The lease id in big-endian order, so that the map sorts leases by id.
    id: [u8; size_of::<LeaseId>()],
    /// The log index of the lease's grant. It distinguishes the lease from earlier leases with the
    /// same id.
    pub(super) granted_at: u64,
    pub(super) ttl_ms: u64,
    /// The remaining time with which a new leader restarts the lease, in milliseconds.
    pub(super) remaining_ms: u64,
    /// The user who owns the lease. Empty until a named user has used it.
    pub(super) owner: Bytes,
}

impl Keyed for Lease {
    fn key(&self) -> &[u8] {
        &self.id
    }
}

impl Lease {
    /// Creates a lease whose remaining time is its full time to live.
    pub(super) fn new(id: LeaseId, granted_at: Index, ttl_ms: u64, owner: Bytes) -> Self {
        Self {
            id: id.to_be_bytes(),
            granted_at: granted_at.0,
            ttl_ms,
            remaining_ms: ttl_ms,
            owner,
        }
    }

    fn id(&self) -> LeaseId {
        LeaseId::from_be_bytes(self.id)
    }

    fn hash(&self) -> u64 {
        let hash = ItemHash::new(state_hash_tags::LEASE)
            .word(self.id())
            .word(self.granted_at)
            .word(self.ttl_ms)
            .word(self.remaining_ms);
        match &self.owner[..] {
            [] => hash.finish(),
            owner => hash.bytes(owner).finish(),
        }
    }
}

/// A key that is bound to a lease: the id of the lease in big-endian order, then the key.
type BoundKey = Arc<[u8]>;

impl Keyed for BoundKey {
    fn key(&self) -> &[u8] {
        self
    }
}

fn bound_key(key: &[u8], lease: LeaseId) -> Vec<u8> {
    [&lease.to_be_bytes(), key].concat()
}

/// The exclusive end of the range of a lease's [`BoundKey`]s. `None` for the highest id.
fn bound_keys_end(lease: LeaseId) -> Option<Vec<u8>> {
    Some(bound_key(&[], lease.checked_add(1)?))
}

/// The keys that are bound to a lease.
#[derive(Clone, Copy)]
pub struct LeaseKeys<'a> {
    bound_keys: &'a CowMap<BoundKey>,
    lease: LeaseId,
}

impl fmt::Debug for LeaseKeys<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter_from(&[])).finish()
    }
}

impl<'a> LeaseKeys<'a> {
    pub(super) fn len(self) -> usize {
        self.iter_from(&[]).len()
    }

    pub(super) fn contains(self, key: &[u8]) -> bool {
        self.bound_keys.get(&bound_key(key, self.lease)).is_some()
    }

    /// The keys that are not lower than `first`, in ascending order.
    pub(super) fn iter_from(
        self,
        first: &[u8],
    ) -> impl ExactSizeIterator<Item = &'a [u8]> + use<'a> {
        let from = bound_key(first, self.lease);
        let to = bound_keys_end(self.lease);
        let keys = self.bound_keys.range(&from, to.as_deref());
        keys.map(|key| key.split_at(size_of::<LeaseId>()).1)
    }
}

/// All leases, and the keys that are bound to them. Clones share nearly all memory.
#[derive(Clone, Default)]
pub(super) struct Leases {
    map: CowMap<Lease>,
    /// The keys of all leases. They are not in [`Lease`], because the first change after a clone
    /// would copy all keys of the lease.
    keys: CowMap<BoundKey>,
    /// The number of leases of each user. Leases without an owner count under the empty name.
    counts_by_owner: UserCounts,
    hash: HashSum,
}

impl Leases {
    pub(super) fn len(&self) -> usize {
        self.map.len()
    }

    /// The hash of the leases. It excludes their keys, because the hash of a key includes its
    /// lease.
    pub(super) fn hash(&self) -> u64 {
        self.hash.value()
    }

    #[cfg(test)]
    pub(super) fn recomputed_hash(&self) -> u64 {
        let mut sum = HashSum::default();
        self.map.iter().for_each(|lease| sum.add(lease.hash()));
        sum.value()
    }

    pub(super) fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.map.get(&id.to_be_bytes())
    }

    /// The keys that are bound to a lease. There are none if it does not exist.
    pub(super) fn keys(&self, lease: LeaseId) -> LeaseKeys<'_> {
        LeaseKeys {
            bound_keys: &self.keys,
            lease,
        }
    }

    /// All leases in ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.map.iter().map(|lease| (lease.id(), lease))
    }

    /// The leases with an id above `id`, in ascending order.
    pub(super) fn iter_after(&self, id: LeaseId) -> impl Iterator<Item = (LeaseId, &Lease)> {
        // Start after `id`: the next possible map key is the id followed by a zero byte.
        let leases = self.map.range(&bound_key(&[0], id), None);
        leases.map(|lease| (lease.id(), lease))
    }

    /// The log index at which the last of these leases was granted.
    pub(super) fn last_grant_index(&self, ids: impl IntoIterator<Item = LeaseId>) -> u64 {
        let leases = ids.into_iter().filter_map(|id| self.get(id));
        leases.map(|lease| lease.granted_at).max().unwrap_or(0)
    }

    /// Whether a lease exists, and was granted at this log index or before.
    pub(super) fn was_granted_at_or_before(&self, id: LeaseId, index: u64) -> bool {
        self.get(id).is_some_and(|lease| lease.granted_at <= index)
    }

    /// Adds a lease, whose id must be unused.
    pub(super) fn add(&mut self, lease: Lease) {
        self.counts_by_owner.add(&lease.owner);
        self.hash.add(lease.hash());
        self.map.insert(lease);
    }

    /// Applies `change` to a lease if it exists, and updates the hash.
    fn update(&mut self, id: LeaseId, change: impl FnOnce(&mut Lease)) {
        let before = self.map.replace(&id.to_be_bytes(), |lease| {
            // A snapshot may share the lease, so a copy is changed.
            let mut lease = lease.clone();
            change(&mut lease);
            self.hash.add(lease.hash());
            lease
        });

        if let Some(before) = before {
            self.hash.remove(before.hash());
        }
    }

    /// Records the remaining time of a lease, if it exists.
    pub(super) fn set_remaining_ms(&mut self, id: LeaseId, remaining_ms: u64) {
        self.update(id, |lease| {
            lease.remaining_ms = remaining_ms.min(lease.ttl_ms);
        });
    }

    /// Whether a user may have another lease without exceeding a fair share of `max` leases.
    pub(super) fn has_capacity_for(&self, user: &[u8], max: usize) -> bool {
        self.counts_by_owner.has_capacity_for(user, max)
    }

    /// Whether any lease has no owner.
    pub(super) fn has_lease_without_owner(&self) -> bool {
        self.counts_by_owner.of_user(&[]) > 0
    }

    /// Makes a user the owner of a lease, if the lease has no owner.
    pub(super) fn adopt(&mut self, id: LeaseId, user: &[u8]) {
        if self.get(id).is_some_and(|lease| lease.owner.is_empty()) {
            self.update(id, |lease| lease.owner = Bytes::copy_from_slice(user));
            self.counts_by_owner.remove(&[]);
            self.counts_by_owner.add(user);
        }
    }

    /// Removes a lease. Returns its keys, which the caller must delete. None if it does not exist.
    pub(super) fn remove(&mut self, id: LeaseId) -> Option<Vec<Bytes>> {
        let lease = self.map.remove(&id.to_be_bytes())?;
        self.hash.remove(lease.hash());
        self.counts_by_owner.remove(&lease.owner);

        let mut keys = Vec::new();
        // Each entry begins with the id of its lease, so the keys of one lease are one range.
        self.keys.remove_range(
            &bound_key(&[], id),
            bound_keys_end(id).as_deref(),
            |bound| {
                keys.push(Bytes::from_owner(bound).slice(size_of::<LeaseId>()..));
            },
        );
        Some(keys)
    }

    /// Moves a key from one lease to another. 0 is no lease.
    pub(super) fn move_key(&mut self, key: &[u8], from: LeaseId, to: LeaseId) {
        if from == to {
            return;
        }

        if self.get(from).is_some() {
            self.keys.remove(&bound_key(key, from));
        }
        if self.get(to).is_some() {
            self.keys.insert(bound_key(key, to).into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If a change copied all keys of a lease, a user could slow down all commands with reads that
    /// clone the store.
    #[test]
    fn moving_a_key_between_leases_copies_few_leaves_shared_with_a_clone() {
        const KEYS: u32 = 10_000;
        let mut leases = Leases::default();
        for lease in [1, 2] {
            leases.add(Lease::new(lease, Index(lease), 1000, Bytes::new()));
            let keys = KEYS * lease as u32..KEYS * (lease as u32 + 1);
            keys.for_each(|key| leases.move_key(&key.to_be_bytes(), 0, lease));
        }
        let clone = leases.clone();
        leases.move_key(&(KEYS + 7).to_be_bytes(), 1, 2);
        // The change copies one leaf for each lease. The second leaf is full, so it is also split.
        assert!(leases.keys.unshared_leaves(&clone.keys) <= 3);
        let lengths = |leases: &Leases| [1, 2].map(|lease| leases.keys(lease).len() as u32);
        assert_eq!(lengths(&leases), [KEYS - 1, KEYS + 1]);
        assert_eq!(lengths(&clone), [KEYS, KEYS]);
    }
}
