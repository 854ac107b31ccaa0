//! Finds the corrupt data files and history files in the directory of a stopped node.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use raft_core::Incarnation;
use raft_kv_store::ItemIds;
use raft_log::{Files, OsFiles};
use raft_node_disk::verify::BackendFindings;
use raft_node_protocol::FileKind;
use raft_node_replica::FoundDamage;

use crate::data::{DataFiles, MissingItems};
use crate::history::Archive;

/// The name under which a data file is reported if its real name is unknown.
const ALL_DATA_FILES: &str = "data-*";

/// Reads all data files and history files, and reports the corrupt ones. `log` has the incarnation
/// of the directory and the items that its snapshot lists. It is None if the log is corrupt.
#[must_use]
pub fn verify(dir: &Path, log: Option<(Incarnation, Option<&ItemIds>)>) -> BackendFindings {
    let names = &OsFiles.list(dir).unwrap_or_default();
    let mut findings = BackendFindings::default();
    match log {
        Some((incarnation, items)) => add_data_files(&mut findings, dir, incarnation, items),
        None => {
            for incarnation in incarnations_of_data_files(names) {
                add_data_files(&mut findings, dir, incarnation, None);
            }
        }
    }

    let history = Archive::check_directory(&OsFiles, dir, names);
    findings
        .files
        .extend(found_damage(FileKind::History, history));
    findings
}

fn add_data_files(
    findings: &mut BackendFindings,
    dir: &Path,
    incarnation: Incarnation,
    items: Option<&ItemIds>,
) {
    let mut data = match DataFiles::open(OsFiles, dir, incarnation) {
        Ok(data) => data,
        Err(error) => {
            let all_files = dir.join(ALL_DATA_FILES);
            let what = format!("{}: {error}", all_files.display());
            let found = FoundDamage::new(FileKind::Data, &all_files, what);
            return findings.files.push(found);
        }
    };

    // Only the check matters, so do not keep large values in memory.
    data.config.value_memory = 0;
    data.verify(|_| true);
    let damaged = data.catalog.damaged_files();
    // Without the list of items, it is unknown whether a start needs the corrupt files.
    findings.may_lack_parts |= items.is_none() && !damaged.is_empty();
    findings.files.extend(found_damage(FileKind::Data, damaged));

    if let Some(Err(error)) = items.map(|ids| data.load(ids, &|| false)) {
        findings.lacks_parts = true;
        if let Some(absent) = absent_data_file(&error) {
            findings.lacks_file = true;
            findings.files.push(absent);
        }
    }
}

/// Converts the path and the description of each corrupt file into a report.
pub(crate) fn found_damage(
    kind: FileKind,
    files: Vec<(PathBuf, String)>,
) -> impl Iterator<Item = FoundDamage> {
    let found = move |(path, what): (PathBuf, String)| FoundDamage::new(kind, &path, what);
    files.into_iter().map(found)
}

/// Reports a missing data file, if `error` says that items are missing although no file is corrupt.
pub(crate) fn absent_data_file(error: &io::Error) -> Option<FoundDamage> {
    let missing = MissingItems::in_error(error).filter(|missing| missing.corruption.is_none())?;
    let file = Path::new(ALL_DATA_FILES);
    Some(FoundDamage::new(FileKind::Data, file, missing.to_string()))
}

/// The incarnations in the names of the data files, for a directory whose log is too corrupt to
/// tell.
fn incarnations_of_data_files(names: &[String]) -> BTreeSet<Incarnation> {
    let incarnation = |name: &String| {
        let (digits, _) = name.strip_prefix("data-")?.split_once('-')?;
        u64::from_str_radix(digits, 16).ok().map(Incarnation)
    };
    names.iter().filter_map(incarnation).collect()
}
