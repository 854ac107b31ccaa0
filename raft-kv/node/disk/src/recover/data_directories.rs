//! Locks the given data directories, scans the log and snapshots of each, and checks that they
//! belong to one cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::{is_other_format_version, members_file, metadata_after_repair};
use raft_core::{ClusterId, Entry, Index, LogId, MemberId, Membership, Payload};
use raft_log::inspect::{InspectError, Inspection, ReadOnly};
use raft_log::salvage::{FlippedBit, Remains, Salvage, SnapshotCopy};
use raft_log::{Files, OpenError, RecordId, Recovery};
use raft_node_machine::wire::{self, SnapshotHead};
use raft_node_protocol::StateKind;
use raft_node_protocol::wire::DecodeError;
use raft_node_replica::type_conversions;
use raft_node_replica::wire::{Metadata, decode_identity, decode_metadata};

use super::{RecoverError, Unused, UsedDirectory};

/// The locked and scanned data directories of one cluster.
pub struct Directories<F: Files> {
    pub(super) used: Vec<Directory<F>>,
    unused_paths: Vec<Unused>,
    /// The id of the cluster. `None` if no file names the cluster.
    pub cluster: Option<ClusterId>,
}

/// One node's locked data directory, with the parts of its log and snapshots that are readable.
pub(super) struct Directory<F: Files> {
    pub(super) path: PathBuf,
    pub(super) member: Option<MemberId>,
    pub(super) readable_log: Remains<ReadOnly<F>>,
    /// The log as it is readable after correcting flipped bits, and those bits. `None` if no
    /// flipped bit was found.
    pub(super) corrected_log: Option<(Remains<ReadOnly<F>>, Vec<FlippedBit>)>,
    pub(super) snapshots: Vec<SnapshotCopy<ReadOnly<F>>>,
    pub(super) log_summary: LogSummary,
    /// The memberships that are known without applying the log, each with its index.
    memberships: Vec<(Index, Membership)>,
    _lock: Inspection<F>,
}

/// The cluster and the end of one directory's log, according to the log's metadata.
#[derive(Default)]
pub(super) struct LogSummary {
    cluster: Option<ClusterId>,
    /// The last entry that the log has had. None if that is unknown.
    pub(super) last: Option<LogId>,
    /// Whether the log ends with unreadable bytes, which a starting node would trim or has trimmed.
    has_incomplete_write: bool,
}

impl<F: Files> Directories<F> {
    /// Locks and scans the data directories `dirs`, which must hold a state machine of this `kind`.
    ///
    /// # Errors
    /// If a node is still running, or has another kind of state; if the directories belong to
    /// several clusters; or if no directory can be used.
    pub fn lock_and_scan(
        files: &F,
        dirs: &[PathBuf],
        kind: StateKind,
    ) -> Result<Self, RecoverError> {
        // Lock all directories before reading the first one, which may take long.
        let lock = |dir: &PathBuf| Inspection::open_with(files.clone(), dir);
        let locks: Vec<_> = dirs.iter().map(lock).collect();

        let mut used = Vec::new();
        let mut failed = Vec::new();
        for (dir, lock) in dirs.iter().zip(locks) {
            let lock = lock.map_err(RecoverError::from);
            match lock.and_then(|lock| Directory::read(files, dir, lock, kind)) {
                Ok(directory) => used.push(directory),
                // Fail instead of skipping the directory, which may have the newest writes. The
                // operator only needs to stop its node, or to use the release that has written it.
                Err(RecoverError::Inspect(InspectError::Open(
                    error @ (OpenError::Locked { .. } | OpenError::UnknownVersion { .. }),
                ))) => return Err(InspectError::Open(error).into()),
                Err(
                    error @ (RecoverError::OtherKind { .. } | RecoverError::OtherVersion { .. }),
                ) => return Err(error),
                Err(error) => failed.push((dir.clone(), error)),
            }
        }

        let cluster = common_cluster_id(&used)?;
        for path in remove_unidentified_directories(&mut used) {
            failed.push((path.clone(), RecoverError::UnknownCluster(path)));
        }
        if used.is_empty() {
            let first_failure = failed.into_iter().next();
            return Err(first_failure.map_or(RecoverError::NoDirectory, |(_, error)| error));
        }

        let mut unused_paths: Vec<Unused> = failed
            .into_iter()
            .map(|(path, error)| Unused {
                path,
                why: error.message_without_path(),
            })
            .collect();
        for directory in &mut used {
            unused_paths.extend(directory.remove_foreign_snapshots(cluster));
        }
        Ok(Self {
            used,
            unused_paths,
            cluster,
        })
    }

