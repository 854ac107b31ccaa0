//! `DatabaseHost`: owns the open database, and shares it between the threads of a node.
//!
//! One lock serializes all calls to the database. The node loop never takes that lock. Reads, scans
//! and the readers of images do not need it either, so they run concurrently with a batch.

use std::fmt;
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft_core::{ClusterId, Entries, Entry, Incarnation, Index, LogId};
use raft_node_machine::hash::{HashItemKind, ItemHash, StateScanResult};
use raft_node_protocol::release::{FormatVersions, Release};
use raft_node_replica::ExpectedOutputs;
use sha2::{Digest, Sha256};

use crate::batch::{BatchOutcome, BatchPurpose, BatchReply};
use crate::corruption::{DatabaseCorruption, UsageLevel};
use crate::erased_database::{AnyReader, ErasedDatabase, Failure, call_application};
use crate::records::{AppliedPosition, NodeMetadata};
use crate::revocable_handle::{Revocable, Revoker};
use crate::{Batch, Database, Fault, Image, Scan};

type DatabaseOpener = dyn Fn(&Path) -> Result<Box<dyn ErasedDatabase>, Failure> + Send + Sync;

/// Owns the database of a node, and shares it between threads. The database is closed while its
/// files are replaced.
pub struct DatabaseHost {
    opener: Box<DatabaseOpener>,
    pub(crate) release: Release,
    open: Mutex<Option<OpenDatabase>>,
    /// A second handle to the reader state of the open database, so that reads need not wait for a
    /// batch.
    reader_state: Mutex<Option<Arc<ReaderState>>>,
    corruption: Mutex<Option<DatabaseCorruption>>,
}

/// The node's open database, with the handles that it has given out. The fields are dropped in the
/// order of their declaration.
struct OpenDatabase {
    revoker: Revoker,
    reader_state: Arc<ReaderState>,
    loaded: LoadedDatabase,
    /// The failure of a batch or a sync because of which the node is stopping.
    fatal_failure: Option<Failure>,
}

/// The part of an open database that reads and scans use without the main lock.
struct ReaderState {
    reader: Revocable<AnyReader>,
    /// The index of the last entry whose effects the reader is certain to see.
    applied_index: AtomicU64,
    /// Cancels running scans, because closing the database has to wait for them.
    is_closing: AtomicBool,
}

/// An opened storage engine, together with the node's metadata from its records.
pub(crate) struct LoadedDatabase {
    engine: Box<dyn ErasedDatabase>,
    pub(crate) metadata: NodeMetadata,
}

/// A scan that has captured the database's content, and has yet to run on a background thread.
pub(crate) struct PendingScan {
    // The mutex only makes the scan `Sync`.
    scan: Revocable<Mutex<Scan<Failure>>>,
    reader_state: Arc<ReaderState>,
    pub(crate) at: Index,
    metadata_hash: u64,
    /// Whether corruption was known when the scan began. A clean scan can then clear it, because
    /// commands may have removed the corrupt data.
    rechecks_corruption: bool,
}

/// The result of a batch that the database has committed.
pub(crate) struct AppliedBatch {
    pub(crate) outcome: BatchOutcome,
    /// The output hash of each reply in `outcome`, for the divergence check.
    pub(crate) output_hashes: Vec<u64>,
    pub(crate) position: AppliedPosition,
    /// The scan for a divergence check, if the batch has ended with an entry that requests one.
    pub(crate) scan: Option<PendingScan>,
}

impl DatabaseHost {
    /// Creates a host whose database is not open yet. `open` opens the database in a directory, or
    /// creates it there.
    pub fn new<D: Database>(
        open: impl Fn(&Path) -> Result<D, D::Error> + Send + Sync + 'static,
    ) -> Arc<Self> {
        let opener = move |dir: &Path| {
            let database = call_application::<D, _>(|| open(dir))?;
            Ok(Box::new(database) as Box<dyn ErasedDatabase>)
        };
        Arc::new(Self {
            opener: Box::new(opener),
            release: D::release(),
            open: Mutex::default(),
            reader_state: Mutex::default(),
            corruption: Mutex::default(),
        })
    }

