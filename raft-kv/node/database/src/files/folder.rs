//! The directories of the database in the data directory.
//!
//! | name | content |
//! | --- | --- |
//! | `database` | the files of the engine |
//! | `database.staged` | other files for it that are not complete yet; empty or absent most of the time |
//! | `database.complete` | such files that are durable and verified, while they replace the old ones |
//! | `database.trial` | a copy of an image, while the node tries whether a backup would restore |
//!
//! The rename to `database.complete` decides: a start that finds this directory finishes the
//! replacement. So the engine never opens a mix of old and new files.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use raft_log::Files;

/// This empty file is among the staged ones while they are synced. If it is found later, a sync may
/// have failed, and the cache may show what the disk lacks.
pub(super) const SYNC_MARK: &str = "raft-sync-in-progress";

/// The name of the subdirectory of the data directory that holds the storage engine's files.
pub const DATABASE_DIR: &str = "database";

#[derive(Clone, Debug)]
pub(super) struct Folder<F> {
    pub(super) files: F,
    pub(super) data_dir: PathBuf,
    pub(super) current: PathBuf,
    pub(super) staged: PathBuf,
    complete: PathBuf,
    pub(super) trial: PathBuf,
}

impl<F: Files> Folder<F> {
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

    /// The names in a directory, sorted. It has none if it does not exist.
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
        // The mark must outlast the files that it is about.
        names.sort_by_key(|name| name == SYNC_MARK);
        for name in names {
            self.files.remove(&dir.join(name))?;
        }
        Ok(())
    }

    /// Makes `staged` an empty directory.
    pub(super) fn clear_staged(&self) -> io::Result<()> {
        self.files.create_dir(&self.staged)?;
        self.remove_files(&self.staged)
    }

    /// Decides that the staged files replace the database. Their content must be durable, and the
    /// engine must have closed both.
    pub(super) fn commit_staged(&self) -> io::Result<()> {
        self.files.sync_dir(&self.staged)?;
        self.files.rename(&self.staged, &self.complete)
    }

    /// Finishes a replacement that is decided. Returns whether there was one.
    pub(super) fn finish_replacement(&self) -> io::Result<bool> {
        if self.list(&self.complete)?.is_empty() {
            return Ok(false);
        }

        // The decision has to be durable before the first old file is gone.
        self.files.sync_dir(&self.data_dir)?;
        self.files.create_dir(&self.current)?;
        self.remove_files(&self.current)?;
        self.files.sync_dir(&self.current)?;

        self.files.rename(&self.complete, &self.current)?;
        self.files.sync_dir(&self.data_dir)?;
        Ok(true)
    }
}
