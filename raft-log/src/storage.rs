//! The [`Storage`] of raft-core, on a [`Log`]. It needs the feature `raft-core`.
//!
//! A cluster is [bootstrapped](raft_core#bootstrap) in two steps. First, each node creates its
//! directory and prints its member id. Then each node starts with the list of all these ids, even
//! if the list has only one.
//!
//! ```
//! use std::hash::{BuildHasher, RandomState};
//! use std::path::Path;
//!
//! use raft_core::{ClusterId, Config, LogId, MemberId, Membership, NodeId, Opened, Raft};
//! use raft_log::Options;
//! use raft_log::storage::LogStorage;
//!
//! type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
//!
//! fn open(dir: &Path, node: NodeId) -> Result<(LogStorage, MemberId)> {
//!     let (storage, incarnation) = LogStorage::open(dir, Options::new("orders"))?;
//!     Ok((storage, MemberId { node, incarnation }))
//! }
//!
//! /// Bootstraps the cluster at the first start, and recovers the node at each later start. A node
//! /// that joins a running cluster has no `initial_members`.
//! fn start(dir: &Path, node: NodeId, initial_members: &[MemberId]) -> Result<(Opened, LogStorage)> {
//!     let (mut storage, me) = open(dir, node)?;
//!     let voters = match initial_members {
//!         [] => None,
//!         ids => Some(Membership::of_voters(ids.iter().map(|&id| (id, Default::default())))?),
//!     };
//!
//!     let cluster = ClusterId(*b"orders cluster 1");
//!     // The seed must be different at each start.
//!     let config = Config::new(RandomState::new().hash_one("seed"));
//!     // A state machine on disk passes the last entry that it has applied instead.
//!     let applied = LogId::ZERO;
//!     Ok((Raft::open(config, cluster, me, voters, &mut storage, applied)?, storage))
//! }
//!
//! # fn main() -> Result<()> {
//! # let scratch = tempfile::tempdir()?;
//! # let dir = &scratch.path().join("node-1");
//! // Step 1, once: the operator copies the printed id into the configuration.
//! let printed = open(dir, NodeId(1))?.1.to_string();
//!
//! // Step 2, at each start.
//! let initial_members = [printed.parse()?];
//! start(dir, NodeId(1), &initial_members)?;
//!
//! // A node that has lost its directory is not in the list, so it cannot bootstrap again.
//! std::fs::remove_dir_all(dir)?;
//! assert!(start(dir, NodeId(1), &initial_members).is_err());
//! # Ok(())
//! # }
//! ```
//!
//! # Format
//!
//! All values are encoded with postcard.
//!
//! | part of the log | content |
//! | --- | --- |
//! | metadata | the bytes `RCS1`, an optional [`Identity`] and an optional [`HardState`] |
//! | record | an [`Entry`], with its index and term, and the kind 0 |
//! | snapshot file | a [`Snapshot`] as its metadata, and the application's state as its payload |

use std::path::Path;

use bytes::Bytes;
use postcard::{from_bytes, to_vec};
use raft_core::{
    Entry, FetchJob, HardState, Identity, Incarnation, LogId, Membership, Payload, PersistJob,
    RecoverError, Recovered, Snapshot, Storage,
};

use crate::writer::{OwnedBatch, SnapshotMark};
use crate::{
    Batch, Log, OpenError, Options, OwnedRecord, ReadError, SnapshotReadError, SnapshotWriteError,
    WriteError,
};

type Result<T, E = StorageError> = std::result::Result<T, E>;

/// The prefix of the log's metadata, which identifies this format and its version.
const MAGIC: &[u8] = b"RCS1";
const ALWAYS_ENCODABLE: &str = "postcard can encode all types of raft-core";
/// The number of bytes that `load` reads from the log at a time.
const LOAD_CHUNK_BYTES: usize = 1 << 20;

/// The durable state of a raft-core node: its identity, hard state, log and snapshots.
///
/// Each call blocks until its data is durable, so one [`PersistJob`] costs one fsync. In a cluster
/// with one voter it costs [two](Batch::update_watermark), because no other voter could return a
/// corrupted last write.
///
/// If you raise raft-core's limit on the size of a command, raise [`Options::record_bytes_max`]
/// too. Exit the process after any error. To write on another thread, to stream large snapshots or
/// to survive a full disk, use the [`Log`] directly.
#[derive(Debug)]
#[must_use = "the storage unlocks its directory as soon as it is dropped"]
pub struct LogStorage {
    log: Log,
    // `identity` and `hard_state` are stored as the metadata of the log.
    identity: Option<Identity>,
    hard_state: Option<HardState>,
    /// Whether the last membership that was loaded or stored has one voter.
    has_one_voter: bool,
}

