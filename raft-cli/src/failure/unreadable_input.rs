//! The failure for a file or a pipe that cannot be read.

use std::io::{self, ErrorKind};

use super::{Exit, Failure};

/// Creates the failure for an error in reading, decoding or limiting the input called `name`.
pub(crate) fn read_failure(name: &str, error: &io::Error) -> Failure {
    let exit = match error.kind() {
        ErrorKind::FileTooLarge => Exit::Rejected,
        ErrorKind::InvalidData => Exit::Usage,
        _ => Exit::Other,
    };
    Failure::new(exit, format!("cannot read {name}: {error}"))
}
