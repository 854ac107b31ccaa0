//! Discards old revisions.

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

        // What the limits of a node have discarded does not count, because nodes differ in that.
        let before = store.history.compacted();
        store.history.compact(self.revision);
        let oldest = store.history.compacted();

        CommandReply::Compacted(CompactReply {
            oldest,
            compacted: oldest > before,
        })
    }
}
