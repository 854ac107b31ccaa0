//! Range queries, and the key-values that they return.

use std::cmp::Ordering;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::wire::packed;
use crate::{KeyRange, LeaseId, Revision};

/// A key with its value, revisions, version and lease.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// The key.
    #[serde(with = "packed::shared")]
    pub key: Bytes,
    /// The value; empty if only keys were asked for.
    #[serde(with = "packed::shared")]
    pub value: Bytes,
    /// The revision that created the key.
    pub create_revision: Revision,
    /// The revision that last changed the key.
    pub mod_revision: Revision,
    /// How many times the key was written since it was created: 1 at creation.
    pub version: u64,
    /// The lease that the key is bound to; 0 for none.
    pub lease: LeaseId,
}

impl KeyValue {
    /// Whether a compaction has left only the key. That happens to the previous key-values in the
    /// [events](crate::Event) of the compacted revision.
    #[must_use]
    pub fn is_compacted(&self) -> bool {
        self.mod_revision == 0
    }
}

impl fmt::Debug for KeyValue {
    /// Formats the key-value with only the length of its value, to keep values out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyValue")
            .field("key", &self.key)
            .field("value", &RedactedValue(&self.value))
            .field("create_revision", &self.create_revision)
            .field("mod_revision", &self.mod_revision)
            .field("version", &self.version)
            .field("lease", &self.lease)
            .finish()
    }
}

/// A wrapper whose `Debug` output shows only the length of a value, to keep values out of logs.
pub struct RedactedValue<'a>(pub &'a Bytes);

impl fmt::Debug for RedactedValue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{} bytes]", self.0.len())
    }
}

/// A read of a range of keys. The revision bounds are applied first, then the order, then the
/// limit.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Query {
    /// The keys to read.
    pub keys: KeyRange,
    /// The maximum number of keys to return; 0 for as many as fit into one reply.
    pub limit: u64,
    /// Whether to return the keys without their values.
    pub keys_only: bool,
    /// Whether to return only the number of keys in the range. The count ignores the revision
    /// bounds.
    pub count_only: bool,
    /// The field to sort by. Keys with equal fields are in ascending order, also with `reverse`.
    pub sort_by: SortBy,
    /// Whether to sort in descending order.
    pub reverse: bool,
    /// The lowest create revision; 0 for no bound.
    pub min_create_revision: Revision,
    /// The highest create revision; 0 for no bound.
    pub max_create_revision: Revision,
    /// The lowest mod revision; 0 for no bound.
    pub min_mod_revision: Revision,
    /// The highest mod revision; 0 for no bound.
    pub max_mod_revision: Revision,
    /// The revision at which to read the store; 0 for the newest.
    pub revision: Revision,
}

impl Query {
    /// Creates a query for all keys of a range, at the newest revision and in key order.
    #[must_use]
    pub fn new(keys: KeyRange) -> Self {
        Self {
            keys,
            limit: 0,
            keys_only: false,
            count_only: false,
            sort_by: SortBy::Key,
            reverse: false,
            min_create_revision: 0,
            max_create_revision: 0,
            min_mod_revision: 0,
            max_mod_revision: 0,
            revision: 0,
        }
    }

    /// Whether the query visits all keys of its range, even if it returns few.
    pub fn scans_whole_range(&self) -> bool {
        let bounds = [
            self.min_create_revision,
            self.max_create_revision,
            self.min_mod_revision,
            self.max_mod_revision,
        ];
        // Sorting by another field, or filtering by revision, needs a full scan, unless the query
        // only counts.
        !self.count_only && (self.sort_by != SortBy::Key || bounds != [0; 4])
    }

    /// Whether the range is scanned in descending key order. A query that sorts by another field
    /// scans in ascending order.
    pub fn is_key_order_reversed(&self) -> bool {
        self.reverse && self.sort_by == SortBy::Key
    }

    /// Whether a key with these revisions is within the bounds of the query.
    pub fn is_within_bounds(&self, created: Revision, modified: Revision) -> bool {
        let within = |revision, min, max| min <= revision && (max == 0 || revision <= max);
        within(created, self.min_create_revision, self.max_create_revision)
            && within(modified, self.min_mod_revision, self.max_mod_revision)
    }

    /// Applies the query's sort order, limit and `keys_only` to `reply`, which must hold all keys
    /// of the range in ascending order.
    pub fn sort_and_limit(&self, reply: &mut QueryReply) {
        let kvs = &mut reply.kvs;
        // Use a stable sort, so that keys with equal sort fields stay in key order.
        kvs.sort_by(|a, b| {
            if self.reverse {
                compare_by_sort_field(b, a, self.sort_by)
            } else {
                compare_by_sort_field(a, b, self.sort_by)
            }
        });

        reply.more = self.limit != 0 && kvs.len() as u64 > self.limit;
        if reply.more {
            kvs.truncate(usize::try_from(self.limit).unwrap_or(usize::MAX));
        }
        // Clear the values for a keys-only query, now that sorting no longer needs them.
        if self.keys_only {
            for kv in kvs {
                kv.value = Bytes::new();
            }
        }
    }
}

fn compare_by_sort_field(a: &KeyValue, b: &KeyValue, field: SortBy) -> Ordering {
    match field {
        SortBy::Key => a.key.cmp(&b.key),
        SortBy::CreateRevision => a.create_revision.cmp(&b.create_revision),
        SortBy::ModRevision => a.mod_revision.cmp(&b.mod_revision),
        SortBy::Version => a.version.cmp(&b.version),
        SortBy::Value => a.value.cmp(&b.value),
    }
}

/// The field that a query sorts by.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SortBy {
    /// The key, byte by byte.
    Key,
    /// The revision that created the key.
    CreateRevision,
    /// The revision that last changed the key.
    ModRevision,
    /// The number of writes since the key was created.
    Version,
    /// The value, byte by byte.
    Value,
}

/// The reply to a [`Query`].
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct QueryReply {
    /// The matching key-values, in the requested order.
    #[serde(deserialize_with = "packed::list")]
    pub kvs: Vec<KeyValue>,
    /// The number of keys in the range, regardless of the revision bounds and the limit.
    pub count: u64,
    /// Whether more keys match than the limit or the size of a reply allowed.
    pub more: bool,
}

impl QueryReply {
    /// The approximate memory size of the key-values, in bytes.
    #[must_use]
    pub fn content_bytes(&self) -> usize {
        let sizes = self.kvs.iter().map(|kv| kv.key.len() + kv.value.len());
        size_of_val(self.kvs.as_slice()) + sizes.sum::<usize>()
    }
}
