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
use raft_node_machine::hash::{ItemHash, Kind, Scanned};
use raft_node_protocol::release::{FormatVersions, Release};
use sha2::{Digest, Sha256};

use crate::batch::Outcome;
use crate::damage::{Damage, Usage};
use crate::engine::{AnyReader, Engine, Failure, call};
use crate::loan::{Lender, Loan};
use crate::records::{Ledger, Position};
use crate::{Batch, Database, Fault, Image, Scan};

type Opener = dyn Fn(&Path) -> Result<Box<dyn Engine>, Failure> + Send + Sync;

/// Owns the database of a node, and shares it between threads. The database is closed while its
/// files are replaced.
pub struct Host {
    opener: Box<Opener>,
    pub(crate) release: Release,
    open: Mutex<Option<Open>>,
    /// A second handle to the reader state of the open database, so that reads need not wait for a
    /// batch.
    shared: Mutex<Option<Arc<Shared>>>,
    damage: Mutex<Option<Damage>>,
}

/// The node's open database, with the handles that it has given out. The fields are dropped in the
/// order of their declaration.
struct Open {
    lender: Lender,
    shared: Arc<Shared>,
    store: Store,
}

/// The part of an open database that reads and scans use without the main lock.
struct Shared {
    reader: Loan<AnyReader>,
    /// The index of the last entry whose effects the reader is certain to see.
    applied: AtomicU64,
    /// Cancels running scans, because closing the database has to wait for them.
    is_closing: AtomicBool,
}

/// An opened storage engine, together with the node's metadata from its records.
pub(crate) struct Store {
    engine: Box<dyn Engine>,
    pub(crate) ledger: Ledger,
}

/// A scan that has captured the database's content, and has yet to run on a background thread.
pub(crate) struct PendingScan {
    // The mutex only makes the scan `Sync`.
    scan: Loan<Mutex<Scan<Failure>>>,
    shared: Arc<Shared>,
    pub(crate) at: Index,
    ledger_hash: u64,
    /// Whether corruption was known when the scan began. Commands may have removed the corrupt
    /// data.
    rechecks_damage: bool,
}

/// The result of a batch that the database has committed.
pub(crate) struct Applied {
    pub(crate) outcome: Outcome,
    /// The output hash of each reply in `outcome`, for the divergence check.
    pub(crate) output_hashes: Vec<u64>,
    pub(crate) position: Position,
    /// The scan for a divergence check, if the batch has ended with an entry that requests one.
    pub(crate) scan: Option<PendingScan>,
}

impl Host {
    /// Creates a host whose database is not open yet. `open` opens the database in a directory, or
    /// creates it there.
    pub fn new<D: Database>(
        open: impl Fn(&Path) -> Result<D, D::Error> + Send + Sync + 'static,
    ) -> Arc<Self> {
        Self::with_release(D::release(), open)
    }

    /// Like [`new`](Self::new), but reports `release` instead of [`Database::release`].
    pub fn with_release<D: Database>(
        release: Release,
        open: impl Fn(&Path) -> Result<D, D::Error> + Send + Sync + 'static,
    ) -> Arc<Self> {
        let opener = move |dir: &Path| {
            let database = call::<D, _>(|| open(dir))?;
            Ok(Box::new(database) as Box<dyn Engine>)
        };
        Arc::new(Self {
            opener: Box::new(opener),
            release,
            open: Mutex::default(),
            shared: Mutex::default(),
            damage: Mutex::default(),
        })
    }

    // Opening and closing the database.

    /// Creates a database that has applied nothing, in an empty directory.
    pub(crate) fn create(&self, dir: &Path) -> Result<(), Failure> {
        let mut store = Store {
            engine: (self.opener)(dir)?,
            ledger: Ledger::new(self.release.supported()),
        };
        store.save_ledger()?;

        if store.engine.records()?.is_empty() {
            let why = "`apply` has not stored the records that `Batch::run` returned";
            return Err(Failure::other(why));
        }
        Ok(())
    }

    /// Opens the files in a directory, without making them the database of the node.
    pub(crate) fn load(&self, dir: &Path) -> Result<Store, Failure> {
        let mut engine = (self.opener)(dir)?;
        let ledger = Ledger::load(engine.records()?, self.release.supported())?;
        Ok(Store { engine, ledger })
    }

