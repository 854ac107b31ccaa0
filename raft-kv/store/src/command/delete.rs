//! Deletes keys.

use serde::{Deserialize, Serialize};

use super::transaction::Run;
use super::{CommandReply, Execute, Origin};
use crate::Store;
use crate::api::{KeyRange, KeyValue, RequestError, Revision};
use crate::large_value::{Fetch, fetch_or_panic};
use crate::limits::validate_range;
use crate::wire::packed;

/// Deletes keys.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Delete {
    /// The keys.
    pub keys: KeyRange,
    /// Whether to return the previous key-values. If they do not fit into one reply, nothing is
    /// deleted.
    pub want_previous: bool,
}

/// The keys were deleted, if there were any.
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

impl Execute for Delete {
    fn name(&self) -> &'static str {
        "delete"
    }

    fn keys(&self) -> Option<KeyRange> {
        Some(self.keys.clone())
    }

    fn validate(&self) -> Result<(), RequestError> {
        validate_range(&self.keys)
    }

    fn execute(&self, store: &mut Store, origin: Origin<'_>) -> CommandReply {
        // Like a transaction with one step, so both have the same limits.
        let fetch = &mut fetch_or_panic;
        let mut run = Run::new(store, origin.user, fetch);
        let (count, previous) = match run.delete(store, self) {
            Ok(deleted) => deleted,
            Err(refusal) => return CommandReply::Refused(refusal),
        };
        run.commit(store);
        CommandReply::Deleted(DeleteReply {
            count,
            revision: store.revision,
            previous,
        })
    }

    fn fetch_values(&self, store: &Store, fetch: Fetch<'_>) {
        if self.want_previous {
            let _ = Run::new(store, &[], fetch).delete(store, self);
        }
    }
}
