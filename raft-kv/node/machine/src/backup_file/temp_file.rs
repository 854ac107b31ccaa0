//! The temporary file for a backup that comes from a pipe or goes to one. A backup is read more
//! than once, which a pipe does not allow.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use crate::system;

/// The name of the temporary file in error messages.
pub(super) const NAME_IN_ERRORS: &str = system::TEMPORARY_FILE_LABEL;

/// Creates a file without a name, so that no data stays when the process is killed. It is in the
/// directory for temporary files. Containers often have none, and then it is in memory.
pub(super) fn create() -> io::Result<File> {
    create_in(&std::env::temp_dir()).or_else(|error| system::memory_file().ok_or(error))
}

/// Creates a file without a name in `dir`.
pub(super) fn create_in(dir: &Path) -> io::Result<File> {
    let name = format!("raft-backup.{:016x}", fastrand::u64(..));
    let path = dir.join(name);
    let mut options = system::private_file();
    options.read(true).write(true).create_new(true);

    let file = options.open(&path)?;
    fs::remove_file(path)?;
    Ok(file)
}
