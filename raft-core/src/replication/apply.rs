//! Hands committed entries to the state machine: in order, and each once.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use crate::config::StateMachineKind;
use crate::effect::{ApplyJob, Effect, FetchId, FetchJob};
use crate::log::entries::Entries;
use crate::log::entry::Entry;
use crate::raft::Raft;
use crate::types::{Index, NodeId};
use crate::util::dequeue_if::Dequeue;

/// The progress of the state machine (`lastApplied`), and the driver's pending reads of the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ApplyState {
    /// The last entry that was handed to the driver.
    pub(crate) handed_out: Index,
    /// The last entry that the driver has applied.
    pub(crate) applied: Index,
    /// The last index and the size of each apply job that the driver has not completed.
    pending_jobs: VecDeque<(Index, usize)>,
    pending_bytes: usize,
    /// Entries that the driver is reading from the log, each with their purpose and first index.
    pub(crate) fetches: BTreeMap<FetchId, (FetchPurpose, Index)>,
    /// Whether one of the fetches is for the state machine.
    is_fetching: bool,
    /// The earliest tick at which entries may be fetched for the state machine again.
    pub(crate) fetch_not_before: u64,
}

/// Why entries are fetched from the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum FetchPurpose {
    /// The entries are for this node's state machine.
    Apply,
    /// The entries are for replication to this peer.
    Peer(NodeId),
}

impl ApplyState {
    pub(crate) fn new(applied: Index) -> Self {
        Self {
            handed_out: applied,
            applied,
            pending_jobs: VecDeque::new(),
            pending_bytes: 0,
            fetches: BTreeMap::new(),
            is_fetching: false,
            fetch_not_before: 0,
        }
    }

    /// Records that the driver has applied everything up to `index`. Returns false if `index` was
    /// not handed out, or is below the applied index.
    pub(crate) fn record_applied(&mut self, index: Index) -> bool {
        let last = self
            .pending_jobs
            .back()
            .map_or(self.applied, |&(last, _)| last);
        // A driver that reports the wrong index could skip entries or apply them twice.
        if index < self.applied || index > last {
            return false;
        }

        self.applied = index;
        while let Some((_, bytes)) = self.pending_jobs.dequeue_if(|(last, _)| *last <= index) {
            self.pending_bytes -= bytes;
        }
        true
    }

    /// Records that a snapshot that ends at `index` has replaced the state machine, and forgets the
    /// pending apply jobs.
    pub(crate) fn reset_to_snapshot(&mut self, index: Index) {
        self.applied = index;
        self.pending_jobs.clear();
        self.pending_bytes = 0;
    }

    fn record_handed_out(&mut self, last: Index, bytes: usize) {
        self.handed_out = last;
        self.pending_jobs.push_back((last, bytes));
        self.pending_bytes += bytes;
    }
}

impl Raft {
    /// Hands out the committed entries that may be applied now.
    pub(crate) fn flush_apply(&mut self) {
        // Apply nothing if no entry is newly committed, or while a snapshot is being installed,
        // which covers the entries or precedes them.
        if self.apply.handed_out >= self.commit || self.snapshots.is_replacing_state() {
            return;
        }

        let to = self.applicable_index();
        // The limit keeps a slow state machine from collecting all entries in memory.
        while self.apply.handed_out < to
            && self.apply.pending_bytes < self.config.apply_bytes_max
            && !self.apply.is_fetching
        {
            let from = self.apply.handed_out.next();
            if let Some((entries, bytes)) = self.log.slice(from, to, self.config.batch_bytes_max) {
                self.hand_out_to_apply(entries, bytes);
            } else if self.now >= self.apply.fetch_not_before {
                // The entries are not in memory any more, for example after a restart. Entries that
                // are not durable yet are always cached, so the fetch ends before them.
                self.apply.is_fetching = true;
                self.request_fetch(FetchPurpose::Apply, from, to.min(self.durable_index()));
            } else {
                return;
            }
        }
    }

    /// The last entry that may be applied. A majority can commit an entry before this node's disk
    /// has it (thesis §10.2.1).
    fn applicable_index(&self) -> Index {
        match self.config.state_machine {
            StateMachineKind::InMemory => self.commit,
            // A crash must not leave the state machine ahead of the log.
            StateMachineKind::OnDisk => self.commit.min(self.durable_index()),
        }
    }

    /// Emits an [`Effect::Apply`] with these entries. If one of them is a snapshot point, stops
    /// there and requests a snapshot.
    fn hand_out_to_apply(&mut self, entries: Entries, bytes: usize) {
        let point = self.find_snapshot_point(&entries, bytes);
        let (entries, bytes) = match point {
            Some((count, bytes)) => (entries.take(count), bytes),
            None => (entries, bytes),
        };

        let Some(last) = entries.last() else { return };
        let last = last.id.index;
        self.apply.record_handed_out(last, bytes);
        // Count the applied bytes, which decide when the next snapshot is due.
        if let Some(policy) = &self.config.snapshots {
            self.snapshots.count_applied_bytes(last, bytes, policy);
        }

        self.outbox.push(Effect::Apply(ApplyJob { entries }));
        self.report_handed_out_proposals(last);
        if point.is_some() {
            self.take_snapshot();
        }
    }

    /// Asks the driver to read entries from the log.
    pub(crate) fn request_fetch(&mut self, purpose: FetchPurpose, from: Index, to: Index) {
        let id = FetchId(self.next_sequence_number());
        self.apply.fetches.insert(id, (purpose, from));
        self.outbox.push(Effect::FetchLog(FetchJob {
            id,
            from,
            to,
            bytes_max: self.config.batch_bytes_max,
        }));
    }

    pub(crate) fn on_fetched(&mut self, id: FetchId, entries: Vec<Entry>) {
        // The driver has already completed this fetch.
        let Some((purpose, from)) = self.apply.fetches.remove(&id) else {
            return;
        };

        // The log may have been truncated and extended since. Only entries that it still contains
        // are used.
        let valid: Vec<Entry> = (from.0..)
            .zip(entries)
            .take_while(|(index, entry)| entry.id.index.0 == *index && self.log.contains(entry.id))
            .map(|(_, entry)| entry)
            .collect();

        // After an empty result, the next fetch waits. Otherwise a driver that cannot read would be
        // asked in an endless loop.
        let retry_at = if valid.is_empty() {
            self.now + u64::from(self.config.heartbeat_ticks)
        } else {
            self.now
        };

        match purpose {
            FetchPurpose::Apply => {
                self.apply.is_fetching = false;
                self.apply.fetch_not_before = retry_at;
                if !self.snapshots.is_replacing_state() {
                    self.hand_out_fetched(valid);
                }
            }
            FetchPurpose::Peer(node) => self.on_fetched_for_peer(node, from, valid, retry_at),
        }
    }

    /// Hands out fetched entries, unless a snapshot has replaced the state machine in the meantime.
    fn hand_out_fetched(&mut self, entries: Vec<Entry>) {
        // Keep only the entries that may be applied now. Some of the fetched ones may not be
        // committed yet.
        let to = self.applicable_index();
        let next = self.apply.handed_out.next();
        let entries: Vec<Entry> = entries
            .into_iter()
            .filter(|entry| entry.id.index >= next && entry.id.index <= to)
            .collect();

        // Apply the entries only if they start at the next index, so that the state machine skips
        // none.
        if entries.first().is_some_and(|first| first.id.index == next) {
            let bytes = entries.iter().map(Entry::len_bytes).sum();
            self.hand_out_to_apply(entries.into(), bytes);
        }
    }
}