    // Opening and closing the database.

    /// Creates a database that has applied nothing, in an empty directory.
    pub(crate) fn create(&self, dir: &Path) -> Result<(), Failure> {
        let mut loaded = LoadedDatabase {
            engine: (self.opener)(dir)?,
            metadata: NodeMetadata::new(self.release.supported()),
        };
        loaded.save_metadata()?;

        if loaded.engine.records()?.is_empty() {
            let reason = "`apply` has not stored the records that `Batch::run` returned";
            return Err(Failure::other(reason));
        }
        Ok(())
    }

    /// Opens the files in a directory, without making them the database of the node.
    pub(crate) fn load(&self, dir: &Path) -> Result<LoadedDatabase, Failure> {
        let mut engine = (self.opener)(dir)?;
        let metadata = NodeMetadata::load(engine.records()?, self.release.supported())?;
        Ok(LoadedDatabase { engine, metadata })
    }

    /// Like [`load`](Self::load), but accepts a database without metadata records. The initial
    /// state of a cluster may have none if it was imported.
    pub(crate) fn load_initial_state(&self, dir: &Path) -> Result<LoadedDatabase, Failure> {
        let mut engine = (self.opener)(dir)?;
        let records = engine.records()?;
        let metadata = if records.is_empty() {
            NodeMetadata::new(self.release.supported())
        } else {
            NodeMetadata::load(records, self.release.supported())?
        };
        Ok(LoadedDatabase { engine, metadata })
    }

    /// Opens the database of the node. `cluster` is the cluster that the node's log belongs to.
    pub(crate) fn open(
        &self,
        dir: &Path,
        cluster: Option<ClusterId>,
        owner: Incarnation,
    ) -> Result<AppliedPosition, Failure> {
        let mut open = lock(&self.open);
        assert!(open.is_none(), "the database was to be opened twice");

        let mut loaded = self.record_if_corrupt(self.load(dir), UsageLevel::Nothing)?;
        loaded.metadata.set_owner(owner);
        let position = loaded.metadata.position();
        ensure_same_cluster(position, cluster)?;

        let mut revoker = Revoker::default();
        let reader_state = Arc::new(ReaderState {
            reader: revoker.make_revocable(
                self.record_if_corrupt(loaded.engine.reader(), UsageLevel::Nothing)?,
            ),
            applied_index: AtomicU64::new(position.applied.index.0),
            is_closing: AtomicBool::new(false),
        });
        *lock(&self.reader_state) = Some(reader_state.clone());
        *open = Some(OpenDatabase {
            revoker,
            reader_state,
            loaded,
            fatal_failure: None,
        });
        Ok(position)
    }

    /// Waits for the batch and the reads in progress, and closes the database.
    pub(crate) fn close(&self) {
        let mut open = lock(&self.open);
        if let Some(reader_state) = lock(&self.reader_state).take() {
            reader_state.is_closing.store(true, Ordering::Relaxed);
        }
        *open = None;
    }

    /// Returns the applied position, or `None` while the database is closed.
    pub(crate) fn position(&self) -> Option<AppliedPosition> {
        let open = lock(&self.open);
        open.as_ref().map(|open| open.loaded.metadata.position())
    }

    // Tracking corruption.

    pub(crate) fn corruption(&self) -> Option<DatabaseCorruption> {
        lock(&self.corruption).clone()
    }

    pub(crate) fn usage_level(&self) -> UsageLevel {
        lock(&self.corruption)
            .as_ref()
            .map_or(UsageLevel::Commands, DatabaseCorruption::effective_usage)
    }

