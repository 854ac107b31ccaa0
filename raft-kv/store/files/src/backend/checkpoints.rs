//! Requests checkpoints that remove garbage or replace corrupt [data files](crate::data), and
//! removes the files that are no longer needed.

use std::collections::BTreeSet;
use std::path::PathBuf;

use raft_core::{Index, LogId};
use raft_kv_state::Store;

use super::Context;
use crate::data::{Catalog, DataConfig};
use crate::{HoldsStore, StoreJob};

/// The pause between two checkpoints that are taken only to remove garbage, in ticks.
const GARBAGE_COLLECTION_INTERVAL_TICKS: u64 = 1000;
/// The backoff after a checkpoint that has not replaced a corrupt data file, in election timeouts.
const REPAIR_BACKOFF_ELECTION_TIMEOUTS: u64 = 30;

/// Decides when the data files need an extra checkpoint. All times are in ticks since the start.
#[derive(Debug, Default)]
pub(super) struct CheckpointScheduler {
    pub(super) catalog: Catalog,
    collect_garbage_at: u64,
    /// The index of the recorded snapshot for which retired data files were last removed.
    retired_removed_for: Index,
    /// The data files that were known to be corrupt when the last snapshot began.
    attempted_repairs: BTreeSet<PathBuf>,
    /// When to request another checkpoint for the files in `attempted_repairs`.
    retry_repair_at: u64,
}

impl CheckpointScheduler {
    /// Records which corrupt data files the snapshot that is starting will try to replace.
    pub(super) fn on_snapshot_begun(&mut self, context: &Context<'_, impl HoldsStore>) {
        let corrupt_files = self.catalog.corrupt_files();
        self.attempted_repairs = corrupt_files.into_iter().map(|(path, _)| path).collect();
        self.retry_repair_at =
            context.ticks() + context.election_timeouts_to_ticks(REPAIR_BACKOFF_ELECTION_TIMEOUTS);
    }

    pub(super) fn on_snapshot_ended(&mut self) {
        // Let the removal of retired files run again, because a checkpoint that replaces a corrupt
        // file may end at the same entry as the last one.
        self.retired_removed_for = Index::ZERO;
    }

    /// Requests a checkpoint if the files have much garbage. The next regular one may be far away:
    /// deletions take little space in the log, and received snapshots take none.
    pub(super) fn collect_garbage(
        &mut self,
        store: &Store,
        config: DataConfig,
        context: &mut Context<'_, impl HoldsStore>,
    ) {
        if context.ticks() < self.collect_garbage_at
            || !self.catalog.has_excess_garbage(store, config)
        {
            return;
        }
        self.collect_garbage_at = context.ticks() + GARBAGE_COLLECTION_INTERVAL_TICKS;

        let Some(newest) = context.recorded_snapshot() else {
            return;
        };
        let applied = context.applied();
        if newest.index == applied && applied > Index::ZERO {
            // Retake the newest snapshot instead of waiting for a new entry: a follower may need
            // the leader's next snapshot before it can apply any entry.
            context.replace_corrupt_snapshot(newest);
        } else {
            context.request_snapshot();
        }
    }

    /// Removes the items of incomplete transfers when the node has caught up without them.
    pub(super) fn remove_staged_files(
        &self,
        store: &Store,
        context: &mut Context<'_, impl HoldsStore>,
    ) {
        let Some(staged) = self.catalog.staged_revision() else {
            return;
        };

        let is_needed = context.incoming_snapshot().is_some() || context.has_claim();
        if !is_needed && store.revision() >= staged {
            StoreJob::RemoveStaged.start(context);
        }
    }

    /// Removes the data files that only snapshots before `recorded` need. Runs once for each
    /// snapshot that the log records.
    pub(super) fn remove_retired_files(
        &mut self,
        recorded: Index,
        context: &mut Context<'_, impl HoldsStore>,
    ) {
        if self.retired_removed_for < recorded {
            self.retired_removed_for = recorded;
            StoreJob::RemoveRetired { recorded }.start(context);
        }
    }

    /// Requests a checkpoint that replaces the corrupt data files. `recorded` is the snapshot in
    /// the log.
    ///
    /// The node acts on new corruption at once. Known corruption is retried only after a backoff.
    pub(super) fn replace_corrupt_files(
        &self,
        recorded: LogId,
        context: &mut Context<'_, impl HoldsStore>,
    ) {
        let corrupt_files = self.catalog.corrupt_files();
        let is_new = |(path, _): &(PathBuf, String)| !self.attempted_repairs.contains(path);
        let is_due = context.ticks() >= self.retry_repair_at;
        if corrupt_files.is_empty() || !(is_due || corrupt_files.iter().any(is_new)) {
            return;
        }

        if recorded == LogId::ZERO {
            context.request_snapshot();
        } else {
            // Unlike `request_snapshot`, retaking the recorded snapshot needs no new entry.
            context.replace_corrupt_snapshot(recorded);
        }
    }
}
