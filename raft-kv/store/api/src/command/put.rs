//! The put command, which sets a key, and its reply.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::DescribeCommand;
use crate::limits::{VALUE_BYTES_MAX, validate_key, validate_size};
use crate::wire::packed;
use crate::{IntoValue, KeyRange, KeyValue, LeaseId, RedactedValue, RequestError, Revision};

/// A command or transaction step that sets a key.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Put {
    /// The key to set.
    #[serde(with = "packed::shared")]
    pub key: Bytes,
    /// The new value of the key.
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

/// The reply to a [`Put`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PutReply {
    /// The revision of the change.
    pub revision: Revision,
    /// The previous key-value, if it was requested and the key existed.
    pub previous: Option<KeyValue>,
}

impl fmt::Debug for Put {
    /// Formats the put with only the length of its value, to keep values out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Put")
            .field("key", &self.key)
            .field("value", &RedactedValue(&self.value))
            .field("lease", &self.lease)
            .field("keep_value", &self.keep_value)
            .field("keep_lease", &self.keep_lease)
            .field("want_previous", &self.want_previous)
            .finish()
    }
}

impl Put {
    /// Creates a put that sets a key without a lease.
    #[must_use]
    pub fn new(key: impl AsRef<[u8]>, value: impl IntoValue) -> Self {
        Self {
            key: Bytes::copy_from_slice(key.as_ref()),
            value: value.into_value(),
            ..Self::default()
        }
    }

    /// Whether the put keeps the current value or lease of its key.
    pub fn keeps_value_or_lease(&self) -> bool {
        self.keep_value || self.keep_lease
    }
}

impl DescribeCommand for Put {
    fn name(&self) -> &'static str {
        "put"
    }

    fn keys(&self) -> Option<KeyRange> {
        Some(KeyRange::Key(self.key.clone()))
    }

    fn validate(&self) -> Result<(), RequestError> {
        validate_key(&self.key)?;
        validate_size("the value", self.value.len(), VALUE_BYTES_MAX)
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}
