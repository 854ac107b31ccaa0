//! Finds the corrupt data files and history files in the directory of a stopped node.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use raft_core::Incarnation;
use raft_kv_state::ItemIds;
use raft_log::{Files, OsFiles};
use raft_node_disk::offline_verification::BackendFindings;
use raft_node_protocol::FileKind;
use raft_node_replica::Corruption;

use crate::data::{DataFiles, MissingItems};
use crate::history::Archive;

/// The name under which a data file is reported if its real name is unknown.
const DATA_FILE_PATTERN: &str = "data-*";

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

    let history = Archive::scrub_directory(&OsFiles, dir, names);
    findings
        .files
        .extend(corruption_reports(FileKind::History, history));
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
            let all_files = dir.join(DATA_FILE_PATTERN);
            let description = format!("{}: {error}", all_files.display());
            let corruption = Corruption::new(FileKind::Data, &all_files, description);
            return findings.files.push(corruption);
        }
    };

    // Only the check matters, so do not keep large values in memory.
    data.config.value_memory = 0;
    data.verify(|_| true);
    let corrupt_files = data.catalog.corrupt_files();
    // Without the list of items, it is unknown whether a start needs the corrupt files.
    findings.may_lack_snapshot_parts |= items.is_none() && !corrupt_files.is_empty();
    findings
        .files
        .extend(corruption_reports(FileKind::Data, corrupt_files));

    if let Some(Err(error)) = items.map(|ids| data.load(ids, &|| false)) {
        findings.lacks_snapshot_parts = true;
        if let Some(absent) = missing_data_file(&error) {
            findings.lacks_file = true;
            findings.files.push(absent);
        }
    }
}

/// Converts the path and the description of each corrupt file into a report.
pub(crate) fn corruption_reports(
    kind: FileKind,
    files: Vec<(PathBuf, String)>,
) -> impl Iterator<Item = Corruption> {
    let to_report =
        move |(path, description): (PathBuf, String)| Corruption::new(kind, &path, description);
    files.into_iter().map(to_report)
}

/// Reports a missing data file, if `error` says that items are missing although no file is corrupt.
pub(crate) fn missing_data_file(error: &io::Error) -> Option<Corruption> {
    let missing =
        MissingItems::from_io_error(error).filter(|missing| missing.corruption.is_none())?;
    let file = Path::new(DATA_FILE_PATTERN);
    Some(Corruption::new(FileKind::Data, file, missing.to_string()))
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