    /// Returns the newest membership that is known without applying the log, with its index.
    pub(super) fn newest_membership(&self) -> Option<&(Index, Membership)> {
        let known = self
            .used
            .iter()
            .flat_map(|directory| &directory.memberships);
        known.max_by_key(|(index, _)| *index)
    }

    /// Returns all known members of the cluster, including former members.
    pub fn members(&self) -> impl Iterator<Item = MemberId> {
        let owners = self.used.iter().filter_map(|directory| directory.member);
        owners.chain(self.used.iter().flat_map(Directory::known_members))
    }

    /// Returns the id of the last entry of each snapshot, in ascending order.
    pub fn snapshot_ids(&self) -> Vec<LogId> {
        let copies = self.used.iter().flat_map(|directory| &directory.snapshots);
        let last_ids: BTreeSet<LogId> = copies.map(last_entry_of_snapshot).collect();
        last_ids.into_iter().collect()
    }

    /// Returns the paths of all copies of the snapshot that ends at `last`.
    pub fn snapshot_files(&self, last: LogId) -> impl Iterator<Item = PathBuf> {
        self.snapshot_copies(last)
            .into_iter()
            .map(|copy| copy.path.clone())
    }

    /// Returns all copies of the snapshot that ends at `last`, for [`SnapshotCopy::combine`].
    pub fn snapshot_copies(&self, last: LogId) -> Vec<&SnapshotCopy<ReadOnly<F>>> {
        let copies = self.used.iter().flat_map(|directory| &directory.snapshots);
        copies
            .filter(|copy| last_entry_of_snapshot(copy) == last)
            .collect()
    }

    pub(super) fn used_directories(&self) -> Vec<UsedDirectory> {
        let candidate = |directory: &Directory<F>| UsedDirectory {
            dir: directory.path.clone(),
            member: directory.member,
            last: directory.log_summary.last,
            has_incomplete_write: directory.log_summary.has_incomplete_write,
        };
        self.used.iter().map(candidate).collect()
    }

    pub(super) fn unused_paths(&self) -> impl Iterator<Item = Unused> {
        self.unused_paths.iter().cloned()
    }
}

fn common_cluster_id<F: Files>(
    directories: &[Directory<F>],
) -> Result<Option<ClusterId>, RecoverError> {
    let mut known = directories
        .iter()
        .filter_map(|directory| Some((directory, directory.log_summary.cluster?)));
    let Some((first, first_cluster)) = known.next() else {
        return Ok(None);
    };

    match known.find(|(_, cluster)| *cluster != first_cluster) {
        None => Ok(Some(first_cluster)),
        Some((other, other_cluster)) => Err(RecoverError::OtherCluster {
            first: first.path.clone(),
            first_cluster,
            other: other.path.clone(),
            other_cluster,
        }),
    }
}

/// Removes the directories that may belong to another cluster, whose entries would have the same
/// ids as ours. Returns their paths. A directory without a cluster id stays only if a trusted
/// directory knows its member. The directories with a cluster id are trusted, or else the first
/// one.
fn remove_unidentified_directories<F: Files>(directories: &mut Vec<Directory<F>>) -> Vec<PathBuf> {
    let mut trusted: Vec<_> = directories
        .iter()
        .filter(|directory| directory.log_summary.cluster.is_some())
        .collect();
    if trusted.is_empty() {
        trusted.extend(directories.first());
    }
    let paths: Vec<PathBuf> = trusted
        .iter()
        .map(|directory| directory.path.clone())
        .collect();
    let members: Vec<MemberId> = trusted
        .iter()
        .flat_map(|directory| directory.known_members())
        .collect();

    let is_unidentified = |directory: &mut Directory<F>| {
        let is_member = directory
            .member
            .is_some_and(|member| members.contains(&member));
        !is_member && !paths.contains(&directory.path)
    };
    directories
        .extract_if(.., is_unidentified)
        .map(|directory| directory.path)
        .collect()
}

