//! Executes `SetFull`, which records that a write did not fit, so that all nodes report a full
//! store.

use raft_kv_api::{CommandReply, SetFull};

use super::{DeclaredWrites, Execute, Origin};
use crate::Store;

impl Execute for SetFull {
    fn writes(&self, _: &Store) -> DeclaredWrites<'_> {
        DeclaredWrites::Maintenance
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        let before = store.full_mark.replace(*self);
        // Check at once whether the rejected write fits, because keys may have been deleted since
        // the leader proposed this command.
        store.clear_full_mark_if_write_fits();
        CommandReply::AlarmSet {
            changed: store.full_mark != before,
        }
    }
}

impl Store {
    /// Stops reporting the store as full if the write that was rejected for lack of space would fit
    /// now.
    pub(crate) fn clear_full_mark_if_write_fits(&mut self) {
        if self
            .full_mark
            .is_some_and(|full| self.state_bytes() <= full.fits_at_bytes)
        {
            self.full_mark = None;
        }
    }
}