    /// Records corruption, unless corruption that is at least as severe is already known.
    /// `possible_usage` is what the engine can still do.
    pub(crate) fn record_corruption(&self, reason: &str, possible_usage: UsageLevel) {
        let mut corruption = lock(&self.corruption);
        if corruption
            .as_ref()
            .is_none_or(|known| possible_usage < known.possible_usage)
        {
            *corruption = Some(DatabaseCorruption {
                reason: reason.to_owned(),
                possible_usage,
                allowed_usage: UsageLevel::Nothing,
            });
        }
    }

    /// Sets which operations a corrupt database may serve. Does nothing if no corruption is known.
    pub(crate) fn set_allowed_usage(&self, allowed_usage: UsageLevel) {
        if let Some(corruption) = &mut *lock(&self.corruption) {
            corruption.allowed_usage = allowed_usage;
        }
    }

    /// Clears the known corruption after a clean scan, unless a write or opening the database has
    /// failed.
    fn record_clean_scan(&self) {
        let mut corruption = lock(&self.corruption);
        if corruption
            .as_ref()
            .is_some_and(|known| known.possible_usage == UsageLevel::Commands)
        {
            *corruption = None;
        }
    }

    /// Clears the known corruption, after new files have replaced those of the closed database.
    pub(crate) fn clear_corruption(&self) {
        *lock(&self.corruption) = None;
    }

    /// Returns `result` unchanged, and records the corruption if `result` reports any.
    fn record_if_corrupt<T>(
        &self,
        result: Result<T, Failure>,
        possible_usage: UsageLevel,
    ) -> Result<T, Failure> {
        if let Err(failure) = &result
            && failure.fault == Fault::Corrupt
        {
            self.record_corruption(&failure.reason, possible_usage);
        }
        result
    }

    // Calls to the database.

    /// Runs `work` on the open database, under the main lock. Returns `None` if the database is
    /// closed, accepts no commands, or has not applied `needed_index`. `usage_if_corrupt` is the
    /// usage that stays possible if `work` finds corruption.
    fn with_open_database<T>(
        &self,
        needed_index: Index,
        usage_if_corrupt: UsageLevel,
        work: impl FnOnce(&mut OpenDatabase) -> Result<T, Failure>,
    ) -> Option<Result<T, Failure>> {
        let mut guard = lock(&self.open);
        let open = guard.as_mut()?;
        if self.usage_level() < UsageLevel::Commands
            || open.loaded.metadata.position().applied.index < needed_index
        {
            return None;
        }

        Some(self.record_if_corrupt(work(open), usage_if_corrupt))
    }

    /// Like [`with_open_database`](Self::with_open_database), for a batch or a sync. After one of
    /// them has failed fatally, all later ones return that failure. Without this, another thread
    /// could sync successfully before the node stops, or report an error that hides the cause.
    fn write_to_database<T>(
        &self,
        needed_index: Index,
        work: impl FnOnce(&mut OpenDatabase) -> Result<T, Failure>,
    ) -> Option<Result<T, Failure>> {
        self.with_open_database(needed_index, UsageLevel::Reads, |open| {
            if let Some(failure) = &open.fatal_failure {
                return Err(failure.clone());
            }

            let result = work(open);
            if let Err(failure) = &result
                && failure.fault == Fault::Other
            {
                open.fatal_failure = Some(failure.clone());
            }
            result
        })
    }

    /// Applies the entries that the database has not applied yet, in one transaction.
    pub(crate) fn apply(
        &self,
        cluster: ClusterId,
        entries: &[Entries],
        may_check_divergence: bool,
    ) -> Option<Result<AppliedBatch, Failure>> {
        self.write_to_database(Index::ZERO, |open| {
            let before = open.loaded.metadata.position().applied.index;
            let entries = entries
                .iter()
                .flatten()
                .skip_while(|entry| entry.id.index <= before);

            let purpose = BatchPurpose::Reply {
                may_check_divergence,
            };
            let outcome = match open.loaded.apply(cluster, entries, purpose) {
                Ok(outcome) => outcome,
                Err(failure) if failure.fault == Fault::Full => {
                    // Reload the metadata from the database. The copy in memory is ahead of it,
                    // unless the commit has succeeded despite the error.
                    open.loaded.reload_metadata(self.release.supported())?;
                    open.publish_position();
                    return Err(failure);
                }
                Err(failure) => return Err(failure),
            };
            let position = open.publish_position();

            let output_hashes = outcome
                .replies
                .iter()
                .map(BatchReply::output_hash)
                .collect();
            let scan = if outcome.needs_divergence_check {
                // If the scan cannot begin, the requester of the divergence check retries.
                self.record_if_corrupt(open.begin_scan(self), UsageLevel::Commands)
                    .ok()
            } else {
                None
            };
            Ok(AppliedBatch {
                outcome,
                output_hashes,
                position,
                scan,
            })
        })
    }

