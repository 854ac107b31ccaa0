//! Defragmentation frees the disk space of everything that is compacted, at once. Without it, a
//! node keeps some garbage in its snapshot and data files, because removing all of it costs more.

use raft_core::{Index, Raft};

use super::Replica;
use crate::Storage;
use crate::data::Garbage;

/// The progress of a defragmentation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Defragmentation {
    /// None is in progress. The last one, if there was one, has freed the space.
    #[default]
    Done,
    /// It waits for a snapshot that includes this entry.
    Wanted(Index),
    /// The snapshot at this entry has begun. The files that it replaces are still there.
    Begun(Index),
    /// The snapshot could not be written.
    Failed,
}

impl Defragmentation {
    /// The snapshot at this entry begins. Returns what it has to do with garbage.
    pub(super) fn on_snapshot_begun(&mut self, at: Index) -> Garbage {
        match *self {
            Self::Wanted(from) if at >= from => {
                *self = Self::Begun(at);
                Garbage::Remove
            }
            _ => Garbage::Limit,
        }
    }

    pub(super) fn on_snapshot_failed(&mut self, at: Index) {
        if *self == Self::Begun(at) {
            *self = Self::Failed;
        }
    }
}

impl<S: Storage, W, R> Replica<S, W, R> {
    /// Frees the space of everything that is compacted at the entry `from`. One that is in progress
    /// starts again.
    ///
    /// A snapshot needs an entry after the last one, so the caller has to cause a new entry.
    pub fn defragment(&mut self, from: Index) {
        let from = match self.defragmentation {
            Defragmentation::Wanted(earlier) => from.max(earlier),
            _ => from,
        };
        self.defragmentation = Defragmentation::Wanted(from);
    }

    /// The progress of the last [defragmentation](Self::defragment).
    pub fn defragmentation(&self) -> Defragmentation {
        self.defragmentation
    }

    pub(super) fn poll_defragmentation(&mut self) {
        match self.defragmentation() {
            // Repeated, because the core takes a snapshot in progress for the answer.
            Defragmentation::Wanted(from) if self.applied >= from => {
                if let Some(core) = self.raft_mut() {
                    core.request_snapshot();
                }
            }
            Defragmentation::Begun(at) if self.has_freed_space(at) => {
                self.defragmentation = Defragmentation::Done;
            }
            _ => {}
        }
    }

    /// Whether the files are gone that the snapshot at this entry, or a compaction, has replaced.
    fn has_freed_space(&mut self, at: Index) -> bool {
        let status = self.raft().map(Raft::status);
        let is_recorded = status.is_some_and(|status| status.snapshot.index >= at);
        let retired_at = self.catalog().oldest_retirement();
        let store = self.machine.store_mut();

        is_recorded
            && retired_at.is_none_or(|retired_at| retired_at > at)
            && store.is_none_or(|store| self.history.has_freed_compacted(store.history()))
    }
}
