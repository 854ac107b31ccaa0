//! The key-value store of raft-kv as a deterministic state machine, without disks and connections.
//!
//! This crate is internal, and has no stable API. Applications use `raft-kv` or `raft-kv-client`.
//!
//! - [`Store`]: keys, leases and the history. It executes the commands of `raft-kv-api`. The module
//!   `command` has one file for each command.
//! - [`access`]: checks the permissions of users (RBAC).
//! - [`backup`]: verifies and summarizes the store in a backup file.
//!
//! The effect of a command depends only on the command and the state. It does not depend on a
//! clock, the configuration of the node or the order of a hash table. So replicas that applied the
//! same entries are equal, and their hashes show it. A command applies all of its changes or none.

pub mod access;
mod audit;
mod authorization;
pub mod backup;
mod backup_verification;
mod command;
pub mod command_cost;
mod cow_map;
mod cow_queue;
pub mod history;
mod import;
mod item;
mod item_ids;
mod keys;
pub mod large_value;
mod leases;
mod lessor;
mod query;
mod recovery_lost_keys;
mod snapshot;
#[cfg(doc)]
pub mod snapshot_format;
mod state_hash_tags;
mod state_machine;
mod storage_quota;
mod value_sort;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::{Index, Term};
use raft_kv_api::access::ADMIN;
use raft_kv_api::range_ends::range_ends;
use raft_kv_api::{
    Alarm, CLUSTER_VERSION_MAX, CommandReply, Expire, KeyRange, KvError, LeaseId, LeaseInfo,
    Operation, PARTS_MAX, Query, QueryReply, RequestError, Revision, RevisionError, SetFull,
};
use raft_node_machine::hash::{HashItemKind, ItemHash};
use raft_node_protocol::wire::{self, packed};

use access::AccessRules;
use access::required_permissions::{self, Requirement};
use command::Origin;
use history::{History, KeyChange, KeyChanges, ReleasedChanges};
use keys::Keys;
use large_value::{FetchValue, LostValue, read_evicted_or_panic, read_skipping_evicted};
use leases::Leases;
use lessor::Lessor;
use snapshot::ItemSource;

pub use backup_verification::verified_backup;
pub use import::StoreImport;
pub use item::{Item, ItemId, Metadata};
pub use item_ids::ItemIds;
pub use lessor::CLOCK_STEP_MS;
pub use query::{SORTED_KEYS_MAX, build_query_reply};
pub use recovery_lost_keys::{LostKeys, RecoveryLosses, key_values_in_command};
pub use snapshot::{
    IntactKeyRun, SNAPSHOT_TRAILER_MAGIC, STORE_SNAPSHOT_ITEM_BYTES_MAX, STORE_SNAPSHOT_VERSION,
    StoreSnapshotError, StoreSnapshotPosition, ValuesInFile,
};
pub use state_machine::{StoreSessions, decode_reply, with_sessions};

/// The revision of an empty store. The first change gets the next one, so 0 can mean "no revision".
const FIRST_REVISION: Revision = 1;

/// The replicated state of the key-value store: keys, leases, the revision history, users and
/// alarms.
///
/// Cloning is cheap. The clone shares nearly all memory, and later changes copy only small parts.
/// So another thread can write a snapshot from a clone ([`Store::write_to`]) while commands are
/// applied.
#[derive(Clone)]
pub struct Store {
    settings: Settings,
    revision: Revision,
    cluster_version: u16,
    /// The name of the release that last upgraded the cluster version. Empty if none has.
    upgraded_by_release: String,
    /// The newest cluster version that this release supports. It is not replicated.
    version_max: u16,
    keys: Keys,
    leases: Leases,
    history: History,
    /// The access document with users, roles and tokens, prepared for permission checks.
    rules: Arc<AccessRules>,
    alarms: BTreeSet<Alarm>,
    /// Marks the store as full, until a write that a leader has rejected for lack of space would
    /// fit.
    full_mark: Option<SetFull>,
    /// The lease deadlines, which only the leader tracks. They are not replicated.
    lessor: Lessor,
    /// Whether this node proposed the command being applied, and therefore writes its audit
    /// records. It is not replicated.
    is_proposer: bool,
    /// Where the next snapshot restore gets its items and keeps their values. It is not replicated.
    item_source: ItemSource,
}

impl fmt::Debug for Store {
    /// Formats only the revision, the cluster version and the number of keys.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store")
            .field("revision", &self.revision)
            .field("cluster_version", &self.cluster_version)
            .field("keys", &self.keys.len())
            .finish_non_exhaustive()
    }
}

/// Decodes the operation of the command in a log entry. `None` if it has no valid operation.
fn decode_operation(command: &Bytes) -> Option<Operation> {
    let (_, operation) = wire::split_command(command).ok()?;
    packed::unpack("operation", &operation?, PARTS_MAX).ok()
}

