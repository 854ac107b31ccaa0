//! Creates a backup from the data directories of stopped nodes, when a majority was lost. The
//! directories are not changed.
//!
//! A node does not know which of its last entries were committed, so the backup contains all of
//! them. It contains every acknowledged write that the node has. Writes with an unknown outcome may
//! appear. Entries that only lost nodes had are lost. Of a damaged directory, the readable part
//! counts.

use std::any::Any;
use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use raft_core::{ClusterId, HardState, Index, LogId, MemberId, Membership, Payload, Snapshot};
use raft_log::inspect::{InspectError, Inspection, ReadOnly};
use raft_log::{Files, OpenError, OsFiles, Reader, Salvage, SnapshotReader};

use super::{BUFFER_BYTES, write_backup};
use crate::client::backup_file::{BackupWriteError, BackupWriter, Summary, directory_of};
use crate::convert;
use crate::node::data::{self, DataFiles};
use crate::node::disk::repair::{safe_metadata, salvaged};
use crate::node::replica::FormedDisk;
use crate::node::{DiskError, NodeMachine, SessionSettings, Sessions, StateMachine};
use crate::store::{Item, Settings, Store};
use crate::wire::{self, Encoded, ItemIds, Metadata, SnapshotHead};

/// The most bytes of entries that are read at once.
const READ_BYTES: usize = 1 << 20;

/// A data directory that was given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The path.
    pub dir: PathBuf,
    /// The member that it belongs to.
    pub member: MemberId,
    /// The last entry of its log. The directory with the newest log is used: the highest term, then
    /// the highest index.
    pub last: LogId,
    /// Set if it has lost entries to damage: the last entry that it had. If that is unknown, the
    /// index is 0, and the term is above all that it can have had.
    pub claim: Option<LogId>,
}

/// The result of a recovery.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// All given directories, in the same order.
    pub candidates: Vec<Candidate>,
    /// The position of the one that was used.
    pub taken: usize,
    /// The last entry of its snapshot. None if its log is complete from the first entry.
    pub snapshot: Option<LogId>,
    /// The last entry that the node knew to be committed.
    pub commit: Index,
    /// The number of later entries. Each may or may not have been committed.
    pub uncertain: u64,
    /// The newest membership in its log.
    pub membership: Membership,
    /// The keys that the backup lacks, because their values are damaged in all directories.
    pub lost_keys: Vec<Bytes>,
    /// The first entry that the backup lacks although the log has it, because it reads a lost
    /// value. No node could apply it without that value.
    pub unapplied: Option<Index>,
    /// The new backup.
    pub backup: Summary,
}

