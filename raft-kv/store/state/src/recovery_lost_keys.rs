//! Tracks the keys that a store lost to a corrupt snapshot, and decides which commands recovery can
//! still replay.
//!
//! A lost key is *named* if the history in the snapshot has its name and its revision. The store
//! then has a placeholder for it, so that a put or a deletion has its true effect. Of the other
//! lost keys, only their number is known, and the ranges in which they are. So an absent key in
//! these ranges may really exist.
//!
//! A command is applied only if it changes the same readable keys at the same revision, whatever is
//! lost. The snapshot has the number of keys of each lease, so it is known which leases have lost
//! keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use bytes::Bytes;
use raft_core::Index;
use raft_kv_api::{
    Condition, Delete, Field, KeyRange, LEASE_KEYS_MAX, LeaseId, Operation, Put, RangeSet,
    Revision, Step, Transaction, deleted_max,
};

use crate::access::required_permissions::{self, Requirement};
use crate::command::{self, KeyWrite, ValueWrite};
use crate::item::{Item, Metadata};
use crate::{Settings, Store, decode_operation, wire};

/// The keys that a store lost to a corrupt snapshot, tracked while recovery replays the log. The
/// default has no losses.
#[derive(Clone, Debug)]
pub struct RecoveryLosses {
    /// The last log index of the corrupt snapshot. 0 if no snapshot was corrupt.
    snapshot_index: Index,
    /// The lost keys whose names are known, with the revisions of their placeholders.
    named: BTreeMap<Bytes, Revision>,
    /// Lost keys whose placeholders were removed, because the end of a lease may have deleted them.
    maybe_ended: BTreeSet<Bytes>,
    /// The number of lost keys whose names are unknown. `None` if the snapshot's part before the
    /// keys is lost.
    unnamed_count: Option<u64>,
    /// The key ranges that contain the unnamed lost keys.
    lost_ranges: RangeSet,
    /// Keys that the store has had during the replay. If such a key is absent now, it was really
    /// deleted, even within a lost range.
    seen_keys: BTreeSet<Bytes>,
    /// Keys that were lost, or may have been. Their versions and create revisions may be wrong.
    doubtful_keys: BTreeSet<Bytes>,
    /// The leases that had lost keys in the snapshot, and how many.
    lost_keys_by_lease: BTreeMap<LeaseId, u64>,
    /// An upper bound on the lost keys that replayed puts and deletions have changed, and so
    /// detached from a lease.
    changed_lost_keys_max: u64,
    /// The leases with lost keys that the admitted command may end.
    ending_leases: Vec<LeaseId>,
}

/// The keys that a recovered store lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LostKeys {
    /// The lost keys whose names are known, in ascending order.
    pub named: Vec<Bytes>,
    /// Lost keys whose names are known, but which the end of a lease or a later command may have
    /// deleted.
    pub maybe_ended: Vec<Bytes>,
    /// An upper bound on the lost keys whose names are unknown. Later commands may have overwritten
    /// or deleted some of them.
    pub unnamed: u64,
    /// The key ranges that contain the unnamed lost keys.
    pub ranges: Vec<KeyRange>,
    /// The keys that were put again after they may have been lost. They have the right values, but
    /// their versions and create revisions may be wrong.
    pub renumbered: Vec<Bytes>,
    /// Whether users, leases and the number of keys are lost. Authentication is then enabled, and
    /// `unnamed` is meaningless.
    pub lacks_users: bool,
}

impl LostKeys {
    /// Whether the recovered store has all keys and users.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.named.is_empty()
            && self.maybe_ended.is_empty()
            && self.unnamed == 0
            && !self.lacks_users
    }
}

