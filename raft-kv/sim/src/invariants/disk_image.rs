//! The expected content of a node's disk, derived from the writes that the node requested and their
//! completions. The log is kept as hashes.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use raft_core::{Entry, HardState, Index, LogId, Membership, Payload, PersistJob, Snapshot, Term};
use raft_node_machine::wire;

/// The digest of an entry and of all entries before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryDigest {
    pub(super) term: Term,
    /// The hash of this entry and of all entries before it.
    pub(super) prefix: u64,
}

/// The digests of a log, from index 1 on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct LogDigest(Vec<EntryDigest>);

impl LogDigest {
    fn last(&self) -> Index {
        Index(self.0.len() as u64)
    }

    fn get(&self, index: Index) -> Option<EntryDigest> {
        self.0
            .get(usize::try_from(index.0.checked_sub(1)?).ok()?)
            .copied()
    }

    fn truncate(&mut self, from: Index) {
        self.0.truncate((from.0.saturating_sub(1)) as usize);
    }

    /// Returns whether the stored entries are the end of this log, and a snapshot covers the
    /// missing ones.
    fn matches(&self, stored: &StoredLog) -> bool {
        let base = stored.base.index;
        let log_of_snapshot = stored
            .snapshot
            .as_ref()
            .map_or(Index::ZERO, |s| s.last.index);
        let end = Index(base.0 + stored.entries.len() as u64);
        if base > log_of_snapshot || end != self.last() {
            return false;
        }

        let before = Self(self.0.get(..base.0 as usize).unwrap_or_default().to_vec());
        let fits = before
            .0
            .last()
            .map_or(raft_core::Term::ZERO, |digest| digest.term);

        let mut log = before;
        for entry in &stored.entries {
            log.append(entry);
        }
        fits == stored.base.term && log == *self
    }

    fn append(&mut self, entry: &Entry) -> EntryDigest {
        let before = self.0.last().map_or(0, |digest| digest.prefix);
        let digest = EntryDigest {
            term: entry.id.term,
            prefix: hash(before, entry),
        };
        self.0.push(digest);
        digest
    }
}

fn hash(before: u64, entry: &Entry) -> u64 {
    let (kind, payload) = wire::encode_payload(&entry.payload);
    let mut hasher = DefaultHasher::new();
    (before, entry.id, kind, payload).hash(&mut hasher);
    hasher.finish()
}

/// The content of a disk, as read at a start.
#[derive(Debug, Default)]
pub(crate) struct StoredLog {
    pub(crate) hard_state: Option<HardState>,
    /// The entry before the first one in the log.
    pub(crate) base: LogId,
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) entries: Vec<Entry>,
}

impl StoredLog {
    pub(super) fn last(&self) -> LogId {
        self.entries.last().map_or(self.base, |entry| entry.id)
    }
}

/// A requested write.
#[derive(Clone, Debug)]
struct PendingWrite {
    job: u64,
    hard_state: Option<HardState>,
    /// If a snapshot replaces the log: the log that it represents.
    reset: Option<LogDigest>,
    truncate: Option<Index>,
    digests: Vec<EntryDigest>,
}

/// The expected content of a node's disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskImage {
    /// The log with all requested writes.
    requested: LogDigest,
    /// The part that is certainly durable.
    disk: LogDigest,
    hard_state: Option<HardState>,
    /// The memberships in `requested`, or in the snapshot before it.
    memberships: BTreeMap<Index, Membership>,
    /// Requested writes that may not be durable yet.
    pending: VecDeque<PendingWrite>,
}

impl DiskImage {
    /// Returns the image of a stored log. `covered` are the entries before its first one.
    pub(super) fn of(covered: Vec<EntryDigest>, stored: &StoredLog) -> Self {
        let mut disk = LogDigest(covered);
        for entry in &stored.entries {
            disk.append(entry);
        }

        Self {
            disk,
            hard_state: stored.hard_state,
            ..Self::default()
        }
    }

    /// Returns what a crash can leave: the durable part, and any number of pending writes.
    pub(super) fn after_crashes(&self) -> Vec<Self> {
        let mut image = self.clone();
        let mut all = vec![self.clone()];
        while let Some(write) = image.pending.pop_front() {
            image.apply(write);
            all.push(image.clone());
        }
        all
    }

    /// Returns the membership that was in force before this entry.
    pub(super) fn membership_before(&self, index: Index) -> Option<(Index, Membership)> {
        let (at, membership) = self.memberships.range(..index).next_back()?;
        Some((*at, membership.clone()))
    }

    /// Removes the memberships of truncated entries.
    pub(super) fn truncate_memberships(&mut self, from: Index) {
        self.memberships.retain(|index, _| *index < from);
    }

    /// Adds the membership of an appended entry.
    pub(super) fn add_membership(&mut self, at: Index, membership: &Membership) {
        self.memberships.insert(at, membership.clone());
    }

