//! Executes `Delete`, which deletes a key or a range of keys.

use raft_kv_api::{CommandReply, Delete, DeleteReply};

use super::transaction::Run;
use super::{Execute, Origin, Writes};
use crate::Store;
use crate::large_value::{Fetch, fetch_or_panic};

impl Execute for Delete {
    fn writes(&self, _: &Store) -> Writes<'_> {
        Writes::Deletion
    }

    fn execute(&self, store: &mut Store, origin: Origin<'_>) -> CommandReply {
        // Execute the deletion like a transaction with one step, so that both have the same limits.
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
