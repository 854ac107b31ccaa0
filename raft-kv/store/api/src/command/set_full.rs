//! The command that records that a write exceeds the storage quota, so that all nodes report a full
//! store.

use serde::{Deserialize, Serialize};

use super::DescribeCommand;
use crate::RequestError;
use crate::limits::invalid_request;

/// Marks the store as full, although its data is still below the storage quota. A leader proposes
/// it instead of a write that would cross the storage quota. The store stays full until that write
/// would fit, or until an admin disarms the alarm NOSPACE.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetFull {
    /// The leader's storage quota, in bytes. With a higher quota, the store is no longer full.
    pub limit: u64,
    /// The size of the data at which the write would fit, in bytes.
    pub fits_at_bytes: u64,
}

impl DescribeCommand for SetFull {
    fn name(&self) -> &'static str {
        "set_full"
    }

    fn validate(&self) -> Result<(), RequestError> {
        invalid_request("only the leader can record that the store is full")
    }
}
