//! Converts the recovered state of a log into the initial state of a replica.

use bytes::Bytes;
use raft_core::{ClusterId, Entry, Index, LogId, Membership, Payload, Term};
use raft_node_machine::wire::{PAYLOAD_MEMBERSHIP, SnapshotFile, SnapshotHead};
use raft_node_protocol::wire::DecodeError;
use raft_node_replica::RecoveredDisk;
use raft_node_replica::type_conversions::{self, entries_from_records};
use raft_node_replica::wire::{self, Metadata};

/// Why a node cannot use the content of a log, although its checksums are correct.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiskError {
    /// A stored value cannot be decoded.
    #[error("{what} does not decode: {source}")]
    Decode {
        /// The name of the value that cannot be decoded.
        what: &'static str,
        /// The decoding error.
        r#source: DecodeError,
    },
    /// The log is inconsistent: it has only some of the values that a node always writes together.
    #[error("the log is inconsistent: it contains {0}")]
    Partial(&'static str),
    /// A membership could not be read.
    #[error("a membership in the log cannot be read: {0}")]
    Read(raft_log::ReadError),
    /// The header of the snapshot could not be read.
    #[error("the snapshot cannot be read: {0}")]
    Snapshot(std::io::Error),
    /// The snapshot belongs to another cluster.
    #[error("the snapshot is of cluster {found}, and the data directory of {stored}")]
    SnapshotOfOtherCluster {
        /// The cluster in the metadata.
        stored: ClusterId,
        /// The cluster in the snapshot.
        found: ClusterId,
    },
}

impl From<raft_log::ReadError> for DiskError {
    fn from(error: raft_log::ReadError) -> Self {
        Self::Read(error)
    }
}

impl DiskError {
    /// Whether the content is intact, but has the format of another release.
    #[must_use]
    pub fn is_other_version(&self) -> bool {
        match self {
            Self::Decode { source, .. } => crate::is_other_format_version(source),
            Self::Snapshot(source) => source.kind() == std::io::ErrorKind::Unsupported,
            Self::Partial(_) | Self::Read(_) | Self::SnapshotOfOtherCluster { .. } => false,
        }
    }
}

/// Converts the recovered state of a log into the initial state of a replica. None if the node has
/// not joined a cluster yet. `head` reads the header of the snapshot, if there is one.
///
/// # Errors
/// See [`DiskError`].
pub fn recover_raft_state<F: raft_log::Files>(
    recovery: &raft_log::Recovery,
    reader: &raft_log::Reader<F>,
    head: impl FnOnce(SnapshotFile) -> std::io::Result<SnapshotHead>,
) -> Result<Option<RecoveredDisk>, DiskError> {
    let is_empty = recovery.last_index == 0;
    // Without metadata, the log must be empty: a node stores its term no later than its first
    // entries.
    let Some(metadata) = &recovery.metadata else {
        return if is_empty {
            Ok(None)
        } else {
            Err(DiskError::Partial("entries without a term or a vote"))
        };
    };
    let metadata = Bytes::copy_from_slice(metadata);
    let Metadata {
        cluster,
        hard_state,
    } = wire::decode_metadata(metadata).map_err(|source| DiskError::Decode {
        what: "the metadata",
        source,
    })?;

    let memberships = read_memberships(recovery, reader)?;
    let snapshot = match recovery.snapshot.map(type_conversions::snapshot_file) {
        None => None,
        Some(file) => {
            let head = head(file).map_err(DiskError::Snapshot)?;
            // Check that the snapshot belongs to this log. Its checksums show only that it is
            // intact.
            if head.snapshot.last != file.last {
                return Err(DiskError::Partial(
                    "a snapshot whose header names another last entry",
                ));
            }
            if head.cluster != cluster {
                let stored = cluster;
                let found = head.cluster;
                return Err(DiskError::SnapshotOfOtherCluster { stored, found });
            }
            Some((file, head))
        }
    };

    let initial_membership = match &snapshot {
        Some((_, head)) => Some(head.initial_membership.clone()),
        // Without a snapshot, the initial membership is in the first log entry.
        None => memberships
            .first()
            .filter(|(at, _)| at.index == Index(1))
            .map(|(_, membership)| membership.clone()),
    };
    // Only an empty log may lack the initial membership: a joining node stores its term before it
    // receives the first entry.
    if initial_membership.is_none() && !is_empty {
        return Err(DiskError::Partial(
            "entries without the cluster's first membership",
        ));
    }

    Ok(Some(RecoveredDisk {
        cluster,
        initial_membership,
        snapshot: snapshot.map(|(file, head)| (file, head.snapshot)),
        base: LogId::new(recovery.first_index.saturating_sub(1), recovery.term_before),
        hard_state,
        term_starts: recovery
            .term_starts
            .iter()
            .map(|&(index, term)| (Index(index), Term(term)))
            .collect(),
        last: Index(recovery.last_index),
        memberships,
        recorded_members: None,
        recorded_outputs: None,
    }))
}

/// Reads the memberships in the log.
fn read_memberships<F: raft_log::Files>(
    recovery: &raft_log::Recovery,
    reader: &raft_log::Reader<F>,
) -> Result<Vec<(LogId, Membership)>, DiskError> {
    let mut memberships = Vec::new();
    for &(index, kind) in &recovery.kinds {
        if kind != PAYLOAD_MEMBERSHIP {
            continue;
        }

        // Even with a limit of 0 bytes, this returns one record.
        let records = reader.read(index, 0)?.into_iter().take(1).collect();
        let entries = entries_from_records(records).map_err(|source| DiskError::Decode {
            what: "a membership",
            source,
        })?;
        memberships.extend(entries.into_iter().filter_map(membership_in_entry));
    }
    Ok(memberships)
}

fn membership_in_entry(entry: Entry) -> Option<(LogId, Membership)> {
    match entry.payload {
        Payload::Membership(membership) => Some((entry.id, membership)),
        _ => None,
    }
}
