//! File operations and error codes for Linux, macOS and other Unix systems.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

/// The error codes for a sector that cannot be read: `EIO`.
pub(crate) const BAD_SECTOR_ERRORS: &[i32] = &[5];

/// The error codes for a process that cannot open another file: `ENFILE` and `EMFILE`.
pub(crate) const TOO_MANY_FILES_ERRORS: &[i32] = &[23, 24];

/// Options that create a file which only its owner can read.
pub(crate) fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600);
    options
}

/// Creates a directory that only its owner can open.
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(dir)
}

/// Whether a directory is on another file system than its parent.
pub(crate) fn is_mount_point(dir: &Path, parent: &Path) -> io::Result<bool> {
    Ok(fs::symlink_metadata(dir)?.dev() != fs::metadata(parent)?.dev())
}

/// Opens a directory for [`sync_dir`].
pub(crate) fn open_dir(dir: &Path) -> io::Result<File> {
    File::open(dir)
}

/// Makes the names in a directory durable.
pub(crate) fn sync_dir(dir: &File) -> io::Result<()> {
    dir.sync_all()
}

pub(crate) fn read_at(file: &File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    file.read_at(buf, offset)
}

pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset)
}
