//! The revision history (MVCC) in memory, for watches and for reads at an older revision.
//!
//! ```text
//!  compacted               first            replicated            newest
//!      │ in the node's files │ being released   │ in every snapshot  │
//! ```
//!
//! The newest changes are part of the replicated state. So are their limits, a number of revisions
//! and of bytes, and the revision that a client has compacted. A node keeps older changes in files.
//! For that, it lets the store [keep](crate::Store::keep_history) them until it has saved them. The
//! result of a command never depends on them.
//!
//! The history has no gaps. It includes the changes of the oldest and of the newest readable
//! revision, so a client can read at any readable revision and watch from there. As in etcd, the
//! changes of the compacted revision lack their previous key-values, which belong to older ones.

mod search;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use raft_kv_api::{Change, Event, KeyRange, Revision, RevisionError};
use raft_node_machine::hash::{HashSum, ItemHash};

use super::Settings;
use super::cow_queue::CowQueue;
use crate::hash;
use crate::item::Item;
use crate::large_value::{Fetch, without_evicted};
pub use search::Visit;
use search::{OpenRuns, Runs, open_runs, unsorted};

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
    fn bytes(&self) -> u64 {
        // The new item counts when a later change replaces it. Until then, it counts as a key.
        CHANGE_OVERHEAD_BYTES + self.before.as_ref().map_or(0, Item::bytes)
    }

    fn hash(&self, revision: Revision) -> u64 {
        let item = |item: &Option<Item>| item.as_ref().map_or(0, Item::hash);
        let hash = ItemHash::new(hash::PAST).word(revision);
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

    fn concerns(&self, keys: &KeyRange) -> bool {
        self.item().is_some_and(|item| keys.contains(item.key()))
    }

    /// Converts the change into a watch event. Without `want_previous`, the previous value is
    /// empty.
    pub fn event(&self, want_previous: bool, fetch: Fetch<'_>) -> Option<Event> {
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
    bytes: u64,
    /// The totals of all earlier revisions that were in memory.
    before: Totals,
    runs: Runs,
}

/// Running totals over all revisions so far, in bytes. The difference of two totals describes the
/// revisions between them.
#[derive(Clone, Copy, Default)]
struct Totals {
    /// The size of the changes with their old and new items; see [`History::size_bytes`].
    size: u64,
    /// The size of only the new items; see [`History::added_bytes`].
    added: u64,
    /// The lengths of the changed keys.
    key_bytes: u64,
}

impl RevisionChanges {
    fn new(revision: Revision, events: KeyChanges, before: Totals) -> Self {
        let hashes = events.iter().map(|change| change.hash(revision));
        Self {
            hash: hashes.fold(0, u64::wrapping_add),
            bytes: events.iter().map(KeyChange::bytes).sum(),
            before,
            runs: Runs::default(),
            events,
        }
    }

    fn key_bytes(&self) -> u64 {
        let keys = self.events.iter().filter_map(KeyChange::key);
        keys.map(|key| key.len() as u64).sum()
    }

    /// The size of the items that this revision has put, in bytes.
    fn added(&self) -> u64 {
        let after = self.events.iter().flat_map(|change| &change.after);
        after.map(Item::bytes).sum()
    }
}

/// A page of changes that [`History::changes`] has found for a watcher.
#[derive(Debug, Default)]
pub struct FoundChanges {
    /// The matching changes, as whole revisions in ascending order.
    pub changes: Vec<Change>,
    /// The revision from which the next search continues.
    pub next: Revision,
    /// The revisions whose events lack values, because the values are evicted.
    pub incomplete: BTreeSet<Revision>,
    /// The work of the search, as a number of visited changes.
    pub work: usize,
}

/// Changes that were removed from the history. Dropping them may take long, so the caller can move
/// that to another thread.
pub struct Released(#[expect(dead_code, reason = "it is only dropped")] Vec<RevisionChanges>);

impl fmt::Debug for Released {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Released").finish_non_exhaustive()
    }
}

/// The recent revisions that are in memory, with their changes. Clones are cheap, and share the
/// changes.
#[derive(Clone)]
pub struct History {
    compacted: Revision,
    /// The oldest revision that is in memory.
    first: Revision,
    /// The first revision whose changes are part of the replicated state.
    replicated: Revision,
    kept: CowQueue<RevisionChanges>,
    /// The memory that the replicated changes retain, in bytes.
    bytes: u64,
    /// The hash of the replicated changes.
    hash: HashSum,
    /// The totals of all revisions that were in memory.
    totals: Totals,
    open_runs: OpenRuns,
    /// Whether old revisions stay in memory until they are released. It is not replicated.
    pub(super) keeps: bool,
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "History({}..={})", self.first, self.newest())
    }
}

impl History {
    /// Creates the history of a store that is at `revision`, without any changes.
    pub(super) fn beginning_at(revision: Revision) -> Self {
        let mut history = Self::empty(revision, revision);
        history.restore(Vec::new());
        history
    }

