//! Distinguishes the deterministic errors of a statement from the local failures of a node.
//!
//! An error may become the output of a command only if all nodes get it. This module lists those
//! errors, and treats any other error as a failure of this node.

use std::io;

use raft_node::database::Fault;
use rusqlite::{ErrorCode, ffi};

use crate::Constraint;
use crate::command::Rejection;

/// The length limit for error messages. They quote SQL and values, which may be large.
const MESSAGE_CHARS_MAX: usize = 1000;

/// A local failure of SQLite or of the disk. Other nodes may not have it, so it never becomes the
/// output of a command.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Failure {
    pub(crate) fault: Fault,
    /// SQLite's extended error code, if SQLite has reported the failure.
    pub(crate) extended_code: Option<i32>,
    message: String,
}

/// The error of a statement or command: either a rejection on all nodes, or a failure of this node.
#[derive(Debug)]
pub(crate) enum ExecutionError {
    Rejected(Rejection),
    Failed(Failure),
}

impl Failure {
    pub(crate) fn new(fault: Fault, message: impl Into<String>) -> Self {
        Self {
            fault,
            extended_code: None,
            message: message.into(),
        }
    }

    /// Whether SQLite has reported corruption, which SQL can cause too.
    pub(crate) fn is_corruption(&self) -> bool {
        self.extended_code
            .is_some_and(|code| code & 0xff == ffi::SQLITE_CORRUPT)
    }
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Self {
        let extended = error.sqlite_extended_error_code();
        let fault = match error.sqlite_error_code() {
            Some(ErrorCode::DiskFull) => Fault::Full,
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => Fault::Corrupt,
            // Treat a failure to grow the WAL's shared-memory index as a full disk.
            _ if extended == Some(ffi::SQLITE_IOERR_SHMSIZE) => Fault::Full,
            _ => Fault::Other,
        };

        let message = match extended {
            Some(code) => format!("{error} (SQLite's error {code})"),
            None => error.to_string(),
        };
        Self {
            fault,
            extended_code: extended,
            message,
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::new(Fault::of_io(&error), error.to_string())
    }
}

impl ExecutionError {
    /// Classifies an error of the application's SQL as a rejection or as a failure of this node.
    pub(crate) fn from_user_sql(error: rusqlite::Error) -> Self {
        match as_rejection(&error) {
            Some(rejection) => Self::Rejected(rejection),
            None => Self::Failed(error.into()),
        }
    }

    /// Prefixes the message of a rejection, like [`Rejection::with_context`]. A failure is
    /// unchanged.
    pub(crate) fn with_context(self, context: &str) -> Self {
        match self {
            Self::Rejected(rejection) => Self::Rejected(rejection.with_context(context)),
            Self::Failed(_) => self,
        }
    }
}

/// Converts an error of our internal SQL, which is always a failure of this node.
impl From<rusqlite::Error> for ExecutionError {
    fn from(error: rusqlite::Error) -> Self {
        Self::Failed(error.into())
    }
}

impl From<Failure> for ExecutionError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl From<Rejection> for ExecutionError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

/// Converts an error to a rejection if it depends only on the statement and the database's content.
/// Returns `None` for a failure of this node.
pub(crate) fn as_rejection(error: &rusqlite::Error) -> Option<Rejection> {
    use rusqlite::Error;

    let reason = match error {
        Error::SqliteFailure(code, _) => {
            return rejection_from_sqlite_error(code, &error.to_string());
        }
        Error::SqlInputError { error, msg, .. } => return rejection_from_sqlite_error(error, msg),
        Error::Empty => "the SQL contains no statement".into(),
        Error::MultipleStatement => {
            "the SQL contains several statements; pass each by itself, or use `migrate`".into()
        }
        Error::InvalidParameterCount(given, needed) => {
            format!("the statement takes {needed} parameters, but has got {given}")
        }
        _ => return None,
    };
    Some(Rejection::Sql(reason))
}

fn rejection_from_sqlite_error(error: &ffi::Error, message: &str) -> Option<Rejection> {
    let message = truncate_message(message);
    let code = i32::from(error.extended_code);

    match code & 0xff {
        ffi::SQLITE_CONSTRAINT => Some(Rejection::Constraint(constraint_kind(code), message)),
        ffi::SQLITE_TOOBIG => Some(Rejection::Limit(message)),
        // The authorizer does not see `VACUUM`, but SQLite rejects it, because all SQL runs in a
        // transaction.
        ffi::SQLITE_ERROR if message.starts_with("cannot VACUUM") => Some(Rejection::NotAllowed(
            "VACUUM is not allowed; SQLite reuses free pages, and `export` saves a compact copy"
                .into(),
        )),
        ffi::SQLITE_ERROR | ffi::SQLITE_MISMATCH | ffi::SQLITE_RANGE => {
            Some(Rejection::Sql(message))
        }
        _ => None,
    }
}

fn constraint_kind(extended_code: i32) -> Constraint {
    match extended_code {
        ffi::SQLITE_CONSTRAINT_UNIQUE
        | ffi::SQLITE_CONSTRAINT_PRIMARYKEY
        | ffi::SQLITE_CONSTRAINT_ROWID => Constraint::Unique,
        ffi::SQLITE_CONSTRAINT_FOREIGNKEY => Constraint::ForeignKey,
        ffi::SQLITE_CONSTRAINT_NOTNULL => Constraint::NotNull,
        ffi::SQLITE_CONSTRAINT_CHECK => Constraint::Check,
        ffi::SQLITE_CONSTRAINT_TRIGGER => Constraint::Trigger,
        _ => Constraint::Other,
    }
}

pub(crate) fn truncate_message(text: &str) -> String {
    text.chars().take(MESSAGE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_sqlite_failures_are_never_command_outputs() {
        let cases = [
            (ffi::SQLITE_FULL, Fault::Full),
            (ffi::SQLITE_CORRUPT, Fault::Corrupt),
            (ffi::SQLITE_NOTADB, Fault::Corrupt),
            (ffi::SQLITE_IOERR_READ, Fault::Other),
            (ffi::SQLITE_IOERR_FSYNC, Fault::Other),
            (ffi::SQLITE_NOMEM, Fault::Other),
            (ffi::SQLITE_CANTOPEN, Fault::Other),
            (ffi::SQLITE_BUSY, Fault::Other),
            (ffi::SQLITE_READONLY, Fault::Other),
        ];

        for (code, fault) in cases {
            let error = rusqlite::Error::SqliteFailure(ffi::Error::new(code), None);
            let execution_error = ExecutionError::from_user_sql(error);
            assert!(
                matches!(
                    &execution_error,
                    ExecutionError::Failed(failure) if failure.fault == fault
                ),
                "{execution_error:?}"
            );
        }
    }
}
