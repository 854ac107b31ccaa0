//! What an error of the operating system says about the disk.

use std::io::{self, ErrorKind};

use crate::system;

/// Whether the process has too many open files, or no memory. That says nothing about the disk.
pub fn lacks_resources(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    code.is_some_and(|code| system::NO_RESOURCES.contains(&code))
}

/// Whether an error means that the disk is full.
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}
