//! The platform-specific file operations for Windows. `unix.rs` documents each item.

use std::fs::File;
use std::io;
use std::path::Path;

/// The error codes for exhausted resources: `ERROR_TOO_MANY_OPEN_FILES`, `ERROR_NOT_ENOUGH_MEMORY`,
/// `ERROR_OUTOFMEMORY` and `ERROR_NO_SYSTEM_RESOURCES`.
pub(crate) const RESOURCE_EXHAUSTION_CODES: &[i32] = &[4, 8, 14, 1450];

/// Does nothing: on Windows, the directory keeps the permissions that it has inherited.
pub(crate) fn make_private(_: &Path) {}

pub(crate) fn inode_of(file: &File) -> io::Result<(u64, u64)> {
    let found = winapi_util::file::information(file)?;
    Ok((found.volume_serial_number(), found.file_index()))
}

pub(crate) fn inode_at(path: &Path) -> io::Result<(u64, u64)> {
    inode_of(&File::open(path)?)
}

pub(crate) fn free_bytes(dir: &Path) -> Option<u64> {
    // For a missing directory, Windows would measure the drive in its path.
    fs4::available_space(dir).ok().filter(|_| dir.is_dir())
}

pub(crate) fn evict_page_cache(_: &Path) {}
