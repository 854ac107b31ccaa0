//! The errors of the log, with one enum for each operation. A message says what happened, where,
//! and what to do.

mod invalid_batch;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use thiserror::Error;

pub use invalid_batch::{InvalidBatch, Oversized};

use crate::options::OptionsError;
use crate::position::Position;
use crate::snapshot::{SnapshotCorruption, SnapshotReadError};
use crate::system;

/// Why a log could not be opened. Nothing was changed on the disk, unless it is [`OpenError::Io`].
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Another process, or another [`Log`](crate::Log) in this process, uses the directory.
    #[error("{} is in use by another process, perhaps on another machine, or by another log in this process; stop it and wait until it has ended, or choose another directory. Never delete its file `lock`",
            dir.display())]
    Locked {
        /// The directory that was to be opened.
        dir: PathBuf,
    },
    /// Acknowledged records are corrupt or missing. See [`Salvage`](crate::salvage::Salvage).
    #[error(
        "{}: {location}{at}: {what}; repair the log, and do not use an older copy, which \
         would lack acknowledged writes",
        file.display(),
        location = CorruptionLocation(what, *offset),
        at = FirstLostIndex(*index)
    )]
    Corrupt {
        /// The corrupt or missing file.
        file: PathBuf,
        /// The offset of the first corrupt byte. 0 if the corruption
        /// [affects the whole file](Corruption::affects_whole_file).
        offset: u64,
        /// The first index that is lost, if known.
        index: Option<u64>,
        /// The kind of corruption.
        what: Corruption,
    },
    /// The log in the directory has another identity.
    #[error("{} belongs to another log (its identity is {}, not {}); choose the right directory", dir.display(),
            DisplayIdentity(stored), DisplayIdentity(given))]
    ForeignIdentity {
        /// The directory that was to be opened.
        dir: PathBuf,
        /// The identity of the log.
        stored: Vec<u8>,
        /// The identity in the options.
        given: Vec<u8>,
    },
    /// Another version of this crate has written the file, in a format that this one cannot read.
    #[error("{}: format version {found}, but this program supports version {known}; use the version of the program that wrote it", file.display())]
    UnknownVersion {
        /// The path of the file.
        file: PathBuf,
        /// The version of the file.
        found: u32,
        /// The version that this build supports.
        known: u32,
    },
    /// The directory contains files, but no log.
    #[error("{} holds no log, but other files such as {found:?}; choose the directory of a log, or an empty one", dir.display())]
    NotALog {
        /// The directory that was to be opened.
        dir: PathBuf,
        /// One of the files.
        found: String,
    },
    /// An option is out of its range.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// A file operation failed.
    #[error(transparent)]
    Io(#[from] Failure),
}

impl OpenError {
    /// Returns the error message without the advice on corruption, for a caller that has its own.
    #[must_use]
    pub fn without_advice(&self) -> String {
        let OpenError::Corrupt {
            file,
            offset,
            index,
            what,
        } = self
        else {
            return self.to_string();
        };

        let location = CorruptionLocation(what, *offset);
        format!(
            "{}: {location}{}: {what}",
            file.display(),
            FirstLostIndex(*index)
        )
    }

    pub(crate) fn corrupt(file: &Path, offset: u64, index: Option<u64>, what: Corruption) -> Self {
        OpenError::Corrupt {
            file: file.to_path_buf(),
            offset,
            index,
            what,
        }
    }
}

impl From<SnapshotReadError> for OpenError {
    fn from(error: SnapshotReadError) -> Self {
        match error {
            // A missing snapshot is corruption here, because opening reads only the snapshot that
            // the log refers to.
            SnapshotReadError::Missing { file } => {
                OpenError::corrupt(&file, 0, None, Corruption::SnapshotMissing)
            }
            SnapshotReadError::Corrupt { file, offset, what } => {
                OpenError::corrupt(&file, offset, None, Corruption::Snapshot(what))
            }
            SnapshotReadError::UnknownVersion { file, found, known } => {
                OpenError::UnknownVersion { file, found, known }
            }
            SnapshotReadError::Io(failure) => OpenError::Io(failure),
        }
    }
}

