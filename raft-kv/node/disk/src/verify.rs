//! Finds all corrupt files in the data directory of a stopped node, and determines what a repair
//! would need.

use std::collections::BTreeSet;
use std::path::Path;

use raft_log::inspect::Inspection;
use raft_log::salvage::Salvage;
use raft_log::{Damage, Files, OpenError, OsFiles, SnapshotReadError, SnapshotReader};
use raft_node_protocol::FileKind;
pub use raft_node_replica::FoundDamage;

use crate::check::{check_members, damage_of_log};
use crate::{DirectoryError, members_file, restored_state, safe_metadata};

/// Facts from an intact log that are needed to verify the other files.
#[derive(Debug)]
pub struct IntactLog {
    /// Whether the node has certainly written the file `members`.
    pub has_members: bool,
    /// Whether the newest membership has only one voter.
    pub has_one_voter: bool,
}

/// The corruption in the files of a backend.
#[derive(Debug, Default)]
pub struct BackendFindings {
    /// The corruption of each corrupt file.
    pub files: Vec<FoundDamage>,
    /// Whether a corrupt file may contain parts of the snapshot, which the node needs to start.
    pub may_lack_parts: bool,
    /// Whether parts of the snapshot cannot be read.
    pub lacks_parts: bool,
    /// Whether parts of the snapshot are unreadable because a whole file is missing.
    pub lacks_file: bool,
}

/// The corruption in a data directory, and what a repair would need.
#[derive(Debug, Default)]
pub struct Findings {
    /// The corruption of each corrupt file. The log's files come first.
    pub files: Vec<FoundDamage>,
    /// Whether a file that the node needs is missing, or belongs to another directory.
    pub lacks_file: bool,
    /// Whether a repair at startup may need entries or a snapshot from other nodes.
    pub needs_others: bool,
    /// Whether the state that a restore has written is corrupt.
    pub is_restored_state_damaged: bool,
    /// Whether the cluster has a single voter, so that no other voter has a copy of the data.
    pub has_one_voter: bool,
}

impl Findings {
    /// Combines the verification results of the log and of the backend, and verifies the remaining
    /// files.
    #[must_use]
    pub fn of(
        inspection: &Inspection,
        dir: &Path,
        log: Result<&IntactLog, &OpenError>,
        of_backend: BackendFindings,
    ) -> Self {
        let mut findings = Self::default();

        let errors = match log {
            Ok(_) => Vec::from_iter(raft_log::check_superblock(&OsFiles, dir).err()),
            Err(_) => inspection.damaged_files(),
        };
        let errors = || log.err().into_iter().chain(&errors);
        findings.files = one_for_each_file(errors());
        findings.lacks_file = errors().any(is_missing_or_foreign);
        findings.needs_others = log.is_err() && !loses_nothing(Salvage::open(dir));

        findings.add_backend(dir, of_backend);
        findings.add_restored_state(dir);

        let members = check_members(&OsFiles, dir, log.is_ok_and(|log| log.has_members));
        findings.files.extend(members.and_then(Result::err));
        findings.has_one_voter = match log {
            Ok(log) => log.has_one_voter,
            Err(_) => members_file::read(&OsFiles, dir)
                .is_some_and(|(_, membership)| membership.voters().len() == 1),
        };
        findings
    }

    fn add_backend(&mut self, dir: &Path, found: BackendFindings) {
        self.files.extend(found.files);
        self.lacks_file |= found.lacks_file;
        self.needs_others |= found.may_lack_parts;
        if found.lacks_parts {
            self.needs_others = !loses_nothing(Salvage::open_without_snapshot(OsFiles, dir));
        }
    }

    fn add_restored_state(&mut self, dir: &Path) {
        let path = restored_state::path(dir);
        match SnapshotReader::open_file(&OsFiles, &path).and_then(SnapshotReader::verify) {
            Ok(())
            | Err(SnapshotReadError::Missing { .. } | SnapshotReadError::UnknownVersion { .. }) => {
            }
            Err(error) => {
                self.is_restored_state_damaged = true;
                let found = FoundDamage::new(FileKind::Snapshot, &path, error.to_string());
                self.files.push(found);
            }
        }
    }
}

/// Lists the corrupt files of a directory that has failed to open with `error`.
pub(crate) fn damage_at_start<F: Files>(
    files: &F,
    dir: &Path,
    error: &DirectoryError,
) -> Vec<FoundDamage> {
    match error {
        DirectoryError::Open { source, .. } => {
            let inspection = Inspection::open_with(files.clone(), dir);
            let others = inspection
                .map(|inspection| inspection.damaged_files())
                .unwrap_or_default();
            one_for_each_file([source].into_iter().chain(&others))
        }
        // The backend will list its corrupt files, but not the missing ones.
        DirectoryError::MissingParts { source, .. } => Vec::from_iter(source.absent_file.clone()),
        _ => Vec::new(),
    }
}

/// Whether a repair of the log would lose nothing, and so needs no other node.
fn loses_nothing(salvage: Result<Salvage, OpenError>) -> bool {
    let metadata = salvage
        .ok()
        .filter(|salvage| !salvage.has_lost_last_write)
        .and_then(|salvage| safe_metadata(&salvage).ok().flatten());
    metadata.is_some_and(|metadata| metadata.hard_state.claim.is_none())
}

fn one_for_each_file<'a>(errors: impl Iterator<Item = &'a OpenError>) -> Vec<FoundDamage> {
    let mut names = BTreeSet::new();
    let found = errors.filter_map(|error| {
        let found = damage_of_log(error)?;
        let what = error.without_advice();
        Some(FoundDamage { what, ..found })
    });
    found
        .filter(|corruption| names.insert(corruption.name.clone()))
        .collect()
}

/// Whether the error is about a missing or foreign file. A node does not repair that at startup,
/// because the operator may have the right file.
fn is_missing_or_foreign(error: &OpenError) -> bool {
    matches!(
        error,
        OpenError::Corrupt {
            what: Damage::SuperblockMissing
                | Damage::SegmentMissing
                | Damage::SnapshotMissing
                | Damage::SegmentForeign,
            ..
        }
    )
}
