//! Evicted values, which are only in [data files](crate::data). An entry that reads one is applied
//! only after the value is loaded. The node fetches corrupt values from other members.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_core::{Entry, Index, Payload};
use raft_kv_state::large_value::LostValue;
use raft_kv_state::{Item, ItemId, Store};
use raft_node_protocol::{Problem, ProblemKind};
use raft_node_replica::Notice;
use raft_node_replica::fetch::Download;

use super::Context;
use super::value_repair::ValueRepair;
use crate::data::{DataConfig, LostValues, take_from_budget};
use crate::{HoldsStore, StoreJob};

/// The approximate limit on the bytes of values that one job loads.
const LOAD_JOB_BYTES_MAX: u64 = 4 << 20;
/// A node discards its state after this many failed searches for a value, if other nodes have
/// already applied the entry that reads it.
const FAILED_VALUE_SEARCHES_MAX: u32 = 3;
/// The pause between two searches for a value that a command reads, in ticks.
const VALUE_SEARCH_RETRY_TICKS: u64 = 50;

#[derive(Debug, Default)]
pub(super) struct EvictedValues {
    /// Whether the state has ever exceeded the memory for values, or a value has been evicted.
    pub(super) may_have_evicted: bool,
    /// The entry whose values were loaded last.
    next_entry: Index,
    is_loading: bool,
    blocked: Option<BlockedEntry>,
    /// The items with corrupt values that no member has supplied. `lost_keys` has their keys.
    lost_items: BTreeMap<ItemId, Item>,
    lost_keys: BTreeSet<Bytes>,
    /// The items whose values were loaded for the next entry.
    loaded_items: BTreeMap<ItemId, Item>,
    repair: Option<ValueRepair>,
}

/// The state while the next entry cannot be applied, because it reads a corrupt value.
#[derive(Debug, Default)]
struct BlockedEntry {
    /// A description of the corruption.
    reason: String,
    /// While the entry waits: when to try it again, in ticks since the start.
    retry_at: Option<u64>,
    /// The number of failed searches in which another node had applied the entry.
    failed_searches: u32,
}

impl EvictedValues {
    /// Forgets the values of a state that a snapshot has replaced.
    pub(super) fn reset(&mut self) {
        self.blocked = None;
        self.loaded_items.clear();
        self.forget_lost_values();
    }

    pub(super) fn forget_lost_values(&mut self) {
        self.lost_items.clear();
        self.lost_keys.clear();
    }

    /// Whether the next entry waits for values.
    pub(super) fn delays_apply(&self) -> bool {
        let retry_at = self.blocked.as_ref().and_then(|blocked| blocked.retry_at);
        self.is_loading || retry_at.is_some()
    }

    /// Returns whether an entry can be applied now. If not, begins to load the values that it
    /// reads.
    pub(super) fn load_values_for_entry(
        &mut self,
        entry: &Entry,
        store: &Store,
        config: DataConfig,
        context: &mut Context<'_, impl HoldsStore>,
    ) -> bool {
        let Payload::Command(command) = &entry.payload else {
            return true;
        };

        self.may_have_evicted |= store.state_bytes() > config.value_memory;
        // Fast path: most stores fit into the memory.
        if !self.may_have_evicted {
            return true;
        }

        let mut items = store.evicted_items_read_by(command);
        let mut bytes_left = LOAD_JOB_BYTES_MAX;
        let fitting = items
            .iter()
            .take_while(|item| take_from_budget(&mut bytes_left, item.value_len() as u64));
        items.truncate(fitting.count() + 1);
        if items.is_empty() {
            return true;
        }

        self.next_entry = entry.id.index;
        self.is_loading = true;
        let by_id = items.iter().map(|item| (item.id(), item.clone()));
        self.loaded_items.extend(by_id);
        StoreJob::LoadValues { items }.start(context);
        false
    }

    /// Evicts the values that were loaded for the applied entry.
    pub(super) fn evict_loaded_values(&mut self) {
        self.blocked = None;
        while let Some((_, item)) = self.loaded_items.pop_first() {
            item.evict_value();
        }
    }

    pub(super) fn on_values_loaded(
        &mut self,
        loaded: Result<(), LostValues>,
        context: &mut Context<'_, impl HoldsStore>,
    ) {
        self.is_loading = false;
        let Err(lost) = loaded else {
            self.blocked = None;
            return;
        };

        let blocked = self.blocked.get_or_insert_default();
        blocked.reason = lost.why;
        blocked.retry_at = Some(u64::MAX);
        self.start_repair(lost.items, context);
    }

    /// Starts to fetch corrupt values from other members. Does nothing while another fetch is
    /// running: the checkpoint or the command that needs the values tries again.
    pub(super) fn start_repair(&mut self, lost: Vec<Item>, context: &Context<'_, impl HoldsStore>) {
        if self.repair.is_none() {
            self.repair = Some(ValueRepair::new(lost, &context.fetch_sources()));
        }
    }

