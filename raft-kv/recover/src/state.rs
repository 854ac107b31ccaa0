//! A state that may lack keys, and applies entries as far as their effects are certain.

use bytes::Bytes;
use raft_core::{Entry, LogId, Payload, Snapshot};
use raft_kv_store::{Item, Losses, LostKeys};
use raft_log::{Files, FlippedBit};
use raft_node_machine::wire::{self, SnapshotHead};
use raft_node_machine::{Sessions, StateMachine};

use super::RecoverError;
use super::directories::Directories;
use super::machine::Recoverable;

pub(super) struct State<M> {
    pub(super) machine: Sessions<M>,
    /// The last applied entry.
    pub(super) last: LogId,
    /// The last entry of the snapshot that it began with.
    pub(super) snapshot: Option<LogId>,
    /// The cluster and the newest membership. None if that is lost, or nothing is applied.
    pub(super) head: Option<SnapshotHead>,
    pub(super) losses: Losses,
    /// The items of the snapshot whose large values cannot be read.
    pub(super) unreadable: Vec<Item>,
    /// Without the sessions, a retry would be applied a second time.
    pub(super) has_sessions: bool,
    /// Whether the next entry depends on something that is lost.
    pub(super) is_blocked: bool,
    pub(super) corrected: Vec<FlippedBit>,
}

/// How much a state lacks. The most important field comes first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lack {
    keys: u64,
    sessions: bool,
    numbers_of_keys: bool,
}

impl<M: Recoverable> State<M> {
    /// A state without losses. `last` is the last entry of its snapshot.
    pub(super) fn new(machine: Sessions<M>, last: LogId, head: Option<SnapshotHead>) -> Self {
        Self {
            machine,
            last,
            snapshot: Some(last).filter(|last| *last != LogId::ZERO),
            head,
            losses: Losses::default(),
            unreadable: Vec::new(),
            has_sessions: true,
            is_blocked: false,
            corrected: Vec::new(),
        }
    }

    pub(super) fn lack(&self) -> Lack {
        let Some(store) = self.machine.store() else {
            return Lack::default();
        };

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
        let items = self.machine.store().into_iter().flat_map(move |store| {
            let count = if with_history {
                usize::MAX
            } else {
                store.key_count()
            };
            // The items of the keys come first.
            store.checkpoint_items().take(count)
        });
        items.filter(|item| self.losses.is_exact(item.key()))
    }

    /// Applies the next entry, or becomes blocked.
    pub(super) fn apply(&mut self, entry: &Entry) -> Result<(), RecoverError> {
        match &entry.payload {
            Payload::Command(command) => {
                let Some(loaded) = self.prepare(command) else {
                    self.is_blocked = true;
                    return Ok(());
                };
                let applied = self.machine.apply(entry.id, command);
                applied.map_err(|error| RecoverError::content("the log".into(), error))?;
                loaded.iter().for_each(Item::evict_value);
            }
            // The sessions count every entry, and accept no gap.
            Payload::Noop => self.machine.skip(entry.id),
            Payload::Membership(membership) => {
                self.machine.skip(entry.id);
                let snapshot = Snapshot {
                    last: entry.id,
                    membership: membership.clone(),
                    membership_at: entry.id,
                };
                if let Some(head) = &mut self.head {
                    head.snapshot = snapshot;
                } else {
                    self.head = Some(first_head(snapshot));
                }
            }
        }

        self.last = entry.id;
        Ok(())
    }

    /// Loads the evicted values that a command reads, and returns their items. None if its effect
    /// depends on something that is lost.
    fn prepare(&mut self, command: &Bytes) -> Option<Vec<Item>> {
        let mut loaded = Vec::new();
        let Some(store) = self.machine.store() else {
            return Some(loaded);
        };

        // Only the first one is certainly read. Its value may decide about the others.
        while let evicted = store.evicted_for(command)
            && let Some(first) = evicted.first()
        {
            first.load_value().ok()?;
            loaded.extend(evicted.into_iter().filter(|item| item.load_value().is_ok()));
        }
        (self.has_sessions && self.losses.admit(store, command)).then_some(loaded)
    }

    /// Removes what cannot be written to a backup.
    pub(super) fn remove_lost_keys(&mut self) -> LostKeys {
        let losses = std::mem::take(&mut self.losses);
        let store = self.machine.store_mut();
        store.map(|store| losses.finish(store)).unwrap_or_default()
    }

    /// The head for a backup of this state. None if nothing is applied, or no membership is known.
    pub(super) fn backup_head(
        &self,
        directories: &Directories<impl Files>,
    ) -> Option<SnapshotHead> {
        // A restored cluster has its own members, so any membership serves.
        let substitute = || {
            let (_, membership) = directories.membership()?;
            Some(first_head(Snapshot {
                last: self.last,
                membership: membership.clone(),
                membership_at: self.last,
            }))
        };

        let mut head = self.head.clone().or_else(substitute)?;
        head.cluster = directories.cluster.unwrap_or(head.cluster);
        head.snapshot.last = self.last;
        (self.last != LogId::ZERO).then_some(head)
    }
}

/// The head of a cluster that has begun with this membership.
fn first_head(snapshot: Snapshot) -> SnapshotHead {
    SnapshotHead {
        cluster: wire::cluster_id(&snapshot.membership),
        initial_membership: snapshot.membership.clone(),
        snapshot,
    }
}
