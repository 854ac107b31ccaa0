//! The output file of an export. It gets its final name only when it is complete and durable.

use std::fs;
use std::path::{self, Path, PathBuf};

use raft_log::{Files, OsFiles};

use super::error::{FileError, WithErrorPath};
use super::scratch_dir::ScratchDir;
use super::source_files::{DATABASE_FILE_SUFFIXES, with_suffix};

pub(super) struct ExportTarget {
    path: PathBuf,
    /// The scratch directory. It is beside the target, so that a rename stays within one file
    /// system.
    pub(super) scratch: ScratchDir,
}

impl ExportTarget {
    pub(super) fn create(path: &Path) -> Result<Self, FileError> {
        let path = path::absolute(path).with_error_path(path)?;
        check_path_unused(&path)?;

        let dir = with_suffix(&path, ".unfinished-export");
        ScratchDir::remove_abandoned(&dir)?;
        let scratch = ScratchDir::create(&dir)?;
        Ok(Self { path, scratch })
    }

    /// Syncs a file of the scratch directory, and renames it to the target. Returns its size.
    pub(super) fn finish(&self, finished_file: &Path) -> Result<u64, FileError> {
        let path = &self.path;
        let file = OsFiles.open(finished_file).with_error_path(path)?;
        file.sync_all().with_error_path(path)?;
        let bytes = file.metadata().with_error_path(path)?.len();

        // Check again that the target does not exist, because another process may have created it
        // meanwhile.
        check_path_unused(path)?;
        fs::rename(finished_file, path).with_error_path(path)?;
        let dir = path.parent().expect("a file is in a directory");
        OsFiles.sync_dir(dir).with_error_path(dir)?;
        Ok(bytes)
    }
}

/// Fails if the target or one of its journal files exists. SQLite would apply the journal of an
/// earlier file to the new one, and so corrupt it.
fn check_path_unused(path: &Path) -> Result<(), FileError> {
    for suffix in DATABASE_FILE_SUFFIXES {
        let file = with_suffix(path, suffix);
        if file.symlink_metadata().is_ok() {
            return Err(FileError::Exists(file));
        }
    }
    Ok(())
}
