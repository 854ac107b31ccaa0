//! The backup file that a recovery writes.

use std::path::{Path, PathBuf};

use raft_node_machine::StateSnapshot;
use raft_node_machine::backup_file::{BackupContent, BackupWriteError, BackupWriter, directory_of};
use raft_node_machine::wire::SnapshotHead;

use super::RecoverError;

/// The backup file of a recovery, before its content is written. Create it first, so that a wrong
/// path fails before the slow steps.
#[derive(Debug)]
pub struct BackupOutput {
    writer: BackupWriter,
    path: PathBuf,
}

impl BackupOutput {
    /// Prepares the backup file `out` for a recovery from `dirs`. With `force`, the backup replaces
    /// an existing file.
    ///
    /// # Errors
    /// If a directory is given twice, if `out` is inside a directory, or if the file cannot be
    /// created.
    pub fn create(dirs: &[PathBuf], out: &Path, force: bool) -> Result<Self, RecoverError> {
        check_paths(dirs, out)?;
        Ok(Self {
            writer: BackupWriter::create(out, force)?,
            path: out.to_path_buf(),
        })
    }

    /// Writes the backup, and verifies that it can be read as the content type `C`.
    ///
    /// # Errors
    /// [`RecoverError::Writer`]. No file is left.
    pub fn write<C: BackupContent>(
        self,
        head: &SnapshotHead,
        state: StateSnapshot,
    ) -> Result<C::Summary, RecoverError> {
        let written =
            self.writer
                .write_state(head, state)
                .map_err(|source| BackupWriteError::Io {
                    file: self.path,
                    what: "write the backup",
                    source,
                })?;
        Ok(written.finish::<C>()?.summary())
    }
}

/// Checks that no directory is given twice, also by different paths, and that the backup is outside
/// of all of them.
fn check_paths(dirs: &[PathBuf], out: &Path) -> Result<(), RecoverError> {
    // Skip paths that do not exist. They cause an error later, when they are opened.
    let canonical = |path: &Path| path.canonicalize().ok();
    // If `out` is a link, the backup is written to its target.
    let out_location = canonical(out).or_else(|| canonical(directory_of(out)));
    // The path `-` means standard output, not a file in the current directory.
    let out_location = out_location.filter(|_| out != Path::new("-"));

    let mut seen = Vec::new();
    for dir in dirs {
        let Some(canonical_dir) = canonical(dir) else {
            continue;
        };
        if seen.contains(&canonical_dir) {
            return Err(RecoverError::Twice(dir.clone()));
        }
        if out_location
            .as_ref()
            .is_some_and(|out_location| out_location.starts_with(&canonical_dir))
        {
            return Err(RecoverError::Within {
                out: out.to_path_buf(),
                dir: dir.clone(),
            });
        }
        seen.push(canonical_dir);
    }
    Ok(())
}