    /// Applies the entries after the database's position in one durable transaction, unless an
    /// output differs from the `expected` one.
    pub(crate) fn replay(
        &self,
        entries: &[Entry],
        expected: &mut ExpectedOutputs,
    ) -> Option<Result<(), Failure>> {
        self.write_to_database(Index::ZERO, |open| {
            let cluster = expected.cluster();
            let purpose = BatchPurpose::Compare(expected);
            open.loaded.apply(cluster, entries.iter(), purpose)?;
            open.publish_position();
            // Sync, because the node is about to replace its record of these outputs.
            open.loaded.engine.sync()
        })
    }

    /// Makes the database durable, at least up to `needed_index`. Returns the durable index.
    pub(crate) fn sync(&self, needed_index: Index) -> Option<Result<Index, Failure>> {
        self.write_to_database(needed_index, |open| {
            let synced = open.loaded.engine.sync();
            synced.map_err(|failure| failure.context("cannot sync the database"))?;
            Ok(open.loaded.metadata.position().applied.index)
        })
    }

    /// Creates an image that has applied at least `needed_index`. Returns it with its position.
    pub(crate) fn image(
        &self,
        needed_index: Index,
    ) -> Result<(Revocable<Image>, AppliedPosition), Failure> {
        let image = self.with_open_database(needed_index, UsageLevel::Commands, |open| {
            let image = open.revoker.make_revocable(open.loaded.engine.image()?);
            Ok((image, open.loaded.metadata.position()))
        });
        image.unwrap_or_else(|| Err(unusable_error()))
    }

    pub(crate) fn begin_scan(&self) -> Result<PendingScan, Failure> {
        let scan = self.with_open_database(Index::ZERO, UsageLevel::Commands, |open| {
            open.begin_scan(self)
        });
        scan.unwrap_or_else(|| Err(unusable_error()))
    }

    /// Runs a pending scan. Returns the hash for the divergence check, which covers the content,
    /// the sessions and the applied index.
    pub(crate) fn finish_scan(
        &self,
        pending: PendingScan,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<StateScanResult, Failure> {
        let is_closing = &pending.reader_state.is_closing;
        let is_cancelled = || is_cancelled() || is_closing.load(Ordering::Relaxed);

        // Record corruption inside `consume`, which keeps the database from closing. So the
        // corruption is never blamed on the files that replace this database.
        let scanned = pending.scan.consume(|scan| {
            let scan = scan.into_inner().unwrap_or_else(PoisonError::into_inner);
            let hashed =
                self.record_if_corrupt(hash_content(scan, &is_cancelled), UsageLevel::Commands);
            if hashed.is_ok() && pending.rechecks_corruption {
                self.record_clean_scan();
            }
            hashed
        });
        let (content, bytes) = scanned.unwrap_or_else(|| Err(unusable_error()))?;

        let hash = ItemHash::new(HashItemKind::WHOLE_STATE).word(pending.metadata_hash);
        let hash = Some(hash.word(content).finish());
        Ok(StateScanResult { hash, bytes })
    }

    /// Runs `read` with the database's reader. Returns `None` if the database serves no reads, or
    /// the reader may not see `needed_index` yet.
    pub(crate) fn read<T>(
        &self,
        needed_index: Index,
        read: impl FnOnce(&AnyReader) -> T,
    ) -> Option<T> {
        let reader_state = lock(&self.reader_state).clone()?;
        if reader_state.applied_index.load(Ordering::Acquire) < needed_index.0
            || self.usage_level() < UsageLevel::Reads
        {
            return None;
        }
        reader_state.reader.with(read)
    }
}

impl fmt::Debug for DatabaseHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host").finish_non_exhaustive()
    }
}

