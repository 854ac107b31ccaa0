//! Reads the intact parts of a corrupt snapshot. The caller guarantees that all bytes that it
//! passes are intact.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft_core::Index;
use raft_kv_api::{KeyRange, LeaseId};

use super::field_io::FieldReader;
use super::{StoreSnapshotError, history, read_sections_before_keys};
use crate::access::AccessRules;
use crate::history::History;
use crate::item::{Item, ItemId};
use crate::leases::Lease;
use crate::recovery_lost_keys::RecoveryLosses;
use crate::{ItemIds, Settings, Store};

/// The time to live of a lease that replaces a lost one, in milliseconds. Without a lease, the key
/// of a lock would stay forever.
const SUBSTITUTE_LEASE_TTL_MS: u64 = 60_000;

/// Intact bytes of a snapshot that begin with a key.
#[derive(Clone, Copy, Debug)]
pub struct IntactKeyRun<'a> {
    /// The number of keys from the run's first key to the snapshot's last key, inclusive.
    pub keys_left: u64,
    /// The intact bytes. They may end in the middle of a key-value.
    pub bytes: &'a [u8],
}

impl Store {
    /// Reads the intact parts of a corrupt snapshot that contains its keys, and whose last entry is
    /// `at`. `start` has the intact bytes from the start of the store on, and `runs` those after
    /// each corrupt region.
    ///
    /// # Errors
    /// A newer release has written the snapshot.
    pub fn salvage(
        at: Index,
        mut start: &[u8],
        runs: &[IntactKeyRun<'_>],
    ) -> Result<(Self, RecoveryLosses), StoreSnapshotError> {
        let mut from = FieldReader::new(&mut start);
        let mut keys = KeySalvage::new(at, &mut from)?;

        if let Some(count) = keys.declared_key_count {
            keys.read_intact_key_run(&mut from, count);
        }
        for &IntactKeyRun {
            keys_left,
            mut bytes,
        } in runs
        {
            keys.read_intact_key_run(&mut FieldReader::new(&mut bytes), keys_left);
        }
        Ok(keys.finish())
    }

    /// Like [`salvage`](Self::salvage), but for a checkpoint. `items` are the items of its list
    /// that could be read.
    ///
    /// # Errors
    /// The part of the checkpoint before its history is not intact. Only that part tells current
    /// items from old items.
    pub fn salvage_checkpoint(
        at: Index,
        mut start: &[u8],
        mut items: Vec<Item>,
    ) -> Result<(Self, RecoveryLosses), StoreSnapshotError> {
        let mut from = FieldReader::new(&mut start);
        let (mut store, counts) = read_sections_before_keys(&mut from)?;

        let past_ids = ItemIds::decode(from.length_prefixed()?)
            .map_err(|_| from.malformed("the ids do not ascend"))?;
        let past: BTreeSet<ItemId> = past_ids.iter().collect();
        items.retain(|item| !past.contains(&item.id()));
        for item in items {
            store.insert_salvaged(item);
        }

        let unnamed = counts.total.saturating_sub(store.key_count() as u64);
        let mut losses = RecoveryLosses::new(at, Some(unnamed));
        losses.count_lost_keys_of_leases(&store, &counts.by_lease);
        losses.add_lost_range(&KeyRange::Prefix(Bytes::new()));
        for (key, revision) in history::current_keys(&mut from, &store, true) {
            losses.add_placeholder(&mut store, key, revision);
        }

        store.discard_history();
        Ok((store, losses))
    }

    /// Sets a key to an item, without a new revision.
    pub(crate) fn insert_salvaged(&mut self, item: Item) {
        let lease = item.metadata().lease;
        if lease != 0 && self.leases.get(lease).is_none() {
            let substitute = Lease::new(lease, Index(1), SUBSTITUTE_LEASE_TTL_MS, Bytes::new());
            self.leases.add(substitute);
        }
        self.put(item.key(), |_| item.clone());
    }

    pub(crate) fn discard_history(&mut self) {
        self.history = History::beginning_at(self.revision);
    }
}

/// Collects the intact keys of a snapshot in order, and records the lost key ranges between the
/// runs.
struct KeySalvage {
    store: Store,
    losses: RecoveryLosses,
    /// The number of keys that the snapshot declares. `None` if the part before the keys is lost.
    declared_key_count: Option<u64>,
    /// The number of keys that each lease should have.
    key_counts_by_lease: Vec<(LeaseId, u64)>,
    /// The number of keys in the snapshot after the last key that was read.
    keys_left: Option<u64>,
    /// The lowest key that can follow the last key that was read.
    next_key: Bytes,
}

impl KeySalvage {
    fn new(at: Index, from: &mut FieldReader<'_>) -> Result<Self, StoreSnapshotError> {
        let (store, declared_key_count, key_counts_by_lease) = match read_sections_before_keys(from)
        {
            Ok((store, counts)) => (store, Some(counts.total), counts.by_lease),
            Err(StoreSnapshotError::Truncated { .. }) => {
                let mut store = Store::new(Settings::default());
                // Authentication may have been enabled, so allow only `admin` to access the data.
                store.rules = AccessRules::allowing_only_admin().into();
                (store, None, Vec::new())
            }
            Err(error) => return Err(error),
        };

        Ok(Self {
            store,
            losses: RecoveryLosses::new(at, declared_key_count),
            declared_key_count,
            key_counts_by_lease,
            keys_left: declared_key_count,
            next_key: Bytes::new(),
        })
    }

    /// Reads a run of intact keys, and the history if it follows.
    fn read_intact_key_run(&mut self, from: &mut FieldReader<'_>, keys_left: u64) {
        for left in (1..=keys_left).rev() {
            let Ok(item) = from.item() else { return };

            let next_key = [item.key(), &[0]].concat().into();
            let first = std::mem::replace(&mut self.next_key, next_key);
            if self.keys_left != Some(left) {
                let end = Bytes::copy_from_slice(item.key());
                self.losses
                    .add_lost_range(&KeyRange::Range(first, Some(end)));
            }
            self.keys_left = Some(left - 1);

            self.store.revision = self.store.revision.max(item.id().revision);
            self.store.insert_salvaged(item);
            self.losses.decrement_unnamed_key_count();
        }

        if self.declared_key_count.is_some() {
            for (key, revision) in history::current_keys(from, &self.store, false) {
                self.losses.add_placeholder(&mut self.store, key, revision);
            }
        }
    }

    fn finish(mut self) -> (Store, RecoveryLosses) {
        if self.keys_left != Some(0) {
            self.losses
                .add_lost_range(&KeyRange::Range(self.next_key, None));
        }

        self.losses
            .count_lost_keys_of_leases(&self.store, &self.key_counts_by_lease);
        self.store.discard_history();
        (self.store, self.losses)
    }
}
