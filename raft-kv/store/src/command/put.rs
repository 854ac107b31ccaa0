//! Sets a key.

use std::borrow::Cow;

use raft_kv_api::{CommandReply, DELETED_MAX, LeaseId, Put, PutReply, Refusal};

use super::{Execute, KeyWrite, Origin, ValueWrite, Writes};
use crate::Store;
use crate::history::KeyChange;
use crate::item::{Item, ItemId};
use crate::large_value::{Fetch, fetch_or_panic};
use crate::leases::Leases;

impl Execute for Put {
    fn writes(&self, _: &Store) -> Writes<'_> {
        let value = if self.keep_value {
            ValueWrite::Unchanged
        } else {
            ValueWrite::New {
                len_max: self.value.len(),
                literal: Some(&self.value),
            }
        };
        Writes::Key(KeyWrite {
            key: Cow::Borrowed(&self.key),
            value,
            lease: self.lease,
            keeps_lease: self.keep_lease,
        })
    }

    fn execute(&self, store: &mut Store, origin: Origin<'_>) -> CommandReply {
        // `Store::put` searches the key too, so search it here only if necessary.
        let current = self.keeps().then(|| store.keys.item(&self.key).cloned());
        let current = current.flatten();
        let (value, lease) = match resolve(self, current.as_ref(), &store.leases) {
            Ok(resolved) => resolved,
            Err(refusal) => return CommandReply::Refused(refusal),
        };

        let id = ItemId {
            revision: store.next_revision(),
            step: 0,
        };
        let (before, after) = store.put(&self.key, |before| {
            Item::next(before, id, &self.key, value, origin.user, lease)
        });

        let previous = before.as_ref().filter(|_| self.want_previous);
        let previous = previous.map(|item| item.to_key_value(&mut fetch_or_panic));

        store.commit(KeyChange {
            before,
            after: Some(after),
        });
        CommandReply::Put(PutReply {
            revision: store.revision,
            previous,
        })
    }

    fn fetch_values(&self, store: &Store, fetch: Fetch<'_>) {
        if self.want_previous
            && let Some(previous) = store.keys.item(&self.key)
        {
            previous.value(fetch);
        }
    }
}

/// The value and the lease that the key gets. Without a value, it keeps that of `current`, its
/// current item.
pub(super) fn resolve<'a>(
    put: &'a Put,
    current: Option<&Item>,
    leases: &Leases,
) -> Result<(Option<&'a [u8]>, LeaseId), Refusal> {
    // The same as for `ignore_value` and `ignore_lease` in etcd.
    if put.keeps() && current.is_none() {
        return Err(Refusal::NoSuchKey);
    }

    let lease = current.filter(|_| put.keep_lease);
    let lease = lease.map_or(put.lease, |item| item.metadata().lease);
    if lease != 0 {
        // A transaction may add a few more.
        leases.get(lease).ok_or(Refusal::NoSuchLease)?;
        let keys = leases.keys(lease);
        if keys.len() >= DELETED_MAX && !keys.contains(&put.key) {
            return Err(Refusal::LeaseFull);
        }
    }

    Ok(((!put.keep_value).then_some(&put.value), lease))
}