    /// Creates a history that still lacks the changes of its first revision. Add them with
    /// [`append_revision`](Self::append_revision).
    pub(super) fn empty(compacted: Revision, first: Revision) -> Self {
        Self {
            compacted,
            first,
            replicated: first,
            kept: CowQueue::default(),
            bytes: 0,
            hash: HashSum::default(),
            totals: Totals::default(),
            open_runs: open_runs(first),
            keeps: false,
        }
    }

    /// The compacted revision: a client's `Compact` has discarded the history before it.
    pub fn compacted(&self) -> Revision {
        self.compacted
    }

    /// The first revision whose changes are in memory. It may be compacted.
    pub fn first(&self) -> Revision {
        self.first
    }

    /// The oldest revision that can be read and watched from memory.
    pub fn oldest(&self) -> Revision {
        self.first.max(self.compacted)
    }

    /// The first revision whose changes are part of the replicated state.
    pub fn replicated(&self) -> Revision {
        self.replicated
    }

    /// The newest revision, which is the store's current revision.
    pub fn newest(&self) -> Revision {
        self.next() - 1
    }

    /// The revision that the next changes get.
    fn next(&self) -> Revision {
        self.first + self.kept.len() as u64
    }

    /// The changes of each revision in memory, from `revision` on.
    fn starting_at(&self, revision: Revision) -> impl Iterator<Item = &RevisionChanges> {
        let skipped = usize::try_from(revision.saturating_sub(self.first));
        self.kept.after(skipped.unwrap_or(usize::MAX))
    }

    /// The changes of a revision, if they are in memory.
    fn get(&self, revision: Revision) -> Option<&RevisionChanges> {
        let position = revision.checked_sub(self.first)?;
        self.kept.get(usize::try_from(position).ok()?)
    }

    /// The running totals before `revision`, or before the first revision in memory if that is
    /// later.
    fn totals_before(&self, revision: Revision) -> Totals {
        let changes = self.get(revision.max(self.first));
        changes.map_or(self.totals, |changes| changes.before)
    }

    /// About how many bytes the revisions `from..to` take with their old and new items, as far as
    /// they are in memory. Takes constant time.
    pub fn size(&self, from: Revision, to: Revision) -> u64 {
        let before = |revision| self.totals_before(revision).size;
        before(to).saturating_sub(before(from))
    }

    /// Like [`size_bytes`](Self::size_bytes), but counts only the new items. Keeping the revisions
    /// costs about this much more memory, because each old item existed before them, or is one of
    /// the new items.
    pub fn added(&self, from: Revision, to: Revision) -> u64 {
        let before = |revision| self.totals_before(revision).added;
        before(to).saturating_sub(before(from))
    }

    pub(super) fn hash(&self) -> u64 {
        self.hash.value()
    }

    /// Computes the hash and the size again from the changes.
    #[cfg(test)]
    pub(super) fn recomputed(&self) -> (u64, u64) {
        let mut sum = HashSum::default();
        let mut bytes = 0;
        for (revision, events) in self.iter() {
            for change in events {
                sum.add(change.hash(revision));
                bytes += change.bytes();
            }
        }
        (sum.value(), bytes)
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The replicated revisions with their changes, in ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Revision, &[KeyChange])> {
        self.iter_from(self.replicated)
    }

    /// The revisions in memory from `from` on, with their changes.
    pub fn iter_from(&self, from: Revision) -> impl Iterator<Item = (Revision, &[KeyChange])> {
        let revisions = from.max(self.first)..;
        revisions.zip(self.starting_at(from).map(|changes| &*changes.events))
    }

    /// Adds the changes of the next revision. The oldest revisions that exceed the limits leave the
    /// replicated state. The newest revision always stays.
    pub(super) fn push(&mut self, events: impl Into<KeyChanges>, settings: &Settings) {
        self.restore(events);

        let over = |history: &Self| {
            history.len() as u64 > settings.history_revisions_max
                || history.bytes > settings.history_bytes_max
        };
        while self.len() > 1 && over(self) {
            self.retire_one();
        }
    }

    /// The number of replicated revisions.
    pub(super) fn len(&self) -> usize {
        (self.next() - self.replicated) as usize
    }

    /// The position of a revision among the replicated revisions, and its changes.
    pub(super) fn at(&self, revision: Revision) -> Option<(usize, &[KeyChange])> {
        let nth = usize::try_from(revision.checked_sub(self.replicated)?).ok()?;
        Some((nth, &self.get(revision)?.events))
    }

    /// Appends the changes of the next revision, without enforcing the limits. A restored snapshot
    /// is within the limits already.
    pub(super) fn restore(&mut self, events: impl Into<KeyChanges>) {
        let changes = RevisionChanges::new(self.next(), events.into(), self.totals);
        let added = changes.added();
        self.totals.size += changes.bytes + added;
        self.totals.added += added;
        self.totals.key_bytes += changes.key_bytes();
        self.bytes += changes.bytes;
        self.hash.add(changes.hash);

        let count = changes.events.len();
        self.end_runs_before(count);
        self.kept.push_back(changes);
        self.extend_runs(count);
    }

