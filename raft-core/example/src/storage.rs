//! Stores the state of raft-core in raft-log.

use std::path::Path;

use postcard::{from_bytes, to_stdvec};
use raft_core::*;
use raft_log::writer::{OwnedBatch, SnapshotMark};
use raft_log::{Log, Options, OwnedRecord, ReadError, SnapshotWriteError};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// How much of the log a start reads at a time.
const LOAD_BYTES: usize = 1 << 20;

pub(crate) struct LogStorage {
    log: Log,
    // These two are the metadata of the log.
    identity: Option<Identity>,
    hard_state: Option<HardState>,
}

impl LogStorage {
    /// Opens a directory, or creates it with a random incarnation.
    pub(crate) fn open(dir: &Path) -> Result<(Self, Incarnation)> {
        let mut options = Options::new("counter");
        options.segment_bytes = 1 << 20;
        let (log, found, incarnation) = Log::open_with_incarnation(dir, options)?;

        let (identity, hard_state) = match found.metadata {
            Some(metadata) => from_bytes(&metadata)?,
            None => (None, None),
        };
        Ok((
            Self {
                log,
                identity,
                hard_state,
            },
            Incarnation(incarnation),
        ))
    }

    fn batch_with_metadata(&self) -> Result<OwnedBatch> {
        let mut batch = OwnedBatch::default();
        batch.metadata = Some(to_stdvec(&(self.identity, self.hard_state))?.into());
        Ok(batch)
    }

    fn read(&self, from: u64, bytes_max: usize) -> Result<Vec<Entry>> {
        match self.log.reader().read(from, bytes_max) {
            Ok(records) => records
                .iter()
                .map(|record| Ok(from_bytes(&record.payload)?))
                .collect(),
            Err(ReadError::Compacted { .. } | ReadError::BeyondEnd { .. }) => Ok(Vec::new()),
            Err(error) => Err(error.into()),
        }
    }
}

impl Storage for LogStorage {
    type Error = Box<dyn std::error::Error>;

    fn load(&mut self) -> Result<Option<Recovered>> {
        let Some(hard_state) = self.hard_state else {
            return Ok(None);
        };
        let identity = self.identity.ok_or("the log has no identity")?;
        let snapshot = match self.log.snapshot() {
            Some(file) => Some(from_bytes(&self.log.snapshots().metadata(&file)?)?),
            None => None,
        };

        let mut recovered = Recovered::new(identity, hard_state, snapshot);
        let mut next = self.log.first_index();
        while next <= self.log.last_index() {
            for entry in self.read(next, LOAD_BYTES)? {
                recovered.push(&entry)?;
                next += 1;
            }
        }
        Ok(Some(recovered))
    }

    fn save_identity(&mut self, identity: Identity) -> Result<()> {
        self.identity = Some(identity);
        let batch = self.batch_with_metadata()?;
        Ok(self.log.commit(&batch.as_batch())?)
    }

    fn persist(&mut self, job: &PersistJob) -> Result<()> {
        self.hard_state = job.hard_state.or(self.hard_state);
        let mut batch = self.batch_with_metadata()?;

        if let Some(Snapshot { last, .. }) = job.snapshot {
            let file = self.log.snapshots().find(last.index.0, last.term.0);
            let file = file.ok_or("a snapshot is missing")?;
            batch.snapshot = Some(if job.replaces_log {
                SnapshotMark::Installed(file)
            } else {
                SnapshotMark::Taken(file)
            });
        }

        batch.truncate_from = job.truncate_from.map(|index| index.0);
        for entry in &job.entries {
            batch.records.push(OwnedRecord {
                index: entry.id.index.0,
                term: entry.id.term.0,
                kind: 0,
                payload: to_stdvec(entry)?.into(),
            });
        }
        Ok(self.log.commit(&batch.as_batch())?)
    }

    fn fetch(&mut self, job: &FetchJob) -> Result<Vec<Entry>> {
        let mut entries = self.read(job.from.0, job.bytes_max)?;
        entries.retain(|entry| entry.id.index <= job.to);
        Ok(entries)
    }

    fn compact(&mut self, up_to: LogId) -> Result<()> {
        Ok(self.log.compact(up_to.index.0)?)
    }

    fn save_snapshot(&mut self, snapshot: &Snapshot, state: &[u8]) -> Result<()> {
        let LogId { index, term } = snapshot.last;
        let metadata = to_stdvec(snapshot)?;
        match self.log.snapshots().save(index.0, term.0, &metadata, state) {
            // A snapshot of the leader may arrive after a newer one.
            Ok(_) | Err(SnapshotWriteError::Superseded { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn load_snapshot(&mut self, last: LogId) -> Result<Option<Vec<u8>>> {
        match self.log.snapshot() {
            Some(file) if file.index == last.index.0 => Ok(Some(self.log.snapshots().load(&file)?)),
            _ => Ok(None),
        }
    }

    fn applied(&mut self) -> Result<Option<LogId>> {
        Ok(None)
    }
}

#[test]
fn raft_log_passes_the_conformance_suite() {
    let dir = tempfile::tempdir().unwrap();
    conformance::check(|group| {
        let (storage, _) = LogStorage::open(&dir.path().join(group.to_string()))?;
        Ok(storage)
    });
}
