//! Executes `Compact`, which discards the history before a revision.

use raft_kv_api::{CommandReply, Compact, CompactReply, Refusal};

use super::{Execute, Origin, Writes};
use crate::Store;

impl Execute for Compact {
    fn writes(&self, _: &Store) -> Writes<'_> {
        Writes::Deletion
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        if self.revision > store.revision {
            return CommandReply::Refused(Refusal::FutureRevision);
        }

        // The reply ignores revisions that a node's own limits have discarded, because those differ
        // between nodes.
        let before = store.history.compacted();
        store.history.compact(self.revision);
        let oldest = store.history.compacted();

        CommandReply::Compacted(CompactReply {
            oldest,
            compacted: oldest > before,
        })
    }
}
