//! Tracks the finished snapshot files, and which of them the log has marked.
//!
//! The log and all writers of snapshots share the registry, so that none replaces a file that
//! another one needs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::error::SnapshotWriteError;
use super::{FinishedSnapshot, SnapshotId, snapshot_name, temporary_name};

/// The finished snapshot files of an open log.
#[derive(Debug, Default)]
pub(crate) struct SnapshotRegistry {
    state: Mutex<RegistryState>,
}

#[derive(Debug, Default)]
struct RegistryState {
    /// The newest snapshot with a durable mark.
    newest_marked: Option<SnapshotId>,
    /// All finished files, by index and term.
    published: BTreeMap<(u64, u64), PublishedFile>,
    /// The number of temporary file names that were handed out. It makes each name unique.
    temporary_count: u64,
}

#[derive(Debug)]
struct PublishedFile {
    id: SnapshotId,
    /// Whether the snapshot's mark is durable or being written. No other file may then replace it.
    is_pinned: bool,
    /// Whether the file's name is durable. Between the rename and the sync of the directory, it is
    /// not.
    is_durable: bool,
}

fn index_and_term(id: &SnapshotId) -> (u64, u64) {
    (id.index, id.term)
}

impl SnapshotRegistry {
    pub(crate) fn new(marked: Option<SnapshotId>) -> SnapshotRegistry {
        let published = marked.map(|id| PublishedFile {
            id,
            is_pinned: true,
            is_durable: true,
        });
        let state = RegistryState {
            newest_marked: marked,
            published: published
                .into_iter()
                .map(|file| (index_and_term(&file.id), file))
                .collect(),
            temporary_count: 0,
        };
        SnapshotRegistry {
            state: Mutex::new(state),
        }
    }

    fn state(&self) -> MutexGuard<'_, RegistryState> {
        // Nothing panics under the lock.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an unused name for the temporary file of a snapshot.
    pub(super) fn temporary_name(&self, index: u64, term: u64) -> String {
        let mut state = self.state();
        state.temporary_count += 1;
        temporary_name(index, term, state.temporary_count)
    }

    /// Renames a file to its final name, unless a newer snapshot is marked.
    pub(super) fn publish(
        &self,
        id: SnapshotId,
        rename: impl FnOnce() -> Result<(), SnapshotWriteError>,
    ) -> Result<(), SnapshotWriteError> {
        let mut state = self.state();
        let index = id.index;
        // Reject a superseded snapshot: the log would not accept it, so the file would only take
        // space.
        if let Some(newest) = state.newest_marked
            && (index < newest.index || (index == newest.index && id != newest))
        {
            return Err(SnapshotWriteError::Superseded { index, newest });
        }

        let is_pinned = match state.published.get(&index_and_term(&id)) {
            Some(published) if published.is_pinned && published.id != id => {
                let newest = published.id;
                return Err(SnapshotWriteError::Superseded { index, newest });
            }
            // If the old file is marked, the new one has the same content. The mark stays valid.
            Some(published) => published.is_pinned,
            None => false,
        };

        // The name is durable already if an identical file had it durably: a crash that undoes the
        // rename brings back the same content.
        let replaced = state.published.get(&index_and_term(&id));
        let is_durable = replaced.is_some_and(|old| old.id == id && old.is_durable);

        // Rename under the lock, so that the registry always agrees with the directory.
        rename()?;
        state.published.insert(
            index_and_term(&id),
            PublishedFile {
                id,
                is_pinned,
                is_durable,
            },
        );
        Ok(())
    }

    /// Records that the name of a published file is durable.
    pub(super) fn record_durable_name(self: &Arc<Self>, id: SnapshotId) -> FinishedSnapshot {
        if let Some(published) = self.state().published.get_mut(&index_and_term(&id))
            && published.id == id
        {
            published.is_durable = true;
        }
        FinishedSnapshot::new(id, self)
    }

    /// Returns the durable snapshot with this index and term.
    pub(super) fn find(self: &Arc<Self>, index: u64, term: u64) -> Option<FinishedSnapshot> {
        let state = self.state();
        let published = state.published.get(&(index, term))?;
        published
            .is_durable
            .then(|| FinishedSnapshot::new(published.id, self))
    }

    /// Adds a finished file that was found when the log was opened, so that it can be marked.
    pub(crate) fn adopt(self: &Arc<Self>, id: SnapshotId) -> FinishedSnapshot {
        let published = PublishedFile {
            id,
            is_pinned: false,
            is_durable: true,
        };
        self.state()
            .published
            .insert(index_and_term(&id), published);
        FinishedSnapshot::new(id, self)
    }

    /// Pins a snapshot file while its mark is being written, so that no other file replaces it.
    /// Returns `false` if it was already replaced or removed.
    pub(crate) fn pin(&self, id: &SnapshotId) -> bool {
        match self.state().published.get_mut(&index_and_term(id)) {
            Some(published) if published.id == *id => {
                published.is_pinned = true;
                true
            }
            _ => false,
        }
    }

    /// Undoes [`SnapshotRegistry::pin`], because the mark was not written.
    pub(crate) fn unpin(&self, id: &SnapshotId) {
        let mut state = self.state();
        let newest = state.newest_marked;
        if let Some(published) = state.published.get_mut(&index_and_term(id)) {
            // Keep the file pinned if an earlier batch has made it the log's current snapshot.
            published.is_pinned = newest == Some(published.id);
        }
    }

    /// Removes a file with `remove`, unless it is marked or was replaced by another one.
    pub(super) fn discard(
        &self,
        id: SnapshotId,
        remove: impl FnOnce() -> Result<(), SnapshotWriteError>,
    ) -> Result<(), SnapshotWriteError> {
        let mut state = self.state();
        let unmarked = |published: &PublishedFile| published.id == id && !published.is_pinned;
        if !state
            .published
            .get(&index_and_term(&id))
            .is_some_and(unmarked)
        {
            return Ok(());
        }

        state.published.remove(&index_and_term(&id));
        // Remove the file under the lock, so that the registry always agrees with the directory.
        remove()
    }

    /// Records that the mark of `id` is durable. Returns the names of the files that it replaces.
    pub(crate) fn record_durable_mark(&self, id: SnapshotId) -> Vec<String> {
        let mut state = self.state();
        state.newest_marked = Some(id);

        // Newer files stay, because their marks may follow.
        let (replaced, kept): (BTreeMap<_, _>, _) = std::mem::take(&mut state.published)
            .into_iter()
            .partition(|&((index, term), _)| {
                index <= id.index && (index, term) != index_and_term(&id)
            });
        state.published = kept;
        replaced
            .into_keys()
            .map(|(index, term)| snapshot_name(index, term))
            .collect()
    }
}
