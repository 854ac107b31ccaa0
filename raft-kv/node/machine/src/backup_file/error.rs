//! The errors of reading and verifying a backup.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use raft_log::SnapshotReadError;
use raft_node_protocol::StateKind;
use raft_node_protocol::release::RELEASE;
use raft_node_protocol::wire::DecodeError;

use crate::wire::SnapshotFile;

/// Why a backup cannot be read.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The file does not exist.
    #[error("{}: there is no such file", file.display())]
    Missing {
        /// The path of the backup.
        file: PathBuf,
    },
    /// The input is an empty pipe or a terminal.
    #[error("{}: no backup has arrived; check the command before the pipe, and that docker or kubectl has -i and no -t. A pipe holds only one backup", file.display())]
    NoInput {
        /// The path of the pipe or the terminal.
        file: PathBuf,
    },
    /// The file is compressed, encrypted or an archive. It may contain a valid backup.
    #[error("{}: it is {what}; get the backup out with `{command}`, and give it as a file, or as - through a pipe", file.display())]
    Wrapped {
        /// The path of the backup.
        file: PathBuf,
        /// The format that was detected.
        what: &'static str,
        /// The shell command that writes the file's content to standard output.
        command: &'static str,
    },
    /// The file is corrupt, truncated, or not a backup.
    #[error("{}: corrupt or not a backup: at byte {offset}: {what}; use another copy, unless this one is only encrypted or compressed", file.display())]
    Corrupt {
        /// The path of the backup.
        file: PathBuf,
        /// The offset of the first part whose checksum is wrong.
        offset: u64,
        /// A description of the defect.
        what: String,
    },
    /// All checksums are correct, but the content cannot belong to a backup.
    #[error("{}: not a backup of raft-kv: {detail}", file.display())]
    Foreign {
        /// The path of the backup.
        file: PathBuf,
        /// A description of the defect.
        detail: &'static str,
    },
    /// The file is a snapshot from a data directory.
    #[error("{}: not a backup of raft-kv: it is a node's snapshot, whose keys are in other files", file.display())]
    NodeSnapshot {
        /// The path of the backup.
        file: PathBuf,
    },
    /// The file is a snapshot that etcd has written.
    #[error("{}: not a backup of raft-kv: it is a snapshot of etcd itself", file.display())]
    EtcdSnapshot {
        /// The path of the backup.
        file: PathBuf,
    },
    /// All checksums are correct, but the header or the state cannot be decoded.
    #[error("{}: all checksums are correct, but {what}; it was written by another program or a faulty release", file.display())]
    Content {
        /// The path of the backup.
        file: PathBuf,
        /// A description of the defect.
        what: String,
    },
    /// The backup has a kind of state that the reader does not support.
    #[error("{}: it contains {kind}; use the program that created it", file.display())]
    OtherKind {
        /// The path of the backup.
        file: PathBuf,
        /// The kind of state that the backup contains.
        kind: StateKind,
    },
    /// A newer release has created the file.
    #[error(transparent)]
    Newer(NewerBackup),
    /// The file cannot be read.
    #[error("{}: {what}", file.display())]
    Io {
        /// The path of the backup.
        file: PathBuf,
        /// The error of the operating system.
        what: String,
    },
}

/// A backup whose content only a newer release can read.
#[derive(Debug, thiserror::Error)]
#[error("{}: {what}, which release {RELEASE} cannot read; use the release that created it, or a newer one", file.display())]
#[non_exhaustive]
pub struct NewerBackup {
    /// The path of the backup.
    pub file: PathBuf,
    /// The format or the content that this release does not support.
    pub what: String,
    /// The identity of the file, whose checksums are all correct. None if even the checksums have a
    /// newer format, so that nothing could be verified.
    #[doc(hidden)]
    pub intact: Option<SnapshotFile>,
}

impl BackupError {
    /// Creates a [`Newer`](Self::Newer) error, for a file whose checksums are not verified yet.
    #[doc(hidden)]
    #[must_use]
    pub fn newer(path: &Path, what: String) -> Self {
        Self::Newer(NewerBackup {
            file: path.to_path_buf(),
            what,
            intact: None,
        })
    }

    /// Returns whether the caller passed the wrong input, as opposed to a corrupt backup.
    #[must_use]
    pub fn is_wrong_input(&self) -> bool {
        matches!(
            self,
            Self::Missing { .. } | Self::NoInput { .. } | Self::Wrapped { .. }
        )
    }

    pub(super) fn from_snapshot_error(path: &Path, error: SnapshotReadError) -> Self {
        let file = path.to_path_buf();
        match error {
            SnapshotReadError::Missing { .. } => Self::Missing { file },
            SnapshotReadError::Corrupt { offset, what, .. } => Self::Corrupt {
                file,
                offset,
                what: what.to_string(),
            },
            SnapshotReadError::UnknownVersion { found, .. } => {
                Self::newer(path, format!("it has snapshot format version {found}"))
            }
            SnapshotReadError::Io(failure) => Self::Io {
                file,
                what: failure.source.to_string(),
            },
            other => Self::Io {
                file,
                what: other.to_string(),
            },
        }
    }
}

/// Classifies an I/O error from reading a backup's content: corruption, a decoding error, a newer
/// format, or a failed read.
pub fn read_error(path: &Path, error: io::Error) -> BackupError {
    let file = path.to_path_buf();
    if error.kind() == io::ErrorKind::UnexpectedEof {
        let what = "it ends inside its header".into();
        return BackupError::Content { file, what };
    }

    let what = error.to_string();
    let is_content = error.kind() == io::ErrorKind::InvalidData;
    let Some(inner) = error.into_inner() else {
        return BackupError::Io { file, what };
    };

    // Unwrap a `SnapshotReadError`, which `SnapshotReader` passes inside an `io::Error`.
    let inner = match inner.downcast::<SnapshotReadError>() {
        Ok(error) => return BackupError::from_snapshot_error(path, *error),
        Err(inner) => inner,
    };
    match inner.downcast_ref::<DecodeError>() {
        Some(DecodeError::UnknownVersion {
            what,
            version,
            newest,
        }) if version > newest => {
            BackupError::newer(path, format!("the {what} has format version {version}"))
        }
        Some(DecodeError::NewerToolkit { version, .. }) => {
            BackupError::newer(path, format!("it has toolkit version {version}"))
        }
        Some(_) => BackupError::Content { file, what },
        None if is_content => BackupError::Content { file, what },
        None => BackupError::Io { file, what },
    }
}

impl fmt::Debug for BackupError {
    /// Prints the `Display` message, because a `main` that returns an error prints it with `Debug`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
