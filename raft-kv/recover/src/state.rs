//! A state that may lack keys, and applies entries as far as their effects are certain.

use bytes::Bytes;
use raft_core::{LogId, Payload};
use raft_kv_store::{Item, Losses, Settings, Store, with_sessions};
use raft_log::Files;
use raft_node_machine::Sessions;
use raft_node_recover::{Log, RecoverError, Replay, apply_entry};

pub(super) struct State {
    pub(super) store: Sessions<Store>,
    pub(super) replay: Replay,
    pub(super) losses: Losses,
    /// The items of the snapshot whose large values cannot be read.
    pub(super) unreadable: Vec<Item>,
    /// Without the sessions, a retry would be applied a second time.
    pub(super) has_sessions: bool,
}

/// How much a state lacks. The most important field comes first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lack {
    keys: u64,
    sessions: bool,
    numbers_of_keys: bool,
}

impl State {
    /// An empty store without losses.
    pub(super) fn new(replay: Replay) -> Self {
        Self {
            store: with_sessions(Settings::default()),
            replay,
            losses: Losses::default(),
            unreadable: Vec::new(),
            has_sessions: true,
        }
    }

    /// The last applied entry.
    pub(super) fn last(&self) -> LogId {
        self.replay.last
    }

    pub(super) fn lack(&self) -> Lack {
        let store = &self.store;
        let is_current = |item: &&Item| store.item(item.key()).map(Item::id) == Some(item.id());
        let values = self.unreadable.iter().filter(is_current).count() as u64;
        Lack {
            keys: self.losses.count(store).map_or(u64::MAX, |it| it + values),
            sessions: !self.has_sessions,
            numbers_of_keys: !self.losses.is_empty(),
        }
    }

    /// The items that are certainly those of the cluster: of the keys, or of the history too.
    pub(super) fn exact_items(&self, with_history: bool) -> impl Iterator<Item = &Item> {
        let count = if with_history {
            usize::MAX
        } else {
            self.store.key_count()
        };
        // The items of the keys come first.
        let items = self.store.checkpoint_items().take(count);
        items.filter(|item| self.losses.is_exact(item.key()))
    }

    /// Applies the next entries, until one depends on something that is lost. `ends` has the last
    /// one of each term.
    pub(super) fn apply(
        &mut self,
        log: &Log<'_, impl Files>,
        ends: Vec<LogId>,
    ) -> Result<(), RecoverError> {
        self.replay.run(log, ends, |entry| {
            let Payload::Command(command) = &entry.payload else {
                return apply_entry(&mut self.store, entry).map(|()| true);
            };
            let Some(loaded) = load_values(&self.store, command) else {
                return Ok(false);
            };
            if !self.has_sessions || !self.losses.admit(&self.store, command) {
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

/// Loads the evicted values that a command reads, and returns their items. None if one is lost.
fn load_values(store: &Store, command: &Bytes) -> Option<Vec<Item>> {
    let mut loaded = Vec::new();
    // Only the first one is certainly read. Its value may decide about the others.
    while let evicted = store.evicted_for(command)
        && let Some(first) = evicted.first()
    {
        first.load_value().ok()?;
        loaded.extend(evicted.into_iter().filter(|item| item.load_value().is_ok()));
    }
    Some(loaded)
}