/// Why a [`LogStorage`] has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// The log cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The log cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The log cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A snapshot cannot be written.
    #[error(transparent)]
    WriteSnapshot(#[from] SnapshotWriteError),
    /// A snapshot cannot be read.
    #[error(transparent)]
    ReadSnapshot(#[from] SnapshotReadError),
    /// The entries in the log contradict each other.
    #[error(transparent)]
    Recover(#[from] RecoverError),
    /// A job records a snapshot that the driver has not saved.
    #[error("the snapshot at {0} was not saved; call `save_snapshot` before `persist`")]
    SnapshotNotSaved(LogId),
    /// The log is intact, but a `LogStorage` of this version has not written it. Contains the part
    /// that cannot be decoded.
    #[error(
        "cannot decode {0}; the log was written by another application, or by a newer version of raft-log"
    )]
    UnknownFormat(&'static str),
}

impl LogStorage {
    /// Opens the log in a directory, or creates it. Also returns the incarnation for the node's
    /// [`MemberId`](raft_core::MemberId), a random number that was chosen for this directory.
    ///
    /// # Errors
    /// [`StorageError::Open`] or [`StorageError::UnknownFormat`].
    pub fn open(dir: impl AsRef<Path>, options: Options) -> Result<(Self, Incarnation)> {
        let (log, recovery, incarnation) = Log::open_with_incarnation(dir, options)?;

        let (identity, hard_state) = match recovery.metadata {
            Some(metadata) => metadata
                .strip_prefix(MAGIC)
                .and_then(|encoded| from_bytes(encoded).ok())
                .ok_or(StorageError::UnknownFormat("the metadata of the log"))?,
            None => (None, None),
        };

        let storage = Self {
            log,
            identity,
            hard_state,
            has_one_voter: false,
        };
        Ok((storage, Incarnation(incarnation)))
    }

    /// Closes the log. This is optional: see [`Log::close`].
    ///
    /// # Errors
    /// [`StorageError::Write`].
    pub fn close(self) -> Result<()> {
        Ok(self.log.close()?)
    }

    fn record_membership(&mut self, membership: &Membership) {
        self.has_one_voter = membership.voters().len() == 1;
    }

    fn metadata(&self) -> Bytes {
        let encoded = to_vec(&(self.identity, self.hard_state)).expect(ALWAYS_ENCODABLE);
        [MAGIC, &encoded].concat().into()
    }

    fn read(&self, from: u64, bytes_max: usize) -> Result<Vec<Entry>> {
        match self.log.reader().read(from, bytes_max) {
            Ok(records) => records
                .iter()
                .map(|record| from_bytes(&record.payload).map_err(unknown_format("an entry")))
                .collect(),
            Err(ReadError::Compacted { .. } | ReadError::BeyondEnd { .. }) => Ok(Vec::new()),
            Err(error) => Err(error.into()),
        }
    }
}

fn unknown_format<E>(part: &'static str) -> impl Fn(E) -> StorageError {
    move |_| StorageError::UnknownFormat(part)
}

impl Storage for LogStorage {
    type Error = StorageError;

    fn load(&mut self) -> Result<Option<Recovered>> {
        // Without a hard state the storage is empty, because the first persist job always has one.
        let Some(hard_state) = self.hard_state else {
            return Ok(None);
        };
        let identity = self
            .identity
            .ok_or(StorageError::UnknownFormat("the identity of the node"))?;
        let snapshot: Option<Snapshot> = match self.log.snapshot() {
            Some(file) => {
                let metadata = self.log.snapshots().metadata(&file)?;
                Some(from_bytes(&metadata).map_err(unknown_format("the snapshot"))?)
            }
            None => None,
        };

        if let Some(snapshot) = &snapshot {
            self.record_membership(&snapshot.membership);
        }

        let mut recovered = Recovered::new(identity, hard_state, snapshot);
        let mut next = self.log.first_index();
        while next <= self.log.last_index() {
            for entry in self.read(next, LOAD_CHUNK_BYTES)? {
                recovered.push(&entry)?;
                if let Payload::Membership(membership) = &entry.payload {
                    self.record_membership(membership);
                }
                next += 1;
            }
        }
        Ok(Some(recovered))
    }

    fn save_identity(&mut self, identity: Identity) -> Result<()> {
        self.identity = Some(identity);
        let metadata = self.metadata();
        Ok(self.log.commit(Batch::new().metadata(&metadata))?)
    }

    fn persist(&mut self, job: &PersistJob) -> Result<()> {
        let mut batch = OwnedBatch::default();
        if job.hard_state.is_some() {
            self.hard_state = job.hard_state;
            batch.metadata = Some(self.metadata());
        }

        if let Some(Snapshot { last, .. }) = job.snapshot {
            let file = self
                .log
                .snapshots()
                .find(last.index.0, last.term.0)
                .ok_or(StorageError::SnapshotNotSaved(last))?;
            batch.snapshot = Some(if job.replaces_log {
                SnapshotMark::Installed(file)
            } else {
                SnapshotMark::Taken(file)
            });
        }

        if job.replaces_log
            && let Some(snapshot) = &job.snapshot
        {
            self.record_membership(&snapshot.membership);
        }

        batch.truncate_from = job.truncate_from.map(|index| index.0);
        for entry in &job.entries {
            if let Payload::Membership(membership) = &entry.payload {
                self.record_membership(membership);
            }
            batch.records.push(OwnedRecord {
                index: entry.id.index.0,
                term: entry.id.term.0,
                kind: 0,
                payload: to_vec(entry).expect(ALWAYS_ENCODABLE).into(),
            });
        }

        batch.update_watermark = self.has_one_voter;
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
        let metadata = to_vec(snapshot).expect(ALWAYS_ENCODABLE);
        match self.log.snapshots().save(index.0, term.0, &metadata, state) {
            // Ignore a superseded snapshot, because one from the leader may arrive after a newer
            // one.
            Ok(_) | Err(SnapshotWriteError::Superseded { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn load_snapshot(&mut self, last: LogId) -> Result<Option<Vec<u8>>> {
        let snapshots = self.log.snapshots();
        let file = match (
            self.log.snapshot(),
            snapshots.find(last.index.0, last.term.0),
        ) {
            (Some(recorded), _) if recorded.index == last.index.0 => recorded,
            (_, Some(unrecorded)) => unrecorded.id(),
            _ => return Ok(None),
        };
        Ok(Some(snapshots.load(&file)?))
    }
}