/// The kind of corruption found in a log.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Corruption {
    /// There are segments or snapshots, but no superblock.
    #[error("there is no superblock, though there are segments or snapshots")]
    SuperblockMissing,
    /// Both copies of the superblock are corrupt.
    #[error("both copies of the superblock are corrupt")]
    SuperblockUnreadable,
    /// One copy of the superblock is corrupt. Only a scrub or an inspection reports this, because
    /// opening the log repairs it.
    #[error("one copy of the superblock is corrupt")]
    SuperblockCopy,
    /// The superblock is older than the segments: it was restored or replaced, or the disk did not
    /// write it.
    #[error("the superblock is older than the segments in the directory")]
    SuperblockOld,
    /// A segment in use is missing.
    #[error("the file is missing, but the superblock lists this segment as in use")]
    SegmentMissing,
    /// The header of a segment is corrupt.
    #[error("the checksum of the segment header is wrong")]
    SegmentHeader,
    /// The file is a segment of another log, or another segment of this one.
    #[error("the file belongs to another log, or to another position in this log")]
    SegmentForeign,
    /// A segment has another size than when it was created.
    #[error("the file has {found} bytes but was created with {expected}")]
    SegmentLength {
        /// The size in its header.
        expected: u64,
        /// The actual size.
        found: u64,
    },
    /// The checkpoint at the start of a segment is corrupt, or does not continue the previous
    /// segment.
    #[error("the segment's checkpoint is corrupt or does not continue the previous segment")]
    Checkpoint,
    /// A record that was durable is corrupt.
    #[error("the checksum of a record is wrong, although everything before {durable} was durable")]
    Record {
        /// Everything before this position was durable.
        durable: Position,
    },
    /// A record is valid, but cannot follow the records before it.
    #[error("a record is valid but cannot follow the records before it")]
    Order,
    /// Records are missing that were never compacted.
    #[error("entries {from} to {to} are missing")]
    EntriesMissing {
        /// The first missing index.
        from: u64,
        /// The last missing index.
        to: u64,
    },
    /// The newest marked snapshot is missing.
    #[error("the file is missing, but the log continues from this snapshot")]
    SnapshotMissing,
    /// The newest marked snapshot is corrupt.
    #[error("the snapshot that the log continues from is corrupt: {0}")]
    Snapshot(SnapshotCorruption),
    /// A snapshot file is valid, but is not the one that the log has marked for its index.
    #[error("this record marks another snapshot than the file in the directory")]
    SnapshotForeign,
    /// A [repair](crate::salvage::Salvage::repair) has started, and has to be repeated.
    #[error("a repair of this log did not finish")]
    RepairInterrupted,
    /// The end of the log is invalid, and no crash could have left the files like this.
    #[error("the last batch is invalid, and no incomplete write explains that")]
    LastBatch,
    /// A boot number, segment number or sequence number is 2⁶² or more. No fault of a disk explains
    /// that, and a repair may reject such a log too.
    #[error("a boot, segment or sequence number is 2^62 or more, which no log reaches")]
    Counter,
}

impl Corruption {
    /// Whether the corruption has no offset, because the file is missing, or is not the expected
    /// one.
    #[must_use]
    pub fn affects_whole_file(&self) -> bool {
        match self {
            Corruption::SuperblockMissing
            | Corruption::SuperblockUnreadable
            | Corruption::SuperblockCopy
            | Corruption::SuperblockOld
            | Corruption::SegmentMissing
            | Corruption::SegmentForeign
            | Corruption::EntriesMissing { .. }
            | Corruption::RepairInterrupted
            | Corruption::Counter
            | Corruption::SnapshotMissing => true,
            Corruption::SegmentHeader
            | Corruption::SegmentLength { .. }
            | Corruption::Checkpoint
            | Corruption::Record { .. }
            | Corruption::Order
            | Corruption::LastBatch
            | Corruption::SnapshotForeign
            | Corruption::Snapshot(_) => false,
        }
    }