/// The keys that the command in a log entry may set, each with its value. Leaves out the keys whose
/// values the command does not contain.
#[must_use]
pub fn key_values_in_command(command: &Bytes) -> Vec<(Bytes, Bytes)> {
    let Some(operation) = decode_operation(command) else {
        return Vec::new();
    };

    // Use an empty store, because the values that a command contains do not depend on the state.
    static EMPTY: LazyLock<Store> = LazyLock::new(|| Store::new(Settings::default()));
    let writes = command::writes(&operation, &EMPTY);
    let key_values = writes.keys().filter_map(|write| match write.value {
        ValueWrite::New { literal, .. } => Some((Bytes::clone(&write.key), literal?.clone())),
        ValueWrite::Unchanged => None,
    });
    key_values.collect()
}

/// Whether the command in a log entry has a condition on changes that the store no longer has.
fn needs_older_history(store: &Store, command: &Bytes) -> bool {
    match decode_operation(command) {
        Some(Operation::Transaction(transaction)) => {
            depends_on_history_up_to(&transaction, store.history.first_replicated())
        }
        _ => false,
    }
}

/// Whether a condition of a transaction depends on the changes of a revision, or of an older one.
fn depends_on_history_up_to(transaction: &Transaction, revision: Revision) -> bool {
    let compares =
        |condition: &Condition| matches!(condition.field, Field::LastChange(at) if at <= revision);
    let nests = |step: &Step| {
        matches!(
            step,
            Step::Transaction(inner) if depends_on_history_up_to(inner, revision)
        )
    };
    transaction.conditions.iter().any(compares) || transaction.steps().any(nests)
}

/// Whether a lost key still has its placeholder: an empty item with this revision that stands in
/// for it.
fn is_placeholder(store: &Store, key: &[u8], revision: Revision) -> bool {
    let item = store.keys.item(key);
    item.is_some_and(|item| item.id().revision == revision)
}

/// The leases that an operation revokes or expires, unless it is rejected.
fn leases_ended_by(store: &Store, operation: &Operation) -> Vec<LeaseId> {
    match operation {
        Operation::Revoke(revoke) => vec![revoke.lease],
        Operation::Expire(expire) => {
            let mut leases = expire.leases.clone();
            leases.retain(|&lease| {
                store
                    .leases
                    .was_granted_at_or_before(lease, expire.granted_until_index)
            });
            leases
        }
        Operation::Put(..)
        | Operation::Delete(..)
        | Operation::Transaction(_)
        | Operation::Grant(_)
        | Operation::Compact(_)
        | Operation::SetClusterVersion(_)
        | Operation::SetAccess(_)
        | Operation::LeaseCheckpoint(_)
        | Operation::SetAlarm(_)
        | Operation::SetFull(_) => Vec::new(),
    }
}

impl Default for RecoveryLosses {
    fn default() -> Self {
        Self::new(Index::ZERO, Some(0))
    }
}

impl RecoveryLosses {
    pub(crate) fn new(snapshot_index: Index, unnamed_count: Option<u64>) -> Self {
        Self {
            snapshot_index,
            named: BTreeMap::new(),
            maybe_ended: BTreeSet::new(),
            unnamed_count,
            lost_ranges: RangeSet::default(),
            seen_keys: BTreeSet::new(),
            doubtful_keys: BTreeSet::new(),
            lost_keys_by_lease: BTreeMap::new(),
            changed_lost_keys_max: 0,
            ending_leases: Vec::new(),
        }
    }

    pub(crate) fn add_lost_range(&mut self, keys: &KeyRange) {
        self.lost_ranges.add(keys);
    }

    /// Records how many keys each lease has lost, by comparing its keys in the store with the
    /// `expected` number.
    pub(crate) fn count_lost_keys_of_leases(&mut self, store: &Store, expected: &[(LeaseId, u64)]) {
        for &(lease, count) in expected {
            let present_count = store.lease_key_count(lease) as u64;
            if present_count < count {
                self.lost_keys_by_lease.insert(lease, count - present_count);
            }
        }
    }