impl OpenDatabase {
    /// Publishes the applied index to readers, and returns the position.
    fn publish_position(&self) -> AppliedPosition {
        let position = self.loaded.metadata.position();
        let index = position.applied.index.0;
        self.reader_state
            .applied_index
            .store(index, Ordering::Release);
        position
    }

    fn begin_scan(&mut self, host: &DatabaseHost) -> Result<PendingScan, Failure> {
        let LoadedDatabase { engine, metadata } = &mut self.loaded;
        Ok(PendingScan {
            scan: self.revoker.make_revocable(Mutex::new(engine.scan()?)),
            reader_state: self.reader_state.clone(),
            at: metadata.position().applied.index,
            metadata_hash: metadata.hash(),
            rechecks_corruption: host.corruption().is_some(),
        })
    }
}

impl LoadedDatabase {
    fn apply<'a>(
        &mut self,
        cluster: ClusterId,
        entries: impl Iterator<Item = &'a Entry>,
        purpose: BatchPurpose<'_>,
    ) -> Result<BatchOutcome, Failure> {
        let mut outcome = BatchOutcome::default();
        let applied = self.engine.apply(Batch {
            metadata: &mut self.metadata,
            cluster,
            // This shortens the lifetime of the entries to that of the batch.
            entries: &mut entries.map(|entry| -> &Entry { entry }),
            purpose,
            outcome: &mut outcome,
        });

        match applied {
            Ok(()) if outcome.is_complete => Ok(outcome),
            Ok(()) => Err(Failure::other(
                "`apply` has not called `Batch::run`, or has ignored its error",
            )),
            Err(failure) if outcome.current_entry == LogId::ZERO => Err(failure),
            Err(failure) => {
                Err(failure.context(format_args!("at entry {}", outcome.current_entry)))
            }
        }
    }

    fn reload_metadata(&mut self, supported: FormatVersions) -> Result<(), Failure> {
        // Treat a full disk as fatal here, because a node cannot wait for free space without its
        // metadata.
        let records = self
            .engine
            .records()
            .map_err(|failure| match failure.fault {
                Fault::Full => Failure::other(failure.reason),
                Fault::Corrupt | Fault::Other => failure,
            })?;

        let owner = self.metadata.owner;
        self.metadata = NodeMetadata::load(records, supported)?;
        self.metadata.set_owner(owner);
        Ok(())
    }

    /// Stores the node's metadata durably, in a database that belongs to no cluster yet.
    pub(crate) fn save_metadata(&mut self) -> Result<(), Failure> {
        let purpose = BatchPurpose::Reply {
            may_check_divergence: false,
        };
        self.apply(ClusterId::UNKNOWN, std::iter::empty(), purpose)?;
        self.engine.sync()
    }

    /// Scans the whole database for corruption, then syncs what the engine has written since it was
    /// opened.
    pub(crate) fn verify_and_sync(
        &mut self,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), Failure> {
        self.scan(is_cancelled)?;
        self.engine.sync()
    }

    /// Scans the whole database for corruption.
    pub(crate) fn scan(&mut self, is_cancelled: &dyn Fn() -> bool) -> Result<(), Failure> {
        hash_content(self.engine.scan()?, is_cancelled).map(drop)
    }
}