    /// Like [`load`](Self::load), but accepts a database without metadata records. The initial
    /// state of a cluster may have none if it was imported.
    pub(crate) fn adopt(&self, dir: &Path) -> Result<Store, Failure> {
        let mut engine = (self.opener)(dir)?;
        let records = engine.records()?;
        let ledger = if records.is_empty() {
            Ledger::new(self.release.supported())
        } else {
            Ledger::load(records, self.release.supported())?
        };
        Ok(Store { engine, ledger })
    }

    /// Opens the database of the node. `cluster` is the cluster that the node's log belongs to.
    pub(crate) fn open(
        &self,
        dir: &Path,
        cluster: Option<ClusterId>,
        owner: Incarnation,
    ) -> Result<Position, Failure> {
        let mut open = lock(&self.open);
        assert!(open.is_none(), "the database was to be opened twice");

        let mut store = self.watch(self.load(dir), Usage::Nothing)?;
        store.ledger.set_owner(owner);
        let position = store.ledger.position();
        check_cluster(position, cluster)?;

        let mut lender = Lender::default();
        let shared = Arc::new(Shared {
            reader: lender.lend(self.watch(store.engine.reader(), Usage::Nothing)?),
            applied: AtomicU64::new(position.applied.index.0),
            is_closing: AtomicBool::new(false),
        });
        *lock(&self.shared) = Some(shared.clone());
        *open = Some(Open {
            lender,
            shared,
            store,
        });
        Ok(position)
    }

    /// Waits for the batch and the reads in progress, and closes the database.
    pub(crate) fn close(&self) {
        let mut open = lock(&self.open);
        if let Some(shared) = lock(&self.shared).take() {
            shared.is_closing.store(true, Ordering::Relaxed);
        }
        *open = None;
    }

    /// Returns the applied position, or `None` while the database is closed.
    pub(crate) fn position(&self) -> Option<Position> {
        let open = lock(&self.open);
        open.as_ref().map(|open| open.store.ledger.position())
    }

    // Tracking corruption.

    pub(crate) fn damage(&self) -> Option<Damage> {
        lock(&self.damage).clone()
    }

    pub(crate) fn usage(&self) -> Usage {
        lock(&self.damage)
            .as_ref()
            .map_or(Usage::Commands, Damage::usage)
    }

    /// Records corruption, unless corruption that is at least as severe is already known.
    /// `possible_usage` is what the engine can still do.
    pub(crate) fn note_damage(&self, why: &str, possible: Usage) {
        let mut damage = lock(&self.damage);
        if damage
            .as_ref()
            .is_none_or(|known| possible < known.possible)
        {
            *damage = Some(Damage {
                why: why.to_owned(),
                possible,
                allowed: Usage::Nothing,
            });
        }
    }

    /// Sets the usage that is allowed for a corrupt database. Does nothing if no corruption is
    /// known.
    pub(crate) fn allow(&self, allowed: Usage) {
        if let Some(damage) = &mut *lock(&self.damage) {
            damage.allowed = allowed;
        }
    }

    /// Clears the known corruption after a clean scan, unless a write or opening the database has
    /// failed.
    fn note_clean_scan(&self) {
        let mut damage = lock(&self.damage);
        if damage
            .as_ref()
            .is_some_and(|known| known.possible == Usage::Commands)
        {
            *damage = None;
        }
    }

    /// Clears the known corruption, after new files have replaced those of the closed database.
    pub(crate) fn forget_damage(&self) {
        *lock(&self.damage) = None;
    }

    /// Returns `result` unchanged, and records the corruption if `result` reports any.
    fn watch<T>(&self, result: Result<T, Failure>, possible: Usage) -> Result<T, Failure> {
        if let Err(failure) = &result
            && failure.fault == Fault::Damaged
        {
            self.note_damage(&failure.why, possible);
        }
        result
    }

    // Calls to the database.

