//! Backup files: the whole state of a cluster, from which `raft-kv restore` creates a new one.
//!
//! A backup is a snapshot in a separate file (`raft-log/src/snapshot_format.rs`,
//! `raft-kv/store/src/snapshot_format.rs`). [`Client::backup`](crate::Client::backup) fetches its
//! bytes. The file gets its name only when it is durable and has been read back and verified.
//!
//! Each path may also be a pipe, or `-` for standard input or output.

mod input;
mod padding;
mod scratch;
mod state;
mod writer;

use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use raft_core::{ClusterId, LogId};
use raft_kv_store::large_value::ValueFile;
use raft_kv_store::wire::{self, DecodeError, SnapshotFile, SnapshotHead};
use raft_kv_store::{self as store, Settings, StateMachine, StoreSnapshotError, ValuesInFile};
use raft_log::{Files, SnapshotReadError, SnapshotReader};

use input::Input;
pub use padding::etcd_padding;
pub use state::{BackupState, EncodedState};
pub use writer::{BackupWriteError, BackupWriter, directory_of, is_stdout};

crate::debug_like_display!(BackupError, BackupWriteError);

/// The size of the buffer for reading.
const BUFFER_BYTES: usize = 256 << 10;
/// The memory for the large values of a backup. The others stay in its file.
const VALUE_MEMORY_BYTES: u64 = 64 << 20;

/// A verified backup: all checksums and the hash of the state are correct.
#[derive(Clone, Debug)]
pub struct Backup {
    /// The header, with the cluster and its membership.
    pub head: SnapshotHead,
    /// The identity of the file. Files with equal identities have equal content.
    pub file: SnapshotFile,
    /// The state.
    pub state: BackupState,
}

/// A summary of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The last applied entry.
    pub last: LogId,
    /// The revision of the store. None for another state machine.
    pub revision: Option<u64>,
    /// The revision of the backup that an incremental one builds on. None for a full backup.
    pub base_revision: Option<u64>,
    /// The number of keys. None for another state machine.
    pub keys: Option<u64>,
    /// The size of the file.
    pub bytes: u64,
    /// The CRC-32C of the whole file.
    pub checksum: u32,
    /// The hash of the state, which `raft-cli check` compares.
    pub state_hash: u64,
}

impl Backup {
    /// Reads and verifies a backup. The keys must fit into memory. Most large values stay in the
    /// file, which must not change while they are used.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn read(path: &Path) -> Result<Self, BackupError> {
        Self::read_after(None, path)
    }

    /// Reads a full backup and the incremental ones after it, the oldest first. Returns the last.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn read_chain(paths: &[PathBuf]) -> Result<Option<Self>, BackupError> {
        let next =
            |base: Option<Self>, path: &PathBuf| Self::read_after(base.as_ref(), path).map(Some);
        paths.iter().try_fold(None, next)
    }

    /// Like [`read`](Self::read), for a backup that may be incremental. The result has the whole
    /// state, and reads large values from the files of both.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn read_after(base: Option<&Self>, path: &Path) -> Result<Self, BackupError> {
        Self::decode(base, &Input::open(path)?)
    }

    fn decode(base: Option<&Self>, input: &Input<'_>) -> Result<Self, BackupError> {
        let path = input.path;
        let (head, file, mut reader, values) = open(input)?;
        let foreign = |detail| BackupError::Foreign {
            file: path.to_path_buf(),
            detail,
        };
        if head.snapshot.last != file.last {
            return Err(foreign("its header names another last entry"));
        }
        if wire::cluster_id(&head.initial_membership) != head.cluster {
            return Err(foreign("its first membership belongs to another cluster"));
        }
        let mut store = store::with_sessions(Settings::default());
        store.leave_values_in(values);
        if let Some(base) = base {
            // Items of another cluster may have the same ids, but other content.
            if base.head.cluster != head.cluster {
                return Err(BackupError::OtherCluster {
                    cluster: head.cluster,
                    base: base.head.cluster,
                });
            }
            if let BackupState::Store(base) = &base.state {
                store.supply_base(base);
            }
        }
        let state = match store.restore(file.last, &mut reader) {
            Ok(()) => Ok(BackupState::Store(store)),
            // It belongs to another program.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                // The first attempt has already read a part of it.
                BackupState::read_other(file.last, &mut open(input)?.2)
            }
            Err(error) => Err(error),
        };
        let state = state.map_err(|error| BackupError::of_state(path, error))?;
        Ok(Self { head, file, state })
    }

    /// Summarizes the backup.
    #[must_use]
    pub fn summary(&self) -> Summary {
        let store = match &self.state {
            BackupState::Store(store) => Some(store),
            BackupState::Other(_) => None,
        };
        Summary {
            cluster: self.head.cluster,
            last: self.file.last,
            revision: store.map(|store| store.revision()),
            base_revision: store.and_then(|store| store.base_revision()),
            keys: store.map(|store| store.key_count() as u64),
            bytes: self.file.bytes,
            checksum: self.file.checksum,
            state_hash: self.state.hash(),
        }
    }
}

