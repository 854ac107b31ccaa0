//! The state of the model of the store, and the effect of each command.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use raft_kv_api::{
    CommandReply, Condition, Delete, DeleteReply, Event, Expire, Grant, GrantReply, KeyRange,
    KeyValue, LeaseId, Operation, Put, PutReply, Query, QueryReply, Rejection, Revision, Revoke,
    SortBy,
};

use super::conditions::condition_holds;
use super::format;

/// The keys, the leases and the revision of the store.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct StoreState {
    pub(super) revision: Revision,
    pub(super) keys: Arc<BTreeMap<Bytes, Record>>,
    /// For each lease, its TTL in milliseconds.
    pub(super) leases: Arc<BTreeMap<LeaseId, u64>>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Record {
    pub(super) value: Bytes,
    pub(super) create_revision: Revision,
    pub(super) mod_revision: Revision,
    pub(super) version: u64,
    pub(super) lease: LeaseId,
}

impl Default for StoreState {
    /// Returns an empty store.
    fn default() -> Self {
        Self {
            revision: 1,
            keys: Arc::default(),
            leases: Arc::default(),
        }
    }
}

impl fmt::Debug for StoreState {
    /// Formats the keys like those in replies.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "@{}", self.revision)?;
        for (key, record) in &*self.keys {
            write!(f, " {}", format::key_value(&record.key_value(key)))?;
        }
        if !self.leases.is_empty() {
            write!(f, " leases {:?}", self.leases)?;
        }
        Ok(())
    }
}

impl Record {
    pub(super) fn key_value(&self, key: &Bytes) -> KeyValue {
        KeyValue {
            key: key.clone(),
            value: self.value.clone(),
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
        }
    }
}

impl StoreState {
    /// Executes an operation and returns its reply, or `None` if the operation changes neither keys
    /// nor leases.
    pub(crate) fn execute(&mut self, operation: &Operation) -> Option<CommandReply> {
        Some(match operation {
            Operation::Put(put, conditions) => match self.first_failed_condition(conditions) {
                Some(failed) => self.condition_failed(failed),
                None => match self.put(put) {
                    Err(rejection) => CommandReply::Rejected(rejection),
                    Ok(previous) => {
                        self.revision += 1;
                        CommandReply::Put(PutReply {
                            revision: self.revision,
                            previous,
                        })
                    }
                },
            },
            Operation::Delete(
                Delete {
                    keys,
                    want_previous,
                },
                conditions,
            ) => match self.first_failed_condition(conditions) {
                Some(failed) => self.condition_failed(failed),
                None => {
                    let found = self.delete(keys);
                    // If there was nothing to delete, there is no new revision.
                    self.revision += u64::from(!found.is_empty());
                    CommandReply::Deleted(DeleteReply {
                        count: found.len() as u64,
                        revision: self.revision,
                        previous: if *want_previous { found } else { Vec::new() },
                    })
                }
            },
            Operation::Transaction(transaction) => self.transact(transaction),
            Operation::Grant(Grant { lease, .. }) if self.contains_lease(*lease) => {
                CommandReply::Rejected(Rejection::LeaseExists)
            }
            Operation::Grant(Grant { ttl_ms, lease }) => {
                let lease = *lease;
                Arc::make_mut(&mut self.leases).insert(lease, *ttl_ms);
                CommandReply::Granted(GrantReply { lease })
            }
            Operation::Revoke(Revoke { lease }) if !self.leases.contains_key(lease) => {
                CommandReply::Rejected(Rejection::NoSuchLease)
            }
            Operation::Revoke(Revoke { lease }) => self.end_leases(&[*lease]),
            Operation::Expire(Expire { leases, .. }) => self.end_leases(leases),
            _ => return None,
        })
    }

    /// Returns the revision of the store.
    pub(crate) fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the key-values in a range, sorted by key.
    pub(crate) fn key_values_in(&self, keys: &KeyRange) -> Vec<KeyValue> {
        let within = self.keys.iter().filter(|(key, _)| contains(keys, key));
        within.map(|(key, record)| record.key_value(key)).collect()
    }

    /// Returns whether `reply` is correct. A long reply may be truncated.
    pub(crate) fn is_correct_reply(&self, query: &Query, reply: &QueryReply) -> bool {
        let whole = self.query(query);
        let cut = reply.kvs.len() < whole.kvs.len();
        reply.count == whole.count
            && reply.more == (cut || whole.more)
            && is_valid_prefix(&whole.kvs, &reply.kvs)
    }