    /// Inserts the recovered item of a lost key into the store.
    fn insert_recovered(&mut self, store: &mut Store, item: Item) {
        if let Some(lost) = self.lost_keys_by_lease.get_mut(&item.metadata().lease) {
            *lost = lost.saturating_sub(1);
        }
        store.insert_salvaged(item);
    }

    /// Decrements the number of lost keys whose names are unknown.
    pub(crate) fn decrement_unnamed_key_count(&mut self) {
        self.unnamed_count = self.unnamed_count.map(|count| count.saturating_sub(1));
    }

    /// Adds a placeholder for a key of the snapshot, unless the store has the key.
    pub(crate) fn add_placeholder(&mut self, store: &mut Store, key: Bytes, revision: Revision) {
        if store.keys.item(&key).is_some() {
            return;
        }

        let metadata = Metadata::from_array([revision, revision, 1, 0], 0);
        store.insert_salvaged(Item::new(&key, &[], &[], metadata));
        self.decrement_unnamed_key_count();
        self.doubtful_keys.insert(key.clone());
        self.named.insert(key, revision);
    }

    /// The mod revisions of the lost keys whose names are known.
    #[must_use]
    pub fn revisions_of_named_lost_keys(&self) -> BTreeSet<Revision> {
        self.named.values().copied().collect()
    }

    /// Restores a named lost key from `item`, if its key and revision match. The item must come
    /// from the same cluster. Call this before replaying any command.
    pub fn restore_named_lost_key(&mut self, store: &mut Store, item: Item) {
        if self.named.get(item.key()) == Some(&item.id().revision) {
            self.named.remove(item.key());
            self.doubtful_keys.remove(item.key());
            self.insert_recovered(store, item);
        }
    }

    /// Like [`restore_named_lost_key`](Self::restore_named_lost_key), but also restores an unnamed key. The
    /// item must have been current when the snapshot was taken.
    pub fn restore_current_item(&mut self, store: &mut Store, item: Item) {
        if store.keys.item(item.key()).is_some() {
            return self.restore_named_lost_key(store, item);
        }

        store.revision = store.revision.max(item.id().revision);
        self.insert_recovered(store, item);
        self.decrement_unnamed_key_count();
    }

    /// Whether a key's version and create revision are certainly correct, because the key was never
    /// lost.
    #[must_use]
    pub fn is_key_metadata_reliable(&self, key: &[u8]) -> bool {
        !self.doubtful_keys.contains(key)
    }

