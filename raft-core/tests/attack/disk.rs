//! The disk of the attacked node.

use raft_core::*;

#[derive(Default)]
pub struct Disk {
    pub last_job: JobId,
    hard_state: HardState,
    base: LogId,
    snapshot: Option<Snapshot>,
    log: Vec<Entry>,
}

impl Disk {
    pub fn is_empty(&self) -> bool {
        self.base == LogId::ZERO && self.log.is_empty()
    }

    fn last(&self) -> LogId {
        self.log.last().map_or(self.base, |entry| entry.id)
    }

    /// The last index that the snapshot covers.
    pub fn snapshot_index(&self) -> Index {
        self.snapshot
            .as_ref()
            .map_or(Index::ZERO, |snapshot| snapshot.last.index)
    }

    /// Writes a job in the order of its fields.
    pub fn write(&mut self, job: PersistJob) {
        self.last_job = job.id;
        if let Some(state) = job.hard_state {
            assert!(state.term >= self.hard_state.term, "the term falls");
            self.hard_state = state;
        }
        if let Some(snapshot) = job.snapshot {
            assert!(
                snapshot.last.index > self.snapshot_index(),
                "an older snapshot"
            );
            let holds = self.base == snapshot.last
                || self.log.iter().any(|entry| entry.id == snapshot.last);
            if !holds {
                self.log.clear();
                self.base = snapshot.last;
            }
            self.snapshot = Some(snapshot);
        }
        if let Some(from) = job.truncate_from {
            assert!(from > self.base.index, "a job truncates compacted entries");
            self.log.retain(|entry| entry.id.index < from);
        }
        for entry in job.entries {
            let last = self.last();
            assert_eq!(entry.id.index, last.index.next(), "a gap");
            assert!(entry.id.term >= last.term, "terms fall");
            self.log.push(entry);
        }
    }

    /// Compacts the log.
    pub fn compact(&mut self, up_to: Index) {
        assert!(
            up_to <= self.snapshot_index(),
            "no snapshot covers the compacted entries"
        );
        while self
            .log
            .first()
            .is_some_and(|entry| entry.id.index <= up_to)
        {
            self.base = self.log.remove(0).id;
        }
    }

    pub fn read(&self, from: Index, to: Index) -> Vec<Entry> {
        let wanted = |entry: &&Entry| from <= entry.id.index && entry.id.index <= to;
        if from <= self.base.index {
            return Vec::new();
        }
        self.log.iter().filter(wanted).cloned().collect()
    }

    /// Restarts the node from its snapshot.
    pub fn recover(&self, config: Config, identity: Identity) -> Result<Raft, RecoverError> {
        let stored = Identity {
            boot: Boot::ZERO,
            ..identity
        };
        let mut recovered = Recovered::new(stored, self.hard_state, self.snapshot.clone());
        for entry in &self.log {
            recovered.push(entry)?;
        }

        let applied = recovered.snapshot_end();
        Raft::recover(config, identity, recovered, applied)
    }
}