    /// Discards the changes before a revision, which must not be higher than the newest.
    pub(super) fn compact(&mut self, revision: Revision) {
        if revision <= self.compacted {
            return;
        }

        self.compacted = revision;
        for _ in self.replicated..revision {
            self.retire_one();
        }
        self.discard_previous(revision);
    }

    /// Discards the items that a revision has overwritten or deleted, if it is in memory.
    fn discard_previous(&mut self, revision: Revision) {
        let position = revision.checked_sub(self.first);
        let Some(old) = position.and_then(|position| self.kept.get_mut(position as usize)) else {
            return;
        };

        let events: Vec<_> = old.events.iter().map(KeyChange::compacted).collect();
        let mut new = RevisionChanges::new(revision, events.into(), old.before);
        new.runs = unsorted(&old.runs);
        let freed = old.bytes - new.bytes;
        // A revision's size is the difference between its totals and the next revision's, which
        // stay unchanged.
        new.before.size += freed;

        if revision >= self.replicated {
            self.bytes -= freed;
            self.hash.remove(old.hash);
            self.hash.add(new.hash);
        }
        *old = new;
    }

    /// Removes the oldest revision from the replicated state, and from memory unless old revisions
    /// are retained.
    fn retire_one(&mut self) {
        let oldest = self.get(self.replicated);
        let (bytes, hash) = oldest.map_or((0, 0), |changes| (changes.bytes, changes.hash));

        self.replicated += 1;
        self.bytes -= bytes;
        self.hash.remove(hash);

        if !self.keeps {
            self.kept.pop_front();
            self.first += 1;
        }
    }

    /// Removes the changes before a revision from memory, except for the replicated ones.
    pub(super) fn release(&mut self, before: Revision) -> Released {
        let revisions = self.first..before.min(self.replicated);
        self.first = self.first.max(revisions.end);
        Released(revisions.filter_map(|_| self.kept.pop_front()).collect())
    }

    /// Checks that a revision is neither compacted, nor released from memory, nor in the future.
    pub(super) fn check(&self, revision: Revision) -> Result<(), RevisionError> {
        let oldest = self.oldest();
        let newest = self.newest();
        match revision {
            _ if revision < oldest => Err(RevisionError::Compacted { oldest }),
            _ if revision > newest => Err(RevisionError::Future { newest }),
            _ => Ok(()),
        }
    }

    /// The keys in a range that changed after a revision, each with its item at that revision.
    /// Takes time in proportion to the number of their changes since then.
    pub(super) fn differences(
        &self,
        revision: Revision,
        keys: &KeyRange,
    ) -> BTreeMap<&[u8], Option<&Item>> {
        let mut found = BTreeMap::new();
        // The state at a revision includes that revision's own changes, so start after it.
        for change in self.changes_of(keys, revision + 1) {
            if let Some(key) = change.key() {
                // The first change after the revision has the item at that revision.
                found.entry(key).or_insert(change.before.as_ref());
            }
        }
        found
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
        from < self.replicated
            || self.totals.key_bytes - self.totals_before(from).key_bytes > SEARCHED_KEY_BYTES_MAX
            || self.changes_of(keys, from).next().is_some()
    }

    /// The number of changes in a revision. 0 if the revision is not in memory.
    pub fn count_at(&self, revision: Revision) -> usize {
        self.get(revision).map_or(0, |changes| changes.events.len())
    }

    /// Returns the changes from a revision on, of the given keys or of all keys. Stops after about
    /// `bytes_max` bytes or `scanned_max` visited changes, so the result may be empty though there
    /// are more. If there are changes, it visits at least one revision. A later revision with more
    /// than `scanned_max` changes is left for the next call. Compacted changes are returned while
    /// they are still in memory.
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
        if from < self.first {
            let oldest = self.oldest();
            return Err(RevisionError::Compacted { oldest });
        }

        let mut found = FoundChanges {
            next: from,
            ..FoundChanges::default()
        };
        let mut bytes = 0;
        let mut search = self.search(keys, from);

        // The limits are checked between revisions, because each is returned as a whole.
        while bytes < bytes_max
            && found.work < scanned_max
            && let Some(visit) = search.next()
        {
            let revision = visit.revision;
            if revision > from && visit.changes.len() > scanned_max {
                break;
            }

            let all = visit.changes.iter();
            let concerned = all.filter(|change| keys.is_none_or(|keys| change.concerns(keys)));
            let (events, evicted): (Vec<Event>, _) = without_evicted(|fetch| {
                let events = concerned.filter_map(|change| change.event(want_previous, fetch));
                events.collect()
            });

            if !evicted.is_empty() {
                found.incomplete.insert(revision);
            }
            if !events.is_empty() {
                bytes += self.size(revision, visit.next);
                found.changes.push(Change { revision, events });
            }

            // Advance even without a match, so that the caller does not visit these revisions
            // again.
            found.next = visit.next;
            found.work += visit.work;
        }
        Ok(found)
    }
}
