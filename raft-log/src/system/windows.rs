//! Windows. `unix.rs` says what each item is for.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::windows::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// `ERROR_CRC`, `ERROR_SECTOR_NOT_FOUND`, `ERROR_READ_FAULT`, `ERROR_DATA_CHECKSUM_ERROR` and
/// `ERROR_IO_DEVICE`.
pub(crate) const BAD_SECTOR: &[i32] = &[23, 27, 30, 323, 1117];

/// `ERROR_TOO_MANY_OPEN_FILES`.
pub(crate) const TOO_MANY_FILES: &[i32] = &[4];

/// The errors of a file system that cannot sync directories: `ERROR_INVALID_FUNCTION` and
/// `ERROR_NOT_SUPPORTED`.
const NO_DIRECTORY_SYNC: [i32; 2] = [1, 50];

/// Without this flag, only files can be opened.
const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;

/// A new file inherits the access rights of its directory.
pub(crate) fn private_file() -> OpenOptions {
    OpenOptions::new()
}

/// A new directory inherits the access rights of its parent.
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir(dir)
}

/// Only the root of a drive or of a share is recognized.
pub(crate) fn is_mount_point(dir: &Path, _parent: &Path) -> io::Result<bool> {
    Ok(std::path::absolute(dir)?.parent().is_none())
}

/// Windows syncs only what is open for writing.
pub(crate) fn open_dir(dir: &Path) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .custom_flags(FILE_FLAG_BACKUP_SEMANTICS)
        .open(dir)
}

/// Network shares may not support this. There, the server decides when names are durable.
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
