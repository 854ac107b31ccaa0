//! Finds all damaged files in the directory of a stopped node, and says what to do about them.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use raft_core::Incarnation;
use raft_log::inspect::Inspection;
use raft_log::{Damage, Files, OpenError, OsFiles, Salvage, SnapshotReadError, SnapshotReader};

use super::check::{check_members, damage_of_log};
use super::repair::safe_metadata;
use super::{DirectoryError, restored_state};
use crate::api::FileKind;
use crate::node::data::{DataFiles, MissingItems};
use crate::node::history::Archive;
use crate::node::members_file;
pub use crate::node::replica::events::FoundDamage;
use crate::wire::ItemIds;

/// Shown for a data file whose name is unknown.
const ALL_DATA_FILES: &str = "data-*";

/// What an intact log says about the other files.
#[derive(Debug)]
pub struct IntactLog {
    /// That of the directory.
    pub incarnation: Incarnation,
    /// The items of its snapshot, if that is a checkpoint.
    pub items: Option<ItemIds>,
    /// Whether the node has certainly written the file `members`.
    pub has_members: bool,
    /// Whether the newest membership has only one voter.
    pub has_one_voter: bool,
}

/// The damage in a directory.
#[derive(Debug, Default)]
pub struct Findings {
    /// One for each file. Those of the log come first.
    pub files: Vec<FoundDamage>,
    /// Whether a file that the node needs is missing, or is not its own.
    lacks_file: bool,
    /// Whether a start may need entries or keys of other nodes.
    needs_others: bool,
    is_restored_state_damaged: bool,
    has_one_voter: bool,
}

impl Findings {
    /// Reads all files that the log has not verified. `log` is the result of that.
    #[must_use]
    pub fn of(inspection: &Inspection, dir: &Path, log: Result<&IntactLog, &OpenError>) -> Self {
        let mut findings = Self::default();
        let names = OsFiles.list(dir).unwrap_or_default();

        let errors = match log {
            Ok(_) => Vec::from_iter(raft_log::check_superblock(&OsFiles, dir).err()),
            Err(_) => inspection.damaged_files(),
        };
        let errors = || log.err().into_iter().chain(&errors);
        findings.files = one_for_each_file(errors());
        findings.lacks_file = errors().any(is_missing_or_foreign);

        match log {
            Ok(log) => findings.add_data_files(dir, log.incarnation, log.items.as_ref()),
            Err(_) => {
                findings.needs_others = !loses_nothing(Salvage::open(dir));
                for incarnation in incarnations_of_data_files(&names) {
                    findings.add_data_files(dir, incarnation, None);
                }
            }
        }
        findings.add(
            FileKind::History,
            Archive::check_directory(&OsFiles, dir, &names),
        );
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

    fn add(&mut self, kind: FileKind, files: Vec<(PathBuf, String)>) {
        let found = |(path, what): (PathBuf, String)| FoundDamage::new(kind, &path, what);
        self.files.extend(files.into_iter().map(found));
    }

    fn add_data_files(&mut self, dir: &Path, incarnation: Incarnation, items: Option<&ItemIds>) {
        let all_files = dir.join(ALL_DATA_FILES);
        let mut data = match DataFiles::open(OsFiles, dir, incarnation) {
            Ok(data) => data,
            Err(error) => {
                let what = format!("{}: {error}", all_files.display());
                return self.add(FileKind::Data, vec![(all_files, what)]);
            }
        };

        // Only the check matters, so do not keep large values in memory.
        data.config.value_memory = 0;
        data.verify(|_| true);
        let damaged = data.catalog.damaged_files();
        // Without the list of items, it is unknown whether the start needs the damaged ones.
        self.needs_others |= items.is_none() && !damaged.is_empty();
        self.add(FileKind::Data, damaged);

        if let Some(Err(error)) = items.map(|ids| data.load(ids, &|| false)) {
            self.needs_others = !loses_nothing(Salvage::open_without_snapshot(OsFiles, dir));
            if lacks_data_file(&error) {
                self.lacks_file = true;
                self.add(FileKind::Data, vec![(all_files, error.to_string())]);
            }
        }
    }

    fn add_restored_state(&mut self, dir: &Path) {
        let path = restored_state::path(dir);
        match SnapshotReader::open_file(&OsFiles, &path).and_then(SnapshotReader::verify) {
            Ok(()) | Err(SnapshotReadError::Missing { .. }) => {}
            Err(error) => {
                self.is_restored_state_damaged = true;
                self.add(FileKind::Snapshot, vec![(path, error.to_string())]);
            }
        }
    }

    /// What an operator should do.
    #[must_use]
    pub fn advice(&self) -> &'static str {
        if self.is_restored_state_damaged {
            "check the disk, remove the directory, and run `raft-kv restore` again"
        } else if self.lacks_file && self.has_one_voter {
            "put this node's own file back. If it is lost, restore a backup, or save what is left with `raft-kv recover`"
        } else if self.lacks_file {
            "put this node's own file back. If it is lost, replace the node, using an empty directory"
        } else if self.has_one_voter && self.needs_others {
            "check the disk. No other voter has a copy, so restore a backup, or save what is left with `raft-kv recover`"
        } else if self.has_one_voter {
            "check the disk, start the node, and run `raft-cli check --files`. No other voter has a copy of a damaged value or history file, so `raft-cli status` says how to give it up"
        } else {
            "check the disk, start the node, and run `raft-cli check --files`. The node repairs its files from the other nodes, or says why it cannot"
        }
    }
}

