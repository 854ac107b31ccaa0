//! Records that a write has found no space, so that all nodes report a full store.

use serde::{Deserialize, Serialize};

use super::{CommandReply, Execute, Origin};
use crate::Store;
use crate::api::RequestError;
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

impl Execute for SetFull {
    fn name(&self) -> &'static str {
        "set_full"
    }

    fn validate(&self) -> Result<(), RequestError> {
        invalid("only the leader can record that the store is full")
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        let before = store.full.replace(*self);
        // Keys may have been deleted since the leader proposed this.
        store.end_full_if_space();
        CommandReply::AlarmSet {
            changed: store.full != before,
        }
    }
}

impl Store {
    /// Forgets the write that has found no space, if it would fit now.
    pub(crate) fn end_full_if_space(&mut self) {
        if self
            .full
            .is_some_and(|full| self.state_bytes() <= full.fits_at)
        {
            self.full = None;
        }
    }
}
