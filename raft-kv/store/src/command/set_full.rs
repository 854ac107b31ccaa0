//! Executes `SetFull`, which records that a write did not fit, so that all nodes report a full
//! store.

use raft_kv_api::{CommandReply, SetFull};

use super::{Execute, Origin, Writes};
use crate::Store;

impl Execute for SetFull {
    fn writes(&self, _: &Store) -> Writes<'_> {
        Writes::Maintenance
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        let before = store.full.replace(*self);
        // Keys may have been deleted since the leader proposed this command.
        store.end_full_if_space();
        CommandReply::AlarmSet {
            changed: store.full != before,
        }
    }
}

impl Store {
    /// Clears the full mark if the rejected write would fit now.
    pub(crate) fn end_full_if_space(&mut self) {
        if self
            .full
            .is_some_and(|full| self.state_bytes() <= full.fits_at)
        {
            self.full = None;
        }
    }
}
