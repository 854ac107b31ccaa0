//! Finds all corrupt files in the data directory of a stopped node, and determines what a repair
//! would need.

use std::collections::BTreeSet;
use std::path::Path;

use raft_log::inspect::Inspection;
use raft_log::salvage::Salvage;
use raft_log::{Files, OpenError, OsFiles, SnapshotReadError, SnapshotReader};
use raft_node_protocol::FileKind;
pub use raft_node_replica::Corruption;

use crate::scrub::{log_corruption, verify_members_file};
use crate::{DirectoryError, members_file, metadata_after_repair, restored_state};

/// Facts from an intact log that are needed to verify the other files.
#[derive(Debug)]
pub struct IntactLog {
    /// Whether the node has certainly written the file `members`.
    pub has_members_file: bool,
    /// Whether the newest membership has only one voter.
    pub has_one_voter: bool,
}

/// The corruption in the files of a backend.
#[derive(Debug, Default)]
pub struct BackendFindings {
    /// The corruption of each corrupt file.
    pub files: Vec<Corruption>,
    /// Whether a corrupt file may contain parts of the snapshot, which the node needs to start.
    pub may_lack_snapshot_parts: bool,
    /// Whether parts of the snapshot cannot be read.
    pub lacks_snapshot_parts: bool,
    /// Whether parts of the snapshot are unreadable because a whole file is missing.
    pub lacks_file: bool,
}

/// The corruption in a data directory, and what a repair would need.
#[derive(Debug, Default)]
pub struct Findings {
    /// The corruption of each corrupt file. The log's files come first.
    pub files: Vec<Corruption>,
    /// Whether a file that the node needs is missing, or belongs to another directory.
    pub lacks_file: bool,
    /// Whether a repair at startup may need entries or a snapshot from other nodes.
    pub needs_other_nodes: bool,
    /// Whether the state that a restore has written is corrupt.
    pub is_restored_state_corrupt: bool,
    /// Whether the cluster has a single voter, so that no other voter has a copy of the data.
    pub has_one_voter: bool,
}

impl Findings {
    /// Combines the verification results of the log and of the backend, and verifies the remaining
    /// files.
    #[must_use]
    pub fn collect(
        inspection: &Inspection,
        dir: &Path,
        log: Result<&IntactLog, &OpenError>,
        backend_findings: BackendFindings,
    ) -> Self {
        let mut findings = Self::default();

        let errors = match log {
            Ok(_) => Vec::from_iter(raft_log::advanced::check_superblock(&OsFiles, dir).err()),
            Err(_) => inspection.corrupt_files(),
        };
        let errors = || log.err().into_iter().chain(&errors);
        findings.files = first_corruption_per_file(errors());
        findings.lacks_file = errors().any(is_missing_or_foreign);
        findings.needs_other_nodes = log.is_err() && !is_lossless_repair(Salvage::open(dir));

        findings.add_backend(dir, backend_findings);
        findings.add_restored_state(dir);

        let members = verify_members_file(&OsFiles, dir, log.is_ok_and(|log| log.has_members_file));
        findings.files.extend(members.and_then(Result::err));
        findings.has_one_voter = match log {
            Ok(log) => log.has_one_voter,
            Err(_) => members_file::read(&OsFiles, dir)
                .is_some_and(|(_, membership)| membership.voters().len() == 1),
        };
        findings
    }

    fn add_backend(&mut self, dir: &Path, backend_findings: BackendFindings) {
        self.files.extend(backend_findings.files);
        self.lacks_file |= backend_findings.lacks_file;
        self.needs_other_nodes |= backend_findings.may_lack_snapshot_parts;
        if backend_findings.lacks_snapshot_parts {
            self.needs_other_nodes =
                !is_lossless_repair(Salvage::open_without_snapshot(OsFiles, dir));
        }
    }

    fn add_restored_state(&mut self, dir: &Path) {
        let path = restored_state::path(dir);
        match SnapshotReader::open_file(&OsFiles, &path).and_then(SnapshotReader::verify) {
            Ok(())
            | Err(SnapshotReadError::Missing { .. } | SnapshotReadError::UnknownVersion { .. }) => {
            }
            Err(error) => {
                self.is_restored_state_corrupt = true;
                let corruption = Corruption::new(FileKind::Snapshot, &path, error.to_string());
                self.files.push(corruption);
            }
        }
    }
}

/// Lists the corrupt files of a directory that has failed to open with `error`.
pub(crate) fn corrupt_files_at_startup<F: Files>(
    files: &F,
    dir: &Path,
    error: &DirectoryError,
) -> Vec<Corruption> {
    match error {
        DirectoryError::Open { source, .. } => {
            let inspection = Inspection::open_with(files.clone(), dir);
            let others = inspection
                .map(|inspection| inspection.corrupt_files())
                .unwrap_or_default();
            first_corruption_per_file([source].into_iter().chain(&others))
        }
        // Report only the missing file here, because the backend lists its corrupt files itself.
        DirectoryError::MissingParts { source, .. } => Vec::from_iter(source.absent_file.clone()),
        _ => Vec::new(),
    }
}

/// Whether a repair of the log would lose nothing, and so needs no other node.
fn is_lossless_repair(salvage: Result<Salvage, OpenError>) -> bool {
    let metadata = salvage
        .ok()
        .filter(|salvage| !salvage.has_lost_last_write)
        .and_then(|salvage| metadata_after_repair(&salvage).ok().flatten());
    metadata.is_some_and(|metadata| metadata.hard_state.claim.is_none())
}

fn first_corruption_per_file<'a>(errors: impl Iterator<Item = &'a OpenError>) -> Vec<Corruption> {
    let mut names = BTreeSet::new();
    let found = errors.filter_map(|error| {
        let found = log_corruption(error)?;
        let description = error.without_advice();
        Some(Corruption {
            description,
            ..found
        })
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
            what: raft_log::Corruption::SuperblockMissing
                | raft_log::Corruption::SegmentMissing
                | raft_log::Corruption::SnapshotMissing
                | raft_log::Corruption::SegmentForeign,
            ..
        }
    )
}
