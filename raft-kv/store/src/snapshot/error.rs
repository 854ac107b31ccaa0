//! Errors of snapshots of the store.

use std::{fmt, io};

use raft_node_protocol::release::RELEASE;

use super::STORE_SNAPSHOT_VERSION;

/// Why a snapshot cannot be restored. The current state is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreSnapshotError {
    /// The reader failed.
    #[error("snapshot of the store, {place}: {source}")]
    Io {
        /// The position in the snapshot.
        place: StoreSnapshotPosition,
        /// The error of the reader.
        r#source: io::Error,
    },
    /// A later release has written the snapshot in a newer format.
    #[error(
        "snapshot of the store: its format is version {version}, and this release, {RELEASE}, reads up to \
         {STORE_SNAPSHOT_VERSION}; start raft-kv {release} or later on this data directory"
    )]
    UnknownVersion {
        /// The format version.
        version: u8,
        /// The release that last raised the cluster version.
        release: String,
    },
    /// The cluster has a version that this release does not support.
    #[error(
        "snapshot of the store: the cluster is at version {version}, and this release, {RELEASE}, supports up to {version_max}; \
         start raft-kv {release} or later on this data directory"
    )]
    ClusterVersionTooNew {
        /// The cluster version.
        version: u16,
        /// The release that raised it.
        release: String,
        /// The newest cluster version that this release supports.
        version_max: u16,
    },
    /// The snapshot ends too early.
    #[error("snapshot of the store, {place}: the bytes end too early")]
    Truncated {
        /// The position in the snapshot.
        place: StoreSnapshotPosition,
    },
    /// A length exceeds its limit. No memory was allocated for it.
    #[error("snapshot of the store, {place}: {bytes} bytes are over the limit of {max}")]
    TooLarge {
        /// The position in the snapshot.
        place: StoreSnapshotPosition,
        /// The length in bytes.
        bytes: u64,
        /// The limit in bytes.
        max: u64,
    },
    /// A field has an impossible value.
    #[error("snapshot of the store, {place}: {detail}")]
    Malformed {
        /// The position in the snapshot.
        place: StoreSnapshotPosition,
        /// What is wrong.
        detail: &'static str,
    },
    /// There are more bytes after the end.
    #[error("snapshot of the store, {place}: bytes are left over")]
    Remainder {
        /// The position of the end.
        place: StoreSnapshotPosition,
    },
    /// The state hash differs, so the content is not what was written.
    #[error(
        "snapshot of the store: its state hash is {written:016x}, and what was read has {read:016x}"
    )]
    HashDiffers {
        /// The hash at the end of the snapshot.
        written: u64,
        /// The hash of the restored state.
        read: u64,
    },
}

impl From<StoreSnapshotError> for io::Error {
    fn from(error: StoreSnapshotError) -> Self {
        // By the kind, callers tell the snapshot of a newer release from corruption.
        let kind = match error {
            StoreSnapshotError::UnknownVersion { .. }
            | StoreSnapshotError::ClusterVersionTooNew { .. } => io::ErrorKind::Unsupported,
            _ => io::ErrorKind::InvalidData,
        };
        Self::new(kind, error)
    }
}

/// A position in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreSnapshotPosition {
    /// The part, such as `head`, `lease`, `key` or `end`.
    pub part: &'static str,
    /// The number of the item in the part, from 1. 0 if the part has only one.
    pub number: u64,
    /// The number of bytes before the position.
    pub offset: u64,
}

impl fmt::Display for StoreSnapshotPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            part,
            number,
            offset,
        } = self;
        match number {
            0 => write!(f, "{part}, byte {offset}"),
            _ => write!(f, "{part} {number}, byte {offset}"),
        }
    }
}
