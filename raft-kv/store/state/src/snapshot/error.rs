//! The errors of restoring the store from a snapshot.

use std::{fmt, io};

use raft_node_protocol::release::RELEASE;

use super::STORE_SNAPSHOT_VERSION;

/// Why a snapshot cannot be restored. The current state is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreSnapshotError {
    /// Reading the snapshot failed with an I/O error.
    #[error("snapshot of the store, {position}: {source}")]
    Io {
        /// The position in the snapshot.
        position: StoreSnapshotPosition,
        /// The error of the reader.
        r#source: io::Error,
    },
    /// A later release has written the snapshot in a newer format.
    #[error(
        "snapshot of the store: its format is version {version}, and this release, {RELEASE}, reads up to \
         {STORE_SNAPSHOT_VERSION}; start raft-kv {release} or later on this data directory"
    )]
    UnknownVersion {
        /// The format version of the snapshot.
        version: u8,
        /// The release that last upgraded the cluster version.
        release: String,
    },
    /// The cluster has a version that this release does not support.
    #[error(
        "snapshot of the store: the cluster is at version {version}, and this release, {RELEASE}, supports up to {version_max}; \
         start raft-kv {release} or later on this data directory"
    )]
    ClusterVersionTooNew {
        /// The cluster version in the snapshot.
        version: u16,
        /// The release that upgraded the cluster to that version.
        release: String,
        /// The newest cluster version that this release supports.
        version_max: u16,
    },
    /// The snapshot ends too early.
    #[error("snapshot of the store, {position}: the bytes end too early")]
    Truncated {
        /// The position in the snapshot.
        position: StoreSnapshotPosition,
    },
    /// A length exceeds its limit. No memory was allocated for it.
    #[error("snapshot of the store, {position}: {bytes} bytes are over the limit of {max}")]
    TooLarge {
        /// The position in the snapshot.
        position: StoreSnapshotPosition,
        /// The length that the snapshot declares, in bytes.
        bytes: u64,
        /// The maximum length, in bytes.
        max: u64,
    },
    /// A field has an impossible value.
    #[error("snapshot of the store, {position}: {detail}")]
    Malformed {
        /// The position in the snapshot.
        position: StoreSnapshotPosition,
        /// The description of the invalid field.
        detail: &'static str,
    },
    /// Unexpected bytes follow the end of the snapshot.
    #[error("snapshot of the store, {position}: bytes are left over")]
    TrailingBytes {
        /// The position at which the snapshot should have ended.
        position: StoreSnapshotPosition,
    },
    /// The restored state has a different hash than the snapshot records, so the content is
    /// corrupt.
    #[error(
        "snapshot of the store: its state hash is {written:016x}, and what was read has {read:016x}"
    )]
    HashMismatch {
        /// The hash at the end of the snapshot.
        written: u64,
        /// The hash of the restored state.
        read: u64,
    },
}

impl From<StoreSnapshotError> for io::Error {
    fn from(error: StoreSnapshotError) -> Self {
        // The error kind lets callers tell the snapshot of a newer release from corruption.
        let kind = match error {
            StoreSnapshotError::UnknownVersion { .. }
            | StoreSnapshotError::ClusterVersionTooNew { .. } => io::ErrorKind::Unsupported,
            _ => io::ErrorKind::InvalidData,
        };
        Self::new(kind, error)
    }
}

/// A position in a snapshot, for error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreSnapshotPosition {
    /// The section of the snapshot, such as `head`, `lease`, `key` or `end`.
    pub section: &'static str,
    /// The number of the element in the section, from 1. 0 if the section has only one element.
    pub number: u64,
    /// The number of bytes before the position.
    pub offset: u64,
}

impl fmt::Display for StoreSnapshotPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            section,
            number,
            offset,
        } = self;
        match number {
            0 => write!(f, "{section}, byte {offset}"),
            _ => write!(f, "{section} {number}, byte {offset}"),
        }
    }
}
