//! Errors of snapshots, one enum for each operation.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use thiserror::Error;

use super::SnapshotId;
use crate::error::Failure;
use crate::options::SNAPSHOT_METADATA_BYTES_MAX;

/// Why a snapshot was not written. Its file was removed. The log is not affected.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum SnapshotWriteError {
    /// No snapshot can have this index and term. Both begin at 1, and the index must be below 2⁶³ -
    /// 1, so that the log can continue after it.
    #[error(
        "no snapshot is possible for index {index} and term {term}: both begin at 1, and the index ends below 2^63 - 1"
    )]
    Invalid {
        /// The given index.
        index: u64,
        /// The given term.
        term: u64,
    },
    /// The metadata is larger than [`SNAPSHOT_METADATA_BYTES_MAX`].
    #[error(
        "the metadata of the snapshot has {bytes} bytes, but at most {SNAPSHOT_METADATA_BYTES_MAX} are allowed; write large data as payload"
    )]
    MetadataTooLarge {
        /// The size of the metadata, in bytes.
        bytes: usize,
    },
    /// No snapshot file can have this length. The announced id is corrupt.
    #[error("no snapshot file has {bytes} bytes; ask the sender for the snapshot's size again")]
    InvalidLength {
        /// The given length.
        bytes: u64,
    },
    /// There is no space. Free some space, and create the snapshot again.
    #[error("{}: no space for more than {written} bytes of the snapshot; they were removed: free some space, then try again",
            file.display())]
    Full {
        /// The temporary file.
        file: PathBuf,
        /// The number of bytes that were written.
        written: u64,
    },
    /// A file operation failed. The log stays usable, and a new snapshot may succeed.
    #[error("{0}; the unfinished snapshot was removed and the log is intact")]
    Failed(Arc<Failure>),
    /// The log has marked a newer snapshot, or another one for the same index.
    #[error(
        "the snapshot for index {index} comes too late: the log has already marked the {newest}; it is not needed"
    )]
    Superseded {
        /// The index of this snapshot.
        index: u64,
        /// The newest marked snapshot.
        newest: SnapshotId,
    },
    /// An earlier write failed. Nothing was written.
    #[error("an earlier write of this snapshot failed and its file was removed; create a new one")]
    Ended,
    /// The log is closed, so another log may be using the directory.
    #[error("the log in {} is closed; open the log again before taking a snapshot", dir.display())]
    Closed {
        /// The log's directory.
        dir: PathBuf,
    },
}

impl SnapshotWriteError {
    /// Converts an I/O error into `Full` or `Failed`. `written` is the number of bytes that were
    /// written before the error.
    pub(crate) fn new(
        operation: &'static str,
        file: &Path,
        written: u64,
        source: io::Error,
    ) -> Self {
        let failure = Failure::new(operation, file, source);
        if failure.is_full() {
            SnapshotWriteError::Full {
                file: failure.file,
                written,
            }
        } else {
            SnapshotWriteError::Failed(Arc::new(failure))
        }
    }
}

impl From<SnapshotWriteError> for io::Error {
    fn from(error: SnapshotWriteError) -> Self {
        let kind = match &error {
            SnapshotWriteError::Full { .. } => io::ErrorKind::StorageFull,
            SnapshotWriteError::Failed(failure) => failure.source.kind(),
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}

/// Why a snapshot could not be read.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SnapshotReadError {
    /// The file does not exist. A newer snapshot may have replaced it.
    #[error("{}: there is no such snapshot; the newest one marked in the log replaced it", file.display())]
    Missing {
        /// The missing file.
        file: PathBuf,
    },
    /// The file is corrupt. No corrupt byte was returned.
    #[error("{}: corrupt at byte {offset}: {what}; do not use this snapshot: fetch it from another node", file.display())]
    Corrupt {
        /// The path of the snapshot file.
        file: PathBuf,
        /// The offset of the corrupt part.
        offset: u64,
        /// The kind of corruption.
        what: SnapshotCorruption,
    },
    /// A newer version of this crate has written the file.
    #[error("{}: snapshot format version {found}, but this program supports versions up to {known}; use a newer version of this program", file.display())]
    UnknownVersion {
        /// The path of the snapshot file.
        file: PathBuf,
        /// The version of the file.
        found: u32,
        /// The newest version that this build supports.
        known: u32,
    },
    /// A file operation failed.
    #[error(transparent)]
    Io(#[from] Failure),
}

impl SnapshotReadError {
    pub(crate) fn corrupt(file: &Path, offset: u64, what: SnapshotCorruption) -> Self {
        SnapshotReadError::Corrupt {
            file: file.to_path_buf(),
            offset,
            what,
        }
    }
}

impl From<SnapshotReadError> for io::Error {
    fn from(error: SnapshotReadError) -> Self {
        let kind = match &error {
            SnapshotReadError::Missing { .. } => io::ErrorKind::NotFound,
            SnapshotReadError::Io(failure) => failure.source.kind(),
            SnapshotReadError::Corrupt { .. } => io::ErrorKind::InvalidData,
            SnapshotReadError::UnknownVersion { .. } => io::ErrorKind::Unsupported,
        };
        io::Error::new(kind, error)
    }
}

/// Why a snapshot could not be received. Its file was removed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SnapshotReceiveError {
    /// The received bytes are not the announced snapshot.
    #[error("the received file is not the announced snapshot and was removed: {0}")]
    Corrupt(SnapshotReadError),
    /// The file could not be written.
    #[error(transparent)]
    Write(#[from] SnapshotWriteError),
}

impl From<SnapshotReceiveError> for io::Error {
    fn from(error: SnapshotReceiveError) -> Self {
        match error {
            SnapshotReceiveError::Write(error) => error.into(),
            SnapshotReceiveError::Corrupt(_) => io::Error::new(io::ErrorKind::InvalidData, error),
        }
    }
}

/// The kind of corruption found in a snapshot file.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum SnapshotCorruption {
    /// The file has the wrong length.
    #[error("it has {found} bytes and should have {expected}")]
    Length {
        /// The correct length.
        expected: u64,
        /// The actual length.
        found: u64,
    },
    /// No snapshot can have this length.
    #[error("no snapshot has {found} bytes")]
    LengthImpossible {
        /// The actual length.
        found: u64,
    },
    /// The header is corrupt.
    #[error("the checksum of the header is wrong")]
    Header,
    /// The file is too short for the metadata that its header announces.
    #[error("it ends within its metadata")]
    MetadataCut,
    /// A block is corrupt, or does not continue the previous one.
    #[error("the checksum of a block is wrong, or the block belongs elsewhere")]
    Block,
    /// The footer is corrupt.
    #[error("the checksum of the footer is wrong")]
    Footer,
    /// The file is not the expected snapshot.
    #[error("it is not the {expected}")]
    Another {
        /// The expected snapshot.
        expected: SnapshotId,
    },
}
