//! Finds the damaged history files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::ClusterId;
use raft_log::{FileHandle, Files};
use raft_node_disk::Progress;
use raft_node_protocol::{Problem, ProblemKind};

use super::file::{self, HistoryFile, PREFIX, Span, Table};
use super::{Archive, Keeper, Pending};
use crate::blocks::{BlockFile, Open};

impl Keeper {
    /// Says what an operator can do about changes of damaged files that no member has supplied.
    pub fn missing_changes(&self) -> Option<Problem> {
        let is_damaged = |revision| {
            self.archive
                .damaged()
                .iter()
                .any(|it| it.span.contains(revision))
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

    /// The path and the damage of each file that is known to be damaged.
    pub fn damaged_files(&self) -> Vec<(PathBuf, String)> {
        // A compaction replaces the oldest file, which looks damaged meanwhile.
        let is_compacting = matches!(self.pending, Some(Pending::Compact));
        let files = self.archive.files().iter().skip(is_compacting.into());
        let files = files.chain(self.archive.damaged());
        files.filter_map(|file| file.known_damage()).collect()
    }
}

impl Archive {
    /// Reads all files. Each then knows whether it is damaged.
    pub fn check_files(&self, disk: &impl Files, progress: &mut dyn Progress) {
        for file in self.files() {
            file.check_name(disk);
            // Other errors than damage say nothing about the file.
            let _ = read_all(file);

            progress.add_files(1);
            if !progress.add_bytes(file.bytes) {
                return;
            }
        }
    }

    /// Reads all history files in the directory of a stopped node. Returns the path and the damage
    /// of each damaged one.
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
    // The file keeps its table in memory, which would hide damage to it.
    file.read_table::<Table>()?;
    file.verify()
}

/// The revisions of a complete file. A damaged log may not tell the cluster, so the name has to.
fn span_in_any_cluster(name: &str) -> Option<Span> {
    let (digits, _) = name.strip_prefix(PREFIX)?.split_once('-')?;
    let start = u32::from_str_radix(digits, 16).ok()?;
    let cluster = ClusterId((u128::from(start) << 96).to_be_bytes());
    file::span_of(cluster, name)
}
