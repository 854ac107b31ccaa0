//! The revision history (MVCC) in memory, for watches and for reads at an older revision.
//!
//! ```text
//!  compacted               first            replicated            newest
//!      │ in the node's files │ being released   │ in every snapshot  │
//! ```
//!
//! The newest changes are part of the replicated state. So are their limits, a number of revisions
//! and of bytes, and the revision that a client has compacted. A node keeps older changes in files.
//! For that, it lets the store [keep](crate::Store::retain_history) them until it has saved them. The
//! result of a command never depends on them.
//!
//! The history has no gaps. It includes the changes of the oldest and of the newest readable
//! revision, so a client can read at any readable revision and watch from there. As in etcd, the
//! changes of the compacted revision lack their previous key-values, which belong to older ones.

mod changed_keys;
mod runs;
mod search;

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use raft_kv_api::{Change, Event, KeyRange, Revision, RevisionError};
use raft_node_machine::hash::{HashSum, ItemHash};

use super::Settings;
use super::cow_queue::CowQueue;
use crate::item::Item;
use crate::large_value::{FetchValue, read_skipping_evicted};
use crate::state_hash_tags;
use runs::{OpenRevisionRuns, RevisionRuns, open_runs};
pub use search::SearchStep;

/// The approximate memory of a change without its items, in bytes.
const CHANGE_OVERHEAD_BYTES: u64 = 96;

/// The most bytes of changed keys that a condition searches in the history. The history's size
/// limit does not bound them, because a key counts there only when it is overwritten or deleted.
const SEARCHED_KEY_BYTES_MAX: u64 = 16 << 20;

/// A change of a key at one revision: the item before and after. At least one of them exists.
#[derive(Clone, Debug)]
pub struct KeyChange {
    /// The item before the change. `None` if the change created the key.
    pub before: Option<Item>,
    /// The item after the change. `None` if the change deleted the key.
    pub after: Option<Item>,
}

impl KeyChange {
    /// The approximate memory that this change retains, in bytes.
    fn retained_bytes(&self) -> u64 {
        // Count only the old item. The new item counts as a current key until a later change
        // replaces it.
        CHANGE_OVERHEAD_BYTES + self.before.as_ref().map_or(0, Item::counted_bytes)
    }

    fn hash(&self, revision: Revision) -> u64 {
        let item = |item: &Option<Item>| item.as_ref().map_or(0, Item::hash);
        let hash = ItemHash::new(state_hash_tags::HISTORY_CHANGE).word(revision);
        hash.word(item(&self.before))
            .word(item(&self.after))
            .finish()
    }

    /// Returns what remains of this change after a compaction at its revision.
    #[must_use]
    pub fn compacted(&self) -> Self {
        Self {
            before: self.before.as_ref().map(|item| Item::compacted(item.key())),
            after: self.after.clone(),
        }
    }

    /// The old item and the new item, whichever exist.
    pub fn items(&self) -> impl Iterator<Item = &Item> {
        self.before.iter().chain(&self.after)
    }

    /// The new item, or the old one if the key was deleted.
    pub(super) fn item(&self) -> Option<&Item> {
        self.after.as_ref().or(self.before.as_ref())
    }

    /// The key that was changed.
    pub fn key(&self) -> Option<&[u8]> {
        self.item().map(Item::key)
    }

    /// 1 if the change created the key, -1 if it deleted the key, and otherwise 0.
    fn key_count_delta(&self) -> i8 {
        i8::from(self.after.is_some()) - i8::from(self.before.is_some())
    }

    fn is_in_range(&self, keys: &KeyRange) -> bool {
        self.item().is_some_and(|item| keys.contains(item.key()))
    }

    /// Converts the change into a watch event. Without `want_previous`, the previous value is
    /// empty.
    pub fn to_event(&self, want_previous: bool, fetch: FetchValue<'_>) -> Option<Event> {
        let before = self.before.as_ref().map(|item| {
            if want_previous {
                item.to_key_value(fetch)
            } else {
                item.without_value()
            }
        });
        Some(match &self.after {
            Some(after) => Event::Put {
                kv: after.to_key_value(fetch),
                previous: before.filter(|before| !before.is_compacted()),
            },
            None => Event::Deleted { previous: before? },
        })
    }
}