    fn is_missing_file(&self) -> bool {
        matches!(
            self,
            Corruption::SuperblockMissing
                | Corruption::SegmentMissing
                | Corruption::SnapshotMissing
        )
    }
}

/// A failed file operation.
#[derive(Debug, Error)]
#[error("{}: cannot {operation}: {source}{}", file.display(), self.advice())]
pub struct Failure {
    /// The operation, as a verb phrase such as "sync the segment".
    pub operation: &'static str,
    /// The file or directory.
    pub file: PathBuf,
    /// The error of the operating system.
    pub r#source: io::Error,
    is_read: bool,
}

impl Failure {
    /// Creates the failure of an operation on a file. It never counts as a bad sector.
    #[must_use]
    pub fn new(operation: &'static str, file: &Path, source: io::Error) -> Self {
        Failure {
            operation,
            file: file.to_path_buf(),
            source,
            is_read: false,
        }
    }

    /// Creates the failure to read the content of a file, which may be a bad sector.
    pub(crate) fn from_read_error(operation: &'static str, file: &Path, source: io::Error) -> Self {
        Failure {
            is_read: true,
            ..Failure::new(operation, file, source)
        }
    }

    /// Copies this failure, with `source` as its error.
    pub(crate) fn with_source(&self, source: io::Error) -> Self {
        Failure {
            file: self.file.clone(),
            source,
            ..*self
        }
    }

    fn advice(&self) -> &'static str {
        match self.source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                "; free some space, then try again"
            }
            io::ErrorKind::PermissionDenied => {
                "; give this process permission, or choose another directory"
            }
            io::ErrorKind::ReadOnlyFilesystem => {
                "; this can follow a disk error, so look into the operating system's log"
            }
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => "; check the path",
            // This crate has created the error, and its message needs no advice.
            io::ErrorKind::Other => "",
            _ => "; check the disk: the operating system's log may have details",
        }
    }

    /// Whether a retry may succeed, and the failed attempt did no harm. True for a full disk, and
    /// if the process has too many open files.
    pub(crate) fn is_temporary(&self) -> bool {
        let code = self.source.raw_os_error();
        self.is_full() || code.is_some_and(|code| system::TOO_MANY_FILES_ERRORS.contains(&code))
    }

    /// Whether the failure leaves the content of the disk unknown.
    pub(crate) fn is_permanent(&self) -> bool {
        !self.is_temporary()
    }

    /// Makes the failure permanent. Use it for operations that even a full disk leaves half done.
    pub(crate) fn into_permanent(self) -> Failure {
        if self.is_permanent() {
            return self;
        }
        // Keep only the error's message, because its kind and its OS error number are what make it
        // count as temporary.
        Failure {
            source: io::Error::other(self.source.to_string()),
            ..self
        }
    }

    /// Whether there was no space on the disk.
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(
            self.source.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        )
    }

    /// Whether the disk could not read a part of the file. [`Salvage`](crate::salvage::Salvage)
    /// reads the rest. File systems with checksums, such as btrfs and ZFS, report all corruption in
    /// this way.
    #[must_use]
    pub fn is_bad_sector(&self) -> bool {
        self.is_read && is_bad_sector(&self.source)
    }
}

pub(crate) fn is_bad_sector(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    code.is_some_and(|code| system::BAD_SECTOR_ERRORS.contains(&code))
}