/// Opens a backup and reads its header. The state follows.
fn open(
    input: &Input<'_>,
) -> Result<
    (
        SnapshotHead,
        SnapshotFile,
        impl io::Read + use<>,
        ValuesInFile,
    ),
    BackupError,
> {
    let path = input.path;
    let reader = input.reader()?;
    let id = reader.id();
    let file = SnapshotFile {
        last: LogId::new(id.index, id.term),
        bytes: id.bytes,
        checksum: id.checksum,
    };
    // One reader decodes the state, and the other fetches large values later.
    let (values, mut reader) = read_leaving_values(reader, input.reader()?, VALUE_MEMORY_BYTES);
    let (head, ids) =
        wire::read_head_and_ids(&mut reader).map_err(|error| BackupError::of_read(path, error))?;
    if ids.is_some() {
        return Err(BackupError::Foreign {
            file: path.to_path_buf(),
            detail: "it is a node's snapshot, whose keys are in other files; `raft-kv recover` creates a backup from the directory",
        });
    }
    Ok((head, file, reader, values))
}

/// Prepares to restore a store that leaves its large values in a snapshot file, except for this
/// size of them. Takes two new readers of that file.
#[doc(hidden)]
pub fn read_leaving_values<F: Files>(
    reader: SnapshotReader<F>,
    other: SnapshotReader<F>,
    memory_bytes: u64,
) -> (ValuesInFile, impl io::Read) {
    let reader = BufReader::with_capacity(BUFFER_BYTES, reader);
    ValuesInFile::new(Arc::new(Payload(other)), reader, memory_bytes)
}

struct Payload<F: Files>(SnapshotReader<F>);

impl<F: Files> ValueFile for Payload<F> {
    fn read_value(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        // The store checks the value by its hash.
        let value = self.0.read_payload_at(offset, length);
        value.map(Bytes::from).map_err(io::Error::other)
    }
}