/// The damaged files of a directory that has failed to open with this error.
pub(super) fn damage_at_start<F: Files>(
    files: &F,
    dir: &Path,
    error: &DirectoryError,
) -> Vec<FoundDamage> {
    match error {
        DirectoryError::Open { source, .. } => {
            let inspection = Inspection::open_with(files.clone(), dir);
            let others = inspection.map(|it| it.damaged_files()).unwrap_or_default();
            one_for_each_file([source].into_iter().chain(&others))
        }
        // The catalog will list the damaged data files, but not the missing ones.
        DirectoryError::Snapshot { source, .. } if lacks_data_file(source) => {
            let all_files = dir.join(ALL_DATA_FILES);
            vec![FoundDamage::new(
                FileKind::Data,
                &all_files,
                source.to_string(),
            )]
        }
        _ => Vec::new(),
    }
}

fn lacks_data_file(error: &io::Error) -> bool {
    MissingItems::in_error(error).is_some_and(|missing| missing.damage.is_none())
}

/// Whether a repair of the log would lose nothing, and so needs no other node.
fn loses_nothing(salvage: Result<Salvage, OpenError>) -> bool {
    let metadata = salvage
        .ok()
        .and_then(|it| safe_metadata(&it).ok().flatten());
    metadata.is_some_and(|metadata| metadata.hard_state.claim.is_none())
}

fn one_for_each_file<'a>(errors: impl Iterator<Item = &'a OpenError>) -> Vec<FoundDamage> {
    let mut names = BTreeSet::new();
    let found = errors.filter_map(|error| {
        let found = damage_of_log(error)?;
        let what = error.without_advice();
        Some(FoundDamage { what, ..found })
    });
    found.filter(|it| names.insert(it.name.clone())).collect()
}

/// Whether a start refuses to repair this, because the operator may have the right file.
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

/// A damaged log may not tell the incarnation of its directory, so the names have to.
fn incarnations_of_data_files(names: &[String]) -> BTreeSet<Incarnation> {
    let incarnation = |name: &String| {
        let (digits, _) = name.strip_prefix("data-")?.split_once('-')?;
        u64::from_str_radix(digits, 16).ok().map(Incarnation)
    };
    names.iter().filter_map(incarnation).collect()
}
