//! Classifies I/O errors: a full disk, or a process that lacks file descriptors or memory.

use std::io::{self, ErrorKind};

use crate::system;

/// Whether an error means that the process has too many open files, or no memory. Such an error
/// says nothing about the disk.
pub fn is_resource_exhaustion(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    code.is_some_and(|code| system::RESOURCE_EXHAUSTION_CODES.contains(&code))
}

/// Whether an error means that the disk is full.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}
