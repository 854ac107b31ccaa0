//! Grants, revokes and expires leases.

use bytes::Bytes;
use raft_kv_api::{
    CommandReply, Expire, Grant, GrantReply, KeyRange, LeaseCheckpoint, LeaseId, Refusal, Revoke,
    RevokeReply,
};

use super::{Execute, Origin, Writes};
use crate::Store;
use crate::leases::Lease;

impl Execute for Grant {
    fn writes(&self, _: &Store) -> Writes<'_> {
        Writes::Lease
    }

    fn execute(&self, store: &mut Store, origin: Origin<'_>) -> CommandReply {
        // No user may take all leases, because other users could then not acquire locks.
        let max = store.settings.leases_max;
        if !store.leases.has_capacity_for(origin.user, max) {
            return CommandReply::Refused(Refusal::TooManyLeases);
        }

        let lease = self.lease;
        // The id 0 is reserved: in a key, it means no lease.
        if lease == 0 {
            return CommandReply::Refused(Refusal::NoSuchLease);
        }
        if store.leases.get(lease).is_some() {
            return CommandReply::Refused(Refusal::LeaseExists);
        }

        let owner = Bytes::copy_from_slice(origin.user);
        let granted = Lease::new(lease, origin.index, self.ttl_ms, owner);
        store.leases.add(granted);
        store.lessor.granted(lease, self.ttl_ms);
        CommandReply::Granted(GrantReply { lease })
    }
}

impl Execute for Revoke {
    fn writes(&self, _: &Store) -> Writes<'_> {
        Writes::Deletion
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        match store.leases.get(self.lease) {
            Some(_) => CommandReply::Revoked(store.end_leases(&[self.lease])),
            None => CommandReply::Refused(Refusal::NoSuchLease),
        }
    }
}

impl Execute for Expire {
    fn writes(&self, _: &Store) -> Writes<'_> {
        // Leases must expire during an alarm too, or the lock of a dead holder would never be free.
        Writes::Maintenance
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        let mut leases = self.leases.clone();
        leases.retain(|&lease| store.leases.was_granted_by(lease, self.granted_until));
        CommandReply::Revoked(store.end_leases(&leases))
    }
}

impl Execute for LeaseCheckpoint {
    fn writes(&self, _: &Store) -> Writes<'_> {
        Writes::Maintenance
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        for &(lease, remaining_ms) in &self.leases {
            if store.leases.was_granted_by(lease, self.granted_until) {
                store.leases.set_remaining(lease, remaining_ms);
            }
        }
        store.lessor.recorded(self);
        CommandReply::LeasesRecorded
    }
}

impl Store {
    /// Removes revoked or expired leases in order, and deletes the keys that are bound to them.
    pub(crate) fn end_leases(&mut self, leases: &[LeaseId]) -> RevokeReply {
        let mut events = Vec::new();
        for &id in leases {
            let Some(keys) = self.leases.end(id) else {
                continue;
            };
            // The leader must not propose the expiry of this lease again.
            self.lessor.ended(id);
            for key in keys {
                self.delete(&KeyRange::Key(key), &mut events);
            }
        }

        let count = events.len() as u64;
        // Leases without keys change no key, so there is no new revision.
        if count > 0 {
            self.commit(events);
        }
        RevokeReply {
            count,
            revision: self.revision,
        }
    }
}
