//! Connects the [data files](crate::node::data) of the key-value store to the replica: applying
//! waits for evicted values and for slow checkpoints, and damaged files are replaced.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_core::{Entry, Index, Payload, Raft};

use super::{Replica, WorkerJob};
use crate::node::ReplicaState;
use crate::node::data::{Catalog, LostValues, take};
use crate::store::large_value::LostValue;
use crate::store::{Item, ItemId};

/// About the most bytes of values that are loaded at a time.
const LOADED_BYTES_MAX: u64 = 4 << 20;
/// While a checkpoint is taken, a node applies at most the size of this many files. Otherwise, new
/// values could fill the memory faster than checkpoints evict them.
const UNSAVED_FILES_MAX: u64 = 2;
/// A node gives up its state after this many searches for a value that others no longer need.
const OVERTAKEN_MAX: u32 = 3;
/// The pause between two searches for a value that a command reads, in ticks.
const RETRY_TICKS: u64 = 50;
/// The interval between two looks at the catalog, in ticks.
const POLL_TICKS: u64 = 10;
/// The pause between two checkpoints that are taken only to remove garbage, in ticks.
const COLLECT_TICKS: u64 = 1000;

#[derive(Debug, Default)]
pub(super) struct Data {
    catalog: Catalog,
    poll_at: u64,
    collect_at: u64,
    /// Whether the state has ever exceeded the memory for values, or a value has been evicted.
    may_have_evicted: bool,
    is_loading: bool,
    blocked: Option<Blocked>,
    /// The damaged values that searches have not found, and their keys.
    lost: BTreeMap<ItemId, Item>,
    lost_keys: BTreeSet<Bytes>,
    /// The items whose values were loaded for the next entry.
    loaded: BTreeMap<ItemId, Item>,
    /// While a snapshot is taken: the size of the entries that were applied since.
    pub(super) unsaved_bytes: Option<u64>,
    /// The snapshot for which retired files were removed last.
    removed_for: Index,
}

/// The next entry reads a value that is damaged here.
#[derive(Debug, Default)]
struct Blocked {
    /// The damage, in words.
    why: String,
    /// While the entry waits: when to try it again, in ticks since the start.
    retry_at: Option<u64>,
    /// The number of failed searches in which another node had applied the entry.
    overtaken: u32,
}

impl Data {
    pub(super) fn on_snapshot_ended(&mut self) {
        self.unsaved_bytes = None;
        // A checkpoint that replaces a damaged file may end at the same entry as the last one.
        self.removed_for = Index::ZERO;
    }

    /// Forgets the values of a state that a snapshot has replaced.
    pub(super) fn forget_values(&mut self) {
        self.blocked = None;
        self.loaded.clear();
        self.lost.clear();
        self.lost_keys.clear();
    }
}