/// Why the recovery failed. The directories are unchanged.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// A directory has no log, or is in use.
    #[error(transparent)]
    Inspect(#[from] InspectError),
    /// A log is so damaged that nothing of it can be used, or cannot be read.
    #[error("{}: {source}; `raft-kv log verify` has details; leave this directory out if another one is intact", dir.display())]
    Damaged {
        /// The directory.
        dir: PathBuf,
        /// The damage.
        source: OpenError,
    },
    /// The content of a directory is inconsistent, or was written by another program or a newer
    /// release.
    #[error("{}: {source}", dir.display())]
    Content {
        /// The directory.
        dir: PathBuf,
        /// What is wrong.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The node never joined a cluster.
    #[error("{}: this node never joined a cluster, so it has nothing to recover; leave it out", .0.display())]
    NotFormed(PathBuf),
    /// The directories belong to different clusters.
    #[error("{} belongs to cluster {first_cluster}, but {} to {other_cluster}; use directories of one cluster only", first.display(), other.display())]
    OtherCluster {
        /// The first directory.
        first: PathBuf,
        /// The cluster of the first directory.
        first_cluster: ClusterId,
        /// The other directory.
        other: PathBuf,
        /// The cluster of the other directory.
        other_cluster: ClusterId,
    },
    /// A directory was given twice.
    #[error("{} is given twice", .0.display())]
    Twice(PathBuf),
    /// The backup would be inside one of the directories, which must not change.
    #[error("{}: it is inside the data directory {}; choose another place", out.display(), dir.display())]
    Within {
        /// The path of the backup.
        out: PathBuf,
        /// The directory.
        dir: PathBuf,
    },
    /// No directory was given.
    #[error("no directory was given")]
    None,
    /// The file of the backup cannot be written.
    #[error(transparent)]
    Writer(#[from] BackupWriteError),
}

/// Adds the directory to an error about its content.
fn content<E: Into<Box<dyn Error + Send + Sync>>>(dir: &Path) -> impl Fn(E) -> RecoverError {
    move |error| RecoverError::Content {
        dir: dir.to_path_buf(),
        source: error.into(),
    }
}

/// A directory that is locked and verified.
struct VerifiedDirectory {
    candidate: Candidate,
    disk: FormedDisk,
    reader: Reader<ReadOnly<OsFiles>>,
    /// Positioned at the state.
    snapshot: Option<SnapshotReader<ReadOnly<OsFiles>>>,
    /// The ids of its items, if the snapshot is a checkpoint.
    ids: Option<ItemIds>,
    _lock: Box<dyn Any>,
}

impl VerifiedDirectory {
    fn snapshot_index(&self) -> Index {
        let snapshot = self.disk.snapshot.as_ref();
        snapshot.map_or(Index::ZERO, |(file, _)| file.last.index)
    }
}

/// Creates the backup `out` from the directory with the newest log: restores its snapshot and
/// applies all entries after it. The directories are locked meanwhile, and not changed.
///
/// # Errors
/// See [`RecoverError`].
pub fn recover(dirs: &[PathBuf], out: &Path, force: bool) -> Result<Recovered, RecoverError> {
    recover_state(Store::new(Settings::default()), dirs, out, force)
}

/// Like [`recover`], for another state machine than the key-value store. `machine` must not have
/// applied anything. For a [`State`](crate::State), it is `Machine::<T>::default()`.
///
/// # Errors
/// See [`RecoverError`].
pub fn recover_state<M: StateMachine<Output = Encoded>>(
    machine: M,
    dirs: &[PathBuf],
    out: &Path,
    force: bool,
) -> Result<Recovered, RecoverError> {
    check_places(dirs, out)?;
    // Check the path first, because everything else may take long.
    let draft = BackupWriter::create(out, force)?;
    // All directories are locked before the first one is read, so that no node starts meanwhile.
    let mut locked = Vec::new();
    for dir in dirs {
        locked.push((dir, Inspection::<OsFiles>::open(dir)?));
    }
    let mut verified_dirs = Vec::new();
    for (dir, inspection) in locked {
        verified_dirs.push(verify(dir, inspection)?);
    }
    check_clusters(&verified_dirs)?;
    let candidates: Vec<Candidate> = verified_dirs
        .iter()
        .map(|one| one.candidate.clone())
        .collect();
    // `max_by_key` returns the last of equal elements. In reverse order, that is the first one
    // given.
    let newest = verified_dirs.iter().enumerate().rev();
    // The same order decides who may win an election (Raft paper §5.4.1). With a newer snapshot,
    // fewer entries can need a lost value.
    let newest = newest.max_by_key(|(_, one)| {
        let LogId { term, index } = one.candidate.last;
        (term, index, one.snapshot_index())
    });
    let taken = newest.map(|(at, _)| at).ok_or(RecoverError::None)?;
    let VerifiedDirectory {
        candidate,
        disk,
        reader,
        snapshot,
        ids,
        _lock,
    } = verified_dirs.swap_remove(taken);
    let (dir, last) = (candidate.dir, candidate.last);
    let mut machine = Sessions::of_any(machine, SessionSettings::default());
    if let (Some(ids), Some(store)) = (ids, machine.store_mut()) {
        // An item is the same on all nodes, so any directory can supply it.
        let open = |one: &Candidate| {
            DataFiles::open(OsFiles, &one.dir, one.member.incarnation).map_err(content(&one.dir))
        };
        let nodes: Vec<_> = candidates.iter().map(open).collect::<Result<_, _>>()?;
        store.supply_items(data::salvage(&nodes, &ids).map_err(content(&dir))?);
    }
    let (mut machine, applied) = rebuild(machine, &dir, &reader, snapshot, last.index)?;
    let unapplied = (applied.index < last.index).then(|| applied.index.next());
    let last = unapplied.map_or(last, |_| applied);
    let is_past = |one: &&VerifiedDirectory| unapplied.is_some_and(|at| one.snapshot_index() >= at);
    if let Some(other) = verified_dirs.iter().find(is_past) {
        let other = other.candidate.dir.display();
        return Err(content(&dir)(format!(
            "an entry needs a damaged value, but {other} has applied it; leave this directory out"
        )));
    }
    let lost_keys = machine
        .store_mut()
        .map(Store::remove_unreadable)
        .unwrap_or_default();
    let head = head(&disk, last).ok_or_else(|| match candidate.claim {
        Some(_) => content(&dir)("damage has left neither a snapshot nor the start of its log"),
        None => RecoverError::NotFormed(dir.clone()),
    })?;
    let ends = disk.snapshot.as_ref().map(|(file, _)| file.last);
    // A snapshot contains only committed entries, but the stored commit index may be older.
    let known = ends.map_or(Index::ZERO, |last| last.index);
    let commit = known.max(disk.hard_state.commit).min(last.index);
    let membership = head.snapshot.membership.clone();
    let backup =
        write_backup(draft, &head, machine.snapshot()).map_err(|source| BackupWriteError::Io {
            file: out.to_path_buf(),
            what: "write the backup",
            source,
        })?;
    Ok(Recovered {
        candidates,
        taken,
        snapshot: ends,
        commit,
        uncertain: last.index.0 - commit.0,
        membership,
        lost_keys,
        unapplied,
        backup: backup.finish()?.summary(),
    })
}

impl Recovered {
    /// The voters of the newest membership whose directories were not given, or have lost entries
    /// that the backup may lack.
    pub fn missing(&self) -> impl Iterator<Item = MemberId> {
        let counts = |one: &&Candidate| one.claim.is_none_or(|claim| claim <= self.backup.last);
        let given = move |member: &MemberId| {
            self.candidates
                .iter()
                .filter(counts)
                .any(|one| one.member == *member)
        };
        let members = self.membership.members().map(|(member, _)| member);
        members.filter(move |member| self.membership.is_voter(*member) && !given(member))
    }

    /// Whether the given directories include those of a majority. Then the newest log contains all
    /// committed entries (paper §5.4.1). False for a joint membership, and if damage has cost that
    /// log entries: they may have contained a newer membership. Also false if keys are lost.
    #[must_use]
    pub fn is_majority(&self) -> bool {
        let voters = self.membership.voters().len();
        let is_whole = (self.candidates.get(self.taken)).is_some_and(|one| one.claim.is_none());
        is_whole
            && self.lost_keys.is_empty()
            && !self.membership.is_joint()
            && self.missing().count() * 2 < voters
    }
}

/// Checks that no directory is given twice, also by different paths, and that the backup is outside
/// of all of them.
fn check_places(dirs: &[PathBuf], out: &Path) -> Result<(), RecoverError> {
    // A path that does not exist causes an error when it is opened.
    let place = |path: &Path| path.canonicalize().ok();
    // If `out` is a link, the backup is written to its target.
    let into = place(out).or_else(|| place(directory_of(out)));
    // Standard output is not in the current directory.
    let into = into.filter(|_| out != Path::new("-"));
    let mut seen = Vec::new();
    for dir in dirs {
        let Some(here) = place(dir) else { continue };
        if seen.contains(&here) {
            return Err(RecoverError::Twice(dir.clone()));
        }
        if into.as_ref().is_some_and(|into| into.starts_with(&here)) {
            return Err(RecoverError::Within {
                out: out.to_path_buf(),
                dir: dir.clone(),
            });
        }
        seen.push(here);
    }
    Ok(())
}

fn verify(dir: &Path, inspection: Inspection) -> Result<VerifiedDirectory, RecoverError> {
    let verified = match inspection.verify() {
        Ok(verified) => verified,
        Err(source) => {
            // The salvage locks the directory again.
            drop(inspection);
            return match source {
                OpenError::Corrupt { .. } => salvage(dir),
                OpenError::Io(failure) if failure.is_bad_sector() => salvage(dir),
                source => Err(damaged(dir, source)),
            };
        }
    };
    let (mut snapshot, mut ids) = (verified.snapshot, None);
    let disk = crate::node::recovered(&verified.recovery, &verified.reader, |_| {
        // The log refers to a snapshot, and the inspection has verified that it exists.
        let reader = snapshot.as_mut().ok_or(io::ErrorKind::NotFound)?;
        let head;
        (head, ids) = wire::read_head_and_ids(reader)?;
        Ok(head)
    });
    let (candidate, disk) = candidate(dir, verified.identity, disk)?;
    Ok(VerifiedDirectory {
        candidate,
        disk,
        reader: verified.reader,
        snapshot,
        ids,
        _lock: Box::new(inspection),
    })
}

/// Reads what a repair would leave of a damaged directory.
fn salvage(dir: &Path) -> Result<VerifiedDirectory, RecoverError> {
    let mut salvage = Salvage::open(dir).map_err(|source| damaged(dir, source))?;
    let metadata = match safe_metadata(&salvage).map_err(content(dir))? {
        Some(metadata) => metadata,
        // Any metadata names the cluster. The log may have had entries of any term.
        None => {
            let old = salvage.recovery.metadata.clone();
            let unknown = "it is damaged and names no cluster, so leave it out";
            let old = old.ok_or_else(|| content(dir)(unknown))?;
            let old = wire::decode_metadata(old.into()).map_err(content(dir))?;
            let hard_state = HardState::default().after_damage(LogId::new(0, u64::MAX));
            Metadata { hard_state, ..old }
        }
    };
    let mut ids = None;
    let disk = salvaged(&mut salvage, metadata, &mut ids);
    let (candidate, disk) = candidate(dir, salvage.identity.clone(), disk)?;
    Ok(VerifiedDirectory {
        candidate,
        disk,
        reader: salvage.reader.clone(),
        snapshot: salvage.snapshot.take(),
        ids,
        _lock: Box::new(salvage),
    })
}

fn damaged(dir: &Path, source: OpenError) -> RecoverError {
    let dir = dir.to_path_buf();
    RecoverError::Damaged { dir, source }
}

/// Checks that a directory belongs to a member of a cluster, and describes it.
fn candidate(
    dir: &Path,
    identity: Vec<u8>,
    disk: Result<Option<FormedDisk>, DiskError>,
) -> Result<(Candidate, FormedDisk), RecoverError> {
    let identity = wire::decode_identity(identity.into()).map_err(content(dir))?;
    let disk = disk.map_err(content(dir))?;
    let disk = disk.ok_or_else(|| RecoverError::NotFormed(dir.to_path_buf()))?;
    // A log without entries ends where its snapshot does.
    let term = disk
        .term_starts
        .last()
        .map_or(disk.base.term, |(_, term)| *term);
    let candidate = Candidate {
        dir: dir.to_path_buf(),
        member: MemberId {
            node: identity.node,
            incarnation: identity.incarnation,
        },
        last: LogId {
            index: disk.last,
            term,
        },
        claim: disk.hard_state.claim,
    };
    Ok((candidate, disk))
}

fn check_clusters(verified_dirs: &[VerifiedDirectory]) -> Result<(), RecoverError> {
    let Some(first) = verified_dirs.first() else {
        return Err(RecoverError::None);
    };
    match verified_dirs
        .iter()
        .find(|one| one.disk.cluster != first.disk.cluster)
    {
        None => Ok(()),
        Some(other) => Err(RecoverError::OtherCluster {
            first: first.candidate.dir.clone(),
            first_cluster: first.disk.cluster,
            other: other.candidate.dir.clone(),
            other_cluster: other.disk.cluster,
        }),
    }
}

/// Restores the state after the last entry of the log, or before the first one that reads a lost
/// value. Returns the last applied entry too.
fn rebuild<F: Files>(
    mut machine: NodeMachine,
    dir: &Path,
    reader: &Reader<F>,
    snapshot: Option<SnapshotReader<F>>,
    last: Index,
) -> Result<(NodeMachine, LogId), RecoverError> {
    let mut at = LogId::default();
    if let Some(reader) = snapshot {
        at = convert::snapshot_file(reader.id()).last;
        let mut reader = io::BufReader::with_capacity(BUFFER_BYTES, reader);
        let restored = machine.restore(at, &mut reader);
        restored.map_err(|error| content(dir)(format!("the snapshot: {error}")))?;
    }
    // Also applies entries that may not be committed, because one of them may be acknowledged.
    while machine.applied() < last {
        let next = machine.applied().next();
        let records = reader.read(next.0, READ_BYTES).map_err(content(dir))?;
        let entries = convert::entries(records).map_err(|source| {
            let what = "an entry";
            content(dir)(DiskError::Decode { what, source })
        })?;
        for entry in entries {
            match &entry.payload {
                Payload::Command(command) => {
                    // Without a damaged value, its result is unknown.
                    let Some(loaded) = load_values(&machine, command) else {
                        return Ok((machine, at));
                    };
                    machine.apply(entry.id, command).map_err(content(dir))?;
                    loaded.iter().for_each(Item::evict_value);
                }
                // The sessions count every entry, and accept no gap.
                Payload::Noop | Payload::Membership(_) => machine.skip(entry.id),
            }
            at = entry.id;
        }
    }
    Ok((machine, at))
}

/// Loads the evicted values that a command reads, and returns their items. None if one is lost.
fn load_values(machine: &NodeMachine, command: &Bytes) -> Option<Vec<Item>> {
    let mut loaded = Vec::new();
    loop {
        let evicted = machine.store().map(|store| store.evicted_for(command));
        let evicted = evicted.unwrap_or_default();
        // Only the first one is certainly read. Its value may decide about the others.
        match evicted.first() {
            Some(first) => first.load_value().ok()?,
            None => return Some(loaded),
        }
        loaded.extend(evicted.into_iter().filter(|item| item.load_value().is_ok()));
    }
}

/// The header of the backup. None if the node never learned the first membership of its cluster.
fn head(disk: &FormedDisk, last: LogId) -> Option<SnapshotHead> {
    let (membership_at, membership) = disk.newest_membership()?;
    Some(SnapshotHead {
        cluster: disk.cluster,
        initial_membership: disk.initial_membership.clone()?,
        snapshot: Snapshot {
            last,
            membership,
            membership_at,
        },
    })
}
