//! Defragmentation frees the disk space of all compacted data at once. Without it, a node keeps
//! some garbage in the files of its backend, because removing all garbage costs more.

use raft_core::Index;

use super::LocalNode;
use crate::GarbagePolicy;

/// The progress of a defragmentation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Defragmentation {
    /// No defragmentation is in progress. The last one, if there was one, has freed the space.
    #[default]
    Done,
    /// The defragmentation waits for a snapshot that includes the entry at this index.
    Requested(Index),
    /// The snapshot at this index has begun. The files that it replaces still exist.
    InProgress(Index),
    /// The snapshot for the defragmentation could not be written.
    Failed,
}

impl Defragmentation {
    /// Records that the snapshot at index `at` begins. Returns how much garbage it must remove.
    pub(crate) fn on_snapshot_begun(&mut self, at: Index) -> GarbagePolicy {
        match *self {
            Self::Requested(from) if at >= from => {
                *self = Self::InProgress(at);
                GarbagePolicy::RemoveAll
            }
            _ => GarbagePolicy::RemoveSome,
        }
    }

    pub(crate) fn on_snapshot_failed(&mut self, at: Index) {
        if *self == Self::InProgress(at) {
            *self = Self::Failed;
        }
    }

    /// Requests a new defragmentation, which covers all data that is compacted as of index `from`.
    pub(crate) fn request(&mut self, from: Index) {
        let from = match *self {
            Self::Requested(earlier) => from.max(earlier),
            _ => from,
        };
        *self = Self::Requested(from);
    }

    /// Requests the snapshot, or notices that the defragmentation is done. `has_freed_space`
    /// returns whether the files that the snapshot at an index has replaced are deleted.
    pub(crate) fn poll(
        &mut self,
        has_freed_space: impl FnOnce(Index) -> bool,
        local: &mut LocalNode,
    ) {
        match *self {
            // Repeat the request, because the core counts a snapshot in progress as satisfying it.
            Self::Requested(from) if local.applied >= from => {
                if let Some(core) = local.raft_mut() {
                    core.request_snapshot();
                }
            }
            Self::InProgress(at) => {
                let is_recorded = local
                    .status()
                    .is_some_and(|status| status.snapshot.index >= at);
                if is_recorded && has_freed_space(at) {
                    *self = Self::Done;
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_snapshot_that_covers_the_requested_index_removes_all_garbage() {
        let mut defragmentation = Defragmentation::default();
        defragmentation.request(Index(9));
        defragmentation.request(Index(5));

        assert_eq!(
            defragmentation.on_snapshot_begun(Index(8)),
            GarbagePolicy::RemoveSome
        );
        assert_eq!(
            defragmentation.on_snapshot_begun(Index(9)),
            GarbagePolicy::RemoveAll
        );

        defragmentation.on_snapshot_failed(Index(8));
        assert_eq!(defragmentation, Defragmentation::InProgress(Index(9)));
        defragmentation.on_snapshot_failed(Index(9));
        assert_eq!(defragmentation, Defragmentation::Failed);
    }
}
