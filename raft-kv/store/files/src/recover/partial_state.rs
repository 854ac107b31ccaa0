//! A recovered store that may lack keys, and applies log entries as long as their effects are
//! certain.

use bytes::Bytes;
use raft_core::{LogId, Payload};
use raft_kv_state::{Item, RecoveryLosses, Settings, Store, with_sessions};
use raft_log::Files;
use raft_node_disk::recover::{MergedLog, RecoverError, Replay, apply_entry};
use raft_node_machine::Sessions;

/// A store under recovery, with its position in the log and the record of its lost data.
pub(super) struct PartialState {
    pub(super) store: Sessions<Store>,
    pub(super) replay: Replay,
    pub(super) losses: RecoveryLosses,
    /// The items of the snapshot whose large values cannot be read.
    pub(super) unreadable_items: Vec<Item>,
    /// Whether the client sessions were recovered. Without them, a retry would be applied a second
    /// time.
    pub(super) has_sessions: bool,
}

/// How much data a recovered state lacks, for comparing states. The most important field comes
/// first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DataLoss {
    lost_keys: u64,
    has_lost_sessions: bool,
    has_inexact_keys: bool,
}

impl PartialState {
    /// Creates a state with an empty store and no losses.
    pub(super) fn new(replay: Replay) -> Self {
        Self {
            store: with_sessions(Settings::default()),
            replay,
            losses: RecoveryLosses::default(),
            unreadable_items: Vec::new(),
            has_sessions: true,
        }
    }

    /// Returns the id of the last applied entry.
    pub(super) fn last_applied(&self) -> LogId {
        self.replay.last_applied
    }

    pub(super) fn data_loss(&self) -> DataLoss {
        let store = &self.store;
        let is_current = |item: &&Item| store.item(item.key()).map(Item::id) == Some(item.id());
        let unreadable_values = self.unreadable_items.iter().filter(is_current).count() as u64;
        DataLoss {
            lost_keys: self
                .losses
                .lost_keys_max(store)
                .map_or(u64::MAX, |lost| lost + unreadable_values),
            has_lost_sessions: !self.has_sessions,
            has_inexact_keys: !self.losses.is_empty(),
        }
    }

    /// Returns the items that certainly match those of the cluster: the current items, and with
    /// `with_history` also older versions.
    pub(super) fn exact_items(&self, with_history: bool) -> impl Iterator<Item = &Item> {
        let count = if with_history {
            usize::MAX
        } else {
            self.store.key_count()
        };
        // Take the first `count` items: the checkpoint lists current items before those of the
        // history.
        let items = self.store.checkpoint_items().take(count);
        items.filter(|item| self.losses.is_key_metadata_reliable(item.key()))
    }

    /// Applies the next entries, until one depends on lost data. `term_ends` has the last entry to
    /// apply of each term.
    pub(super) fn apply_log(
        &mut self,
        log: &MergedLog<'_, impl Files>,
        term_ends: Vec<LogId>,
    ) -> Result<(), RecoverError> {
        self.replay.apply_entries(log, term_ends, |entry| {
            let Payload::Command(command) = &entry.payload else {
                return apply_entry(&mut self.store, entry).map(|()| true);
            };
            let Some(loaded) = load_evicted_values(&self.store, command) else {
                return Ok(false);
            };
            if !self.has_sessions || !self.losses.admit_for_replay(&self.store, command) {
                return Ok(false);
            }

            let revision = self.store.revision();
            apply_entry(&mut self.store, entry)?;
            self.losses.on_applied(&mut self.store, revision);
            loaded.iter().for_each(Item::evict_value);
            Ok(true)
        })
    }
}

/// Loads the evicted values that a command reads, and returns their items. Returns `None` if a
/// needed value is lost.
fn load_evicted_values(store: &Store, command: &Bytes) -> Option<Vec<Item>> {
    let mut loaded = Vec::new();
    // Fail only if the first evicted value is lost. That one is certainly read, and may decide
    // whether the command reads the others.
    while let evicted = store.evicted_items_read_by(command)
        && let Some(first) = evicted.first()
    {
        first.load_value().ok()?;
        loaded.extend(evicted.into_iter().filter(|item| item.load_value().is_ok()));
    }
    Some(loaded)
}
