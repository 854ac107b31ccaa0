//! Defragmentation frees the disk space of everything that is compacted, at once. Without it, a
//! node keeps some garbage in the files of its backend, because removing all of it costs more.

use raft_core::Index;

use super::LocalNode;
use crate::Garbage;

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
    pub(crate) fn on_snapshot_begun(&mut self, at: Index) -> Garbage {
        match *self {
            Self::Wanted(from) if at >= from => {
                *self = Self::Begun(at);
                Garbage::Remove
            }
            _ => Garbage::Limit,
        }
    }

    pub(crate) fn on_snapshot_failed(&mut self, at: Index) {
        if *self == Self::Begun(at) {
            *self = Self::Failed;
        }
    }

    /// Begins again, with everything that is compacted at the entry `from`.
    pub(crate) fn request(&mut self, from: Index) {
        let from = match *self {
            Self::Wanted(earlier) => from.max(earlier),
            _ => from,
        };
        *self = Self::Wanted(from);
    }

    /// `has_freed_space` says whether the files are gone that the snapshot at an entry has
    /// replaced.
    pub(crate) fn poll(
        &mut self,
        has_freed_space: impl FnOnce(Index) -> bool,
        local: &mut LocalNode,
    ) {
        match *self {
            // Repeated, because the core takes a snapshot in progress for the answer.
            Self::Wanted(from) if local.applied >= from => {
                if let Some(core) = local.raft_mut() {
                    core.request_snapshot();
                }
            }
            Self::Begun(at) => {
                let is_recorded = local.status().is_some_and(|it| it.snapshot.index >= at);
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
    fn only_a_snapshot_that_includes_the_last_request_removes_all_garbage() {
        let mut defragmentation = Defragmentation::default();
        defragmentation.request(Index(9));
        defragmentation.request(Index(5));

        assert_eq!(defragmentation.on_snapshot_begun(Index(8)), Garbage::Limit);
        assert_eq!(defragmentation.on_snapshot_begun(Index(9)), Garbage::Remove);

        defragmentation.on_snapshot_failed(Index(8));
        assert_eq!(defragmentation, Defragmentation::Begun(Index(9)));
        defragmentation.on_snapshot_failed(Index(9));
        assert_eq!(defragmentation, Defragmentation::Failed);
    }
}
