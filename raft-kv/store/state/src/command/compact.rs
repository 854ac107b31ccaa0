//! Executes `Compact`, which discards the history before a revision.

use raft_kv_api::{CommandReply, Compact, CompactReply, Rejection};

use super::{DeclaredWrites, Execute, Origin};
use crate::Store;

impl Execute for Compact {
    fn writes(&self, _: &Store) -> DeclaredWrites<'_> {
        DeclaredWrites::Deletion
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        if self.revision > store.revision {
            return CommandReply::Rejected(Rejection::FutureRevision);
        }

        // The reply ignores revisions that a node's own limits have discarded, because those differ
        // between nodes.
        let before = store.history.compacted_revision();
        store.history.compact(self.revision);
        let oldest = store.history.compacted_revision();

        CommandReply::Compacted(CompactReply {
            oldest,
            compacted: oldest > before,
        })
    }
}