    /// Runs `work` on the open database, under the main lock. Returns `None` if the database is
    /// closed, accepts no commands, or has not applied `needed_index`. `usage_if_corrupt` is the
    /// usage that stays possible if `work` finds corruption.
    fn with_open<T>(
        &self,
        needed: Index,
        after_damage: Usage,
        work: impl FnOnce(&mut Open) -> Result<T, Failure>,
    ) -> Option<Result<T, Failure>> {
        let mut guard = lock(&self.open);
        let open = guard.as_mut()?;
        if self.usage() < Usage::Commands || open.store.ledger.position().applied.index < needed {
            return None;
        }

        Some(self.watch(work(open), after_damage))
    }

    /// Applies the entries that the database has not applied yet, in one transaction.
    pub(crate) fn apply(
        &self,
        cluster: ClusterId,
        entries: &[Entries],
        may_compare: bool,
    ) -> Option<Result<Applied, Failure>> {
        self.with_open(Index::ZERO, Usage::Reads, |open| {
            let before = open.store.ledger.position().applied.index;
            let entries = entries
                .iter()
                .flatten()
                .skip_while(|entry| entry.id.index <= before);

            let outcome = match open.store.apply(cluster, entries, may_compare) {
                Ok(outcome) => outcome,
                Err(failure) if failure.fault == Fault::Full => {
                    // The metadata in memory is ahead of the database, unless the commit has
                    // succeeded despite the error.
                    open.store.load_ledger(self.release.supported())?;
                    open.publish_position();
                    return Err(failure);
                }
                Err(failure) => return Err(failure),
            };
            let position = open.publish_position();

            let hashes = outcome
                .replies
                .iter()
                .map(|reply| open.store.engine.hash_reply(reply));
            let output_hashes = hashes.collect::<Result<_, _>>()?;
            let scan = if outcome.compares {
                // If the scan cannot begin, the requester of the divergence check retries.
                self.watch(open.begin_scan(self), Usage::Commands).ok()
            } else {
                None
            };
            Ok(Applied {
                outcome,
                output_hashes,
                position,
                scan,
            })
        })
    }

    /// Makes the database durable, at least up to `needed_index`. Returns the durable index.
    pub(crate) fn sync(&self, needed: Index) -> Option<Result<Index, Failure>> {
        self.with_open(needed, Usage::Reads, |open| {
            open.store.engine.sync()?;
            Ok(open.store.ledger.position().applied.index)
        })
    }

    /// Creates an image that has applied at least `needed_index`. Returns it with its position.
    pub(crate) fn image(&self, needed: Index) -> Result<(Loan<Image>, Position), Failure> {
        let image = self.with_open(needed, Usage::Commands, |open| {
            let image = open.lender.lend(open.store.engine.image()?);
            Ok((image, open.store.ledger.position()))
        });
        image.unwrap_or_else(|| Err(not_usable()))
    }

    pub(crate) fn begin_scan(&self) -> Result<PendingScan, Failure> {
        let scan = self.with_open(Index::ZERO, Usage::Commands, |open| open.begin_scan(self));
        scan.unwrap_or_else(|| Err(not_usable()))
    }

    /// Runs a pending scan. Returns the hash for the divergence check, which covers the content,
    /// the sessions and the applied index.
    pub(crate) fn finish_scan(
        &self,
        pending: PendingScan,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Scanned, Failure> {
        let is_closing = &pending.shared.is_closing;
        let is_cancelled = || is_cancelled() || is_closing.load(Ordering::Relaxed);

        // Corruption is recorded before the scan can be revoked, so it is never blamed on the files
        // that replace this database.
        let scanned = pending.scan.finish(|scan| {
            let scan = scan.into_inner().unwrap_or_else(PoisonError::into_inner);
            let hashed = self.watch(hash_content(scan, &is_cancelled), Usage::Commands);
            if hashed.is_ok() && pending.rechecks_damage {
                self.note_clean_scan();
            }
            hashed
        });
        let (content, bytes) = scanned.unwrap_or_else(|| Err(not_usable()))?;

        let hash = ItemHash::new(Kind::WHOLE).word(pending.ledger_hash);
        let hash = Some(hash.word(content).finish());
        Ok(Scanned { hash, bytes })
    }

    /// Runs `read` with the database's reader. Returns `None` if the database serves no reads, or
    /// the reader may not see `needed_index` yet.
    pub(crate) fn read<T>(&self, needed: Index, read: impl FnOnce(&AnyReader) -> T) -> Option<T> {
        let shared = lock(&self.shared).clone()?;
        if shared.applied.load(Ordering::Acquire) < needed.0 || self.usage() < Usage::Reads {
            return None;
        }
        shared.reader.with(read)
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host").finish_non_exhaustive()
    }
}

impl Open {
    /// Publishes the applied index to readers, and returns the position.
    fn publish_position(&self) -> Position {
        let position = self.store.ledger.position();
        let index = position.applied.index.0;
        self.shared.applied.store(index, Ordering::Release);
        position
    }