impl<F: Files> Directory<F> {
    fn read(
        files: &F,
        dir: &Path,
        lock: Inspection<F>,
        kind: StateKind,
    ) -> Result<Self, RecoverError> {
        let view = |flipped: &[FlippedBit]| ReadOnly::corrected(files.clone(), flipped.to_vec());
        let scan = |flipped: &[_]| Remains::scan(view(flipped), dir).map_err(InspectError::Open);
        let readable_log = scan(&[])?;
        let member = member_of_directory(&readable_log, dir, kind)?;
        let flipped = readable_log.flipped_bits();
        let corrected = (!flipped.is_empty()).then(|| scan(&flipped)).transpose()?;

        // Release the directory's lock, because `LogSummary::read` takes it itself.
        drop(lock);
        let log_summary = LogSummary::read(view(&flipped), dir);
        let lock = Inspection::open_with(files.clone(), dir)?;

        let best_log = corrected.as_ref().unwrap_or(&readable_log);
        let snapshots = best_log.snapshot_copies();
        if let Some(source) = find_other_release_format(best_log, &snapshots) {
            let dir = dir.to_path_buf();
            return Err(RecoverError::OtherVersion { dir, source });
        }

        let mut log_summary = log_summary?;
        log_summary.has_incomplete_write |= readable_log.has_trimmed_write();
        let initial_membership = first_membership(best_log);
        let heads: Vec<SnapshotHead> = snapshots.iter().filter_map(read_head_of_copy).collect();
        let cluster_id_in_files = stored_metadata(best_log)
            .map(|(_, metadata)| metadata.cluster)
            .chain(initial_membership.iter().map(wire::cluster_id))
            .chain(heads.iter().map(|head| head.cluster))
            .next();
        log_summary.cluster = log_summary.cluster.or(cluster_id_in_files);

        let heads_of_cluster = heads
            .into_iter()
            .filter(|head| Some(head.cluster) == log_summary.cluster);
        let snapshot_memberships = heads_of_cluster
            .map(|head| (head.snapshot.membership_at.index, head.snapshot.membership));
        let mut memberships: Vec<_> = snapshot_memberships.collect();
        memberships.extend(initial_membership.map(|membership| (Index(1), membership)));
        memberships.extend(members_file::read(files, dir));

        Ok(Self {
            path: dir.to_path_buf(),
            member,
            readable_log,
            corrected_log: corrected.map(|corrected_log| (corrected_log, flipped)),
            snapshots,
            log_summary,
            memberships,
            _lock: lock,
        })
    }

    /// Returns the readable log of this directory, with flipped bits corrected if there are any.
    pub(super) fn best_readable_log(&self) -> &Remains<ReadOnly<F>> {
        self.corrected_log
            .as_ref()
            .map_or(&self.readable_log, |(remains, _)| remains)
    }

    fn known_members(&self) -> impl Iterator<Item = MemberId> {
        let members = self
            .memberships
            .iter()
            .flat_map(|(_, membership)| membership.members());
        members.map(|(member, _)| member)
    }

    fn remove_foreign_snapshots(&mut self, cluster: Option<ClusterId>) -> Vec<Unused> {
        let is_foreign = |copy: &mut _| {
            read_head_of_copy(copy).is_some_and(|head| Some(head.cluster) != cluster)
        };
        let unused = |copy: SnapshotCopy<_>| Unused {
            path: copy.path,
            why: "it belongs to another cluster".into(),
        };
        self.snapshots
            .extract_if(.., is_foreign)
            .map(unused)
            .collect()
    }
}

/// Returns the member that a directory belongs to, or `None` if its identity is corrupt. In that
/// case no entry is readable, and the snapshots name their kind of state themselves.
fn member_of_directory<F: Files>(
    remains: &Remains<F>,
    dir: &Path,
    expected: StateKind,
) -> Result<Option<MemberId>, RecoverError> {
    let identity = match decode_identity(remains.identity().to_vec().into()) {
        Ok(identity) => identity,
        // Reject another release's format, whose commands may decode and still mean something else.
        Err(source) if is_other_format_version(&source) => {
            let dir = dir.to_path_buf();
            return Err(RecoverError::OtherVersion { dir, source });
        }
        Err(_) => return Ok(None),
    };
    if identity.kind != expected {
        return Err(RecoverError::OtherKind {
            dir: dir.to_path_buf(),
            stored: identity.kind,
            expected,
        });
    }

    Ok(Some(MemberId {
        node: identity.node,
        incarnation: identity.incarnation,
    }))
}