    /// Returns the complete reply to a query.
    pub(super) fn query(&self, query: &Query) -> QueryReply {
        let mut kvs = self.key_values_in(&query.keys);
        let count = kvs.len() as u64;

        if query.count_only {
            return QueryReply {
                kvs: Vec::new(),
                count,
                more: false,
            };
        }

        kvs.retain(|kv| {
            let created = kv.create_revision;
            let modified = kv.mod_revision;
            created >= query.min_create_revision
                && modified >= query.min_mod_revision
                && (query.max_create_revision == 0 || created <= query.max_create_revision)
                && (query.max_mod_revision == 0 || modified <= query.max_mod_revision)
        });

        // Both sorts are stable, so equal fields keep the order of the keys.
        let field = |kv: &KeyValue| match query.sort_by {
            SortBy::Key => (0, kv.key.clone()),
            SortBy::CreateRevision => (kv.create_revision, Bytes::new()),
            SortBy::ModRevision => (kv.mod_revision, Bytes::new()),
            SortBy::Version => (kv.version, Bytes::new()),
            SortBy::Value => (0, kv.value.clone()),
        };
        if query.reverse {
            kvs.sort_by_key(|kv| Reverse(field(kv)));
        } else {
            kvs.sort_by_key(field);
        }

        let limit = match query.limit {
            0 => usize::MAX,
            limit => usize::try_from(limit).unwrap_or(usize::MAX),
        };
        let more = limit < kvs.len();
        kvs.truncate(limit);

        if query.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }

        QueryReply { kvs, count, more }
    }

    /// Returns the changes between this state and a later one.
    pub(crate) fn changes_to(&self, later: &Self) -> Vec<Event> {
        let mut events = Vec::new();
        for (key, record) in later.keys.iter() {
            let previous = self.keys.get(key);
            if previous != Some(record) {
                events.push(Event::Put {
                    kv: record.key_value(key),
                    previous: previous.map(|record| record.key_value(key)),
                });
            }
        }

        for (key, record) in self.keys.iter() {
            if !later.keys.contains_key(key) {
                let previous = record.key_value(key);
                events.push(Event::Deleted { previous });
            }
        }

        events
    }

    pub(super) fn first_failed_condition<'a>(
        &self,
        conditions: &'a [Condition],
    ) -> Option<&'a Condition> {
        conditions.iter().find(|condition| {
            let holds = |record| condition_holds(record, condition.relation, &condition.field);
            let within = self
                .keys
                .iter()
                .filter(|(key, _)| contains(&condition.keys, key));
            let mut records = within.map(|(_, record)| record);
            // An empty range counts as a missing key.
            !(holds(records.next()) && records.map(Some).all(holds))
        })
    }

    fn condition_failed(&self, condition: &Condition) -> CommandReply {
        CommandReply::ConditionFailed {
            current: self.key_value(condition.keys.start()),
            revision: self.revision,
        }
    }

    pub(super) fn is_usable_lease(&self, lease: LeaseId) -> bool {
        lease == 0 || self.leases.contains_key(&lease)
    }

    /// Puts a key, and returns its previous value if the client asked for it.
    pub(super) fn put(&mut self, put: &Put) -> Result<Option<KeyValue>, Rejection> {
        let revision = self.revision + 1;
        let previous = self.key_value(&put.key);

        let mut value = put.value.clone();
        let mut lease = put.lease;
        if put.keep_value || put.keep_lease {
            let kept = previous.clone().ok_or(Rejection::NoSuchKey)?;
            value = if put.keep_value { kept.value } else { value };
            lease = if put.keep_lease { kept.lease } else { lease };
        }
        if !self.is_usable_lease(lease) {
            return Err(Rejection::NoSuchLease);
        }

        let (create_revision, version) = match &previous {
            None => (revision, 1),
            // Several writes at one revision count as one.
            Some(kv) => (
                kv.create_revision,
                kv.version + u64::from(kv.mod_revision < revision),
            ),
        };
        let record = Record {
            value,
            create_revision,
            mod_revision: revision,
            version,
            lease,
        };
        Arc::make_mut(&mut self.keys).insert(put.key.clone(), record);

        Ok(previous.filter(|_| put.want_previous))
    }

    /// Deletes keys, and returns them.
    pub(super) fn delete(&mut self, keys: &KeyRange) -> Vec<KeyValue> {
        let found = self.key_values_in(keys);
        if !found.is_empty() {
            let map = Arc::make_mut(&mut self.keys);
            for kv in &found {
                map.remove(&kv.key);
            }
        }
        found
    }

    fn key_value(&self, key: &Bytes) -> Option<KeyValue> {
        self.keys.get(key).map(|record| record.key_value(key))
    }
}

fn contains(keys: &KeyRange, key: &Bytes) -> bool {
    match keys {
        KeyRange::Key(only) => key == only,
        KeyRange::Prefix(prefix) => key.starts_with(prefix),
        KeyRange::Range(from, to) => key >= from && to.as_ref().is_none_or(|to| key < to),
    }
}

/// Returns whether `cut` is a beginning of `whole`. It may be empty only if `whole` is.
fn is_valid_prefix(whole: &[KeyValue], cut: &[KeyValue]) -> bool {
    whole.starts_with(cut) && (whole.is_empty() || !cut.is_empty())
}
