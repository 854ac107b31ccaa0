//! Connects the [data files](crate::node::data) of the key-value store to the replica: applying
//! waits for evicted values and for slow checkpoints, and damaged files are replaced.

use raft_core::{Entry, Index, Payload, Raft};

use super::action::Exit;
use super::events::FoundDamage;
use super::{Replica, SnapshotJob};
use crate::node::StateMachine;
use crate::node::data::{Catalog, LostValues, take};
use crate::store::Item;

/// About the most bytes of values that are loaded at a time.
const LOADED_BYTES_MAX: u64 = 4 << 20;
/// While a checkpoint is taken, a node applies at most the size of this many files. Otherwise, new
/// values could fill the memory faster than checkpoints evict them.
const UNSAVED_FILES_MAX: u64 = 2;
/// A node stops after it has asked the others this often for a value that a command reads.
const FAILED_LOADS_MAX: u32 = 3;
/// The interval between two looks at the catalog, in ticks.
const POLL_TICKS: u64 = 10;

#[derive(Debug, Default)]
pub(super) struct Data {
    catalog: Catalog,
    poll_at: u64,
    /// Whether the state has ever exceeded the memory for values.
    may_have_evicted: bool,
    is_loading: bool,
    /// Whether the next entry waits for values that other nodes have to supply.
    waits_for_peers: bool,
    /// How often they have not supplied them.
    failed_loads: u32,
    /// The items whose values were loaded for the next entry.
    loaded: Vec<Item>,
    /// While a snapshot is taken: the size of the entries that were applied since.
    pub(super) unsaved_bytes: Option<u64>,
    /// The snapshot for which retired files were removed last.
    removed_for: Index,
}

impl<S: StateMachine, W, R> Replica<S, W, R> {
    /// Passes the list of the data files. Call it after the start.
    #[doc(hidden)]
    pub fn set_catalog(&mut self, catalog: Catalog) {
        self.data.catalog = catalog;
    }

    /// The list of the data files.
    #[doc(hidden)]
    pub fn catalog(&self) -> &Catalog {
        &self.data.catalog
    }

    /// Whether the next entry cannot be applied until a thread has loaded values, or has finished a
    /// checkpoint.
    #[must_use]
    pub fn apply_waits_for_disk(&self) -> bool {
        let unsaved_max = UNSAVED_FILES_MAX * self.config.data.file_bytes;
        self.data.is_loading
            || self.data.waits_for_peers
            || self.data.may_have_evicted && self.data.unsaved_bytes > Some(unsaved_max)
    }

    /// Returns whether an entry can be applied now. If not, begins to load the values that it
    /// reads.
    pub(super) fn prepare_entry(&mut self, entry: &Entry) -> bool {
        let (Payload::Command(command), Some(store)) = (&entry.payload, self.machine.as_store())
        else {
            return true;
        };
        self.data.may_have_evicted |= store.state_bytes() > self.config.data.value_memory;
        // Fast path: most stores fit into the memory.
        if !self.data.may_have_evicted {
            return true;
        }
        let (mut items, mut left) = (store.evicted_for(command), LOADED_BYTES_MAX);
        let fit = items
            .iter()
            .take_while(|item| take(&mut left, item.value_len() as u64));
        items.truncate(fit.count() + 1);
        if items.is_empty() {
            return true;
        }
        self.data.is_loading = true;
        self.data.loaded.extend_from_slice(&items);
        self.do_snapshot_job(SnapshotJob::LoadValues { items });
        false
    }

    /// Counts an applied entry, and evicts the values that were loaded for it.
    pub(super) fn finish_entry(&mut self, entry: &Entry) {
        if let Some(bytes) = &mut self.data.unsaved_bytes {
            *bytes += entry.len_bytes() as u64;
        }
        self.data
            .loaded
            .drain(..)
            .for_each(|item| item.evict_value());
    }

    pub(super) fn on_values_loaded(&mut self, loaded: Result<(), LostValues>) -> Result<(), Exit> {
        let Err(lost) = loaded else {
            (self.data.is_loading, self.data.failed_loads) = (false, 0);
            return Ok(());
        };
        // The other nodes may have overwritten these keys long ago. After a restart, this node gets
        // a snapshot instead.
        if self.data.failed_loads >= FAILED_LOADS_MAX || self.repair_peers().is_empty() {
            return Err(Exit::ValueLost(lost.why));
        }
        (self.data.is_loading, self.data.waits_for_peers) = (false, true);
        self.fetch_values(lost.items);
        Ok(())
    }

    /// The search for lost values has ended. A command that has waited for it tries again.
    pub(super) fn on_values_fetched(&mut self, has_all: bool) {
        if std::mem::take(&mut self.data.waits_for_peers) && !has_all {
            self.data.failed_loads += 1;
        }
    }

    /// Removes the files that are no longer needed, and requests a checkpoint while one is damaged.
    pub(super) fn poll_data(&mut self) {
        if self.ticks < self.data.poll_at || self.stopped {
            return;
        }
        self.data.poll_at = self.ticks + POLL_TICKS;
        let catalog = &self.data.catalog;
        let (retired_at, damage) = (catalog.oldest_retirement(), catalog.damage());
        if retired_at.is_none() && damage.is_none() {
            self.data.removed_for = Index::ZERO;
            return;
        }
        let Some(recorded) = self.raft().map(Raft::status).map(|status| status.snapshot) else {
            return;
        };
        // After a crash, the node starts from the snapshot that the log refers to.
        if retired_at.is_some_and(|at| at <= recorded.index)
            && self.data.removed_for < recorded.index
        {
            let recorded = recorded.index;
            self.data.removed_for = recorded;
            self.do_snapshot_job(SnapshotJob::RemoveRetired { recorded });
        }
        if let (Some(what), snapshot @ Some(_)) = (damage, self.snapshots.file(recorded)) {
            self.on_damage(FoundDamage { what, snapshot });
        }
    }
}
