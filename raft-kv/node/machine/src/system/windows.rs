//! Access to backup files and pipes on Windows. `unix.rs` documents each item.
//!
//! A path counts as a regular file here. Only `-` leads to a pipe.

use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::windows::io::AsHandle;

pub(crate) const TEMPORARY_FILE_LABEL: &str = "a temporary file in %TMP%";

/// Returns the default options, because a new file inherits the permissions of its directory.
pub(crate) fn private_file() -> OpenOptions {
    OpenOptions::new()
}

pub(crate) fn memory_file() -> Option<File> {
    None
}

pub(crate) fn read_exact_at(mut file: &File, buf: &mut [u8], offset: u64) -> io::Result<()> {
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(buf)
}

/// Whether an open file is on a disk. This asks for the handle's type, because the metadata reports
/// a pipe as a regular file.
pub(crate) fn is_on_disk(file: &File) -> io::Result<bool> {
    Ok(winapi_util::file::typ(file)?.is_disk())
}

pub(crate) fn is_pipe(_: &Metadata) -> bool {
    false
}

pub(crate) fn is_char_device(_: &Metadata) -> bool {
    false
}

pub(crate) fn stdin() -> io::Result<File> {
    io::stdin().as_handle().try_clone_to_owned().map(File::from)
}

pub(crate) fn stdout() -> io::Result<File> {
    io::stdout()
        .as_handle()
        .try_clone_to_owned()
        .map(File::from)
}

pub(crate) fn stdout_if_same_file(_: &Metadata) -> Option<File> {
    None
}