impl Store {
    /// Creates an empty store, for a new cluster.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        Self::with_version_max(settings, CLUSTER_VERSION_MAX)
    }

    /// Creates an empty store that supports cluster versions up to `version_max`. Tests use it to
    /// imitate another release.
    pub fn with_version_max(settings: Settings, version_max: u16) -> Self {
        Self {
            settings,
            revision: FIRST_REVISION,
            cluster_version: settings.cluster_version,
            upgraded_by_release: String::new(),
            version_max,
            keys: Keys::default(),
            leases: Leases::default(),
            history: History::beginning_at(FIRST_REVISION),
            rules: Arc::default(),
            alarms: BTreeSet::new(),
            full_mark: None,
            lessor: Lessor::new(settings.long_ttl_ms),
            is_proposer: false,
            item_source: ItemSource::default(),
        }
    }

    /// Executes an operation as the log entry at `index`, without a user and without checking
    /// permissions or alarms.
    pub fn execute(&mut self, index: Index, operation: &Operation) -> CommandReply {
        command::execute(operation, self, Origin { index, user: &[] })
    }

    /// The revision for the changes of the current command.
    fn next_revision(&self) -> Revision {
        self.revision + 1
    }

    /// Increments the revision, and records the key changes of a command under it in the history.
    fn commit_revision(&mut self, events: impl Into<KeyChanges>) {
        self.revision += 1;
        self.history.push(events, &self.settings);
        self.clear_full_mark_if_write_fits();
    }

    /// Sets a key like [`Keys::put`], and moves it to the lease of its new item.
    fn put(
        &mut self,
        key: &[u8],
        make_item: impl Fn(Option<&Item>) -> Item,
    ) -> (Option<Item>, Item) {
        let (before, after) = self.keys.put(key, make_item);
        let lease = |item: &Item| item.metadata().lease;
        let old_lease = before.as_ref().map_or(0, lease);
        self.leases.move_key(key, old_lease, lease(&after));
        (before, after)
    }

    /// Deletes keys, and adds the changes to `events`.
    fn delete(&mut self, keys: &KeyRange, events: &mut Vec<KeyChange>) {
        let leases = &mut self.leases;
        self.keys.delete(keys, |item| {
            // Detach the key from its lease, or the lease's expiry would delete a later key with
            // the same name.
            leases.move_key(item.key(), item.metadata().lease, 0);
            events.push(KeyChange {
                before: Some(item),
                after: None,
            });
        });
    }

    /// Executes a range read, and gets evicted values from `fetch`. The reply has at most
    /// `reply_bytes_max` bytes of key-values, but at least one key-value if there is one. Values
    /// are shared, not copied.
    ///
    /// The time depends on the number of returned keys. At an older revision it also depends on the
    /// number of changes in the range since then.
    ///
    /// # Errors
    /// If the revision is not in memory, or does not exist yet.
    pub fn query_with_fetch(
        &self,
        query: &Query,
        reply_bytes_max: usize,
        fetch: FetchValue<'_>,
    ) -> Result<QueryReply, RevisionError> {
        // Most reads are of the current state, and do not need the history.
        if query.revision == 0 || query.revision == self.revision {
            return Ok(query::query(&self.keys, query, reply_bytes_max, fetch));
        }

        self.history.check_readable(query.revision)?;
        if range_ends(&query.keys).is_none() {
            return Ok(QueryReply::default());
        }
        let (count, items) = self.items_at(query.revision, query);
        Ok(build_query_reply(
            query,
            items,
            count as u64,
            reply_bytes_max,
            fetch,
        ))
    }

    /// Like [`query_with_fetch`](Self::query_with_fetch), but reads evicted values from the disk,
    /// and blocks meanwhile.
    ///
    /// # Errors
    /// If the revision is not in memory, or does not exist yet.
    ///
    /// # Panics
    /// If an evicted value cannot be read.
    pub fn query(
        &self,
        query: &Query,
        reply_bytes_max: usize,
    ) -> Result<QueryReply, RevisionError> {
        self.query_with_fetch(query, reply_bytes_max, &mut read_evicted_or_panic)
    }

    /// The items whose evicted values the command in a log entry reads, in the order of the reads.
    /// Load the first values and call this again, because they may decide which other values the
    /// command reads.
    pub fn evicted_items_read_by(&self, command: &Bytes) -> Vec<Item> {
        let operation = decode_operation(command);
        let fetch_values = |operation: Operation| {
            read_skipping_evicted(|fetch| command::fetch_values(&operation, self, fetch)).1
        };
        let mut items = operation.map(fetch_values).unwrap_or_default();

        let mut seen = BTreeSet::new();
        items.retain(|item| seen.insert(item.id()));
        items
    }

    /// The error for a read of `key`, if its current value is [lost](Item::lost_value) to
    /// corruption.
    pub fn lost_value(&self, key: &[u8]) -> Option<LostValue> {
        self.keys.item(key)?.lost_value()
    }

    /// The error for the first of `keys` whose value is lost, and which the command in a log entry
    /// may read. Both branches of a transaction count, because earlier commands may decide which
    /// one runs.
    pub fn lost_value_read_by(&self, command: &Bytes, keys: &BTreeSet<Bytes>) -> Option<LostValue> {
        let operation = decode_operation(command)?;

        let mut lost = None;
        // The read permissions that a command requires cover every value that it may read.
        let _ = required_permissions::of_operation(&operation, &mut |requirement| {
            if let (Requirement::Read(read), None) = (requirement, &lost) {
                let range = read.to_range();
                let from = range.bounds().map(|(from, _)| from).unwrap_or_default();
                let mut keys_in_range = keys.range(from..).take_while(|key| range.contains(key));
                lost = keys_in_range.find_map(|key| self.lost_value(key));
            }
            Ok(())
        });
        lost
    }

    /// The current item of a key: its value and metadata. `None` if the key does not exist.
    pub fn item(&self, key: &[u8]) -> Option<&Item> {
        self.keys.item(key)
    }

    /// The items of all keys, in the order of the keys.
    pub fn items(&self) -> impl Iterator<Item = &Item> {
        self.keys.iter()
    }

    /// The oldest revision that can be read and watched from memory.
    #[must_use]
    pub fn oldest_revision(&self) -> Revision {
        self.history.oldest_readable()
    }

    /// The part of the revision history that is in memory.
    #[must_use]
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Makes old revisions stay in memory after they leave the replicated state, until
    /// [`release_history`](Self::release_history) is called for them.
    pub fn retain_history(&mut self) {
        self.history.retains_old_revisions = true;
    }

    /// Removes the changes before a revision from memory, except for the replicated ones.
    pub fn release_history(&mut self, before: Revision) -> ReleasedChanges {
        self.history.release(before)
    }

    /// Describes a lease, and lists its keys after `after`, up to about `bytes_max` bytes.
    #[must_use]
    pub fn lease_info(&self, lease: LeaseId, after: &Bytes, bytes_max: usize) -> Option<LeaseInfo> {
        self.lease_info_for_user(ADMIN.as_bytes(), lease, after, bytes_max)
    }

    /// The leases with an id above `after`, in ascending order, each with its time to live in
    /// milliseconds.
    pub fn leases(&self, after: LeaseId) -> impl Iterator<Item = (LeaseId, u64)> + use<'_> {
        self.leases_visible_to(ADMIN.as_bytes(), after)
    }

    /// Advances the lease clock by `elapsed_ms` milliseconds, and returns the commands to propose.
    /// They remove expired leases, and checkpoint the remaining times of others. `leading` is
    /// the term in which this node leads, if it has applied an entry of that term.
    #[must_use]
    pub fn tick(&mut self, leading: Option<Term>, elapsed_ms: u32) -> Vec<Operation> {
        let expired = self.lessor.tick(leading, elapsed_ms, &self.leases);
        // The rules need the time only to date the requests that enabled authentication would
        // reject.
        if !self.rules.has_no_access_control() {
            self.rules.set_now_ms(self.lessor.now_ms());
        }

        // Handle removed users after the lessor's tick, which notices a change of leadership.
        self.lessor
            .shorten_leases_of_removed_users(&self.leases, &self.rules);
        let checkpoint = self
            .lessor
            .next_checkpoint(&self.leases)
            .map(Operation::LeaseCheckpoint);

        let expire = |leases: Vec<LeaseId>| {
            let granted_until_index = self.leases.last_grant_index(leases.iter().copied());
            Operation::Expire(Expire {
                leases,
                granted_until_index,
            })
        };
        expired.into_iter().map(expire).chain(checkpoint).collect()
    }

    /// Renews a lease and returns its time to live in milliseconds. The caller must have confirmed,
    /// after it received the request, that this node leads in the term `leading` (thesis §6.4).
    /// Renewals are not replicated. A new leader restarts the lease with the time in the state.
    ///
    /// # Errors
    /// [`KvError::NoSuchLease`], or [`RequestError::ReadFailed`] if this node does not track the
    /// leases in that term yet. [`RequestError::Busy`] if the state contains a shorter remaining
    /// time, or the expiry of the lease is proposed. Then try again after the next command, because
    /// [`tick`](Self::tick) returns a command that resolves both cases.
    pub fn keep_alive(&mut self, lease: LeaseId, leading: Term) -> Result<u64, RequestError> {
        let lease_state = self
            .leases
            .get(lease)
            .ok_or(RequestError::App(KvError::NoSuchLease))?;
        // Lease deadlines are valid for one term. In a later term, another leader may have renewed
        // leases.
        if self.lessor.leader_term() != Some(leading) {
            return Err(RequestError::ReadFailed);
        }
        self.lessor.keep_alive(lease, lease_state)?;
        Ok(lease_state.ttl_ms)
    }

    /// The number of leases.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// The number of keys that are bound to a lease.
    #[must_use]
    pub fn lease_key_count(&self, lease: LeaseId) -> usize {
        self.leases.keys(lease).len()
    }

    /// The number of a lease's keys that are not lower than `first`.
    #[must_use]
    pub fn lease_key_count_from(&self, lease: LeaseId, first: &[u8]) -> usize {
        self.leases.keys(lease).iter_from(first).len()
    }

    /// The limits of this store, which are part of its state.
    #[must_use]
    pub fn settings(&self) -> Settings {
        self.settings
    }

    /// The newest revision.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The size of all keys and values in bytes, in memory or not. Each key counts 160 bytes in
    /// addition to its name and value. The history has a limit of its own.
    #[must_use]
    pub fn state_bytes(&self) -> u64 {
        self.keys.bytes().total() as u64
    }

    /// The number of keys.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// The current cluster version, which decides the formats that the members may use.
    #[must_use]
    pub fn cluster_version(&self) -> u16 {
        self.cluster_version
    }

    /// The newest cluster version that this store supports.
    #[must_use]
    pub fn version_max(&self) -> u16 {
        self.version_max
    }

    /// A hash of the whole state: settings, revision, cluster version, keys, leases, history,
    /// access document and alarms. Every command updates it, so reading it is cheap.
    #[must_use]
    pub fn state_hash(&self) -> u64 {
        let hash = self
            .settings
            .hash_words()
            .into_iter()
            .fold(ItemHash::new(HashItemKind::WHOLE_STATE), ItemHash::word)
            .word(self.revision)
            .word(self.cluster_version.into())
            .word(self.keys.hash())
            .word(self.leases.hash())
            .word(self.history.compacted_revision())
            .word(self.history.first_replicated())
            .word(self.history.hash())
            .word(self.rules.hash());

        let alarms = self
            .alarms()
            .flat_map(|alarm| [alarm.member, alarm.kind as u64]);
        let full = self
            .full_mark
            .iter()
            .flat_map(|full| [full.limit, full.fits_at_bytes]);
        let hash = alarms.chain(full).fold(hash, ItemHash::word);

        match self.upgraded_by_release.as_str() {
            "" => hash.finish(),
            release => hash.bytes(release.as_bytes()).finish(),
        }
    }
}

