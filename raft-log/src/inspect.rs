//! Verifies and reads a log that is not open, without changing it.
//!
//! [`Inspection::verify`] returns the same result as opening the log, and a reader for its records.
//!
//! An inspection needs no write permission. But it locks the directory, so a log cannot be open and
//! inspected at the same time.

mod corrupt_files;
mod read_only;
mod verify;

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

pub use read_only::{ReadOnly, ReadOnlyFile};
pub use verify::Verified;

use crate::error::OpenError;
use crate::files::{Files, OsFiles};
use crate::open::{DirectoryContent, absolute_path, classify_directory, lock_log_dir};

/// Why there is nothing to inspect.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum InspectError {
    /// The directory does not exist.
    #[error("there is no directory {}; choose the directory of a log", dir.display())]
    Missing {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory is empty.
    #[error("{} holds no log: there is nothing in it; choose the directory of a log", dir.display())]
    Empty {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory contains no log, is in use, or cannot be read.
    #[error(transparent)]
    Open(#[from] OpenError),
}

/// A locked log that can only be read.
#[must_use = "the directory is unlocked as soon as this is dropped"]
pub struct Inspection<F: Files = OsFiles> {
    files: ReadOnly<F>,
    dir: PathBuf,
    _lock: F::Lock,
}

impl<F: Files> std::fmt::Debug for Inspection<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inspection")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

impl Inspection<OsFiles> {
    /// Locks the log in a directory.
    ///
    /// # Errors
    /// [`InspectError::Missing`], [`InspectError::Empty`], [`OpenError::NotALog`],
    /// [`OpenError::Locked`] or [`OpenError::Io`].
    pub fn open(dir: impl AsRef<Path>) -> Result<Self, InspectError> {
        Inspection::open_with(OsFiles, &absolute_path(dir.as_ref())?)
    }
}

impl<F: Files> Inspection<F> {
    /// Like [`Inspection::open`], but on the file system `files`.
    ///
    /// # Errors
    /// See [`Inspection::open`].
    pub fn open_with(files: F, dir: &Path) -> Result<Self, InspectError> {
        let files = ReadOnly::new(files);
        match classify_directory(&files, dir) {
            Ok(DirectoryContent::Empty) => {
                // `Log::open` treats a missing and an empty directory alike. For an inspection, a
                // missing directory is probably a typing error.
                let listed = files.list(dir);
                let dir = dir.to_path_buf();
                if listed.is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
                    return Err(InspectError::Missing { dir });
                }
                return Err(InspectError::Empty { dir });
            }
            // A corrupt log can be inspected.
            Ok(DirectoryContent::Log(_)) | Err(OpenError::Corrupt { .. }) => {}
            Err(error) => return Err(error.into()),
        }

        Ok(Inspection {
            _lock: lock_log_dir(&files, dir)?,
            files,
            dir: dir.to_path_buf(),
        })
    }
}