/// The changes of one revision. A single change, which is the usual case, needs no allocation.
#[derive(Clone)]
pub(super) enum KeyChanges {
    One(KeyChange),
    Many(Arc<[KeyChange]>),
}

impl From<Vec<KeyChange>> for KeyChanges {
    fn from(mut events: Vec<KeyChange>) -> Self {
        match events.pop() {
            // A single change is the usual case, and needs no allocation.
            Some(one) if events.is_empty() => Self::One(one),
            last => Self::Many(events.into_iter().chain(last).collect()),
        }
    }
}

impl From<KeyChange> for KeyChanges {
    fn from(one: KeyChange) -> Self {
        Self::One(one)
    }
}

impl Deref for KeyChanges {
    type Target = [KeyChange];

    fn deref(&self) -> &[KeyChange] {
        match self {
            Self::One(one) => std::slice::from_ref(one),
            Self::Many(events) => events,
        }
    }
}

/// The changes of one revision, with their cached hash and size. So removing an old revision does
/// not have to read its items.
#[derive(Clone)]
struct RevisionChanges {
    events: KeyChanges,
    hash: u64,
    /// The memory that the changes retain, in bytes.
    retained_bytes: u64,
    /// The totals of all earlier revisions that were in memory.
    totals_before: RunningByteTotals,
    runs: RevisionRuns,
}

/// Running totals over all revisions so far, in bytes. The difference of two totals describes the
/// revisions between them.
#[derive(Clone, Copy, Default)]
struct RunningByteTotals {
    /// The size of the changes with their old and new items; see [`History::size_bytes`].
    size_bytes: u64,
    /// The size of only the new items; see [`History::added_bytes`].
    added_bytes: u64,
    /// The lengths of the changed keys.
    key_bytes: u64,
}

impl RevisionChanges {
    fn new(revision: Revision, events: KeyChanges, totals_before: RunningByteTotals) -> Self {
        let hashes = events.iter().map(|change| change.hash(revision));
        Self {
            hash: hashes.fold(0, u64::wrapping_add),
            retained_bytes: events.iter().map(KeyChange::retained_bytes).sum(),
            totals_before,
            runs: RevisionRuns::default(),
            events,
        }
    }

    fn key_bytes(&self) -> u64 {
        let keys = self.events.iter().filter_map(KeyChange::key);
        keys.map(|key| key.len() as u64).sum()
    }

    /// The size of the items that this revision has put, in bytes.
    fn added_bytes(&self) -> u64 {
        let after = self.events.iter().flat_map(|change| &change.after);
        after.map(Item::counted_bytes).sum()
    }
}

/// A page of changes that [`History::changes`] has found for a watcher.
#[derive(Debug, Default)]
pub struct FoundChanges {
    /// The matching changes, as whole revisions in ascending order.
    pub changes: Vec<Change>,
    /// The revision from which the next search continues.
    pub next_revision: Revision,
    /// The revisions whose events lack values, because the values are evicted.
    pub revisions_with_evicted_values: BTreeSet<Revision>,
    /// The work of the search, as a number of visited changes.
    pub work: usize,
}

/// Changes that were removed from the history. Dropping them may take long, so the caller can move
/// that to another thread.
pub struct ReleasedChanges(
    #[expect(dead_code, reason = "it is only dropped")] Vec<RevisionChanges>,
);

impl fmt::Debug for ReleasedChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Released").finish_non_exhaustive()
    }
}

/// The recent revisions that are in memory, with their changes. Clones are cheap, and share the
/// changes.
#[derive(Clone)]
pub struct History {
    compacted_revision: Revision,
    /// The oldest revision that is in memory.
    first_in_memory: Revision,
    /// The first revision whose changes are part of the replicated state.
    first_replicated: Revision,
    revisions: CowQueue<RevisionChanges>,
    /// The memory that the replicated changes retain, in bytes.
    bytes: u64,
    /// The hash of the replicated changes.
    hash: HashSum,
    /// The totals of all revisions that were in memory.
    totals: RunningByteTotals,
    open_runs: OpenRevisionRuns,
    /// Whether old revisions stay in memory until they are released. It is not replicated.
    pub(super) retains_old_revisions: bool,
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "History({}..={})",
            self.first_in_memory,
            self.newest_revision()
        )
    }
}

