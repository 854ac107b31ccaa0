//! Holds a backup that comes from a pipe or goes to one, because it is read more than once.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;

/// What errors call the file.
pub(super) const NAME: &str = "a temporary file in $TMPDIR";

/// Creates a file without a name, so that no data stays when the process is killed. It is in the
/// directory for temporary files. Containers often have none, and then it is in memory.
pub(super) fn create() -> io::Result<File> {
    let name = format!("raft-backup.{:016x}", fastrand::u64(..));
    let path = std::env::temp_dir().join(name);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true).mode(0o600);

    match options.open(&path) {
        Ok(file) => fs::remove_file(path).map(|()| file),
        Err(error) => in_memory().ok_or(error),
    }
}

#[cfg(target_os = "linux")]
fn in_memory() -> Option<File> {
    let file = rustix::fs::memfd_create("raft-backup", rustix::fs::MemfdFlags::CLOEXEC);
    file.ok().map(File::from)
}

#[cfg(not(target_os = "linux"))]
fn in_memory() -> Option<File> {
    None
}
