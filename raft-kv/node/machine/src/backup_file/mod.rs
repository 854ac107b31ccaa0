//! Backup files: the whole state of a cluster, from which `raft-kv restore` creates a new one.
//!
//! A backup is a snapshot in a separate file (`raft-log/src/snapshot_format.rs`). A client fetches
//! its bytes. The file gets its name only when it is durable and has been read back and verified.
//!
//! Each path may also be a pipe, or `-` for standard input or output.

mod encoded_state;
mod error;
mod etcdctl_padding;
mod input;
mod pipe;
mod temp_file;
mod writer;

use std::io::BufReader;
use std::path::Path;

use raft_core::{ClusterId, Index, LogId};
use raft_log::SnapshotReader;
use raft_node_protocol::StateKind;

use crate::StateSnapshot;
use crate::wire::{self, SnapshotFile, SnapshotHead};

pub use encoded_state::{EncodedState, JumpTooFar, RESTORED_INDEX_AND_REVISION_END};
pub use error::{BackupError, NewerBackup, read_error};
pub use input::BackupInput;
pub use writer::{BackupWriteError, BackupWriter, directory_of, is_stdout};

/// The size of the buffers for reading and writing.
pub const BUFFER_BYTES: usize = 256 << 10;

/// The state in a backup, decoded as far as the reader understands it. `EncodedState` reads the
/// state of any application, without decoding it.
pub trait BackupContent: Sized {
    /// The summary that is shown to the user for a backup with this content.
    type Summary;

    /// Reads and verifies the state after the entry `last`.
    ///
    /// # Errors
    /// See [`BackupError`].
    fn read(input: &BackupInput<'_>, last: LogId) -> Result<Self, BackupError>;

    /// The kind of the state.
    fn kind(&self) -> StateKind;

    /// The hash of the state, which replicas compare.
    fn hash(&self) -> u64;

    /// Adds the details of this content to the summary that every backup has.
    fn summarize(&self, common: Summary) -> Self::Summary;

    /// Turns the state into the initial state of a new cluster, after that cluster's entry `at`.
    /// All sessions end. If the state has a revision, increases it by `jump` and returns it.
    ///
    /// # Errors
    /// If the index or the revision would be too high. Then nothing has changed.
    fn start_new_cluster(&mut self, at: Index, jump: u64) -> Result<Option<u64>, JumpTooFar>;

    /// Captures the state as a snapshot that can be written to a file.
    fn to_snapshot(&self) -> StateSnapshot;
}

/// A verified backup: all checksums and the hash of the state are correct.
#[derive(Clone, Debug)]
pub struct Backup<S> {
    /// The header, with the cluster and its membership.
    pub head: SnapshotHead,
    /// The identity of the file. Files with equal identities have equal content.
    pub file: SnapshotFile,
    /// The state machine's content in the backup.
    pub state: S,
}

/// A summary of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The last applied entry.
    pub last: LogId,
    /// The size of the file.
    pub bytes: u64,
    /// The CRC-32C of the whole file.
    pub checksum: u32,
    /// The hash of the state. For a database, this is the hash of the database files.
    pub state_hash: u64,
}

/// Summarizes a backup file that contains the state of `cluster`.
#[must_use]
pub fn summary_of(cluster: ClusterId, file: SnapshotFile, state_hash: u64) -> Summary {
    Summary {
        cluster,
        last: file.last,
        bytes: file.bytes,
        checksum: file.checksum,
        state_hash,
    }
}

/// Reads which cluster a backup is from, without reading or verifying its state.
///
/// # Errors
/// See [`BackupError`].
pub fn read_cluster_id(path: &Path) -> Result<ClusterId, BackupError> {
    let input = BackupInput::open(path)?;
    let head = input.read_head(&mut BufReader::new(input.reader()?))?;
    Ok(head.cluster)
}

impl<S: BackupContent> Backup<S> {
    /// Reads and verifies a backup. Parts of the state may stay in the file, which must not change
    /// while they are used.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn read(path: &Path) -> Result<Self, BackupError> {
        Self::decode(&BackupInput::open(path)?)
    }

    fn decode(input: &BackupInput<'_>) -> Result<Self, BackupError> {
        match Self::decode_content(input) {
            // If only a newer release can decode the content, still verify the checksums, to report
            // whether the file is intact.
            Err(BackupError::Newer(mut newer)) => {
                let reader = input.reader()?;
                let file = file_identity(&reader);
                let verified = reader.verify();
                verified.map_err(|error| BackupError::from_snapshot_error(input.path, error))?;

                newer.intact = Some(file);
                Err(BackupError::Newer(newer))
            }
            decoded => decoded,
        }
    }

    fn decode_content(input: &BackupInput<'_>) -> Result<Self, BackupError> {
        let reader = input.reader()?;
        let file = file_identity(&reader);
        let head = input.read_head(&mut BufReader::new(reader))?;

        if head.snapshot.last != file.last {
            return Err(input.not_a_backup_error("its header names another last entry"));
        }
        if wire::cluster_id(&head.initial_membership) != head.cluster {
            return Err(input.not_a_backup_error("its first membership belongs to another cluster"));
        }

        let state = S::read(input, file.last)?;
        Ok(Self { head, file, state })
    }

    /// Summarizes the backup.
    #[must_use]
    pub fn summary(&self) -> S::Summary {
        let common = summary_of(self.head.cluster, self.file, self.state.hash());
        self.state.summarize(common)
    }
}

fn file_identity(reader: &SnapshotReader) -> SnapshotFile {
    let id = reader.id();
    SnapshotFile {
        last: LogId::new(id.index, id.term),
        bytes: id.bytes,
        checksum: id.checksum,
    }
}