impl History {
    /// Creates the history of a store that is at `revision`, without any changes.
    pub(super) fn beginning_at(revision: Revision) -> Self {
        let mut history = Self::empty(revision, revision);
        history.append_revision(Vec::new());
        history
    }

    /// Creates a history that still lacks the changes of its first revision. Add them with
    /// [`append_revision`](Self::append_revision).
    pub(super) fn empty(compacted_revision: Revision, first_in_memory: Revision) -> Self {
        Self {
            compacted_revision,
            first_in_memory,
            first_replicated: first_in_memory,
            revisions: CowQueue::default(),
            bytes: 0,
            hash: HashSum::default(),
            totals: RunningByteTotals::default(),
            open_runs: open_runs(first_in_memory),
            retains_old_revisions: false,
        }
    }

    /// The compacted revision: a client's `Compact` has discarded the history before it.
    pub fn compacted_revision(&self) -> Revision {
        self.compacted_revision
    }

    /// The first revision whose changes are in memory. It may be compacted.
    pub fn first_in_memory(&self) -> Revision {
        self.first_in_memory
    }

    /// The oldest revision that can be read and watched from memory.
    pub fn oldest_readable(&self) -> Revision {
        self.first_in_memory.max(self.compacted_revision)
    }

    /// The first revision whose changes are part of the replicated state.
    pub fn first_replicated(&self) -> Revision {
        self.first_replicated
    }

    /// The newest revision, which is the store's current revision.
    pub fn newest_revision(&self) -> Revision {
        self.next_revision() - 1
    }

    /// The revision that the next changes get.
    fn next_revision(&self) -> Revision {
        self.first_in_memory + self.revisions.len() as u64
    }

    /// The changes of each revision in memory, from `revision` on.
    fn revisions_from(&self, revision: Revision) -> impl Iterator<Item = &RevisionChanges> {
        let skipped = usize::try_from(revision.saturating_sub(self.first_in_memory));
        self.revisions.iter_from(skipped.unwrap_or(usize::MAX))
    }

    /// The changes of a revision, if they are in memory.
    fn get(&self, revision: Revision) -> Option<&RevisionChanges> {
        let position = revision.checked_sub(self.first_in_memory)?;
        self.revisions.get(usize::try_from(position).ok()?)
    }

    /// The running totals before `revision`, or before the first revision in memory if that is
    /// later.
    fn totals_before(&self, revision: Revision) -> RunningByteTotals {
        let changes = self.get(revision.max(self.first_in_memory));
        changes.map_or(self.totals, |changes| changes.totals_before)
    }

    /// About how many bytes the revisions `from..to` take with their old and new items, as far as
    /// they are in memory. Takes constant time.
    pub fn size_bytes(&self, from: Revision, to: Revision) -> u64 {
        let before = |revision| self.totals_before(revision).size_bytes;
        before(to).saturating_sub(before(from))
    }

    /// Like [`size_bytes`](Self::size_bytes), but counts only the new items. Keeping the revisions
    /// costs about this much more memory, because each old item existed before them, or is one of
    /// the new items.
    pub fn added_bytes(&self, from: Revision, to: Revision) -> u64 {
        let before = |revision| self.totals_before(revision).added_bytes;
        before(to).saturating_sub(before(from))
    }

    pub(super) fn hash(&self) -> u64 {
        self.hash.value()
    }