    pub(super) fn repair_download(&mut self) -> Option<&mut Download> {
        self.repair.as_mut().map(|repair| &mut repair.download)
    }

    /// Ends an expired retry delay, and repairs the values that have arrived.
    pub(super) fn poll(&mut self, context: &mut Context<'_, impl HoldsStore>) {
        if let Some(blocked) = &mut self.blocked
            && blocked.retry_at.is_some_and(|at| at <= context.ticks())
        {
            blocked.retry_at = None;
        }

        if let Some(repair) = &mut self.repair {
            repair.repair_arrived_values(context.repair_timeout_ticks());
        }
        let ended = self.repair.take_if(|repair| repair.download.is_complete());
        let Some(repair) = ended else { return };

        if repair.repaired_count > 0 {
            let count = repair.repaired_count;
            context.notify(Notice::PartsRepaired { count });
        }
        self.on_repair_ended(
            repair.not_found,
            repair.download.highest_source_applied_index(),
            context,
        );
    }

    /// Handles the end of a search for corrupt values. `applied_max` is the highest applied index
    /// of the nodes that had no copy of the values in `not_found`.
    fn on_repair_ended(
        &mut self,
        not_found: Vec<Item>,
        applied_max: Index,
        context: &mut Context<'_, impl HoldsStore>,
    ) {
        let found_all = not_found.is_empty();

        // Retry a checkpoint that has failed on these values: it gets further now that they are
        // repaired, or known to be lost.
        let is_newly_lost = |item: &Item| !self.lost_items.contains_key(&item.id());
        if found_all || not_found.iter().any(is_newly_lost) {
            context.retry_snapshot();
        }

        self.lost_items
            .retain(|_, item| item.lost_value().is_some());
        for item in not_found {
            item.set_value_lost(true);
            self.lost_keys.insert(Bytes::copy_from_slice(item.key()));
            self.lost_items.insert(item.id(), item);
        }

        let Some(blocked) = &mut self.blocked else {
            return;
        };
        blocked.retry_at = (!found_all).then_some(context.ticks() + VALUE_SEARCH_RETRY_TICKS);

        // Count the failed search only if another node is past this entry: that node may have
        // overwritten the value, and can send a snapshot instead. Otherwise this node keeps its
        // files, because no other node has better ones.
        if !found_all && applied_max > context.applied() {
            blocked.failed_searches += 1;
            if blocked.failed_searches == FAILED_VALUE_SEARCHES_MAX {
                let reason = blocked.reason.clone();
                StoreJob::AbandonCorruptValues { reason }.start(context);
            }
        }
    }

    /// Whether the next entry waits for a value that no node has supplied.
    #[inline]
    pub(super) fn is_blocked(&self) -> bool {
        self.blocked.is_some() && self.blocking_value().is_some()
    }

    /// The value that the next entry waits for, if no node has supplied it.
    fn blocking_value(&self) -> Option<LostValue> {
        self.blocked.as_ref()?;
        self.loaded_items.values().find_map(Item::lost_value)
    }

    /// Describes a lost value, and says what an operator can do.
    pub(super) fn lost_value_problem(&self, store: &Store) -> Option<Problem> {
        const NO_COPY: &str = "and no node that answers has a copy";
        if let Some(lost) = self.blocking_value() {
            return Some(ProblemKind::EntryNeedsLostValue.with_text(format!(
                "entry {} cannot be applied, because it reads the corrupt value of \"{}\", {NO_COPY}. Start all nodes",
                self.next_entry,
                lost.key.escape_ascii()
            )));
        }

        let old = self.lost_items.values().find_map(Item::lost_value)?;
        let mut keys = self.lost_keys.iter();
        Some(match keys.find_map(|key| store.lost_value(key)) {
            Some(lost) => ProblemKind::ValueLost.with_text(format!(
                "{lost}. As long as a value is corrupt, backups fail, the log grows, and a node that is new or far behind cannot catch up"
            )),
            None => ProblemKind::OldValueLost.with_text(format!(
                "the history has a corrupt value of \"{}\", {NO_COPY}; the corruption is gone a minute after a compaction. Until then, a node that is new or far behind may not catch up",
                old.key.escape_ascii()
            )),
        })
    }

    /// Returns a lost value that `command` may read. No node could apply such a command.
    pub(super) fn lost_value_read_by(&self, command: &Bytes, store: &Store) -> Option<LostValue> {
        // Fast path: most stores have lost nothing.
        if self.lost_items.is_empty() {
            return None;
        }
        store.lost_value_read_by(command, &self.lost_keys)
    }
}
