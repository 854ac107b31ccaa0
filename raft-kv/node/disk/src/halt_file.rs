//! The file `halted`, which keeps a node from starting after a split brain.
//!
//! The cluster has continued without this node's history. The directory may hold the only copy of
//! acknowledged writes, so the node must neither serve nor overwrite it. Only an operator removes
//! the file. Its existence alone halts the node, and its content is the reason, in plain text.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use raft_log::{Failure, FileHandle, Files, OsFiles};
use tracing::warn;

use crate::DirectoryError;

/// Returns the path of the file `halted` in a data directory. The file may not exist.
pub fn path(dir: &Path) -> PathBuf {
    dir.join("halted")
}

/// Writes the file `halted` durably, with the reason as its content.
pub fn write(dir: &Path, reason: &str) -> io::Result<()> {
    let file = OsFiles.create(&path(dir))?;
    // Only warn if the reason cannot be written, as on a full disk: an empty file halts the node
    // too.
    if let Err(error) = file.write_all_at(format!("{reason}\n").as_bytes(), 0) {
        warn!(%error, "cannot record why this node has halted");
    }

    file.sync_all()?;
    OsFiles.sync_dir(dir)
}

/// Fails if the directory has the file `halted`, or if its absence cannot be confirmed.
pub(crate) fn fail_if_halted(dir: &Path) -> Result<(), DirectoryError> {
    match path(dir).try_exists() {
        Ok(true) => {}
        Ok(false) => return Ok(()),
        // Opening the log gives a better error for a path that is not a directory.
        Err(error) if error.kind() == ErrorKind::NotADirectory => return Ok(()),
        Err(error) => {
            return Err(DirectoryError::Open {
                dir: dir.to_path_buf(),
                source: Failure::new("look for the file", &path(dir), error).into(),
            });
        }
    }

    let content = std::fs::read_to_string(path(dir)).unwrap_or_default();
    let reason = content.lines().next().unwrap_or("the reason is lost");
    Err(DirectoryError::Halted {
        dir: dir.to_path_buf(),
        reason: reason.to_owned(),
    })
}
