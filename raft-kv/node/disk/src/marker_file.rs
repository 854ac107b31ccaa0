//! Marker files: empty files in the data directory that record facts which a node must know
//! immediately at startup.

use std::io::{self, ErrorKind};
use std::path::Path;

use raft_log::{FileHandle, Files};

use crate::WatchedFiles;

/// Durably creates a marker file if `is_set` is true, and otherwise removes it.
pub fn write_marker(disk: &WatchedFiles, path: &Path, is_set: bool) -> io::Result<()> {
    if is_set {
        // Open an existing marker, because creating it again would remove it for a moment.
        let opened = disk.open(path).or_else(|_| disk.create(path));
        opened?.sync_all()?;
    } else if let Err(error) = disk.remove(path)
        && error.kind() != ErrorKind::NotFound
    {
        return Err(error);
    }

    // Only a sync of the directory makes the new file, or its removal, durable.
    path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir))
}
