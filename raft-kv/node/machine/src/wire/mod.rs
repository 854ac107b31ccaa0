//! The encodings of memberships, of the payloads of log entries, and of the headers of snapshots.
//! The protocol crate states the rules for all encodings.

mod common_fields;
mod membership;
mod snapshot_headers;

use std::collections::BTreeMap;

use raft_core::{ClusterId, LogId, Membership, NodeId, Snapshot};

pub use common_fields::{
    PackedAddresses, put_log_id, put_snapshot_file, read_log_id, read_snapshot_file,
};
pub use membership::{
    PAYLOAD_COMMAND, PAYLOAD_MEMBERSHIP, PAYLOAD_NOOP, cluster_id, decode_payload, encode_payload,
    put_membership, read_membership,
};
pub use snapshot_headers::{
    encode_checkpoint_head, encode_restored_state_head, encode_snapshot_head, read_head_and_ids,
    read_head_before_ids, read_restored_state_head, read_snapshot_head,
};

/// The maximum number of members in an encoded list.
pub const MEMBERS_MAX: usize = Membership::MEMBERS_MAX;
/// The maximum length of an address, in bytes.
pub const ADDRESS_BYTES_MAX: usize = Membership::CONTEXT_BYTES_MAX;

/// The maximum size of a snapshot's header, not counting its first eight bytes. Two memberships of
/// the maximum size fit.
pub const SNAPSHOT_HEAD_BYTES_MAX: usize = 1 << 18;

/// The identity of a snapshot file. Files with equal identities have equal content, on every node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SnapshotFile {
    /// The last entry that the snapshot includes.
    pub last: LogId,
    /// The size of the file.
    pub bytes: u64,
    /// The CRC-32C of the whole file.
    pub checksum: u32,
}

/// The initial state of a restored cluster. Equal values mean equal files, on every node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RestoredState {
    /// The backup from which the state was restored.
    pub source: SnapshotFile,
    /// The snapshot file. Its last entry is far after that of the backup.
    pub file: SnapshotFile,
}

/// The header of the snapshot that holds the initial state of a restored cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestoredStateHead {
    /// The cluster of the backup.
    pub source_cluster: ClusterId,
    /// The identity of the backup file.
    pub source: SnapshotFile,
    /// The first members of the new cluster, with their addresses.
    pub initial_members: BTreeMap<NodeId, String>,
}

/// The header of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotHead {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The first membership of the cluster. It is the first entry of the log, which the snapshot
    /// replaces.
    pub initial_membership: Membership,
    /// The snapshot's metadata for the Raft core: its last entry and its membership.
    pub snapshot: Snapshot,
}
