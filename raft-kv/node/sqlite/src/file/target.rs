//! The output file of an export. It gets its final name only when it is complete and durable.

use std::fs;
use std::path::{self, Path, PathBuf};

use raft_log::{Files, OsFiles};

use super::error::{At, FileError};
use super::original::{SUFFIXES, with_suffix};
use super::scratch::Scratch;

pub(super) struct Target {
    path: PathBuf,
    /// The scratch directory. It is beside the target, so that a rename stays within one file
    /// system.
    pub(super) scratch: Scratch,
}

impl Target {
    pub(super) fn create(path: &Path) -> Result<Self, FileError> {
        let path = path::absolute(path).at(path)?;
        check_unused(&path)?;

        let dir = with_suffix(&path, ".unfinished-export");
        Scratch::remove_abandoned(&dir)?;
        let scratch = Scratch::create(&dir)?;
        Ok(Self { path, scratch })
    }

    /// Syncs a file of the scratch directory, and renames it to the target. Returns its size.
    pub(super) fn finish(&self, complete: &Path) -> Result<u64, FileError> {
        let path = &self.path;
        let file = OsFiles.open(complete).at(path)?;
        file.sync_all().at(path)?;
        let bytes = file.metadata().at(path)?.len();

        // Another process may have taken the name meanwhile.
        check_unused(path)?;
        fs::rename(complete, path).at(path)?;
        let dir = path.parent().expect("a file is in a directory");
        OsFiles.sync_dir(dir).at(dir)?;
        Ok(bytes)
    }
}

/// Fails if the target or one of its journal files exists. SQLite would apply the journal of an
/// earlier file to the new one, and so corrupt it.
fn check_unused(path: &Path) -> Result<(), FileError> {
    for suffix in SUFFIXES {
        let file = with_suffix(path, suffix);
        if file.symlink_metadata().is_ok() {
            return Err(FileError::Exists(file));
        }
    }
    Ok(())
}