/// Finds metadata or the head of a snapshot in the format of another release. A recovery would take
/// it for corruption, and lose what it contains.
fn find_other_release_format<F: Files>(
    remains: &Remains<F>,
    snapshots: &[SnapshotCopy<F>],
) -> Option<DecodeError> {
    let in_metadata = remains
        .metadata()
        .filter_map(|(_, bytes)| decode_metadata(bytes.to_vec().into()).err());
    let snapshot_memberships = snapshots.iter().filter_map(|copy| {
        let error = wire::read_head_before_ids(&mut &copy.first_block()?[..]).err()?;
        error.downcast().ok()
    });
    in_metadata
        .chain(snapshot_memberships)
        .find(is_other_format_version)
}

fn last_entry_of_snapshot(copy: &SnapshotCopy<impl Files>) -> LogId {
    LogId::new(copy.last.index, copy.last.term)
}

fn read_head_of_copy<F: Files>(copy: &SnapshotCopy<F>) -> Option<SnapshotHead> {
    let (head, _) = wire::read_head_before_ids(&mut &copy.first_block()?[..]).ok()?;
    Some(head)
}

/// Returns the membership in entry 1, whose hash is the id of the cluster.
fn first_membership<F: Files>(remains: &Remains<F>) -> Option<Membership> {
    let run = remains.runs().into_iter().find(|run| run.first == 1)?;
    let first = RecordId {
        index: 1,
        term: run.term,
    };

    let Entry { payload, .. } = type_conversions::entries_from_records(remains.read(first, 0))
        .ok()?
        .pop()?;
    match payload {
        Payload::Membership(membership) => Some(membership),
        Payload::Noop | Payload::Command(_) => None,
    }
}

impl LogSummary {
    /// Reads the summary of the log in `dir`.
    ///
    /// # Errors
    /// If the log is intact, but belongs to no cluster or to another application.
    fn read<F: Files>(files: F, dir: &Path) -> Result<Self, RecoverError> {
        // Try a normal verification first, because a salvage treats an incomplete last write as
        // corruption.
        let verified = Inspection::open_with(files.clone(), dir)?.verify();
        if let Err(error @ OpenError::UnknownVersion { .. }) = verified {
            return Err(InspectError::Open(error).into());
        }
        let Ok(verified) = verified else {
            let salvage = Salvage::open_with(files, dir).ok();
            let summary = salvage.and_then(|salvage| {
                let metadata = metadata_after_repair(&salvage).ok()??;
                Some(Self {
                    has_incomplete_write: salvage.has_lost_last_write,
                    ..Self::new(metadata, &salvage.recovery)
                })
            });
            return Ok(summary.unwrap_or_default());
        };

        let recovery = &verified.recovery;
        let stored = recovery
            .metadata
            .clone()
            .ok_or_else(|| RecoverError::NotFormed(dir.to_path_buf()))?;
        let metadata = decode_metadata(stored.into())
            .map_err(|error| RecoverError::content(dir.display().to_string(), error))?;

        Ok(Self::new(metadata, recovery))
    }

    fn new(metadata: Metadata, recovery: &Recovery) -> Self {
        let last_start = recovery.term_starts.last();
        let last_term = last_start.map_or(recovery.term_before, |(_, term)| *term);
        let last = match metadata.hard_state.claim {
            None => Some(LogId::new(recovery.last_index, last_term)),
            Some(claim) => Some(claim).filter(|claim| claim.index > Index::ZERO),
        };

        Self {
            cluster: Some(metadata.cluster),
            last,
            has_incomplete_write: recovery.trimmed.is_some(),
        }
    }
}

/// Returns the readable metadata records of a log, each with the entry that was last when the
/// record was written.
pub(super) fn stored_metadata<F: Files>(
    remains: &Remains<F>,
) -> impl Iterator<Item = (LogId, Metadata)> {
    remains.metadata().filter_map(|(last, bytes)| {
        let metadata = decode_metadata(bytes.to_vec().into()).ok()?;
        Some((LogId::new(last.index, last.term), metadata))
    })
}
