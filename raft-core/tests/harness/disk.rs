//! The disk of a node: a log, and snapshot files.

use std::collections::BTreeMap;
use std::sync::Arc;

use raft_core::{Entry, HardState, Index, LogId, PersistJob, Snapshot};

/// The content of a snapshot: all entries that the state machine has applied.
pub type SnapshotContent = Arc<Vec<Entry>>;

/// The durable data of a node.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    pub hard_state: HardState,
    /// The last compacted entry, right before the first one of the log.
    pub base: LogId,
    pub log: Vec<Entry>,
    /// The snapshot that was recorded last.
    pub snapshot: Option<Snapshot>,
    /// All snapshot files.
    pub snapshot_files: BTreeMap<LogId, SnapshotContent>,
}

impl Disk {
    /// Writes a job in the order of its fields.
    pub fn write(&mut self, job: &PersistJob) {
        if let Some(hard_state) = job.hard_state {
            self.hard_state = hard_state;
        }
        if let Some(snapshot) = &job.snapshot {
            self.record_snapshot(snapshot, job.replaces_log);
        }
        if let Some(from) = job.truncate_from {
            assert!(
                job.replaces_log || !job.entries.is_empty(),
                "a job only truncates"
            );
            let keep = from.0.checked_sub(self.base.index.0 + 1);
            self.log
                .truncate(keep.expect("a job truncates compacted entries") as usize);
        }
        for entry in &job.entries {
            assert_eq!(
                entry.id.index.0,
                self.last_index() + 1,
                "a job leaves a gap on disk"
            );
            self.log.push(entry.clone());
        }
    }

    fn record_snapshot(&mut self, snapshot: &Snapshot, replaces_log: bool) {
        let last = snapshot.last;
        assert!(
            self.snapshot_files.contains_key(&last),
            "a snapshot at {last} is marked without a file"
        );
        let newest = self.snapshot.as_ref().map_or(LogId::ZERO, |old| old.last);
        assert!(last.index > newest.index, "{last} is marked after {newest}");
        assert!(
            replaces_log || self.holds(last),
            "the log stays, but lacks {last}"
        );
        if replaces_log {
            self.log.clear();
            self.base = last;
        }
        self.snapshot_files.retain(|id, _| id.index >= last.index);
        self.snapshot = Some(snapshot.clone());
    }

    /// Keeps the entries up to `kept`, or nothing if these do not reach the snapshot.
    pub fn corrupt(&mut self, kept: u64, knows_end: bool) {
        let last = self.log.last().map_or(self.base, |entry| entry.id);
        self.hard_state = if knows_end {
            self.hard_state.after_corruption(last)
        } else {
            self.hard_state.fallback()
        };
        if self
            .snapshot
            .as_ref()
            .is_some_and(|snapshot| kept < snapshot.last.index.0)
        {
            *self = Self {
                hard_state: self.hard_state,
                ..Self::default()
            };
        } else {
            self.log.truncate((kept - self.base.index.0) as usize);
        }
    }

    /// Compacts the log.
    pub fn compact(&mut self, up_to: Index) {
        let covered = self.snapshot.as_ref().map_or(0, |mark| mark.last.index.0);
        assert!(
            up_to.0 <= covered,
            "the log is cut at {up_to}, the snapshot ends at {covered}"
        );
        if up_to > self.base.index {
            let count = (up_to.0 - self.base.index.0) as usize;
            self.base = self.log.drain(..count).next_back().unwrap().id;
        }
    }

    /// The last index of the log.
    pub fn last_index(&self) -> u64 {
        self.base.index.0 + self.log.len() as u64
    }

    /// The content of the recorded snapshot.
    pub fn snapshot_content(&self) -> Option<&SnapshotContent> {
        self.snapshot_files.get(&self.snapshot.as_ref()?.last)
    }

    /// The entry at an index, from the log or the snapshot.
    pub fn entry(&self, index: u64) -> Option<&Entry> {
        match index.checked_sub(self.base.index.0 + 1) {
            Some(at) => self.log.get(at as usize),
            None => self.snapshot_content()?.get(index.checked_sub(1)? as usize),
        }
    }

    pub fn holds(&self, id: LogId) -> bool {
        id.index.0 == 0 || self.entry(id.index.0).is_some_and(|entry| entry.id == id)
    }
}
