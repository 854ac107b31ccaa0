//! Conditions, which compare a field of a key with a value.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::transaction::VISITED_MAX;
use crate::Store;
use crate::api::{Hidden, KeyRange, LeaseId, RequestError, Revision};
use crate::item::{Item, Metadata};
use crate::large_value::Fetch;
use crate::limits::{VALUE_BYTES_MAX, at_most, count_at_most, validate_range};
use crate::wire::packed;

/// The most conditions of a command. Each nested transaction has the same limit.
pub const CONDITIONS_MAX: usize = 256;

/// Comparing this many bytes takes as long as visiting a key.
const COMPARED_BYTES_PER_VISIT: usize = 1024;
/// Comparing a large value counts as at least this many visits, because it may be evicted.
const VISITS_PER_READ: usize = 10;

/// A comparison of a field of keys with a value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Condition {
    /// The key. In a transaction, it can be a range, whose keys must all fulfil the condition. An
    /// empty range counts as a missing key.
    pub keys: KeyRange,
    /// How the field of the key must relate to the value in `field`.
    pub relation: Relation,
    /// The field, and the value to compare it with.
    pub field: Field,
}

/// A field of a key, with the value to compare it with. All numbers of a missing key are 0.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Field {
    /// The value, compared byte by byte. The value of a missing key is not equal to any other, and
    /// neither less nor greater.
    Value(#[serde(with = "packed::shared")] Bytes),
    /// The revision that created the key.
    CreateRevision(Revision),
    /// The revision that last changed the key.
    ModRevision(Revision),
    /// How many times the key was written since it was created.
    Version(u64),
    /// The lease that the key is bound to; 0 for none.
    Lease(LeaseId),
}

/// The relation between a field of a key and the given value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Relation {
    /// The field is equal.
    Equal,
    /// The field is not equal.
    NotEqual,
    /// The field is less.
    Less,
    /// The field is greater.
    Greater,
}

impl Condition {
    /// Compares a field.
    #[must_use]
    pub fn new(keys: impl Into<KeyRange>, relation: Relation, field: Field) -> Self {
        Self {
            keys: keys.into(),
            relation,
            field,
        }
    }

    /// Requires that the key does not exist.
    #[must_use]
    pub fn absent(key: impl Into<Bytes>) -> Self {
        Self::new(key.into(), Relation::Equal, Field::Version(0))
    }

    /// Requires that the key exists.
    #[must_use]
    pub fn exists(key: impl Into<Bytes>) -> Self {
        Self::new(key.into(), Relation::Greater, Field::Version(0))
    }

    /// Requires that the key exists and has this value.
    #[must_use]
    pub fn value(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::new(key.into(), Relation::Equal, Field::Value(value.into()))
    }

    /// Requires that the key was last changed at this revision; 0 requires that it does not exist.
    #[must_use]
    pub fn mod_revision(key: impl Into<Bytes>, revision: Revision) -> Self {
        Self::new(key.into(), Relation::Equal, Field::ModRevision(revision))
    }

    /// Requires that the key was created at this revision; 0 requires that it does not exist. This
    /// is how a fencing token is compared.
    #[must_use]
    pub fn create_revision(key: impl Into<Bytes>, revision: Revision) -> Self {
        Self::new(key.into(), Relation::Equal, Field::CreateRevision(revision))
    }
}

impl fmt::Debug for Field {
    /// Formats only the length of a value.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, number) = match self {
            Self::Value(value) => return f.debug_tuple("Value").field(&Hidden(value)).finish(),
            Self::CreateRevision(revision) => ("CreateRevision", revision),
            Self::ModRevision(revision) => ("ModRevision", revision),
            Self::Version(version) => ("Version", version),
            Self::Lease(lease) => ("Lease", lease),
        };
        f.debug_tuple(name).field(number).finish()
    }
}