    /// Whether the store has all keys, with their correct metadata.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.unnamed_count == Some(0) && self.doubtful_keys.is_empty()
    }

    /// An upper bound on the number of keys that the store lacks. `None` if no bound is known.
    #[must_use]
    pub fn lost_keys_max(&self, store: &Store) -> Option<u64> {
        let named = self
            .placeholders(store)
            .chain(self.keys_maybe_deleted_with_lease(store));
        Some(self.unnamed_count? + named.count() as u64)
    }

    /// The lost keys that still have a placeholder, because no command has overwritten or deleted
    /// them.
    fn placeholders<'a>(&'a self, store: &'a Store) -> impl Iterator<Item = &'a Bytes> {
        self.named
            .iter()
            .filter(|(key, revision)| is_placeholder(store, key, **revision))
            .map(|(key, _)| key)
    }

    /// The lost keys that the end of a lease may have deleted, and that no command has put again.
    fn keys_maybe_deleted_with_lease<'a>(
        &'a self,
        store: &'a Store,
    ) -> impl Iterator<Item = &'a Bytes> {
        self.maybe_ended
            .iter()
            .filter(|key| !self.is_existence_known(store, key))
    }

    /// An upper bound on the number of lost keys that have no placeholder.
    fn lost_without_placeholder_max(&self) -> u64 {
        self.unnamed_count.unwrap_or(0) + self.maybe_ended.len() as u64
    }

    /// Whether the existence or absence of a key is certain, even within a lost range.
    fn is_existence_known(&self, store: &Store, key: &Bytes) -> bool {
        store.keys.item(key).is_some() || self.seen_keys.contains(key)
    }

    /// Decides whether the command in a log entry can be replayed with its original effect, despite
    /// the lost keys. If so, the caller must apply it, and then call
    /// [`on_applied`](Self::on_applied).
    pub fn admit_for_replay(&mut self, store: &Store, command: &Bytes) -> bool {
        if self.is_empty() {
            // No key is lost, but a corrupt snapshot has lost its history. So reject only commands
            // whose conditions need that history.
            return self.snapshot_index == Index::ZERO || !needs_older_history(store, command);
        }
        // Permissions and leases affect every command, so none can be replayed if they are lost.
        if self.unnamed_count.is_none() {
            return false;
        }
        let Some(operation) = decode_operation(command) else {
            return true;
        };
        let user = wire::split_command(command).map_or(&[][..], |(sender, _)| sender.user);
        let writes = command::writes(&operation, store);
        let can_bind = |write| self.can_replay_lease_binding(store, write, !user.is_empty());
        if !self.is_unaffected_by_losses(store, &operation, user) || !writes.keys().all(can_bind) {
            return false;
        }

        for write in writes.keys() {
            if self.may_contain_lost_key(store, &KeyRange::Key(Bytes::clone(&write.key))) {
                self.doubtful_keys
                    .insert(Bytes::copy_from_slice(&write.key));
            }
        }
        // The callback only records the written keys, so it never fails.
        let _ = required_permissions::of_operation(&operation, &mut |requirement| {
            if let Requirement::Write(keys) = requirement {
                self.record_write(store, &keys.to_range());
            }
            Ok(())
        });
        for lease in leases_ended_by(store, &operation) {
            self.record_lease_end(store, lease);
        }
        true
    }

    fn record_write(&mut self, store: &Store, keys: &KeyRange) {
        let placeholders = self
            .named
            .range::<Bytes, _>(keys.start()..)
            .take_while(|(key, _)| keys.contains(key))
            .filter(|(key, revision)| is_placeholder(store, key, **revision));
        let hidden = match keys {
            _ if !self.may_contain_lost_key(store, keys) => 0,
            KeyRange::Key(_) => 1,
            KeyRange::Prefix(_) | KeyRange::Range(..) => self.lost_without_placeholder_max(),
        };
        self.changed_lost_keys_max += placeholders.count() as u64 + hidden;

        let present = store.keys.range(keys);
        self.seen_keys
            .extend(present.map(|item| Bytes::copy_from_slice(item.key())));
    }

    fn record_lease_end(&mut self, store: &Store, lease: LeaseId) {
        if !self.has_all_keys_of_lease(store, lease) {
            self.ending_leases.push(lease);
        }

        let present = store.leases.keys(lease).iter_from(&[]);
        self.seen_keys.extend(present.map(Bytes::copy_from_slice));
    }

    /// Adds the effect that the admitted command had on lost keys. `before` is the revision before
    /// the command.
    pub fn on_applied(&mut self, store: &mut Store, before: Revision) {
        // The leases still exist if the command was rejected, or was a retry.
        let mut ended = std::mem::take(&mut self.ending_leases);
        ended.retain(|&lease| store.leases.get(lease).is_none());
        if ended.is_empty() {
            return;
        }

        for lease in ended {
            self.lost_keys_by_lease.remove(&lease);
        }
        self.remove_placeholders(store);

        // If the command has deleted only lost keys, it has created no revision here, but did in
        // the cluster.
        if store.revision == before {
            store.revision += 1;
            store.discard_history();
        }
    }

    /// Removes all placeholders after the end of a lease with lost keys, which may have deleted any
    /// of the named keys.
    fn remove_placeholders(&mut self, store: &mut Store) {
        for (key, revision) in std::mem::take(&mut self.named) {
            if is_placeholder(store, &key, revision) {
                store.delete(&KeyRange::Key(key.clone()), &mut Vec::new());
                self.seen_keys.remove(&key);
                self.maybe_ended.insert(key);
            }
        }
    }

    /// Whether the effect of an operation on the readable keys and on the revision is the same,
    /// whatever the lost keys contain.
    fn is_unaffected_by_losses(&self, store: &Store, operation: &Operation, user: &[u8]) -> bool {
        let can_decide = |conditions: &[Condition]| self.can_evaluate_conditions(store, conditions);
        match operation {
            Operation::Put(put, conditions) => {
                can_decide(conditions) && self.can_replay_put(store, put)
            }
            Operation::Delete(delete, conditions) => {
                can_decide(conditions) && self.can_replay_delete(store, delete)
            }
            Operation::Transaction(transaction) => {
                transaction.is_read_only() || self.can_replay_transaction(store, transaction)
            }
            // The user needs the permission to delete each key of the lease, including the lost
            // keys.
            Operation::Revoke(revoke)
                if store.rules.is_auth_enabled() && !store.rules.is_admin(user) =>
            {
                self.has_all_keys_of_lease(store, revoke.lease)
            }
            Operation::Revoke(_) | Operation::Expire(_) => {
                self.can_replay_lease_ends(store, &leases_ended_by(store, operation))
            }
            Operation::Grant(_)
            | Operation::Compact(_)
            | Operation::SetClusterVersion(_)
            | Operation::SetAccess(_)
            | Operation::LeaseCheckpoint(_)
            | Operation::SetAlarm(_)
            | Operation::SetFull(_) => true,
        }
    }

    /// Whether a range may contain a lost key that has no placeholder.
    fn may_contain_lost_key(&self, store: &Store, keys: &KeyRange) -> bool {
        if matches!(keys, KeyRange::Key(key) if self.is_existence_known(store, key)) {
            return false;
        }

        let next = self.maybe_ended.range::<Bytes, _>(keys.start()..).next();
        next.is_some_and(|key| keys.contains(key))
            || self.unnamed_count != Some(0) && self.lost_ranges.overlaps(keys)
    }

    /// Whether the store has all keys of a range, with their true values and metadata.
    fn can_replay_read(&self, store: &Store, keys: &KeyRange) -> bool {
        let next = self.doubtful_keys.range::<Bytes, _>(keys.start()..).next();
        !self.may_contain_lost_key(store, keys) && next.is_none_or(|key| !keys.contains(key))
    }

    fn can_evaluate_conditions(&self, store: &Store, conditions: &[Condition]) -> bool {
        conditions.iter().all(|condition| match condition.field {
            // A condition on the mod revision needs only the key's name, because even placeholders
            // have the correct one.
            Field::ModRevision(_) => !self.may_contain_lost_key(store, &condition.keys),
            // A condition on the last change cannot be replayed, because the history may lack the
            // changes of lost keys.
            Field::LastChange(_) => false,
            _ => self.can_replay_read(store, &condition.keys),
        })
    }

    fn can_replay_put(&self, store: &Store, put: &Put) -> bool {
        // A previous value counts as a read, because the size of the cached replies decides which
        // sessions end.
        let reads = put.keep_value || put.keep_lease || put.want_previous;
        !reads || self.can_replay_read(store, &KeyRange::Key(put.key.clone()))
    }

    /// Whether binding a key to a lease has a certain outcome. The keys of a lease decide whether
    /// it is full, and which users may adopt it if it has no owner.
    fn can_replay_lease_binding(
        &self,
        store: &Store,
        write: &KeyWrite<'_>,
        has_user: bool,
    ) -> bool {
        let Some(lease) = store.leases.get(write.lease).filter(|_| !write.keeps_lease) else {
            return true;
        };

        let known = store.lease_key_count(write.lease) + self.named.len();
        let may_be_full =
            known as u64 + self.lost_without_placeholder_max() >= LEASE_KEYS_MAX as u64;
        let needs_permissions = has_user && lease.owner.is_empty();
        !(may_be_full || needs_permissions) || self.has_all_keys_of_lease(store, write.lease)
    }

    fn can_replay_delete(&self, store: &Store, delete: &Delete) -> bool {
        // Returning previous values needs all of them: their size decides whether the reply is too
        // large, or ends a session.
        if delete.want_previous {
            return self.can_replay_read(store, &delete.keys);
        }

        // A deletion creates a revision only if it finds a key, and is rejected if it finds too
        // many.
        let count = store.keys.count(&delete.keys) as u64;
        let count_max = count + self.lost_without_placeholder_max();
        !self.may_contain_lost_key(store, &delete.keys)
            || count > 0 && count_max <= deleted_max(store.cluster_version) as u64
    }

    /// Whether both branches of a transaction can be replayed. Reads count too, because they decide
    /// whether the reply is too large.
    fn can_replay_transaction(&self, store: &Store, transaction: &Transaction) -> bool {
        let mut steps = transaction.then.iter().chain(&transaction.otherwise);

        self.can_evaluate_conditions(store, &transaction.conditions)
            && steps.all(|step| match step {
                Step::Put(put) => self.can_replay_put(store, put),
                Step::Delete(delete) => self.can_replay_delete(store, delete),
                Step::Get(query) => self.can_replay_read(store, &query.keys),
                Step::Transaction(nested) => self.can_replay_transaction(store, nested),
            })
    }

    /// Whether ending these leases can be replayed: one of them certainly has a key, or none has
    /// lost any. Only then is it known whether the command creates a revision.
    fn can_replay_lease_ends(&self, store: &Store, leases: &[LeaseId]) -> bool {
        let has_key = |&lease: &LeaseId| {
            store.lease_key_count(lease) > 0
                || self.lost_keys_of_lease(lease) > self.changed_lost_keys_max
        };
        leases.iter().any(has_key)
            || leases
                .iter()
                .all(|&lease| self.has_all_keys_of_lease(store, lease))
    }

    fn has_all_keys_of_lease(&self, store: &Store, lease: LeaseId) -> bool {
        self.lost_keys_of_lease(lease) == 0 || self.lost_keys_max(store) == Some(0)
    }

    fn lost_keys_of_lease(&self, lease: LeaseId) -> u64 {
        self.lost_keys_by_lease.get(&lease).copied().unwrap_or(0)
    }

    /// Removes the placeholders and the keys with unreadable values from the store, and reports the
    /// lost keys. If anything was corrupt, the history is discarded too.
    #[must_use]
    pub fn finish(self, store: &mut Store) -> LostKeys {
        let maybe_ended = self.keys_maybe_deleted_with_lease(store).cloned().collect();
        let unreadable = store
            .items()
            .filter(|item| item.read_value().is_err())
            .map(|item| Bytes::copy_from_slice(item.key()));
        let named: BTreeSet<Bytes> = self
            .placeholders(store)
            .cloned()
            .chain(unreadable)
            .collect();

        // A store from a corrupt snapshot lacks its history, even if all keys were found later.
        let is_intact = self.snapshot_index == Index::ZERO && named.is_empty();
        if !is_intact
            || store
                .history_only_items()
                .any(|item| item.read_value().is_err())
        {
            for key in &named {
                store.delete(&KeyRange::Key(key.clone()), &mut Vec::new());
            }
            store.discard_history();
        }

        let renumbered = self
            .doubtful_keys
            .into_iter()
            .filter(|key| store.keys.item(key).is_some());
        let has_unnamed = self.unnamed_count != Some(0);
        LostKeys {
            named: named.into_iter().collect(),
            maybe_ended,
            unnamed: self.unnamed_count.unwrap_or(0),
            ranges: self.lost_ranges.iter().filter(|_| has_unnamed).collect(),
            renumbered: renumbered.collect(),
            lacks_users: self.unnamed_count.is_none(),
        }
    }
}
