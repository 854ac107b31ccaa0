//! Reads, verifies and summarizes the store in a backup file.
//!
//! The keys must fit into memory. Most large values stay in the file, which must not change while
//! they are used. `snapshot_format.rs` specifies the format of the store.

use std::io::{self, BufReader};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::{ClusterId, Index, LogId};
use raft_log::{Files, SnapshotReader};
use raft_node_machine::backup_file::{
    self, BUFFER_BYTES, BackupContent, BackupInput, EncodedState, read_error,
};
use raft_node_machine::{Sessions, StateMachine, StateSnapshot};
use raft_node_protocol::StateKind;

use crate::large_value::ValueFile;
use crate::{Settings, Store, StoreSessions, StoreSnapshotError, ValuesInFile, with_sessions};

pub use raft_node_machine::backup_file::{
    BackupError, BackupWriteError, BackupWriter, JumpTooFar, NewerBackup, directory_of, is_stdout,
    read_cluster_id,
};
pub use raft_node_machine::wire::SnapshotFile;

/// The memory for the large values of a backup, in bytes. Values that do not fit stay in the backup
/// file.
const VALUE_MEMORY_BYTES: u64 = 64 << 20;

/// A verified backup of the store, or of any other state machine.
pub type Backup = backup_file::Backup<BackupState>;

/// The decoded state machine of a backup.
#[derive(Clone, Debug)]
pub enum BackupState {
    /// The key-value store.
    Store(Sessions<Store>),
    /// The encoded state of any other state machine.
    Other(EncodedState),
}

/// A summary of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The id of the cluster that wrote the backup.
    pub cluster: ClusterId,
    /// The last log entry that the backup includes.
    pub last: LogId,
    /// The revision of the store. None for another state machine.
    pub revision: Option<u64>,
    /// The number of keys. None for another state machine.
    pub keys: Option<u64>,
    /// The size of the backup file, in bytes.
    pub bytes: u64,
    /// The CRC-32C of the whole file.
    pub checksum: u32,
    /// The state hash after the last applied entry.
    pub state_hash: u64,
}

impl BackupState {
    /// Disables authentication in a store. Other state machines have no access document.
    pub fn disable_auth(&mut self) {
        if let Self::Store(store) = self {
            store.disable_auth();
        }
    }

    /// The key-value store, or `None` for another state machine.
    pub fn store(&self) -> Option<&Store> {
        match self {
            Self::Store(store) => Some(store),
            Self::Other(_) => None,
        }
    }
}

impl BackupContent for BackupState {
    type Summary = Summary;

    fn read(input: &BackupInput<'_>, last: LogId) -> Result<Self, BackupError> {
        // One reader decodes the state, and the other fetches large values later.
        let (values, mut reader) = reader_leaving_values_on_disk(
            BufReader::with_capacity(BUFFER_BYTES, input.reader()?),
            0,
            input.reader()?,
            VALUE_MEMORY_BYTES,
        );
        input.read_head(&mut reader)?;

        let mut store = with_sessions(Settings::default());
        store.leave_values_in_file(values);

        let Err(error) = store.restore(last, &mut reader) else {
            return Ok(Self::Store(store));
        };
        match error.downcast::<StoreSnapshotError>() {
            Ok(error) => Err(to_backup_error(input.path, error)),
            // The backup belongs to another application's state machine.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                BackupContent::read(input, last).map(Self::Other)
            }
            Err(error) => Err(read_error(input.path, error)),
        }
    }

    fn kind(&self) -> StateKind {
        match self {
            Self::Store(_) => StateKind::Store,
            Self::Other(state) => state.kind(),
        }
    }

    fn hash(&self) -> u64 {
        match self {
            Self::Store(store) => store.state_hash(),
            Self::Other(state) => state.hash(),
        }
    }

    fn summarize(&self, common: backup_file::Summary) -> Summary {
        let store = self.store();
        Summary {
            cluster: common.cluster,
            last: common.last,
            revision: store.map(Store::revision),
            keys: store.map(|store| store.key_count() as u64),
            bytes: common.bytes,
            checksum: common.checksum,
            state_hash: common.state_hash,
        }
    }

    fn start_new_cluster(&mut self, at: Index, jump: u64) -> Result<Option<u64>, JumpTooFar> {
        match self {
            Self::Store(store) => {
                store.start_new_cluster(at, jump)?;
                Ok(Some(store.revision()))
            }
            Self::Other(state) => state.start_new_cluster(at, jump),
        }
    }

    fn to_snapshot(&self) -> StateSnapshot {
        match self {
            Self::Store(store) => store.snapshot(),
            Self::Other(state) => state.to_snapshot(),
        }
    }
}

/// Prepares a restore that keeps `memory_bytes` of large values in memory, and leaves the others in
/// the snapshot file. `reader` reads the file's payload from `offset` on.
pub fn reader_leaving_values_on_disk<F: Files>(
    reader: impl io::Read,
    offset: u64,
    file: SnapshotReader<F>,
    memory_bytes: u64,
) -> (ValuesInFile, impl io::Read) {
    ValuesInFile::new(
        Arc::new(SnapshotValueFile(file)),
        reader,
        offset,
        memory_bytes,
    )
}

/// Reads evicted values from the payload of a snapshot file.
struct SnapshotValueFile<F: Files>(SnapshotReader<F>);

impl<F: Files> ValueFile for SnapshotValueFile<F> {
    fn read_value(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        // The store checks the value by its hash.
        let value = self.0.read_payload_at(offset, length);
        value.map(Bytes::from).map_err(io::Error::other)
    }
}

/// Converts an error from restoring the store into a [`BackupError`].
fn to_backup_error(path: &Path, error: StoreSnapshotError) -> BackupError {
    match error {
        StoreSnapshotError::Io { source, .. } => read_error(path, source),
        StoreSnapshotError::UnknownVersion { version, release } => BackupError::newer(
            path,
            format!("it has format version {version} of raft-kv {release}"),
        ),
        StoreSnapshotError::ClusterVersionTooNew {
            version, release, ..
        } => BackupError::newer(
            path,
            format!("it has cluster version {version} of raft-kv {release}"),
        ),
        error => BackupError::Content {
            file: path.to_path_buf(),
            what: error.to_string(),
        },
    }
}
