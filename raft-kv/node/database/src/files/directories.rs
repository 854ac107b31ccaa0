//! The database's subdirectories in the data directory, and the crash-safe replacement of its
//! files.
//!
//! | name | content |
//! | --- | --- |
//! | `database` | the files of the engine |
//! | `database.staged` | incomplete files that will replace the database; usually empty or absent |
//! | `database.complete` | durable and verified new files, while they replace the old ones |
//! | `database.trial` | a copy of an image, while the node tests that a backup would restore |
//!
//! The rename to `database.complete` is the commit point: a node that finds this directory at
//! startup finishes the replacement. So the engine never opens a mix of old and new files.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use raft_log::Files;

/// The name of an empty marker file that exists among the staged files while they are synced. If it
/// is found later, a sync may have failed, and the page cache may show data that the disk lacks.
pub(super) const SYNC_MARKER: &str = "raft-sync-in-progress";

/// The name of the subdirectory of the data directory that holds the storage engine's files.
pub const DATABASE_DIR: &str = "database";

/// The paths of the database's subdirectories, with the file system that they are on.
#[derive(Clone, Debug)]
pub(super) struct DatabaseDirs<F> {
    pub(super) files: F,
    pub(super) data_dir: PathBuf,
    pub(super) current: PathBuf,
    pub(super) staged: PathBuf,
    complete: PathBuf,
    pub(super) trial: PathBuf,
}

impl<F: Files> DatabaseDirs<F> {
    pub(super) fn new(files: F, data_dir: &Path) -> Self {
        Self {
            files,
            data_dir: data_dir.to_owned(),
            current: data_dir.join(DATABASE_DIR),
            staged: data_dir.join("database.staged"),
            complete: data_dir.join("database.complete"),
            trial: data_dir.join("database.trial"),
        }
    }

    /// Returns the sorted file names in a directory. A missing directory counts as empty.
    pub(super) fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        match self.files.list(dir) {
            Ok(mut names) => {
                names.sort_unstable();
                Ok(names)
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    pub(super) fn remove_files(&self, dir: &Path) -> io::Result<()> {
        let mut names = self.list(dir)?;
        // Remove the sync marker last, because it must outlast the files that it refers to.
        names.sort_by_key(|name| name == SYNC_MARKER);
        for name in names {
            self.files.remove(&dir.join(name))?;
        }
        Ok(())
    }

    /// Makes `staged` an empty directory.
    pub(super) fn clear_staged_dir(&self) -> io::Result<()> {
        self.files.create_dir(&self.staged)?;
        self.remove_files(&self.staged)
    }

    /// Commits the replacement of the database with the staged files. Their content must be
    /// durable, and the engine must have closed both databases.
    pub(super) fn commit_staged_files(&self) -> io::Result<()> {
        self.files.sync_dir(&self.staged)?;
        self.files.rename(&self.staged, &self.complete)
    }

    /// Finishes a committed replacement of the database. Returns whether there was one.
    pub(super) fn finish_replacement(&self) -> io::Result<bool> {
        if self.list(&self.complete)?.is_empty() {
            return Ok(false);
        }

        // The committing rename must be durable before the first old file is removed.
        self.files.sync_dir(&self.data_dir)?;
        self.files.create_dir(&self.current)?;
        self.remove_files(&self.current)?;
        self.files.sync_dir(&self.current)?;

        self.files.rename(&self.complete, &self.current)?;
        self.files.sync_dir(&self.data_dir)?;
        Ok(true)
    }
}
