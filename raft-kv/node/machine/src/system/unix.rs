//! Access to backup files, pipes and devices on Linux, macOS and other Unix systems.

use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};

/// The name of an unnamed temporary file in error messages.
pub(crate) const TEMPORARY_FILE_LABEL: &str = "a temporary file in $TMPDIR";

/// Options that create a file which only its owner can read.
pub(crate) fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600);
    options
}

/// Creates an anonymous file in memory. Returns `None` on systems other than Linux.
pub(crate) fn memory_file() -> Option<File> {
    cfg_select! {
        target_os = "linux" => {
            use rustix::fs::{MemfdFlags, memfd_create};
            memfd_create("raft-backup", MemfdFlags::CLOEXEC).ok().map(File::from)
        }
        _ => None,
    }
}

pub(crate) fn read_exact_at(file: &File, buf: &mut [u8], offset: u64) -> io::Result<()> {
    file.read_exact_at(buf, offset)
}

/// Whether an open file is a regular one or a directory, unlike a pipe or a device.
pub(crate) fn is_on_disk(file: &File) -> io::Result<bool> {
    let kind = file.metadata()?.file_type();
    Ok(kind.is_file() || kind.is_dir())
}

pub(crate) fn is_pipe(metadata: &Metadata) -> bool {
    metadata.file_type().is_fifo()
}

/// Whether the file is a character device, such as `/dev/null` or a terminal.
pub(crate) fn is_char_device(metadata: &Metadata) -> bool {
    metadata.file_type().is_char_device()
}

pub(crate) fn stdin() -> io::Result<File> {
    io::stdin().as_fd().try_clone_to_owned().map(File::from)
}

pub(crate) fn stdout() -> io::Result<File> {
    io::stdout().as_fd().try_clone_to_owned().map(File::from)
}

/// Returns standard output if it refers to the file with this metadata.
pub(crate) fn stdout_if_same_file(metadata: &Metadata) -> Option<File> {
    let stdout = stdout().ok()?;
    let stdout_metadata = stdout.metadata().ok()?;
    ((stdout_metadata.dev(), stdout_metadata.ino()) == (metadata.dev(), metadata.ino()))
        .then_some(stdout)
}
