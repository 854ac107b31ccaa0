//! Scrubs the history files, and reports the corrupt ones.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::ClusterId;
use raft_log::{FileHandle, Files};
use raft_node_disk::Progress;
use raft_node_protocol::{Problem, ProblemKind};

use super::file::{self, FILE_NAME_PREFIX, HistoryFile, Span, Table};
use super::{Archive, Keeper, Pending};
use crate::blocks::{BlockFile, Open};

impl Keeper {
    /// Describes corrupt revisions that no member has supplied, and what an operator can do.
    pub fn missing_changes(&self) -> Option<Problem> {
        let is_damaged = |revision| {
            self.archive
                .damaged()
                .iter()
                .any(|file| file.span.contains(revision))
        };
        let mut missing = self.fetch.missing().iter();
        let (revision, missing) = missing.rfind(|(revision, _)| is_damaged(**revision))?;

        let silent: Vec<String> = missing.silent.iter().map(ToString::to_string).collect();
        Some(if silent.is_empty() {
            ProblemKind::HistoryLost { revision: *revision }.with_text(format!(
                "revision {revision} of the history is corrupt, and no member has a copy; discard the history up to there"
            ))
        } else {
            Problem::other(format!(
                "revision {revision} of the history is corrupt; start node {}, which may have the last copy",
                silent.join(" and node ")
            ))
        })
    }

    /// The path and a description of each history file that is known to be corrupt.
    pub fn damaged_files(&self) -> Vec<(PathBuf, String)> {
        // A compaction replaces the oldest file, which looks corrupt meanwhile.
        let is_compacting = matches!(self.pending, Some(Pending::Compact));
        self.archive
            .files()
            .iter()
            .skip(is_compacting.into())
            .chain(self.archive.damaged())
            .filter_map(|file| file.known_damage())
            .collect()
    }
}

impl Archive {
    /// Reads and checks all history files, and marks the corrupt ones.
    pub fn check_files(&self, disk: &impl Files, progress: &mut dyn Progress) {
        for file in self.files() {
            file.check_name(disk);
            // Errors other than corruption say nothing about the file.
            let _ = read_all(file);

            progress.add_files(1);
            if !progress.add_bytes(file.bytes) {
                return;
            }
        }
    }

    /// Reads and checks all history files in the directory of a stopped node. Returns the path and
    /// a description of each corrupt file.
    pub(crate) fn check_directory<F: Files>(
        disk: &F,
        dir: &Path,
        names: &[String],
    ) -> Vec<(PathBuf, String)> {
        let reader = disk.clone();
        let open: Arc<Open> = Arc::new(move |path| Ok(Arc::new(reader.open_read(path)?)));

        let damage = |name: &String| {
            let span = span_in_any_cluster(name)?;
            let path = dir.join(name);
            let read = disk.open_read(&path).and_then(|handle| {
                let blocks = BlockFile::new(path.clone(), name, handle.len()?, open.clone());
                let file = HistoryFile::new(span, blocks);
                match (read_all(&file), file.known_damage()) {
                    (Err(error), None) => Err(error),
                    (_, damage) => Ok(damage),
                }
            });
            read.unwrap_or_else(|error| {
                Some((path.clone(), format!("{}: {error}", path.display())))
            })
        };
        names.iter().filter_map(damage).collect()
    }
}

fn read_all(file: &HistoryFile) -> io::Result<()> {
    // Read the table again, because the cached copy would hide corruption on disk.
    file.read_table::<Table>()?;
    file.verify()
}

/// Parses the revisions from the name of a complete history file of any cluster, because a corrupt
/// log may not tell the cluster id.
fn span_in_any_cluster(name: &str) -> Option<Span> {
    let (digits, _) = name.strip_prefix(FILE_NAME_PREFIX)?.split_once('-')?;
    let start = u32::from_str_radix(digits, 16).ok()?;
    let cluster = ClusterId((u128::from(start) << 96).to_be_bytes());
    file::span_of(cluster, name)
}
