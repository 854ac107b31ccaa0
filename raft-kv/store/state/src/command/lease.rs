//! Grants, revokes and expires leases.

use bytes::Bytes;
use raft_kv_api::{
    CommandReply, Expire, Grant, GrantReply, KeyRange, LeaseCheckpoint, LeaseId, Rejection, Revoke,
    RevokeReply,
};

use super::{DeclaredWrites, Execute, Origin};
use crate::Store;
use crate::leases::Lease;

impl Execute for Grant {
    fn writes(&self, _: &Store) -> DeclaredWrites<'_> {
        DeclaredWrites::Lease
    }

    fn execute(&self, store: &mut Store, origin: Origin<'_>) -> CommandReply {
        // No user may take all leases, because other users could then not acquire locks.
        let max = store.settings.leases_max;
        if !store.leases.has_capacity_for(origin.user, max) {
            return CommandReply::Rejected(Rejection::TooManyLeases);
        }

        let lease = self.lease;
        // The id 0 is reserved: in a key, it means no lease.
        if lease == 0 {
            return CommandReply::Rejected(Rejection::NoSuchLease);
        }
        if store.leases.get(lease).is_some() {
            return CommandReply::Rejected(Rejection::LeaseExists);
        }

        let owner = Bytes::copy_from_slice(origin.user);
        let granted = Lease::new(lease, origin.index, self.ttl_ms, owner);
        store.leases.add(granted);
        store.lessor.on_lease_granted(lease, self.ttl_ms);
        CommandReply::Granted(GrantReply { lease })
    }
}

impl Execute for Revoke {
    fn writes(&self, _: &Store) -> DeclaredWrites<'_> {
        DeclaredWrites::Deletion
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        match store.leases.get(self.lease) {
            Some(_) => CommandReply::Revoked(store.end_leases(&[self.lease])),
            None => CommandReply::Rejected(Rejection::NoSuchLease),
        }
    }
}

impl Execute for Expire {
    fn writes(&self, _: &Store) -> DeclaredWrites<'_> {
        // Leases must expire during an alarm too, or the lock of a dead holder would never be free.
        DeclaredWrites::Maintenance
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        let mut leases = self.leases.clone();
        leases.retain(|&lease| {
            store
                .leases
                .was_granted_at_or_before(lease, self.granted_until_index)
        });
        CommandReply::Revoked(store.end_leases(&leases))
    }
}

impl Execute for LeaseCheckpoint {
    fn writes(&self, _: &Store) -> DeclaredWrites<'_> {
        DeclaredWrites::Maintenance
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        for &(lease, remaining_ms) in &self.leases {
            if store
                .leases
                .was_granted_at_or_before(lease, self.granted_until_index)
            {
                store.leases.set_remaining_ms(lease, remaining_ms);
            }
        }
        store.lessor.on_checkpoint_applied(self);
        CommandReply::LeasesRecorded
    }
}

impl Store {
    /// Removes revoked or expired leases in order, and deletes the keys that are bound to them.
    pub(crate) fn end_leases(&mut self, leases: &[LeaseId]) -> RevokeReply {
        let mut events = Vec::new();
        for &id in leases {
            let Some(keys) = self.leases.remove(id) else {
                continue;
            };
            // The leader must not propose the expiry of this lease again.
            self.lessor.on_lease_ended(id);
            for key in keys {
                self.delete(&KeyRange::Key(key), &mut events);
            }
        }

        let count = events.len() as u64;
        // Leases without keys change no key, so there is no new revision.
        if count > 0 {
            self.commit_revision(events);
        }
        RevokeReply {
            count,
            revision: self.revision,
        }
    }
}
