//! Builds a store from imported keys and leases, and preserves their revisions and ids.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_core::Index;
use raft_kv_api::access::{ACCESS_BYTES_MAX, Access};
use raft_kv_api::{
    KeyValue, LEASE_KEYS_MAX, LeaseId, RequestError, Revision, TTL_MS_MAX, TTL_MS_MIN,
    VALUE_BYTES_MAX, validate_key, validate_size,
};
use raft_node_machine::{SessionSettings, Sessions};

use crate::history::History;
use crate::item::{Item, Metadata};
use crate::large_value::ValueAddress;
use crate::leases::Lease;
use crate::snapshot::INDEX_AND_REVISION_END;
use crate::{FIRST_REVISION, Settings, Store};

/// A builder for a store without history. Add the leases first, and then the keys.
#[derive(Debug)]
pub struct StoreImport {
    store: Store,
    /// The number of keys with each mod revision. Their items need different ids.
    next_step_by_revision: BTreeMap<Revision, u32>,
}

impl StoreImport {
    /// The log index that the finished store has applied.
    pub const INDEX: Index = Index(1);

    /// Begins an import with an empty store at `revision`.
    ///
    /// # Errors
    /// If no store can have this revision.
    pub fn new(revision: Revision) -> Result<Self, RequestError> {
        if !(FIRST_REVISION..INDEX_AND_REVISION_END).contains(&revision) {
            invalid_request("no store has this revision")?;
        }

        let store = Store {
            revision,
            history: History::beginning_at(revision),
            ..Store::new(Settings::default())
        };
        let next_step_by_revision = BTreeMap::new();
        Ok(Self {
            store,
            next_step_by_revision,
        })
    }

    /// Sets the users and roles.
    ///
    /// # Errors
    /// If the document is invalid, or exceeds a limit of the store.
    pub fn set_access(&mut self, access: Access) -> Result<(), RequestError> {
        access.validate()?;
        validate_size(
            "the access document",
            access.encode().len(),
            ACCESS_BYTES_MAX,
        )?;

        // Do not set an empty document, so that its version stays 0, which means that no user was
        // ever defined.
        if access != Access::default() {
            self.store.set_access(access);
        }
        Ok(())
    }

    /// Adds a lease. A short lease restarts with its full time to live.
    ///
    /// # Errors
    /// If the lease exists already, or exceeds a limit of the store.
    pub fn add_lease(
        &mut self,
        id: LeaseId,
        ttl_ms: u64,
        remaining_ms: u64,
    ) -> Result<(), RequestError> {
        let Store {
            leases, settings, ..
        } = &mut self.store;

        check_count_limit("leases", leases.len() + 1, settings.leases_max)?;
        if id == 0 || leases.get(id).is_some() {
            invalid_request("its id is 0, or that of another lease")?;
        }
        if !(TTL_MS_MIN..=TTL_MS_MAX).contains(&ttl_ms) {
            invalid_request("a lease lasts between 1 second and 366 days")?;
        }

        let mut lease = Lease::new(id, Self::INDEX, ttl_ms, Bytes::new());
        if ttl_ms >= settings.long_ttl_ms {
            lease.remaining_ms = remaining_ms.min(ttl_ms);
        }
        leases.add(lease);
        Ok(())
    }

    /// Adds a key, which must be higher than all keys so far. Returns false, and skips the key, if
    /// its lease was not added.
    ///
    /// # Errors
    /// If the key is out of order, has impossible revisions, or exceeds a limit of the store.
    pub fn add_key(&mut self, kv: &KeyValue) -> Result<bool, RequestError> {
        let store = &mut self.store;
        if kv.lease != 0 && store.leases.get(kv.lease).is_none() {
            return Ok(false);
        }

        validate_key(&kv.key)?;
        validate_size("the value", kv.value.len(), VALUE_BYTES_MAX)?;
        if kv.lease != 0 {
            let keys = store.leases.keys(kv.lease).len() + 1;
            check_count_limit("keys of its lease", keys, LEASE_KEYS_MAX)?;
        }

        // The id of an item is its mod revision and its step, so keys with the same revision need
        // different steps.
        let next_step = self
            .next_step_by_revision
            .entry(kv.mod_revision)
            .or_default();
        let metadata = Metadata {
            step: std::mem::replace(next_step, *next_step + 1),
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            lease: kv.lease,
        };
        if let Some(reason) = metadata.invalid_reason(store.revision) {
            invalid_request(reason)?;
        }

        if !store
            .keys
            .push_if_ascending(Item::new(&kv.key, &kv.value, &[], metadata))
        {
            invalid_request("the keys do not ascend")?;
        }
        store.leases.move_key(&kv.key, 0, kv.lease);
        Ok(true)
    }

    /// Removes the large value of an added key from memory. `address` must have a copy of it.
    pub fn evict_value(&mut self, key: &[u8], address: ValueAddress) {
        if let Some(item) = self.store.item(key) {
            item.set_value_address(address);
            item.evict_value();
        }
    }

    /// Completes the import, and returns the store wrapped in an empty session table.
    #[must_use]
    pub fn finish(self) -> Sessions<Store> {
        let mut state = Sessions::new(self.store, SessionSettings::default());
        state.restart_at(Self::INDEX);
        state
    }
}

/// Returns an error if `count` exceeds `max`. `what` names the counted objects in the message.
fn check_count_limit(what: &str, count: usize, max: usize) -> Result<(), RequestError> {
    if count > max {
        invalid_request(&format!("{count} {what}; at most {max} are allowed"))?;
    }
    Ok(())
}

fn invalid_request(reason: &str) -> Result<(), RequestError> {
    Err(RequestError::Invalid(reason.to_owned()))
}
