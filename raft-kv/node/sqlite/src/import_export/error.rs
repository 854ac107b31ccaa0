//! `FileError`: the errors of a restore or an export.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use raft_node::RestoreError;
use raft_node::database::Fault;

use crate::error_classification::Failure;

/// Why a restore or an export has failed. The source is unchanged.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum FileError {
    /// The database contains something that a cluster cannot replicate.
    #[error(
        "{} cannot be replicated; change the following in a copy of it, and restore that:{}",
        path.display(),
        bullet_list(objects)
    )]
    Rejected {
        /// The path of the source database.
        path: PathBuf,
        /// The objects to change. The rows are checked only once the schema has passed.
        objects: Vec<RejectedObject>,
    },
    /// The database is corrupt or incomplete.
    #[error("{} is not intact: {why}; use another copy. Or open a copy with sqlite3: `REINDEX` repairs an index, and `.recover` saves what is left of the tables", path.display())]
    Corrupt {
        /// The path of the source database.
        path: PathBuf,
        /// A description of the corruption.
        why: String,
    },
    /// SQLite has failed for another reason.
    #[error("cannot copy {}: {why}; that needs space for two copies, and the functions and collations of the schema in `Source::extensions`", path.display())]
    Sqlite {
        /// The path of the source database.
        path: PathBuf,
        /// SQLite's error message.
        why: String,
    },
    /// Another process or a running node uses the source, or writes to the same target.
    #[error("{} is in use; stop its program, and try again", .0.display())]
    InUse(PathBuf),
    /// The target file already exists, or a journal exists that SQLite would apply to it.
    #[error("{} already exists; choose another name, or move it away", .0.display())]
    Exists(PathBuf),
    /// A file cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// The path of the file that cannot be read or written.
        path: PathBuf,
        /// The error of the operating system.
        r#source: io::Error,
    },
    /// The source is neither an SQLite file nor a backup, or the data directory cannot be created.
    #[error(transparent)]
    Restore(Box<RestoreError>),
}

/// A table, index, view or trigger that a cluster cannot replicate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RejectedObject {
    /// The name of the table, index, view or trigger.
    pub name: String,
    /// Why a cluster cannot replicate the object.
    pub why: String,
}

fn bullet_list(objects: &[RejectedObject]) -> String {
    let line =
        |RejectedObject { name, why: reason }: &RejectedObject| format!("\n- {name}: {reason}");
    objects.iter().map(line).collect()
}

impl From<RestoreError> for FileError {
    fn from(error: RestoreError) -> Self {
        Self::Restore(Box::new(error))
    }
}

/// Prints the `Display` message, because `main` and `unwrap` show errors with `Debug`.
impl fmt::Debug for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Converts an error to a [`FileError`] that names the affected path.
pub(super) trait WithErrorPath<T> {
    fn with_error_path(self, path: &Path) -> Result<T, FileError>;
}

impl<T> WithErrorPath<T> for io::Result<T> {
    fn with_error_path(self, path: &Path) -> Result<T, FileError> {
        let path = path.to_owned();
        self.map_err(|source| FileError::Io { path, source })
    }
}

impl<T> WithErrorPath<T> for Result<T, Failure> {
    fn with_error_path(self, path: &Path) -> Result<T, FileError> {
        self.map_err(|failure| {
            let path = path.to_owned();
            let reason = failure.to_string();
            if failure.fault == Fault::Corrupt {
                FileError::Corrupt { path, why: reason }
            } else {
                FileError::Sqlite { path, why: reason }
            }
        })
    }
}

impl<T> WithErrorPath<T> for rusqlite::Result<T> {
    fn with_error_path(self, path: &Path) -> Result<T, FileError> {
        self.map_err(Failure::from).with_error_path(path)
    }
}