/// Checks the number of conditions, and the lengths of their keys and values.
pub(super) fn validate(conditions: &[Condition]) -> Result<(), RequestError> {
    count_at_most("conditions", conditions.len(), CONDITIONS_MAX)?;
    conditions.iter().try_for_each(|condition| {
        validate_range(&condition.keys)?;
        match &condition.field {
            Field::Value(value) => at_most("a condition's value", value.len(), VALUE_BYTES_MAX),
            _ => Ok(()),
        }
    })
}

impl Store {
    /// The first condition that is false.
    pub(super) fn first_failed<'a>(
        &self,
        conditions: &'a [Condition],
        fetch: Fetch<'_>,
    ) -> Option<&'a Condition> {
        // All at once. Otherwise, a node would find the evicted ones one after the other.
        for condition in conditions
            .iter()
            .filter(|it| matches!(it.field, Field::Value(_)))
        {
            let compared = self
                .keys
                .range(&condition.keys)
                .filter(|item| condition.reads_value_of(item));
            compared.for_each(|item| drop(item.value(fetch)));
        }
        let mut conditions = conditions.iter();
        conditions.find(|condition| !self.holds(condition, fetch))
    }

    fn holds(&self, condition: &Condition, fetch: Fetch<'_>) -> bool {
        if let KeyRange::Key(key) = &condition.keys {
            return condition.holds_for(self.keys.item(key), fetch);
        }
        let mut items = self.keys.range(&condition.keys);
        condition.holds_for(items.next(), fetch)
            && items.all(|item| condition.holds_for(Some(item), fetch))
    }

    /// The work of a condition beyond one lookup, as a number of visited keys.
    pub(crate) fn visited_by_condition(&self, condition: &Condition) -> usize {
        let count = if condition.is_for_one_key() {
            0
        } else {
            self.keys.count(&condition.keys)
        };
        let Field::Value(value) = &condition.field else {
            return count;
        };
        let visits = count.saturating_mul(1 + value.len() / COMPARED_BYTES_PER_VISIT);
        if visits > VISITED_MAX {
            return visits;
        }
        // It may have to read whole values from the disk, however short its own one is.
        let read = self
            .keys
            .range(&condition.keys)
            .filter(|item| condition.reads_value_of(item));
        let large = read.filter_map(Item::value_digest);
        visits.max(
            large
                .map(|it| VISITS_PER_READ.max(it.length / COMPARED_BYTES_PER_VISIT))
                .sum(),
        )
    }
}

impl Condition {
    pub(super) fn is_for_one_key(&self) -> bool {
        matches!(self.keys, KeyRange::Key(_))
    }

    /// A value of another length is not equal, so it need not be read.
    fn reads_value_of(&self, item: &Item) -> bool {
        let orders = matches!(self.relation, Relation::Less | Relation::Greater);
        matches!(&self.field, Field::Value(value) if orders || value.len() == item.value_len())
    }

    fn holds_for(&self, item: Option<&Item>, fetch: Fetch<'_>) -> bool {
        let number = |of: fn(Metadata) -> u64| item.map_or(0, |item| of(item.metadata()));
        let (found, wanted) = match &self.field {
            Field::Value(value) => {
                return match item.filter(|item| self.reads_value_of(item)) {
                    Some(item) => relates(&*item.value(fetch), self.relation, value),
                    // A missing key has no value, so it is neither equal, nor lower, nor higher.
                    None => self.relation == Relation::NotEqual,
                };
            }
            Field::CreateRevision(wanted) => (number(|numbers| numbers.create_revision), wanted),
            Field::ModRevision(wanted) => (number(|numbers| numbers.mod_revision), wanted),
            Field::Version(wanted) => (number(|numbers| numbers.version), wanted),
            Field::Lease(wanted) => (number(|numbers| numbers.lease), wanted),
        };
        relates(&found, self.relation, wanted)
    }
}

fn relates<T: Ord + ?Sized>(found: &T, relation: Relation, wanted: &T) -> bool {
    match relation {
        Relation::Equal => found == wanted,
        Relation::NotEqual => found != wanted,
        Relation::Less => found < wanted,
        Relation::Greater => found > wanted,
    }
}
