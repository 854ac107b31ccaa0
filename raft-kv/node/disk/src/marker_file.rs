//! Empty files in the data directory, for facts that a node must know at once after its start.

use std::io::{self, ErrorKind};
use std::path::Path;

use raft_log::{FileHandle, Files};

use crate::WatchedFiles;

/// Creates or removes such a file, durably.
pub fn write_marker(disk: &WatchedFiles, path: &Path, is_set: bool) -> io::Result<()> {
    if is_set {
        // Creating it again would remove it for a moment.
        let opened = disk.open(path).or_else(|_| disk.create(path));
        opened?.sync_all()?;
    } else if let Err(error) = disk.remove(path)
        && error.kind() != ErrorKind::NotFound
    {
        return Err(error);
    }

    // Only this makes the new file, or its removal, durable.
    path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir))
}