/// Why a batch was not written.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum WriteError {
    /// A file operation failed. It is unknown whether the batch is on the disk, and the log accepts
    /// no more writes.
    #[error("{0}; the log is closed permanently: restart the process to recover")]
    Failed(Arc<Failure>),
    /// An earlier operation failed. Nothing was written.
    #[error(
        "the log was closed permanently by an earlier failure: {0}; restart the process to recover"
    )]
    Poisoned(Arc<Failure>),
    /// There is no space for the next segment. Nothing was written. Free some space and try again.
    #[error("no space for the next log segment in {}, which needs {bytes} bytes; nothing was written: free some space, then try again", dir.display())]
    Full {
        /// The log's directory.
        dir: PathBuf,
        /// The size of the segment.
        bytes: u64,
    },
    /// The batch is not valid for this log. Nothing was written, and the log stays usable.
    #[error("the batch was refused and nothing was written: {0}")]
    Invalid(InvalidBatch),
}

impl From<InvalidBatch> for WriteError {
    fn from(error: InvalidBatch) -> Self {
        Self::Invalid(error)
    }
}

impl WriteError {
    /// Converts a write error that occurred while the log was being opened.
    pub(crate) fn into_open_error(self) -> OpenError {
        let failure = match self {
            WriteError::Failed(failure) | WriteError::Poisoned(failure) => {
                // The failure is shared, and an `io::Error` cannot be cloned.
                let source = io::Error::new(failure.source.kind(), failure.source.to_string());
                failure.with_source(source)
            }
            WriteError::Full { dir, .. } => Failure::new(
                "make the next segment ready",
                &dir,
                io::ErrorKind::StorageFull.into(),
            ),
            // Opening only writes a boot record and a snapshot mark that it has built itself.
            WriteError::Invalid(error) => unreachable!("opening built an invalid batch: {error}"),
        };
        OpenError::Io(failure)
    }
}

/// Why records could not be read.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The record was removed by a compaction. A snapshot covers it.
    #[error(
        "record {index} was removed by compaction; the log begins at {first}, use a snapshot for earlier records"
    )]
    Compacted {
        /// The requested index.
        index: u64,
        /// The first index in the log. If a later opening has compacted the log, its first index
        /// may be higher.
        first: u64,
    },
    /// The record does not exist: it was never written, is not durable yet, or was truncated.
    #[error(
        "record {index} is beyond the end of the log: the last durable record is {last}; read it after it is written"
    )]
    BeyondEnd {
        /// The requested index.
        index: u64,
        /// The last durable index.
        last: u64,
    },
    /// A durable record is corrupt.
    #[error("{}: record {index} is corrupt near byte {offset}; close the log, then repair it", file.display())]
    Corrupt {
        /// The file of the segment.
        file: PathBuf,
        /// The offset of the record in the file.
        offset: u64,
        /// The index of the record.
        index: u64,
    },
    /// A file operation failed.
    #[error(transparent)]
    Io(#[from] Failure),
}

/// Displays an identity as text if it is printable, otherwise as hex.
struct DisplayIdentity<'a>(&'a [u8]);

impl std::fmt::Display for DisplayIdentity<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.0.is_empty() {
            return f.write_str("empty");
        }

        if let Ok(text) = std::str::from_utf8(self.0)
            && !text.chars().any(char::is_control)
        {
            return write!(f, "{text:?}");
        }

        f.write_str("0x")?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Displays the kind and offset of corruption in a file, such as "corrupt at byte 96".
struct CorruptionLocation<'a>(&'a Corruption, u64);

impl std::fmt::Display for CorruptionLocation<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            CorruptionLocation(what, _) if what.is_missing_file() => f.write_str("missing"),
            CorruptionLocation(what, _) if what.affects_whole_file() => f.write_str("corrupt"),
            CorruptionLocation(_, offset) => write!(f, "corrupt at byte {offset}"),
        }
    }
}

/// Displays the first lost index, if it is known.
struct FirstLostIndex(Option<u64>);

impl std::fmt::Display for FirstLostIndex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Some(index) => write!(f, ", from index {index} on"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
