//! The scratch directory for the temporary copies of one restore or export.
//!
//! Its name is fixed, so that the next attempt removes what a killed attempt has left. A lock
//! distinguishes an abandoned directory from one that is still in use.

use std::fs::{self, File};
use std::path::{self, Path, PathBuf};

use raft_log::{Files, OsFiles};

use super::error::{FileError, WithErrorPath};

type Lock = <OsFiles as Files>::Lock;

/// A locked scratch directory, which is removed when this value is dropped.
pub(super) struct ScratchDir {
    dir: PathBuf,
    /// The parent directory, if it was created only for the scratch directory.
    created_parent: Option<PathBuf>,
    lock: Option<Lock>,
}

impl ScratchDir {
    pub(super) fn remove_abandoned(dir: &Path) -> Result<(), FileError> {
        if !dir.exists() {
            return Ok(());
        }
        let _lock = lock(dir)?;
        fs::remove_dir_all(dir).with_error_path(dir)
    }

    pub(super) fn create(dir: &Path) -> Result<Self, FileError> {
        // Make the path absolute, because SQLite would take a relative path that starts with
        // `file:` for a URI.
        let dir = path::absolute(dir).with_error_path(dir)?;
        fs::create_dir(&dir).with_error_path(&dir)?;
        Ok(Self {
            lock: Some(lock(&dir)?),
            created_parent: None,
            dir,
        })
    }

    /// Creates the scratch directory `name` in `parent`. If `parent` is missing, it is created too,
    /// and is removed with the scratch directory.
    pub(super) fn create_in(parent: &Path, name: &str) -> Result<Self, FileError> {
        let is_new = !parent.exists();
        OsFiles.create_dir(parent).with_error_path(parent)?;

        let mut scratch = Self::create(&parent.join(name))?;
        if is_new {
            scratch.created_parent = Some(parent.to_owned());
        }
        Ok(scratch)
    }

    pub(super) fn path(&self) -> &Path {
        &self.dir
    }

    pub(super) fn join(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Creates an empty file that only its owner can read. SQLite would let all users read it.
    pub(super) fn create_file(&self, name: &str) -> Result<(PathBuf, File), FileError> {
        let path = self.join(name);
        let file = OsFiles.create(&path).with_error_path(&path)?;
        Ok((path, file))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // Release the lock first, because some file systems cannot remove a directory with an open
        // file.
        drop(self.lock.take());

        // If the removal fails, the next restore or export reports the error.
        let _ = fs::remove_dir_all(&self.dir);
        if let Some(parent) = &self.created_parent {
            let _ = fs::remove_dir(parent);
        }
    }
}

fn lock(dir: &Path) -> Result<Lock, FileError> {
    let lock = OsFiles.lock(dir).with_error_path(dir)?;
    lock.ok_or_else(|| FileError::InUse(dir.to_owned()))
}