/// Limits that the result of a command depends on. They are part of the replicated state and not of
/// a node's configuration, because replicas with different limits would diverge. Every node uses
/// [`Settings::default`]. A release that needs other limits introduces them with a new cluster
/// version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settings {
    /// The cluster version of a new cluster. Default 1.
    pub cluster_version: u16,
    /// The maximum size of the key-values in the reply to a command, in bytes. At least one
    /// key-value is always allowed. Default 1 MiB.
    pub command_reply_bytes_max: u64,
    /// The maximum number of leases. Default 100,000.
    pub leases_max: usize,
    /// Leases with at least this time to live, in milliseconds, keep their remaining time when the
    /// leader changes. Shorter leases usually get their full time again. Default 5 minutes.
    pub long_ttl_ms: u64,
    /// The maximum number of revisions in the replicated history. Default 50,000.
    pub history_revisions_max: u64,
    /// The most memory for overwritten and deleted key-values in the history, in bytes. A snapshot
    /// needs about the same size for them. The changes of the newest revision are always kept, even
    /// if they exceed the limit. Default 16 MiB.
    pub history_bytes_max: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            cluster_version: 1,
            command_reply_bytes_max: 1 << 20,
            leases_max: 100_000,
            long_ttl_ms: 300_000,
            history_revisions_max: 50_000,
            history_bytes_max: 16 << 20,
        }
    }
}

impl Settings {
    /// The settings as input of the state hash.
    fn hash_words(&self) -> [u64; 6] {
        // No `..` here, so that the compiler reports a new setting that the hash would miss.
        let Self {
            cluster_version,
            command_reply_bytes_max,
            leases_max,
            long_ttl_ms,
            history_revisions_max,
            history_bytes_max,
        } = *self;
        [
            cluster_version.into(),
            command_reply_bytes_max,
            leases_max as u64,
            long_ttl_ms,
            history_revisions_max,
            history_bytes_max,
        ]
    }
}
