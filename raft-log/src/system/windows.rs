//! File operations and error codes for Windows.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::windows::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// The error codes for a sector that cannot be read: `ERROR_CRC`, `ERROR_SECTOR_NOT_FOUND`,
/// `ERROR_READ_FAULT`, `ERROR_DATA_CHECKSUM_ERROR` and `ERROR_IO_DEVICE`.
pub(crate) const BAD_SECTOR_ERRORS: &[i32] = &[23, 27, 30, 323, 1117];

/// The error code for a process that cannot open another file: `ERROR_TOO_MANY_OPEN_FILES`.
pub(crate) const TOO_MANY_FILES_ERRORS: &[i32] = &[4];

/// The error codes of a file system that cannot sync directories: `ERROR_INVALID_FUNCTION` and
/// `ERROR_NOT_SUPPORTED`.
const NO_DIRECTORY_SYNC: [i32; 2] = [1, 50];

/// The `CreateFile` flag that is needed to open a directory.
const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;

/// Options that create a file, which inherits the permissions of its directory.
pub(crate) fn private_file() -> OpenOptions {
    OpenOptions::new()
}

/// Creates a directory, which inherits the permissions of its parent.
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir(dir)
}

/// Whether a directory is a mount point. Only the root of a drive or of a share is recognized.
pub(crate) fn is_mount_point(dir: &Path, _parent: &Path) -> io::Result<bool> {
    Ok(std::path::absolute(dir)?.parent().is_none())
}

/// Opens a directory for [`sync_dir`], with write access, which Windows requires for a sync.
pub(crate) fn open_dir(dir: &Path) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .custom_flags(FILE_FLAG_BACKUP_SEMANTICS)
        .open(dir)
}

/// Makes the names in a directory durable. Network shares may not support this, and their server
/// then decides when names are durable.
pub(crate) fn sync_dir(dir: &File) -> io::Result<()> {
    dir.sync_all().or_else(|error| match error.raw_os_error() {
        Some(code) if NO_DIRECTORY_SYNC.contains(&code) => Ok(()),
        _ => Err(error),
    })
}

pub(crate) fn read_at(file: &File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    file.seek_read(buf, offset)
}

pub(crate) fn write_all_at(file: &File, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        let written = file.seek_write(bytes, offset)?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }

        bytes = bytes.get(written..).unwrap_or_default();
        offset += written as u64;
    }
    Ok(())
}
