//! The file `halted`, which keeps a node from starting after a split brain.
//!
//! The cluster has gone on without this node's history. The directory may hold the only copy of
//! acknowledged writes, so the node must neither serve nor overwrite it. Only an operator removes
//! the file. Its name alone decides, and its content is the reason, as text for people.

use std::io;
use std::path::{Path, PathBuf};

use raft_log::{FileHandle, Files, OsFiles};
use tracing::warn;

use crate::DirectoryError;

/// The path of the file in a data directory. It may not exist.
pub fn path(dir: &Path) -> PathBuf {
    dir.join("halted")
}

/// Creates the file, durably.
pub fn write(dir: &Path, reason: &str) -> io::Result<()> {
    let file = OsFiles.create(&path(dir))?;
    // A full disk may still take an empty file.
    if let Err(error) = file.write_all_at(format!("{reason}\n").as_bytes(), 0) {
        warn!(%error, "cannot record why this node has halted");
    }

    file.sync_all()?;
    OsFiles.sync_dir(dir)
}

/// Refuses a directory that has the file.
pub(crate) fn check(dir: &Path) -> Result<(), DirectoryError> {
    if !path(dir).exists() {
        return Ok(());
    }

    let content = std::fs::read_to_string(path(dir)).unwrap_or_default();
    let reason = content.lines().next().unwrap_or("the reason is lost");
    Err(DirectoryError::Halted {
        dir: dir.to_path_buf(),
        reason: reason.to_owned(),
    })
}
