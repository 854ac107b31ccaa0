//! Records that a write has found no space, so that all nodes report a full store.

use serde::{Deserialize, Serialize};

use super::Describe;
use crate::RequestError;
use crate::limits::invalid;

/// Makes the store full, although its data is still below the limit. A leader proposes it instead
/// of a write that would cross the limit. It lasts until that write would fit, or until an admin
/// disarms the alarm NOSPACE.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetFull {
    /// The leader's limit on the size of the data, in bytes. A higher one has space again.
    pub limit: u64,
    /// The size of the data at which the write would fit, in bytes.
    pub fits_at: u64,
}

impl Describe for SetFull {
    fn name(&self) -> &'static str {
        "set_full"
    }

    fn validate(&self) -> Result<(), RequestError> {
        invalid("only the leader can record that the store is full")
    }
}
