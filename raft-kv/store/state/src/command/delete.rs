//! Executes `Delete`, which deletes a key or a range of keys.

use raft_kv_api::{CommandReply, Delete, DeleteReply};

use super::transaction::TransactionExecution;
use super::{DeclaredWrites, Execute, Origin};
use crate::Store;
use crate::large_value::{FetchValue, read_evicted_or_panic};

impl Execute for Delete {
    fn writes(&self, _: &Store) -> DeclaredWrites<'_> {
        DeclaredWrites::Deletion
    }

    fn execute(&self, store: &mut Store, origin: Origin<'_>) -> CommandReply {
        // Execute the deletion like a transaction with one step, so that both have the same limits.
        let fetch = &mut read_evicted_or_panic;
        let mut execution = TransactionExecution::new(store, origin.user, fetch);
        let (count, previous) = match execution.delete(store, self) {
            Ok(deleted) => deleted,
            Err(rejection) => return CommandReply::Rejected(rejection),
        };

        execution.commit(store);
        CommandReply::Deleted(DeleteReply {
            count,
            revision: store.revision,
            previous,
        })
    }

    fn fetch_values(&self, store: &Store, fetch: FetchValue<'_>) {
        if self.want_previous {
            let _ = TransactionExecution::new(store, &[], fetch).delete(store, self);
        }
    }
}