    fn begin_scan(&mut self, host: &Host) -> Result<PendingScan, Failure> {
        let Store { engine, ledger } = &mut self.store;
        Ok(PendingScan {
            scan: self.lender.lend(Mutex::new(engine.scan()?)),
            shared: self.shared.clone(),
            at: ledger.position().applied.index,
            ledger_hash: ledger.hash(),
            rechecks_damage: host.damage().is_some(),
        })
    }
}

impl Store {
    fn apply<'a>(
        &mut self,
        cluster: ClusterId,
        entries: impl Iterator<Item = &'a Entry>,
        may_compare: bool,
    ) -> Result<Outcome, Failure> {
        let mut outcome = Outcome::default();
        let applied = self.engine.apply(Batch {
            ledger: &mut self.ledger,
            cluster,
            // This shortens the lifetime of the entries to that of the batch.
            entries: &mut entries.map(|entry| -> &Entry { entry }),
            may_compare,
            outcome: &mut outcome,
        });

        match applied {
            Ok(()) if outcome.is_complete => Ok(outcome),
            Ok(()) => Err(Failure::other(
                "`apply` has not called `Batch::run`, or has ignored its error",
            )),
            Err(failure) if outcome.current == LogId::ZERO => Err(failure),
            Err(failure) => Err(failure.during(format_args!("at entry {}", outcome.current))),
        }
    }

    fn load_ledger(&mut self, supported: FormatVersions) -> Result<(), Failure> {
        // A node cannot wait for free space without its metadata, so a full disk is fatal here.
        let records = self
            .engine
            .records()
            .map_err(|failure| match failure.fault {
                Fault::Full => Failure::other(failure.why),
                Fault::Damaged | Fault::Other => failure,
            })?;

        let owner = self.ledger.owner;
        self.ledger = Ledger::load(records, supported)?;
        self.ledger.set_owner(owner);
        Ok(())
    }

    /// Stores the node's metadata durably, in a database that belongs to no cluster yet.
    pub(crate) fn save_ledger(&mut self) -> Result<(), Failure> {
        self.apply(ClusterId::UNKNOWN, std::iter::empty(), false)?;
        self.engine.sync()
    }

    /// Scans the whole database for corruption, then syncs what the engine has written since it was
    /// opened.
    pub(crate) fn verify(&mut self, is_cancelled: &dyn Fn() -> bool) -> Result<(), Failure> {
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
fn check_cluster(position: Position, cluster: Option<ClusterId>) -> Result<(), Failure> {
    let found = position.cluster;
    if found == ClusterId::UNKNOWN || Some(found) == cluster {
        return Ok(());
    }

    let of_log = match cluster {
        Some(cluster) => format!("the log to cluster {cluster}"),
        None => "the log to none".to_owned(),
    };
    Err(Failure::other(format_args!(
        "it belongs to cluster {found}, and {of_log}; put this node's own files back, or move the \
         database away, and the node builds its own. To start a new cluster with its content, \
         restore or import it into an empty data directory"
    )))
}

fn not_usable() -> Failure {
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

    // An engine may write a few bytes at a time.
    let mut out = io::BufWriter::with_capacity(64 << 10, hasher);
    let written = scan.write_to(&mut out);
    // An engine may report the writer's cancellation error as any fault, even as corruption.
    if is_cancelled() {
        return Err(Failure::other("the database is being closed"));
    }
    written?;

    let hasher = out.into_inner().map_err(io::IntoInnerError::into_error)?;
    let hash = ItemHash::new(Kind::WHOLE).bytes(&hasher.hash.finalize());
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
