//! What an error of the operating system says about the disk.

use std::io::{self, ErrorKind};

use rustix::io::Errno;

/// Whether the process has too many open files, or no memory. That says nothing about the disk.
pub fn lacks_resources(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
}

/// Whether an error means that the disk is full.
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}
