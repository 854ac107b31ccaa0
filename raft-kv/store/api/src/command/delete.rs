//! The delete command and its reply.

use serde::{Deserialize, Serialize};

use super::DescribeCommand;
use crate::wire::packed;
use crate::{KeyRange, KeyValue, RequestError, Revision, validate_range};

/// A command or transaction step that deletes a key or a range of keys.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Delete {
    /// The keys to delete.
    pub keys: KeyRange,
    /// Whether to return the previous key-values. If they do not fit into one reply, nothing is
    /// deleted.
    pub want_previous: bool,
}

/// The reply to a [`Delete`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteReply {
    /// The number of deleted keys, which may be 0.
    pub count: u64,
    /// The revision of the store after the command. It is a new one only if keys were deleted.
    pub revision: Revision,
    /// The previous key-values, if they were asked for.
    #[serde(deserialize_with = "packed::list")]
    pub previous: Vec<KeyValue>,
}

impl DescribeCommand for Delete {
    fn name(&self) -> &'static str {
        "delete"
    }

    fn keys(&self) -> Option<KeyRange> {
        Some(self.keys.clone())
    }

    fn validate(&self) -> Result<(), RequestError> {
        validate_range(&self.keys)
    }
}
