//! The [`Storage`] trait for a node's durable state, and an implementation in memory.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::fmt::Debug;

use crate::effect::{FetchJob, PersistJob};
use crate::error::RecoverError;
use crate::log::entry::Entry;
use crate::persistence::recover::Recovered;
use crate::snapshot::Snapshot;
use crate::types::{HardState, Identity, Index, LogId};

/// The durable state of one node: its identity, hard state, log and snapshots.
///
/// [`Raft::open`](crate::Raft::open) starts a node from it. After that, the core never calls it:
/// your driver does, when it handles an [`Effect`](crate::Effect). Test your implementation with
/// `conformance::check`, which needs the feature `conformance`. [`MemoryStorage`] is a
/// short implementation to learn from.
///
/// Exit the process after any error.
pub trait Storage {
    /// A failure of the storage.
    type Error: Debug;

    /// Reads everything for [`Raft::recover`](crate::Raft::recover). Returns `None` if no job was
    /// ever stored, so that the node has to bootstrap or join.
    fn load(&mut self) -> Result<Option<Recovered>, Self::Error>;

    /// Durably stores the node's identity with its new boot number, replacing the previous
    /// identity.
    fn save_identity(&mut self, identity: Identity) -> Result<(), Self::Error>;

    /// Stores a job atomically and durably, in the order of its fields. State that the job does not
    /// mention stays unchanged.
    ///
    /// To share a sync between jobs, you may return earlier. Then call
    /// [`Raft::persisted`](crate::Raft::persisted) only after that sync.
    fn persist(&mut self, job: &PersistJob) -> Result<(), Self::Error>;

    /// Reads consecutive entries from `job.from` on: at least one, and none after `job.to`. Returns
    /// no entries if the log lacks the first one.
    fn fetch(&mut self, job: &FetchJob) -> Result<Vec<Entry>, Self::Error>;

    /// Removes the entries up to and including `up_to`, or only a prefix of them. The removal need
    /// not be durable.
    fn compact(&mut self, up_to: LogId) -> Result<(), Self::Error>;

    /// Stores the state of a snapshot that this node has taken or received. For a large state,
    /// `state` may just name its files.
    ///
    /// A snapshot takes effect only when a [`PersistJob`] records it, which may never happen. Keep
    /// the last recorded snapshot and all later snapshots. Earlier snapshots may be deleted or
    /// ignored. The state must be durable no later than the job that records it.
    fn save_snapshot(&mut self, snapshot: &Snapshot, state: &[u8]) -> Result<(), Self::Error>;

    /// Reads the state of the snapshot that ends at `last`. Returns `None` if a job has recorded a
    /// later one, and this one is gone. A driver that wanted to send it reports a failed transfer.
    fn load_snapshot(&mut self, last: LogId) -> Result<Option<Vec<u8>>, Self::Error>;
}

/// A [`Storage`] in memory, for tests and examples. Keep it while you drop its node, to simulate a
/// restart.
#[derive(Clone, Debug, Default)]
pub struct MemoryStorage {
    identity: Option<Identity>,
    hard_state: Option<HardState>,
    pub(crate) snapshot: Option<Snapshot>,
    /// The states of the snapshots, by their last index.
    states: BTreeMap<Index, Vec<u8>>,
    pub(crate) log: VecDeque<Entry>,
}

impl MemoryStorage {
    /// The number of entries before this index.
    fn position(&self, index: Index) -> usize {
        self.log.partition_point(|entry| entry.id.index < index)
    }
}

impl Storage for MemoryStorage {
    type Error = RecoverError;

    /// # Panics
    /// If a job was stored, but no identity.
    fn load(&mut self) -> Result<Option<Recovered>, RecoverError> {
        // The first job always has a hard state.
        let Some(hard_state) = self.hard_state else {
            return Ok(None);
        };
        let identity = self.identity.expect("`Raft::open` stores the identity");

        let mut recovered = Recovered::new(identity, hard_state, self.snapshot.clone());
        for entry in &self.log {
            recovered.push(entry)?;
        }
        Ok(Some(recovered))
    }

    fn save_identity(&mut self, identity: Identity) -> Result<(), RecoverError> {
        self.identity = Some(identity);
        Ok(())
    }

    fn persist(&mut self, job: &PersistJob) -> Result<(), RecoverError> {
        if let Some(hard_state) = job.hard_state {
            self.hard_state = Some(hard_state);
        }
        if let Some(snapshot) = &job.snapshot {
            self.states.retain(|index, _| *index >= snapshot.last.index);
            self.snapshot = Some(snapshot.clone());
        }

        if job.replaces_log {
            self.log.clear();
        }
        if let Some(from) = job.truncate_from {
            self.log.truncate(self.position(from));
        }
        self.log.extend(job.entries.iter().cloned());
        Ok(())
    }

    fn fetch(&mut self, job: &FetchJob) -> Result<Vec<Entry>, RecoverError> {
        let stored = self.log.range(self.position(job.from)..);
        let mut entries = Vec::new();
        let mut bytes = 0;

        for (index, entry) in (job.from.0..=job.to.0).zip(stored) {
            if entry.id.index.0 != index || bytes > job.bytes_max {
                break;
            }
            bytes += entry.len_bytes();
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn compact(&mut self, up_to: LogId) -> Result<(), RecoverError> {
        self.log.drain(..self.position(up_to.index.next()));
        Ok(())
    }

    fn save_snapshot(&mut self, snapshot: &Snapshot, state: &[u8]) -> Result<(), RecoverError> {
        self.states.insert(snapshot.last.index, state.to_vec());
        Ok(())
    }

    fn load_snapshot(&mut self, last: LogId) -> Result<Option<Vec<u8>>, RecoverError> {
        Ok(self.states.get(&last.index).cloned())
    }
}