/// Rejects a database that belongs to another cluster than the log. With such a database, this
/// replica would diverge silently.
fn ensure_same_cluster(
    position: AppliedPosition,
    cluster: Option<ClusterId>,
) -> Result<(), Failure> {
    let database_cluster = position.cluster;
    if database_cluster == ClusterId::UNKNOWN || Some(database_cluster) == cluster {
        return Ok(());
    }

    let log_cluster_text = match cluster {
        Some(cluster) => format!("the log to cluster {cluster}"),
        None => "the log to none".to_owned(),
    };
    Err(Failure::other(format_args!(
        "it belongs to cluster {database_cluster}, and {log_cluster_text}; put this node's own files back, or move the \
         database away, and the node builds its own. To start a new cluster with its content, \
         restore or import it into an empty data directory"
    )))
}

fn unusable_error() -> Failure {
    Failure::other("the database of this node is corrupt, or is being replaced")
}

/// Runs a scan. Returns the hash of the database's content, and its size in bytes.
fn hash_content(
    scan: Scan<Failure>,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<(u64, u64), Failure> {
    let hasher = ContentHasher {
        hash: Sha256::new(),
        bytes: 0,
        is_cancelled,
    };

    // Buffer the hasher's input, because an engine may write a few bytes at a time.
    let mut out = io::BufWriter::with_capacity(64 << 10, hasher);
    let written = scan.write_to(&mut out);
    // Check for cancellation before the scan's result: an engine may report a cancelled write as
    // any fault, even as corruption.
    if is_cancelled() {
        return Err(Failure::other("the database is being closed"));
    }
    written?;

    let hasher = out.into_inner().map_err(io::IntoInnerError::into_error)?;
    let hash = ItemHash::new(HashItemKind::WHOLE_STATE).bytes(&hasher.hash.finalize());
    Ok((hash.finish(), hasher.bytes))
}

struct ContentHasher<'a> {
    hash: Sha256,
    bytes: u64,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl Write for ContentHasher<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if (self.is_cancelled)() {
            return Err(io::Error::other("the scan is no longer needed"));
        }
        self.hash.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        // The empty write fails if the scan is cancelled.
        self.write(&[]).map(drop)
    }
}

/// Locks a mutex and ignores poisoning: panics of the application are caught, and any other panic
/// stops the node.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An engine whose first sync fails. Like Linux, it then forgets the error.
    struct FailsOnce {
        has_failed: bool,
    }

    impl Database for FailsOnce {
        type Reader = ();
        type Error = &'static str;

        fn fault(_: &Self::Error) -> Fault {
            Fault::Other
        }

        fn sync(&mut self) -> Result<(), Self::Error> {
            if std::mem::replace(&mut self.has_failed, true) {
                return Ok(());
            }
            Err("the disk is gone")
        }

        fn apply(&mut self, _: Batch<'_>) -> Result<(), Self::Error> {
            Err("an earlier call has failed")
        }

        fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, Self::Error> {
            let mut metadata = NodeMetadata::new(Release::default().supported());
            let records = metadata.changed_records(ClusterId::UNKNOWN).into_iter();
            Ok(records
                .filter_map(|record| Some((record.key, record.value?)))
                .collect())
        }

        fn image(&mut self) -> Result<Image, Self::Error> {
            unreachable!()
        }

        fn scan(&mut self) -> Result<Scan<Self::Error>, Self::Error> {
            unreachable!()
        }

        fn reader(&mut self) -> Result<(), Self::Error> {
            Ok(())
        }
    }

    #[test]
    fn failed_sync_is_final_for_all_threads() {
        let host = DatabaseHost::new(|_| Ok(FailsOnce { has_failed: false }));
        host.open(Path::new("unused"), None, Incarnation(1))
            .unwrap();

        let first_sync = host.sync(Index::ZERO).unwrap().err();
        let second_sync = host.sync(Index::ZERO).unwrap().err();
        let batch = host.apply(ClusterId::UNKNOWN, &[], false).unwrap().err();

        for failure in [first_sync, second_sync, batch] {
            let reason = failure.map(|failure| failure.reason);
            let expected = "cannot sync the database: the disk is gone";
            assert_eq!(reason.as_deref(), Some(expected));
        }
    }
}
