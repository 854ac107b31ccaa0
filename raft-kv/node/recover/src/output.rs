//! The backup file that a recovery writes.

use std::path::{Path, PathBuf};

use raft_node_machine::StateSnapshot;
use raft_node_machine::backup_file::{BackupContent, BackupWriteError, BackupWriter, directory_of};
use raft_node_machine::wire::SnapshotHead;

use crate::RecoverError;

/// The backup file of a recovery, before its content is written. Create it first, so that a wrong
/// path fails before the slow steps.
#[derive(Debug)]
pub struct Output {
    draft: BackupWriter,
    path: PathBuf,
}

impl Output {
    /// Prepares the backup file `out` for a recovery from `dirs`. With `force`, the backup replaces
    /// an existing file.
    ///
    /// # Errors
    /// If a directory is given twice, if `out` is inside a directory, or if the file cannot be
    /// created.
    pub fn create(dirs: &[PathBuf], out: &Path, force: bool) -> Result<Self, RecoverError> {
        check_places(dirs, out)?;
        Ok(Self {
            draft: BackupWriter::create(out, force)?,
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
            self.draft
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
fn check_places(dirs: &[PathBuf], out: &Path) -> Result<(), RecoverError> {
    // A path that does not exist causes an error when it is opened.
    let place = |path: &Path| path.canonicalize().ok();
    // If `out` is a link, the backup is written to its target.
    let into = place(out).or_else(|| place(directory_of(out)));
    // The path `-` means standard output, not a file in the current directory.
    let into = into.filter(|_| out != Path::new("-"));

    let mut seen = Vec::new();
    for dir in dirs {
        let Some(here) = place(dir) else { continue };
        if seen.contains(&here) {
            return Err(RecoverError::Twice(dir.clone()));
        }
        if into.as_ref().is_some_and(|into| into.starts_with(&here)) {
            return Err(RecoverError::Within {
                out: out.to_path_buf(),
                dir: dir.clone(),
            });
        }
        seen.push(here);
    }
    Ok(())
}
