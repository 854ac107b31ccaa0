//! Sets a key.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{CommandReply, Execute, Origin, Refusal};
use crate::Store;
use crate::api::{Hidden, KeyRange, KeyValue, LeaseId, RequestError, Revision};
use crate::history::KeyChange;
use crate::item::{Item, ItemId};
use crate::large_value::{Fetch, fetch_or_panic};
use crate::leases::Leases;
use crate::limits::{DELETED_MAX, VALUE_BYTES_MAX, at_most, validate_key};
use crate::wire::packed;

/// Sets a key.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Put {
    /// The key.
    #[serde(with = "packed::shared")]
    pub key: Bytes,
    /// Its new value.
    #[serde(with = "packed::shared")]
    pub value: Bytes,
    /// The lease to bind the key to; 0 for none. The lease must exist.
    pub lease: LeaseId,
    /// Whether to keep the current value, and ignore `value`. The key must exist.
    pub keep_value: bool,
    /// Whether to keep the current lease, and ignore `lease`. The key must exist.
    pub keep_lease: bool,
    /// Whether to return the previous key-value.
    pub want_previous: bool,
}

/// The key was set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PutReply {
    /// The revision of the change.
    pub revision: Revision,
    /// The previous key-value, if it was requested and the key existed.
    pub previous: Option<KeyValue>,
}

impl fmt::Debug for Put {
    /// Formats only the length of the value.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Put")
            .field("key", &self.key)
            .field("value", &Hidden(&self.value))
            .field("lease", &self.lease)
            .field("keep_value", &self.keep_value)
            .field("keep_lease", &self.keep_lease)
            .field("want_previous", &self.want_previous)
            .finish()
    }
}

impl Put {
    /// Sets a key without a lease.
    #[must_use]
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            value: value.into(),
            ..Self::default()
        }
    }

    /// Whether it needs the current item of its key.
    fn keeps(&self) -> bool {
        self.keep_value || self.keep_lease
    }

    /// The value and the lease that the key gets. Without a value, it keeps that of `current`, its
    /// current item.
    pub(super) fn resolve(
        &self,
        current: Option<&Item>,
        leases: &Leases,
    ) -> Result<(Option<&[u8]>, LeaseId), Refusal> {
        // The same as for `ignore_value` and `ignore_lease` in etcd.
        if self.keeps() && current.is_none() {
            return Err(Refusal::NoSuchKey);
        }
        let lease = current.filter(|_| self.keep_lease);
        let lease = lease.map_or(self.lease, |item| item.metadata().lease);
        if lease != 0 {
            // A transaction may add a few more.
            leases.get(lease).ok_or(Refusal::NoSuchLease)?;
            let keys = leases.keys(lease);
            if keys.len() >= DELETED_MAX && !keys.contains(&self.key) {
                return Err(Refusal::LeaseFull);
            }
        }
        Ok(((!self.keep_value).then_some(&self.value), lease))
    }
}

impl Execute for Put {
    fn name(&self) -> &'static str {
        "put"
    }

    fn keys(&self) -> Option<KeyRange> {
        Some(KeyRange::Key(self.key.clone()))
    }

    fn validate(&self) -> Result<(), RequestError> {
        validate_key(&self.key)?;
        at_most("the value", self.value.len(), VALUE_BYTES_MAX)
    }

    fn execute(&self, store: &mut Store, origin: Origin<'_>) -> CommandReply {
        // `Store::put` searches the key too, so search it here only if necessary.
        let current = self.keeps().then(|| store.keys.item(&self.key).cloned());
        let current = current.flatten();
        let (value, lease) = match self.resolve(current.as_ref(), &store.leases) {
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

    fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}
