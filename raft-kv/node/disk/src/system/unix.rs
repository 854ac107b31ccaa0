//! The platform-specific file operations for Linux, macOS and other Unix systems.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::io::Errno;
use tracing::{info, warn};

/// The error codes of a process that has too many open files, or no memory.
pub(crate) const RESOURCE_EXHAUSTION_CODES: &[i32] = &[
    Errno::MFILE.raw_os_error(),
    Errno::NFILE.raw_os_error(),
    Errno::NOMEM.raw_os_error(),
];

/// Restricts a directory to its owner if all users have access to it, because it holds all data.
pub(crate) fn make_private(dir: &Path) {
    let mode = fs::metadata(dir).map_or(0, |metadata| metadata.permissions().mode());
    if mode & 0o007 == 0 {
        return;
    }

    match fs::set_permissions(dir, Permissions::from_mode(0o700)) {
        Ok(()) => {
            info!(dir = %dir.display(), "all users could open the data directory; now only its owner can");
        }
        // Changing the mode fails, for example, if another user owns the mounted disk.
        Err(error) => {
            warn!(dir = %dir.display(), %error, "all users can open the data directory; run `chmod 700` on it");
        }
    }
}

/// Returns the device and the inode number of an open file.
pub(crate) fn inode_of(file: &File) -> io::Result<(u64, u64)> {
    file.metadata()
        .map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Returns the device and the inode number of the file that is now at `path`.
pub(crate) fn inode_at(path: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()))
}

/// The free space in the file system of a directory, if it is known.
pub(crate) fn free_bytes(dir: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(dir).ok()?;
    // Some FUSE file systems report no size. `f_bavail` leaves out the blocks that only root may
    // use.
    (disk.f_blocks > 0).then(|| disk.f_bavail * disk.f_frsize)
}

/// Evicts the files of a directory from the page cache, which hides what the disk has lost. If the
/// eviction fails, a scrub only proves less.
#[cfg(target_os = "linux")]
pub(crate) fn evict_page_cache(dir: &Path) {
    let names = fs::read_dir(dir).into_iter().flatten().flatten();
    for file in names.filter_map(|name| File::open(name.path()).ok()) {
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn evict_page_cache(_: &Path) {}