    /// Computes the hash and the size again from the changes.
    #[cfg(test)]
    pub(super) fn recomputed_hash_and_bytes(&self) -> (u64, u64) {
        let mut sum = HashSum::default();
        let mut bytes = 0;
        for (revision, events) in self.iter_replicated() {
            for change in events {
                sum.add(change.hash(revision));
                bytes += change.retained_bytes();
            }
        }
        (sum.value(), bytes)
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The replicated revisions with their changes, in ascending order.
    pub(super) fn iter_replicated(&self) -> impl Iterator<Item = (Revision, &[KeyChange])> {
        self.iter_from(self.first_replicated)
    }

    /// The revisions in memory from `from` on, with their changes.
    pub fn iter_from(&self, from: Revision) -> impl Iterator<Item = (Revision, &[KeyChange])> {
        let revisions = from.max(self.first_in_memory)..;
        revisions.zip(self.revisions_from(from).map(|changes| &*changes.events))
    }

    /// Adds the changes of the next revision. The oldest revisions that exceed the limits leave the
    /// replicated state. The newest revision always stays.
    pub(super) fn push(&mut self, events: impl Into<KeyChanges>, settings: &Settings) {
        self.append_revision(events);

        let exceeds_limits = |history: &Self| {
            history.replicated_len() as u64 > settings.history_revisions_max
                || history.bytes > settings.history_bytes_max
        };
        while self.replicated_len() > 1 && exceeds_limits(self) {
            self.retire_oldest_revision();
        }
    }

    /// The number of replicated revisions.
    pub(super) fn replicated_len(&self) -> usize {
        (self.next_revision() - self.first_replicated) as usize
    }

    /// The position of a revision among the replicated revisions, and its changes.
    pub(super) fn replicated_changes_at(
        &self,
        revision: Revision,
    ) -> Option<(usize, &[KeyChange])> {
        let nth = usize::try_from(revision.checked_sub(self.first_replicated)?).ok()?;
        Some((nth, &self.get(revision)?.events))
    }

    /// Appends the changes of the next revision, without enforcing the limits. A restored snapshot
    /// is within the limits already.
    pub(super) fn append_revision(&mut self, events: impl Into<KeyChanges>) {
        let changes = RevisionChanges::new(self.next_revision(), events.into(), self.totals);
        let added = changes.added_bytes();
        self.totals.size_bytes += changes.retained_bytes + added;
        self.totals.added_bytes += added;
        self.totals.key_bytes += changes.key_bytes();
        self.bytes += changes.retained_bytes;
        self.hash.add(changes.hash);

        let count = changes.events.len();
        self.end_runs_before_large_revision(count);
        self.revisions.push_back(changes);
        self.extend_runs(count);
    }

    /// Discards the changes before a revision, which must not be higher than the newest.
    pub(super) fn compact(&mut self, revision: Revision) {
        if revision <= self.compacted_revision {
            return;
        }

        self.compacted_revision = revision;
        for _ in self.first_replicated..revision {
            self.retire_oldest_revision();
        }
        self.discard_previous_items(revision);
    }

    /// Discards the items that a revision has overwritten or deleted, if it is in memory.
    fn discard_previous_items(&mut self, revision: Revision) {
        let position = revision.checked_sub(self.first_in_memory);
        let Some(old) = position.and_then(|position| self.revisions.get_mut(position as usize))
        else {
            return;
        };

        let events: Vec<_> = old.events.iter().map(KeyChange::compacted).collect();
        let mut new = RevisionChanges::new(revision, events.into(), old.totals_before);
        new.runs = old.runs.clone();
        let freed = old.retained_bytes - new.retained_bytes;
        // Shrink this revision's size by raising the total before it. The size is the difference
        // from the next revision's total, which stays unchanged.
        new.totals_before.size_bytes += freed;

        if revision >= self.first_replicated {
            self.bytes -= freed;
            self.hash.remove(old.hash);
            self.hash.add(new.hash);
        }
        *old = new;
    }

    /// Removes the oldest revision from the replicated state, and from memory unless old revisions
    /// are retained.
    fn retire_oldest_revision(&mut self) {
        let oldest = self.get(self.first_replicated);
        let (bytes, hash) = oldest.map_or((0, 0), |changes| (changes.retained_bytes, changes.hash));

        self.first_replicated += 1;
        self.bytes -= bytes;
        self.hash.remove(hash);

        if !self.retains_old_revisions {
            self.revisions.pop_front();
            self.first_in_memory += 1;
        }
    }

    /// Removes the changes before a revision from memory, except for the replicated ones.
    pub(super) fn release(&mut self, before: Revision) -> ReleasedChanges {
        let revisions = self.first_in_memory..before.min(self.first_replicated);
        self.first_in_memory = self.first_in_memory.max(revisions.end);
        ReleasedChanges(
            revisions
                .filter_map(|_| self.revisions.pop_front())
                .collect(),
        )
    }

    /// Checks that a revision is neither compacted, nor released from memory, nor in the future.
    pub(super) fn check_readable(&self, revision: Revision) -> Result<(), RevisionError> {
        let oldest = self.oldest_readable();
        let newest = self.newest_revision();
        match revision {
            _ if revision < oldest => Err(RevisionError::Compacted { oldest }),
            _ if revision > newest => Err(RevisionError::Future { newest }),
            _ => Ok(()),
        }
    }

    /// Compares the last revision that may have changed a key in a range with `revision`.
    pub(super) fn compare_last_change(&self, keys: &KeyRange, revision: Revision) -> Ordering {
        if self.may_have_changed(keys, revision.saturating_add(1)) {
            Ordering::Greater
        } else if self.may_have_changed(keys, revision) {
            Ordering::Equal
        } else {
            Ordering::Less
        }
    }

    /// Whether a revision from `from` on may have changed a key in a range.
    ///
    /// The result is true if one of these revisions is not replicated, or if their keys exceed
    /// [`SEARCHED_KEY_BYTES_MAX`]. So all nodes agree, however much history they keep.
    fn may_have_changed(&self, keys: &KeyRange, from: Revision) -> bool {
        from < self.first_replicated
            || self.totals.key_bytes - self.totals_before(from).key_bytes > SEARCHED_KEY_BYTES_MAX
            || self.changes_in_range(keys, from).next().is_some()
    }

    /// The number of changes in a revision. 0 if the revision is not in memory.
    pub fn change_count_at(&self, revision: Revision) -> usize {
        self.get(revision).map_or(0, |changes| changes.events.len())
    }

    /// Returns the changes from a revision on, of the given keys or of all keys. Stops after about
    /// `bytes_max` bytes or `scanned_max` visited changes, so the result may be empty though there
    /// are more. If there are changes, it visits at least one revision. A later revision that
    /// exceeds one of the limits by itself is left for the next call. Compacted changes are
    /// returned while they are still in memory.
    ///
    /// # Errors
    /// [`RevisionError::Compacted`] if `from` is no longer in memory.
    pub fn changes(
        &self,
        from: Revision,
        keys: Option<&KeyRange>,
        want_previous: bool,
        bytes_max: u64,
        scanned_max: usize,
    ) -> Result<FoundChanges, RevisionError> {
        if from < self.first_in_memory {
            let oldest = self.oldest_readable();
            return Err(RevisionError::Compacted { oldest });
        }

        let mut found = FoundChanges {
            next_revision: from,
            ..FoundChanges::default()
        };
        let mut bytes = 0;
        let mut search = self.search(keys, from);

        // The limits are checked between revisions, because each is returned as a whole.
        while bytes < bytes_max
            && found.work < scanned_max
            && let Some(step) = search.next()
        {
            let revision = step.revision;
            let revision_bytes = self.size_bytes(revision, revision + 1);
            let is_large = step.changes.len() > scanned_max || revision_bytes > bytes_max;
            if revision > from && is_large && !step.changes.is_empty() {
                break;
            }

            let all = step.changes.iter();
            let matching = all.filter(|change| keys.is_none_or(|keys| change.is_in_range(keys)));
            let (events, evicted): (Vec<Event>, _) = read_skipping_evicted(|fetch| {
                let events = matching.filter_map(|change| change.to_event(want_previous, fetch));
                events.collect()
            });

            if !evicted.is_empty() {
                found.revisions_with_evicted_values.insert(revision);
            }
            if !events.is_empty() {
                bytes += revision_bytes;
                found.changes.push(Change { revision, events });
            }

            // Advance even without a match, so that the caller does not visit these revisions
            // again.
            found.next_revision = step.next_revision;
            found.work += step.work;
        }
        Ok(found)
    }
}