impl<S: ReplicaState, W, R> Replica<S, W, R> {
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
        self.data.is_loading
            || (self.data.blocked.as_ref())
                .is_some_and(|blocked| blocked.retry_at > Some(self.ticks))
            || self.apply_waits_for_checkpoint()
    }

    /// Whether so much was applied during a checkpoint that the next entry waits for its end.
    pub(crate) fn apply_waits_for_checkpoint(&self) -> bool {
        let unsaved_max = UNSAVED_FILES_MAX * self.config.data.file_bytes;
        // A checkpoint may wait for the history for minutes, after many keys were deleted.
        self.snapshots.waiting.is_none()
            && self.data.may_have_evicted
            && self.data.unsaved_bytes > Some(unsaved_max)
    }

    /// Call it before entries are applied. Values can be evicted although the state fits into the
    /// memory, because the newest history needs some of it.
    pub(super) fn prepare_entries(&mut self) {
        let data = &mut self.data;
        data.may_have_evicted = data.may_have_evicted || data.catalog.may_have_evicted();
    }

    /// Returns whether an entry can be applied now. If not, begins to load the values that it
    /// reads.
    pub(super) fn prepare_entry(&mut self, entry: &Entry) -> bool {
        let (Payload::Command(command), Some(store)) = (&entry.payload, self.machine.store_mut())
        else {
            return true;
        };
        self.data.may_have_evicted |= store.state_bytes() > self.config.data.value_memory;
        // Fast path: most stores fit into the memory.
        if !self.data.may_have_evicted {
            return true;
        }
        let mut items = store.evicted_for(command);
        let mut left = LOADED_BYTES_MAX;
        let fit = items
            .iter()
            .take_while(|item| take(&mut left, item.value_len() as u64));
        items.truncate(fit.count() + 1);
        if items.is_empty() {
            return true;
        }
        self.data.is_loading = true;
        let by_id = items.iter().map(|item| (item.id(), item.clone()));
        self.data.loaded.extend(by_id);
        self.start_job(WorkerJob::LoadValues { items });
        false
    }

    /// Counts an applied entry, and evicts the values that were loaded for it.
    pub(super) fn finish_entry(&mut self, entry: &Entry) {
        self.data.blocked = None;
        if let Some(bytes) = &mut self.data.unsaved_bytes {
            *bytes += entry.len_bytes() as u64;
        }
        while let Some((_, item)) = self.data.loaded.pop_first() {
            item.evict_value();
        }
    }

    pub(super) fn on_values_loaded(&mut self, loaded: Result<(), LostValues>) {
        self.data.is_loading = false;
        let Err(lost) = loaded else {
            self.data.blocked = None;
            return;
        };
        let blocked = self.data.blocked.get_or_insert_default();
        blocked.why = lost.why;
        blocked.retry_at = Some(u64::MAX);
        self.fetch_values(lost.items);
    }

    /// The search for damaged values has ended. `applied_max` is the highest applied index of the
    /// nodes that had no copy of those that were `not_found`.
    pub(super) fn on_values_fetched(&mut self, not_found: Vec<Item>, applied_max: Index) {
        let has_all = not_found.is_empty();

        // A checkpoint that has failed because of these values gets further now.
        let is_news = |item: &Item| !self.data.lost.contains_key(&item.id());
        if (has_all || not_found.iter().any(is_news))
            && let Some(core) = self.raft_mut()
        {
            core.retry_snapshot();
        }

        self.data.lost.retain(|_, item| item.lost_value().is_some());
        for item in not_found {
            item.set_value_lost(true);
            self.data
                .lost_keys
                .insert(Bytes::copy_from_slice(item.key()));
            self.data.lost.insert(item.id(), item);
        }
        let Some(blocked) = &mut self.data.blocked else {
            return;
        };
        blocked.retry_at = (!has_all).then_some(self.ticks + RETRY_TICKS);
        // A node that is past this entry may have overwritten the value, and can send a snapshot
        // instead. Otherwise this node keeps its files, because they are as good as any.
        if !has_all && applied_max > self.applied {
            blocked.overtaken += 1;
            if blocked.overtaken == OVERTAKEN_MAX {
                let why = blocked.why.clone();
                self.start_job(WorkerJob::GiveUpValues { why });
            }
        }
    }

    /// The lost value that the next entry waits for.
    fn blocking_value(&self) -> Option<LostValue> {
        self.data.blocked.as_ref()?;
        self.data.loaded.values().find_map(Item::lost_value)
    }

    /// Whether the next entry waits for a value that no node has supplied.
    pub(super) fn is_blocked(&self) -> bool {
        self.blocking_value().is_some()
    }

    /// Whether some values may be lost.
    pub(super) fn has_lost_values(&self) -> bool {
        !self.data.lost.is_empty()
    }

    /// Describes a lost value, and says what an operator can do.
    pub fn lost_value_problem(&mut self) -> Option<String> {
        const NO_COPY: &str = "and no node that answers has a copy";
        if let Some(lost) = self.blocking_value() {
            return Some(format!(
                "entry {} cannot be applied, because it reads the damaged value of \"{}\", {NO_COPY}. Start all nodes. If that does not help, stop them and give all their data directories to `raft-kv recover`",
                self.applied.next(),
                lost.key.escape_ascii()
            ));
        }
        let old = self.data.lost.values().find_map(Item::lost_value)?;
        let store = self.machine.store_mut()?;
        let mut keys = self.data.lost_keys.iter();
        Some(match keys.find_map(|key| store.lost_value(key)) {
            Some(lost) => format!(
                "{lost}. Then run `raft-cli status` again: as long as it shows a damaged value, backups fail, the log grows, and a node that is new or far behind cannot catch up"
            ),
            None => format!(
                "the history has a damaged value of \"{}\", {NO_COPY}; run `raft-cli compact` with the current revision, which `raft-cli --json get KEY` shows. The damage is gone a minute later. Until then, a node that is new or far behind may not catch up",
                old.key.escape_ascii()
            ),
        })
    }

    /// A lost value that a command may read. Then no node could apply it.
    pub(super) fn lost_value_of(&mut self, command: &Bytes) -> Option<LostValue> {
        let store = self.machine.store_mut()?;
        store.lost_value_for(command, &self.data.lost_keys)
    }

    /// Requests a checkpoint if the files have much garbage. The next regular one may be far away:
    /// deletions take little space in the log, and received snapshots take none.
    fn collect_garbage(&mut self) {
        if self.data.unsaved_bytes.is_some() || self.ticks < self.data.collect_at {
            return;
        }
        let catalog = &self.data.catalog;
        let config = self.config.data;
        let store = self.machine.store_mut();
        if !store.is_some_and(|store| catalog.has_excess_garbage(store, config)) {
            return;
        }

        self.data.collect_at = self.ticks + COLLECT_TICKS;
        let applied = self.applied;
        let Some(core) = self.raft_mut() else { return };
        let newest = core.status().snapshot;
        if newest.index == applied && applied > Index::ZERO {
            // A follower may need the next snapshot of the leader before it can apply any entry. So
            // it takes the same one again.
            core.snapshot_damaged(newest);
        } else {
            core.request_snapshot();
        }
    }

    /// Removes the items of incomplete transfers when the node has caught up without them.
    fn remove_staged(&mut self) {
        let Some(staged) = self.data.catalog.staged_revision() else {
            return;
        };
        let is_needed =
            self.snapshots.receiving.is_some() || self.raft().and_then(Raft::claim).is_some();

        let store = self.machine.store_mut();
        if !is_needed && store.is_some_and(|store| store.revision() >= staged) {
            self.start_job(WorkerJob::RemoveStaged);
        }
    }

    /// Removes the files that are no longer needed, and requests a checkpoint while one is damaged.
    pub(super) fn poll_data(&mut self) {
        if self.ticks < self.data.poll_at || self.stopped {
            return;
        }
        self.data.poll_at = self.ticks + POLL_TICKS;
        self.collect_garbage();
        self.remove_staged();
        self.poll_defragmentation();
        self.poll_retirement();
        let catalog = &self.data.catalog;
        let retired_at = catalog.oldest_retirement();
        let damage = catalog.damage();
        // A checkpoint has replaced the file, so the value is no longer needed.
        if damage.is_none() {
            self.data.lost.clear();
            self.data.lost_keys.clear();
        }
        if retired_at.is_none() && damage.is_none() {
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
            self.start_job(WorkerJob::RemoveRetired { recorded });
        }
        self.replace_data_files(recorded);
    }
}
