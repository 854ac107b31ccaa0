//! Executes `Put`, which sets a key.

use std::borrow::Cow;

use raft_kv_api::{CommandReply, LEASE_KEYS_MAX, LeaseId, Put, PutReply, Rejection};

use super::{DeclaredWrites, Execute, KeyWrite, Origin, ValueWrite};
use crate::Store;
use crate::history::KeyChange;
use crate::item::{Item, ItemId};
use crate::large_value::{FetchValue, read_evicted_or_panic};
use crate::leases::Leases;

impl Execute for Put {
    fn writes(&self, _: &Store) -> DeclaredWrites<'_> {
        let value = if self.keep_value {
            ValueWrite::Unchanged
        } else {
            ValueWrite::New {
                len_max: self.value.len(),
                literal: Some(&self.value),
            }
        };
        DeclaredWrites::Key(KeyWrite {
            key: Cow::Borrowed(&self.key),
            value,
            lease: self.lease,
            keeps_lease: self.keep_lease,
        })
    }

    fn execute(&self, store: &mut Store, origin: Origin<'_>) -> CommandReply {
        // `Store::put` searches the key too, so search it here only if necessary.
        let current = if self.keeps_value_or_lease() {
            store.keys.item(&self.key).cloned()
        } else {
            None
        };
        let (value, lease) = match resolve_value_and_lease(self, current.as_ref(), &store.leases) {
            Ok(resolved) => resolved,
            Err(rejection) => return CommandReply::Rejected(rejection),
        };

        let id = ItemId {
            revision: store.next_revision(),
            step: 0,
        };
        let (before, after) = store.put(&self.key, |before| {
            Item::after_put(before, id, &self.key, value, origin.user, lease)
        });

        let previous = match &before {
            Some(item) if self.want_previous => Some(item.to_key_value(&mut read_evicted_or_panic)),
            _ => None,
        };

        store.commit_revision(KeyChange {
            before,
            after: Some(after),
        });
        CommandReply::Put(PutReply {
            revision: store.revision,
            previous,
        })
    }

    fn fetch_values(&self, store: &Store, fetch: FetchValue<'_>) {
        if self.want_previous
            && let Some(previous) = store.keys.item(&self.key)
        {
            previous.value(fetch);
        }
    }
}

/// Validates a put, and returns the value and the lease that its key gets. The value is `None` if
/// the key keeps the value of `current`, its current item.
pub(super) fn resolve_value_and_lease<'a>(
    put: &'a Put,
    current: Option<&Item>,
    leases: &Leases,
) -> Result<(Option<&'a [u8]>, LeaseId), Rejection> {
    // Keeping the value or the lease needs an existing key, like `ignore_value` and `ignore_lease`
    // in etcd.
    if put.keeps_value_or_lease() && current.is_none() {
        return Err(Rejection::NoSuchKey);
    }

    let lease = match current {
        Some(item) if put.keep_lease => item.metadata().lease,
        _ => put.lease,
    };
    if lease != 0 {
        // A transaction may slightly exceed the limit on the keys of a lease, because its own puts
        // are not counted yet.
        leases.get(lease).ok_or(Rejection::NoSuchLease)?;
        let keys = leases.keys(lease);
        if keys.len() >= LEASE_KEYS_MAX && !keys.contains(&put.key) {
            return Err(Rejection::LeaseFull);
        }
    }

    Ok(((!put.keep_value).then_some(&put.value), lease))
}
