//! Conditions, which compare a field of a key with a value.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::limits::{VALUE_BYTES_MAX, validate_count, validate_range, validate_size};
use crate::wire::packed;
use crate::{IntoValue, KeyRange, LeaseId, RedactedValue, RequestError, Revision};

/// The maximum number of conditions in a command. Each nested transaction has the same limit.
pub const CONDITIONS_MAX: usize = 256;

/// A condition of a write or a transaction, like etcd's `Compare`. It compares a field of a key
/// with a value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[doc(alias = "Compare")]
pub struct Condition {
    /// The key to compare. In a transaction, it can be a range, whose keys must all fulfil the
    /// condition. An empty range counts as a missing key.
    pub keys: KeyRange,
    /// How the field of the key must relate to the value in `field`.
    pub relation: Relation,
    /// The field, and the value to compare it with.
    pub field: Field,
}

/// A field of a key, with the value to compare it with. For a missing key, the revisions, the
/// version and the lease are 0.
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
    /// The last revision that may have created, changed or deleted any of the keys. A command
    /// searches only the newest history, and any revision before that counts as a change. Only a
    /// transaction can compare it, and at most twice. See [`Condition::unchanged_since`].
    LastChange(Revision),
}

/// The relation between a field of a key and the given value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Relation {
    /// The field equals the given value.
    Equal,
    /// The field differs from the given value.
    NotEqual,
    /// The field is less than the given value.
    Less,
    /// The field is greater than the given value.
    Greater,
}

impl Condition {
    /// Creates a condition that compares a field of `keys` with the value in `field`.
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
    pub fn absent(key: impl AsRef<[u8]>) -> Self {
        Self::new(key, Relation::Equal, Field::Version(0))
    }

    /// Requires that the key exists.
    #[must_use]
    pub fn exists(key: impl AsRef<[u8]>) -> Self {
        Self::new(key, Relation::Greater, Field::Version(0))
    }

    /// Requires that the key exists and has this value.
    #[must_use]
    pub fn value(key: impl AsRef<[u8]>, value: impl IntoValue) -> Self {
        Self::new(key, Relation::Equal, Field::Value(value.into_value()))
    }

    /// Requires that the key was last changed at this revision; 0 requires that it does not exist.
    #[must_use]
    pub fn mod_revision(key: impl AsRef<[u8]>, revision: Revision) -> Self {
        Self::new(key, Relation::Equal, Field::ModRevision(revision))
    }

    /// Requires that the key was created at this revision; 0 requires that it does not exist. This
    /// is how a fencing token is compared.
    #[must_use]
    pub fn create_revision(key: impl AsRef<[u8]>, revision: Revision) -> Self {
        Self::new(key, Relation::Equal, Field::CreateRevision(revision))
    }

    /// Requires that no key of a range was created, changed or deleted after a revision. The range
    /// can have any number of keys.
    ///
    /// The condition is also false if the store cannot tell. It knows the last 50,000 revisions,
    /// unless they are compacted, or have more than 16 MiB of keys or of replaced data. A watch can
    /// find a newer revision to try again with.
    #[must_use]
    pub fn unchanged_since(keys: impl Into<KeyRange>, revision: Revision) -> Self {
        let next = revision.saturating_add(1);
        Self::new(keys, Relation::Less, Field::LastChange(next))
    }

    /// Whether the store has to search its history to evaluate the condition.
    #[must_use]
    pub fn searches_history(&self) -> bool {
        matches!(self.field, Field::LastChange(_))
    }

    /// Whether the condition compares one key, and not a range.
    #[must_use]
    pub fn is_for_one_key(&self) -> bool {
        matches!(self.keys, KeyRange::Key(_))
    }
}

impl fmt::Debug for Field {
    /// Formats the field. Shows only the length of a value, to keep values out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, number) = match self {
            Self::Value(value) => {
                return f.debug_tuple("Value").field(&RedactedValue(value)).finish();
            }
            Self::CreateRevision(revision) => ("CreateRevision", revision),
            Self::ModRevision(revision) => ("ModRevision", revision),
            Self::Version(version) => ("Version", version),
            Self::Lease(lease) => ("Lease", lease),
            Self::LastChange(revision) => ("LastChange", revision),
        };
        f.debug_tuple(name).field(number).finish()
    }
}

/// Checks the number of conditions, and the lengths of their keys and values.
pub(super) fn validate(conditions: &[Condition]) -> Result<(), RequestError> {
    validate_count("conditions", conditions.len(), CONDITIONS_MAX)?;
    conditions.iter().try_for_each(|condition| {
        validate_range(&condition.keys)?;
        match &condition.field {
            Field::Value(value) => {
                validate_size("a condition's value", value.len(), VALUE_BYTES_MAX)
            }
            _ => Ok(()),
        }
    })
}
