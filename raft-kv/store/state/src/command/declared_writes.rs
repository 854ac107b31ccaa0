//! The writes that a command declares before it is executed.
//!
//! Quotas and alarms read this declaration, so they apply to a new command without knowing it.
//! Debug builds compare each declaration with the effect of its command.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::iter;

use bytes::Bytes;
use raft_kv_api::{CommandReply, Condition, LeaseId};

use crate::Store;
use crate::item::Item;

/// An upper bound on the writes of a command.
pub(crate) enum DeclaredWrites<'a> {
    /// The command sets a key. Quotas apply, and every alarm rejects it.
    Key(KeyWrite<'a>),
    /// The command grants a lease, by executing a `Grant`, which applies the quota for leases.
    /// Every alarm rejects it.
    Lease,
    /// The command removes keys, leases or history. Only a corruption alarm rejects it.
    Deletion,
    /// The command adds no key or lease, and the cluster needs it even during an alarm.
    Maintenance,
    /// The command makes all writes of `then` if the conditions are true or there are none.
    /// Otherwise, it makes all writes of `otherwise`.
    Branches {
        conditions: &'a [Condition],
        then: Vec<Self>,
        otherwise: Vec<Self>,
    },
}

/// A key that a command may set.
pub(crate) struct KeyWrite<'a> {
    /// The key to set. It is `Cow::Owned` if the command computes the key.
    pub(crate) key: Cow<'a, Bytes>,
    pub(crate) value: ValueWrite<'a>,
    /// The lease to bind the key to; 0 for none.
    pub(crate) lease: LeaseId,
    /// Whether the key keeps its lease, instead of being bound to `lease`.
    pub(crate) keeps_lease: bool,
}

/// The value that a command gives to a key.
pub(crate) enum ValueWrite<'a> {
    /// The key must exist, and keeps its value.
    Unchanged,
    /// The key gets a new value.
    New {
        /// The largest length of the whole value, in bytes. It should be close to the real length:
        /// if this much does not fit, the store counts as full for all users.
        len_max: usize,
        /// The new value, if the command contains it literally. Recovery repairs corrupt values
        /// with it.
        literal: Option<&'a Bytes>,
    },
}

impl<'a> DeclaredWrites<'a> {
    /// The keys that the command may set, in any branch.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &KeyWrite<'a>> {
        self.flatten().filter_map(|writes| match writes {
            Self::Key(write) => Some(write),
            _ => None,
        })
    }

    /// Whether the command may set a key or grant a lease, in any branch.
    pub(super) fn may_add_key_or_lease(&self) -> bool {
        self.flatten().any(|writes| match writes {
            Self::Key(_) | Self::Lease => true,
            Self::Deletion | Self::Maintenance | Self::Branches { .. } => false,
        })
    }

    /// Visits this declaration and all nested ones, in order. Allocates only for branches.
    fn flatten(&self) -> impl Iterator<Item = &Self> {
        let mut pending = Vec::new();
        iter::successors(Some(self), move |&writes| {
            if let Self::Branches {
                then, otherwise, ..
            } = writes
            {
                pending.extend(then.iter().chain(otherwise).rev());
            }
            pending.pop()
        })
    }

    /// Executes a command, and panics if it writes more than this declaration allows.
    pub(super) fn execute_and_assert_declared(
        &self,
        store: &mut Store,
        user: &[u8],
        execute: impl FnOnce(&mut Store) -> CommandReply,
    ) -> CommandReply {
        let revision = store.next_revision();
        let lease_count = store.lease_count();
        let may_have_lease = store
            .leases
            .has_capacity_for(user, store.settings.leases_max);
        let reply = execute(store);

        assert!(
            may_have_lease || store.lease_count() <= lease_count,
            "a command must keep the quota for leases"
        );

        let may_grant = self.flatten().any(|writes| matches!(writes, Self::Lease));
        assert!(
            may_grant || store.lease_count() <= lease_count,
            "a command must declare that it grants a lease"
        );

        let may_delete = self
            .flatten()
            .any(|writes| matches!(writes, Self::Deletion | Self::Maintenance));
        let mut by_key = BTreeMap::<&[u8], Vec<_>>::new();
        for write in self.keys() {
            by_key.entry(&write.key).or_default().push(write);
        }

        for change in store
            .history
            .iter_from(revision)
            .flat_map(|(_, changes)| changes)
        {
            let Some(after) = &change.after else {
                assert!(may_delete, "a command must declare that it deletes keys");
                continue;
            };
            let before = change.before.as_ref();
            let writes = by_key
                .get(after.key())
                .expect("a command must declare each key that it sets");

            // Check the value and the lease separately, because they may come from different steps
            // of a transaction.
            assert!(
                writes
                    .iter()
                    .any(|write| after.value_len() <= write.value_len_max(before)),
                "a command must declare the largest length of each value"
            );
            assert!(
                writes
                    .iter()
                    .any(|write| after.metadata().lease == write.lease_after_write(before)),
                "a command must declare the lease of each key"
            );
        }
        reply
    }
}

impl KeyWrite<'_> {
    /// The largest length of the value after the write. `before` is the key's current item.
    pub(crate) fn value_len_max(&self, before: Option<&Item>) -> usize {
        match self.value {
            ValueWrite::Unchanged => before.map_or(0, Item::value_len),
            ValueWrite::New { len_max, .. } => len_max,
        }
    }

    /// The lease of the key after the write; 0 for none. `before` is the key's current item.
    pub(crate) fn lease_after_write(&self, before: Option<&Item>) -> LeaseId {
        match before {
            Some(item) if self.keeps_lease => item.metadata().lease,
            _ => self.lease,
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_core::Index;
    use raft_kv_api::{Delete, Grant, KeyRange, Put};

    use super::*;
    use crate::Settings;
    use crate::command::{Execute, Origin};

    /// Executes a command with the declaration of another one, in a store that has the key `a`.
    fn execute_with_declaration_of(command: &dyn Execute, declared: &dyn Execute) {
        let origin = Origin {
            index: Index(1),
            user: &[],
        };
        let mut store = Store::new(Settings::default());
        Put::new("a", "1").execute(&mut store, origin);

        let writes = declared.writes(&store);
        writes.execute_and_assert_declared(&mut store, origin.user, |store| {
            command.execute(store, origin)
        });
    }

    #[test]
    #[should_panic(expected = "must declare each key")]
    fn writing_an_undeclared_key_panics() {
        execute_with_declaration_of(&Put::new("b", "1"), &Put::new("a", "1"));
    }

    #[test]
    #[should_panic(expected = "must declare the largest length")]
    fn writing_a_longer_value_than_declared_panics() {
        execute_with_declaration_of(&Put::new("a", "12"), &Put::new("a", "2"));
    }

    #[test]
    #[should_panic(expected = "must declare the lease")]
    fn binding_another_lease_than_declared_panics() {
        let leased = Put {
            lease: 7,
            ..Put::new("a", "1")
        };
        execute_with_declaration_of(&Put::new("a", "1"), &leased);
    }

    #[test]
    #[should_panic(expected = "must declare that it grants")]
    fn undeclared_lease_grant_panics() {
        execute_with_declaration_of(&Grant::new(1000), &Put::new("a", "1"));
    }

    #[test]
    #[should_panic(expected = "must declare that it deletes")]
    fn undeclared_deletion_panics() {
        let delete = Delete {
            keys: KeyRange::Key("a".into()),
            want_previous: false,
        };
        execute_with_declaration_of(&delete, &Put::new("a", "1"));
    }
}
