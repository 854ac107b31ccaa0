//! Scrubs the history files, and reports the corrupt ones.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::ClusterId;
use raft_log::{FileHandle, Files};
use raft_node_disk::ScrubProgress;
use raft_node_protocol::{Problem, ProblemKind};

use super::file::{self, FILE_NAME_PREFIX, HistoryFile, RevisionSpan, Table};
use super::{Archive, HistoryKeeper, PendingTask};
use crate::block_file::{BlockFile, OpenFileFn};

impl HistoryKeeper {
    /// Describes corrupt revisions that no member has supplied, and what an operator can do.
    pub fn lost_history_problem(&self) -> Option<Problem> {
        let is_corrupt = |revision| {
            self.archive
                .quarantined()
                .iter()
                .any(|file| file.span.contains(revision))
        };
        let mut missing = self.fetch.missing_revisions().iter();
        let (revision, missing) = missing.rfind(|(revision, _)| is_corrupt(**revision))?;

        let silent: Vec<String> = missing
            .silent_members
            .iter()
            .map(ToString::to_string)
            .collect();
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
    pub fn corrupt_files(&self) -> Vec<(PathBuf, String)> {
        // Skip the oldest file during a compaction, which replaces it and makes it look corrupt
        // meanwhile.
        let is_compacting = matches!(self.pending, Some(PendingTask::Compact));
        self.archive
            .files()
            .iter()
            .skip(is_compacting.into())
            .chain(self.archive.quarantined())
            .filter_map(|file| file.known_corruption())
            .collect()
    }
}

impl Archive {
    /// Reads and checks all history files, and marks the corrupt ones.
    pub fn scrub(&self, disk: &impl Files, progress: &mut dyn ScrubProgress) {
        for file in self.files() {
            file.check_file_exists(disk);
            // Ignore the error: corruption marks the file, and other errors say nothing about it.
            let _ = verify_with_table(file);

            progress.add_files(1);
            if !progress.add_bytes(file.bytes) {
                return;
            }
        }
    }

    /// Reads and checks all history files in the directory of a stopped node. Returns the path and
    /// a description of each corrupt file.
    pub(crate) fn scrub_directory<F: Files>(
        disk: &F,
        dir: &Path,
        names: &[String],
    ) -> Vec<(PathBuf, String)> {
        let reader = disk.clone();
        let open: Arc<OpenFileFn> = Arc::new(move |path| Ok(Arc::new(reader.open_read(path)?)));

        let corruption = |name: &String| {
            let span = span_in_any_cluster(name)?;
            let path = dir.join(name);
            let read = disk.open_read(&path).and_then(|handle| {
                let blocks = BlockFile::new(path.clone(), name, handle.len()?, open.clone());
                let file = HistoryFile::new(span, blocks);
                match (verify_with_table(&file), file.known_corruption()) {
                    (Err(error), None) => Err(error),
                    (_, corruption) => Ok(corruption),
                }
            });
            read.unwrap_or_else(|error| {
                Some((path.clone(), format!("{}: {error}", path.display())))
            })
        };
        names.iter().filter_map(corruption).collect()
    }
}

fn verify_with_table(file: &HistoryFile) -> io::Result<()> {
    // Read the table again, because the cached copy would hide corruption on disk.
    file.read_table::<Table>()?;
    file.verify()
}

/// Parses the revisions from the name of a complete history file of any cluster, because a corrupt
/// log may not tell the cluster id.
fn span_in_any_cluster(name: &str) -> Option<RevisionSpan> {
    let (digits, _) = name.strip_prefix(FILE_NAME_PREFIX)?.split_once('-')?;
    let start = u32::from_str_radix(digits, 16).ok()?;
    let cluster = ClusterId((u128::from(start) << 96).to_be_bytes());
    file::parse_file_name(cluster, name)
}
