//! Builds the newest state that the snapshots and the log allow.
//!
//! The rebuild begins with the newest snapshot. If that snapshot has lost anything, the state of
//! the previous snapshot is built in the same way, and the log is applied up to the newer snapshot.
//! That state replaces the newer snapshot, or fills its holes.

use raft_core::LogId;
use raft_log::Files;
use raft_log::salvage::SnapshotCopy;
use raft_node_disk::recover::{Directories, MergedLog, Replay};

use super::item_finder::ItemFinder;
use super::partial_state::{DataLoss, PartialState};
use super::snapshot::{LoadedState, SalvagedSnapshot};
use super::{OlderState, RecoverError, Unused};

/// Builds the newest possible state of the store from all snapshots and logs.
pub(super) struct StateBuilder<'a, F: Files> {
    directories: &'a Directories<F>,
    log: &'a MergedLog<'a, F>,
    item_finder: &'a ItemFinder<'a, F>,
    /// The snapshots that were needed, and could not be used.
    pub(super) unused_snapshots: Vec<Unused>,
    /// The newest complete state from which the log does not reach the next snapshot.
    pub(super) older_state: Option<OlderState>,
}

impl<'a, F: Files> StateBuilder<'a, F> {
    pub(super) fn new(
        directories: &'a Directories<F>,
        log: &'a MergedLog<'a, F>,
        item_finder: &'a ItemFinder<'a, F>,
    ) -> Self {
        Self {
            directories,
            log,
            item_finder,
            unused_snapshots: Vec::new(),
            older_state: None,
        }
    }

    pub(super) fn newest_state(&mut self) -> Result<PartialState, RecoverError> {
        let mut state = self.state_at_last_snapshot(&self.directories.snapshot_ids())?;
        let term_ends = self.log.trusted_term_ends_after(state.last_applied());
        state.apply_log(self.log, term_ends)?;
        Ok(state)
    }

    /// Builds the most complete state at the last of `snapshots`, or an earlier state if that is
    /// impossible.
    fn state_at_last_snapshot(
        &mut self,
        snapshots: &[LogId],
    ) -> Result<PartialState, RecoverError> {
        let Some((&last, older)) = snapshots.split_last() else {
            return Ok(PartialState::new(Replay::default()));
        };
        if let Ok(state) = self.load_snapshot(last, None)?
            && state.data_loss() == DataLoss::default()
        {
            return Ok(state);
        }

        let mut earlier = self.state_at_last_snapshot(older)?;
        // Apply only committed entries, because overwritten entries can create other items with the
        // same ids.
        let term_ends = self
            .log
            .committed_term_ends_after(earlier.last_applied(), last.index);
        earlier.apply_log(self.log, term_ends)?;

        let log_reaches_snapshot = earlier.last_applied() == last;
        if earlier.data_loss() == DataLoss::default() {
            if log_reaches_snapshot {
                return Ok(earlier);
            }
            self.older_state = self.describe_older_state(&earlier);
        }

        match self.load_snapshot(last, Some(&earlier))? {
            Ok(state) if log_reaches_snapshot && earlier.data_loss() < state.data_loss() => {
                Ok(earlier)
            }
            Ok(mut state) => {
                state
                    .replay
                    .corrected_bits
                    .extend(earlier.replay.corrected_bits);
                Ok(state)
            }
            Err(reason) => {
                let files = self.directories.snapshot_files(last);
                self.unused_snapshots.extend(files.map(|path| Unused {
                    path,
                    why: reason.into(),
                }));
                Ok(earlier)
            }
        }
    }

    /// Describes a complete older state for the report. Returns `None` if the state has no keys.
    fn describe_older_state(&self, state: &PartialState) -> Option<OlderState> {
        let keys = state.store.key_count() as u64;
        if keys == 0 {
            return None;
        }

        let snapshots = self.directories.snapshot_ids().into_iter();
        let later = snapshots.filter(|last| *last > state.last_applied());
        let files = later.flat_map(|last| self.directories.snapshot_files(last));
        Some(OlderState {
            last: state.last_applied(),
            keys,
            later_snapshots: files.collect(),
        })
    }

    /// Loads the snapshot at `last`. If nodes have written different files for it, returns the most
    /// complete state.
    fn load_snapshot(
        &self,
        last: LogId,
        earlier: Option<&PartialState>,
    ) -> Result<LoadedState, RecoverError> {
        let copies = self.directories.snapshot_copies(last);

        let mut best: LoadedState = Err("it is too short");
        for combined in SnapshotCopy::combine(&copies) {
            let loaded = SalvagedSnapshot::new(last, combined).load(self.item_finder, earlier)?;
            best = match (best, loaded) {
                (_, Ok(state)) if state.data_loss() == DataLoss::default() => return Ok(Ok(state)),
                (Ok(best), Ok(state)) if best.data_loss() <= state.data_loss() => Ok(best),
                (Ok(best), Err(_)) => Ok(best),
                (_, loaded) => loaded,
            };
        }
        Ok(best)
    }
}