    pub(super) fn hard_state(&self) -> Option<HardState> {
        self.hard_state
    }

    /// Returns the last index that is certainly durable.
    pub(super) fn last(&self) -> Index {
        self.disk.last()
    }

    pub(super) fn requested_last(&self) -> Index {
        self.requested.last()
    }

    pub(super) fn on_disk(&self, index: Index) -> Option<EntryDigest> {
        self.disk.get(index)
    }

    pub(super) fn requested(&self, index: Index) -> Option<EntryDigest> {
        self.requested.get(index)
    }

    /// Adds a requested write, and returns the digests of its entries. `committed` is the log that
    /// the cluster has committed.
    pub(super) fn add_write(
        &mut self,
        job: &PersistJob,
        committed: &[EntryDigest],
    ) -> Result<Vec<(LogId, EntryDigest)>, String> {
        let reset = match &job.snapshot {
            Some(snapshot) => self.log_of_snapshot(snapshot, committed)?,
            None => None,
        };

        // The snapshot comes first, because the entries may follow it.
        if let Some(reset) = &reset {
            self.requested = reset.clone();
        }
        if let Some(from) = job.truncate_from {
            self.requested.truncate(from);
        }

        let mut appended = Vec::new();
        for entry in job.entries.iter() {
            let next = self.requested.last().next();
            if entry.id.index != next {
                return Err(format!(
                    "{} is appended, but the next index is {next}",
                    entry.id
                ));
            }
            appended.push((entry.id, self.requested.append(entry)));
        }

        self.pending.push_back(PendingWrite {
            job: job.id.0,
            hard_state: job.hard_state,
            reset,
            truncate: job.truncate_from,
            digests: appended.iter().map(|(_, digest)| *digest).collect(),
        });

        Ok(appended)
    }

    /// Marks the writes up to this number as durable, and returns the hard states in them.
    pub(super) fn durable(&mut self, job: u64) -> Vec<HardState> {
        let mut states = Vec::new();
        while let Some(write) = self.pending.pop_front_if(|write| write.job <= job) {
            states.extend(write.hard_state);
            self.apply(write);
        }
        states
    }

    /// Returns the log that a snapshot represents, if the snapshot replaces the log of this node.
    fn log_of_snapshot(
        &mut self,
        snapshot: &Snapshot,
        committed: &[EntryDigest],
    ) -> Result<Option<LogDigest>, String> {
        let last = snapshot.last;
        let known = committed.get(..(last.index.0 as usize));
        let Some(known) = known.filter(|known| {
            let end = known.last();
            end.is_some_and(|end| end.term == last.term)
        }) else {
            return Err(format!(
                "a snapshot of {last} becomes valid, but that entry is not committed"
            ));
        };

        // The log contains the last entry of the snapshot, so it stays.
        if self.requested.get(last.index) == known.last().copied() {
            return Ok(None);
        }

        self.memberships.clear();
        let at = snapshot.membership_at.index;
        self.memberships.insert(at, snapshot.membership.clone());
        Ok(Some(LogDigest(known.to_vec())))
    }

    fn apply(&mut self, write: PendingWrite) {
        if let Some(reset) = write.reset {
            self.disk = reset;
        }
        if let Some(from) = write.truncate {
            self.disk.truncate(from);
        }
        self.disk.0.extend(write.digests);
        self.hard_state = write.hard_state.or(self.hard_state);
    }

    /// Compares the disk of a restarted node with the expected content. The disk has to contain
    /// everything durable, and may contain the first of the pending writes, but no part of a write.
    pub(super) fn restart(&mut self, stored: &StoredLog) -> Result<Vec<HardState>, String> {
        let mut states = Vec::new();
        loop {
            if self.disk.matches(stored) && self.hard_state == stored.hard_state {
                self.pending.clear();
                self.requested = self.disk.clone();
                self.memberships = memberships(stored);
                return Ok(states);
            }

            let Some(write) = self.pending.pop_front() else {
                return Err(format!(
                    "its disk had a log up to {} with {:?} at least, and now has one up to {} with {:?}",
                    self.disk.last(),
                    self.hard_state,
                    stored.base.index.0 + stored.entries.len() as u64,
                    stored.hard_state
                ));
            };

            states.extend(write.hard_state);
            self.apply(write);
        }
    }
}

/// Returns the memberships in the stored log and snapshot.
fn memberships(stored: &StoredLog) -> BTreeMap<Index, Membership> {
    let in_log = stored
        .entries
        .iter()
        .filter_map(|entry| match &entry.payload {
            Payload::Membership(membership) => Some((entry.id.index, membership.clone())),
            _ => None,
        });

    let log_of_snapshot = stored
        .snapshot
        .iter()
        .map(|known| (known.membership_at.index, known.membership.clone()));
    log_of_snapshot.chain(in_log).collect()
}
