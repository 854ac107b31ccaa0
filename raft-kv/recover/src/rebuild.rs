//! Builds the newest state that the snapshots and the log allow.
//!
//! The rebuild begins with the newest snapshot. If that snapshot has lost anything, the state of
//! the previous snapshot is built in the same way, and the log is applied up to the newer snapshot.
//! That state replaces the newer snapshot, or fills its holes.

use raft_core::LogId;
use raft_log::Files;
use raft_log::salvage::SnapshotCopy;
use raft_node_recover::{Directories, Log, Replay};

use super::items::Items;
use super::snapshot::{Loaded, Snapshot};
use super::state::{Lack, State};
use super::{OlderState, RecoverError, Unused};

/// Builds the newest possible state of the store from all snapshots and logs.
pub(super) struct Rebuild<'a, F: Files> {
    directories: &'a Directories<F>,
    log: &'a Log<'a, F>,
    items: &'a Items<'a, F>,
    /// The snapshots that were needed, and could not be used.
    pub(super) unused: Vec<Unused>,
    /// The newest complete state from which the log does not reach the next snapshot.
    pub(super) older: Option<OlderState>,
}

impl<'a, F: Files> Rebuild<'a, F> {
    pub(super) fn new(
        directories: &'a Directories<F>,
        log: &'a Log<'a, F>,
        items: &'a Items<'a, F>,
    ) -> Self {
        Self {
            directories,
            log,
            items,
            unused: Vec::new(),
            older: None,
        }
    }

    pub(super) fn newest_state(&mut self) -> Result<State, RecoverError> {
        let mut state = self.state_at_last(&self.directories.snapshots())?;
        let ends = self.log.trusted_after(state.last());
        state.apply(self.log, ends)?;
        Ok(state)
    }

    /// Builds the most complete state at the last of `snapshots`, or an earlier state if that is
    /// impossible.
    fn state_at_last(&mut self, snapshots: &[LogId]) -> Result<State, RecoverError> {
        let Some((&last, older)) = snapshots.split_last() else {
            return Ok(State::new(Replay::default()));
        };
        if let Ok(state) = self.load(last, None)?
            && state.lack() == Lack::default()
        {
            return Ok(state);
        }

        let mut earlier = self.state_at_last(older)?;
        // Apply only committed entries, because a replaced branch has other items with the same
        // ids.
        let ends = self.log.committed_after(earlier.last(), last.index);
        earlier.apply(self.log, ends)?;

        let is_bridged = earlier.last() == last;
        if earlier.lack() == Lack::default() {
            if is_bridged {
                return Ok(earlier);
            }
            self.older = self.describe_older(&earlier);
        }

        match self.load(last, Some(&earlier))? {
            Ok(state) if is_bridged && earlier.lack() < state.lack() => Ok(earlier),
            Ok(mut state) => {
                state.replay.corrected.extend(earlier.replay.corrected);
                Ok(state)
            }
            Err(why) => {
                let files = self.directories.snapshot_files(last);
                self.unused.extend(files.map(|path| Unused {
                    path,
                    why: why.into(),
                }));
                Ok(earlier)
            }
        }
    }

    /// Describes a complete older state for the report. Returns `None` if the state has no keys.
    fn describe_older(&self, state: &State) -> Option<OlderState> {
        let keys = state.store.key_count() as u64;
        if keys == 0 {
            return None;
        }

        let snapshots = self.directories.snapshots().into_iter();
        let later = snapshots.filter(|last| *last > state.last());
        let files = later.flat_map(|last| self.directories.snapshot_files(last));
        Some(OlderState {
            last: state.last(),
            keys,
            later_snapshots: files.collect(),
        })
    }

    /// Loads the snapshot at `last`. If nodes have written different files for it, returns the most
    /// complete state.
    fn load(&self, last: LogId, earlier: Option<&State>) -> Result<Loaded, RecoverError> {
        let copies = self.directories.snapshot_copies(last);

        let mut best: Loaded = Err("it is too short");
        for combined in SnapshotCopy::combine(&copies) {
            let loaded = Snapshot::new(last, combined).load(self.items, earlier)?;
            best = match (best, loaded) {
                (_, Ok(state)) if state.lack() == Lack::default() => return Ok(Ok(state)),
                (Ok(best), Ok(state)) if best.lack() <= state.lack() => Ok(best),
                (Ok(best), Err(_)) => Ok(best),
                (_, loaded) => loaded,
            };
        }
        Ok(best)
    }
}