/// Why a backup cannot be read.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The file does not exist.
    #[error("{}: there is no such file", file.display())]
    Missing {
        /// The file.
        file: PathBuf,
    },
    /// A pipe has ended without a byte, or the input is a terminal.
    #[error("{}: no backup has arrived; check the command before the pipe, and that docker or kubectl has -i and no -t. A pipe holds only one backup", file.display())]
    NoInput {
        /// The pipe.
        file: PathBuf,
    },
    /// The file is compressed, encrypted or an archive. It may contain a good backup.
    #[error("{}: it is {what}; get the backup out with `{command}`, and give it as a file, or as - through a pipe", file.display())]
    Wrapped {
        /// The file.
        file: PathBuf,
        /// Its format.
        what: &'static str,
        /// The command that writes its content to standard output.
        command: &'static str,
    },
    /// The file is damaged or incomplete, or not a backup.
    #[error("{}: damaged or not a backup: at byte {offset}: {what}; use another copy, unless this one is only encrypted or compressed", file.display())]
    Damaged {
        /// The file.
        file: PathBuf,
        /// The offset of the first part whose checksum is wrong.
        offset: u64,
        /// What is wrong.
        what: String,
    },
    /// All checksums are correct, but the content cannot belong to a backup.
    #[error("{}: not a backup of raft-kv: {detail}", file.display())]
    Foreign {
        /// The file.
        file: PathBuf,
        /// What is wrong.
        detail: &'static str,
    },
    /// All checksums are correct, but the header or the state cannot be decoded.
    #[error("{}: all checksums are correct, but {what}; it was written by another program or a faulty release", file.display())]
    Content {
        /// The file.
        file: PathBuf,
        /// What is wrong.
        what: String,
    },
    /// The backup is incremental, and its base is missing or is not the right one.
    #[error("{}: it is incremental, and has only the changes after revision {revision}; name each backup up to that revision with --base, the oldest first", file.display())]
    NeedsBase {
        /// The file.
        file: PathBuf,
        /// The revision of the base.
        revision: u64,
    },
    /// The base belongs to another cluster.
    #[error(
        "the backup belongs to cluster {cluster}, but its base to cluster {base}; a restored cluster needs a new full backup"
    )]
    OtherCluster {
        /// The cluster of the backup.
        cluster: ClusterId,
        /// The cluster of the base.
        base: ClusterId,
    },
    /// A newer release has created the file.
    #[error("{}: {what}; use the release that created it, or a newer one", file.display())]
    Newer {
        /// The file.
        file: PathBuf,
        /// What this release does not support.
        what: String,
    },
    /// The file cannot be read.
    #[error("{}: {what}", file.display())]
    Io {
        /// The file.
        file: PathBuf,
        /// The error of the operating system.
        what: String,
    },
}

impl BackupError {
    /// Whether the caller has named the wrong files, as opposed to damaged ones.
    #[must_use]
    pub fn is_misnamed(&self) -> bool {
        matches!(
            self,
            Self::Missing { .. }
                | Self::NoInput { .. }
                | Self::Wrapped { .. }
                | Self::NeedsBase { .. }
                | Self::OtherCluster { .. }
        )
    }

    pub(super) fn of_file(path: &Path, error: SnapshotReadError) -> Self {
        let file = path.to_path_buf();
        match error {
            SnapshotReadError::Missing { .. } => Self::Missing { file },
            SnapshotReadError::Corrupt { offset, what, .. } => Self::Damaged {
                file,
                offset,
                what: what.to_string(),
            },
            SnapshotReadError::UnknownVersion { found, known, .. } => Self::Newer {
                file,
                what: format!(
                    "it has snapshot format version {found}, but this release supports versions up to {known}"
                ),
            },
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

    /// Converts an error of reading the header: damage, or an error of the decoder.
    fn of_read(path: &Path, error: io::Error) -> Self {
        let file = path.to_path_buf();
        if error.kind() == io::ErrorKind::UnexpectedEof {
            let what = "it ends inside its header".into();
            return Self::Content { file, what };
        }
        let what = error.to_string();
        let is_content = error.kind() == io::ErrorKind::InvalidData;
        let Some(inner) = error.into_inner() else {
            return Self::Io { file, what };
        };
        // The reader of the file wraps its own errors in those of I/O.
        let inner = match inner.downcast::<SnapshotReadError>() {
            Ok(error) => return Self::of_file(path, *error),
            Err(inner) => inner,
        };
        match inner.downcast_ref::<DecodeError>() {
            Some(DecodeError::UnknownVersion { .. }) => Self::Newer { file, what },
            Some(_) => Self::Content { file, what },
            None if is_content => Self::Content { file, what },
            None => Self::Io { file, what },
        }
    }

    /// Converts an error of restoring the state.
    fn of_state(path: &Path, error: io::Error) -> Self {
        let file = path.to_path_buf();
        let error = match error.downcast::<StoreSnapshotError>() {
            Ok(error) => error,
            Err(error) => return Self::of_read(path, error),
        };
        match error {
            StoreSnapshotError::Io { source, .. } => Self::of_read(path, source),
            StoreSnapshotError::NeedsBase { revision } => Self::NeedsBase { file, revision },
            error @ (StoreSnapshotError::UnknownVersion { .. }
            | StoreSnapshotError::ClusterVersionTooNew { .. }) => Self::Newer {
                file,
                what: error.to_string(),
            },
            error => Self::Content {
                file,
                what: error.to_string(),
            },
        }
    }
}
