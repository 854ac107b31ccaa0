//! The encodings of everything that is sent or stored. `wire_format.rs` specifies them.
//!
//! Every encoding starts with its version. So far there is only version 1. When there are two, the
//! `encode_…` functions will choose: for a message, the newest version that both ends of the
//! connection support; for a command, which stays in the log, the oldest version that has all of
//! its fields.
//!
//! Received bytes may be malicious. No decoder panics, allocates more than a small multiple of its
//! input, or ignores bytes at the end. Decoded byte strings share the memory of the message. Copy
//! those that are kept for long, because each of them keeps the whole frame in memory.

mod announcement;
mod bootstrap;
mod buffer;
mod envelope;
mod fetch;
mod inventory;
mod item_ids;
mod membership;
mod metadata;
pub(crate) mod packed;
mod peer_message;
mod requests;
mod snapshot_heads;
mod standby;

use std::collections::BTreeMap;

use raft_core::{
    ClusterId, HardState, Incarnation, LogId, MemberId, Membership, MembershipError, NodeId,
    Snapshot,
};
use raft_net_tcp::Versions;

pub use crate::release::{PROTOCOL_MAX, PROTOCOL_MIN};
pub use announcement::{
    SnapshotMessage, SnapshotProgress, decode_snapshot_message, encode_snapshot_message,
};
pub use bootstrap::{decode_bootstrap, encode_bootstrap};
pub use buffer::Encoded;
pub use envelope::{decode_envelope, encode_envelope};
pub use fetch::{
    BlockId, FetchMessage, FetchRequest, FetchRequestId, FetchResponse, decode_fetch, encode_fetch,
};
pub use inventory::{
    EntryRun, INVENTORY_MAX, Inventory, ListedSnapshot, decode_inventory, encode_inventory,
};
pub use item_ids::ItemIds;
pub use membership::{cluster_id, decode_payload, encode_payload};
pub use metadata::{
    decode_fallback, decode_identity, decode_metadata, decode_node_info, encode_fallback,
    encode_identity, encode_metadata, encode_node_info,
};
pub use peer_message::{PeerMessage, kind};
pub use requests::{
    CommandHeader, Sender, command_header, command_in, decode_command, decode_custom,
    decode_request, decode_response, encode_applied, encode_command, encode_request,
    encode_response, is_write, split_command,
};
pub(crate) use requests::{Numbers, key_put, operation_in, own_command, put_condition_count};
pub use snapshot_heads::{
    encode_checkpoint_head, encode_restored_state_head, encode_snapshot_head, read_head_and_ids,
    read_head_before_ids, read_restored_state_head, read_snapshot_head,
};
pub use standby::{Countdown, MemberContext, PingMessage, decode_ping, encode_ping};

/// The first byte of every encoding.
const VERSION: u8 = 1;
/// The newest version of the format of commands that this release reads.
pub const COMMAND_FORMAT_MAX: u8 = VERSION;

/// The protocol versions to offer in a handshake.
pub const PROTOCOL: Versions = Versions {
    min: PROTOCOL_MIN,
    max: PROTOCOL_MAX,
};

/// The kinds of frames.
pub mod kind {
    /// A [`raft_core::Envelope`] from one member to another.
    pub const ENVELOPE: u8 = 1;
    /// A bootstrap message between the first members of a cluster.
    pub const BOOTSTRAP: u8 = 2;
    /// A [`FetchMessage`](super::FetchMessage) between members.
    pub const FETCH: u8 = 3;
    /// A [`SnapshotMessage`](super::SnapshotMessage) between a leader and a follower.
    pub const SNAPSHOT: u8 = 4;
    /// A [`PingMessage`](super::PingMessage) between members.
    pub const PING: u8 = 5;
    /// A client's [`Request`](crate::api::Request).
    pub const REQUEST: u8 = 16;
    /// The [`Response`](crate::api::Response) to it.
    pub const RESPONSE: u8 = 17;
}

/// The request id of the responses that a node sends without a request. They contain the addresses
/// of the members. Clients number their requests from 1.
pub const NOT_ASKED: u64 = 0;

/// The most entries in one append. The core's `batch_bytes_max` counts at least 32 bytes for each
/// entry, so with up to 4 MiB it never exceeds this.
pub const ENTRIES_MAX: usize = 1 << 17;
/// The most members in a list.
pub const MEMBERS_MAX: usize = Membership::MEMBERS_MAX;
/// The longest address, in bytes.
pub const ADDRESS_BYTES_MAX: usize = Membership::CONTEXT_BYTES_MAX;
/// The most key-values in a response.
pub const KEY_VALUES_MAX: usize = 1 << 18;
/// The largest frame between a client and a node, in bytes. An event with the largest key and
/// value, and with the previous value, fits.
pub const CLIENT_FRAME_BYTES_MAX: u32 = 4 << 20;
/// The most conditions, steps and leases in a request, altogether.
pub const LIST_MAX: usize = 4096;

/// The longest header of a snapshot, in bytes, without its first eight. Two memberships of the
/// maximum size fit.
pub const SNAPSHOT_HEAD_BYTES_MAX: usize = 1 << 18;

/// The metadata that a node stores in its log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Metadata {
    /// The cluster id. It is not known when the data directory is created, so it is here and not in
    /// the directory's identity.
    pub cluster: ClusterId,
    /// Raft's hard state.
    pub hard_state: HardState,
}

/// What a node needs to start if the end of its log is damaged. The log stores it apart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fallback {
    /// The metadata, with [`HardState::fallback`].
    pub metadata: Metadata,
    /// Whether no other node can lead, and send this one what it has lost.
    pub is_only_voter: bool,
}

/// The identity of a data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DirectoryIdentity {
    /// The node.
    pub node: NodeId,
    /// The incarnation, a random number that was drawn when the directory was created.
    pub incarnation: Incarnation,
    /// Whether the directory was created from a backup. Then the cluster must start with the state
    /// of that backup.
    pub restored: bool,
}

/// A message about the bootstrap of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapMessage {
    /// From a node that has not joined a cluster yet.
    Hello(Hello),
    /// From a member of a cluster.
    Formed(Formed),
}

/// What a node sends to every other initial member until the cluster exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The sender.
    pub from: MemberId,
    /// The initial members, as the sender's `--cluster` lists them.
    pub initial_members: BTreeMap<NodeId, String>,
    /// The restored state that the cluster starts with. None for an empty state.
    pub restored: Option<RestoredState>,
    /// The initial members that have sent a hello to the sender, and the sender itself, with their
    /// incarnations. If it contains all of them, it is the sender's promise.
    pub known: BTreeMap<NodeId, Incarnation>,
}

/// The answer of a node whose cluster already exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Formed {
    /// The cluster's id, which is the hash of `initial_membership`.
    pub cluster: ClusterId,
    /// The first membership of the cluster.
    pub initial_membership: Membership,
    /// The sender's current membership.
    pub current: Membership,
    /// The log entry of the current membership. Of two memberships, the later one has the newer
    /// addresses.
    pub current_at: LogId,
}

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
    /// The backup that it was created from.
    pub source: SnapshotFile,
    /// The snapshot file. Its last entry is as far after that of the backup as the revision was
    /// raised.
    pub file: SnapshotFile,
}

/// The header of the snapshot that holds the initial state of a restored cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestoredStateHead {
    /// The cluster of the backup.
    pub source_cluster: ClusterId,
    /// The backup.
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
    /// The last entry and the membership, for the core.
    pub snapshot: Snapshot,
}

/// Why bytes cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// A newer release, or another program, has encoded the bytes.
    #[error(
        "{what}: format version {version} is unknown to this release (it knows up to {newest}); upgrade this node"
    )]
    UnknownVersion {
        /// The kind of message or value.
        what: &'static str,
        /// The version found.
        version: u8,
        /// The newest version that this release decodes.
        newest: u8,
    },
    /// The number of the message's kind is unknown.
    #[error("{what}: kind {kind} is unknown")]
    UnknownKind {
        /// The kind of message or value.
        what: &'static str,
        /// The unknown number.
        kind: u8,
    },
    /// The bytes end too early.
    #[error("{what}: the bytes end too early")]
    Truncated {
        /// The kind of message or value.
        what: &'static str,
    },
    /// There are more bytes after the end.
    #[error("{what}: {bytes} bytes are left over")]
    Remainder {
        /// The kind of message or value.
        what: &'static str,
        /// The number of additional bytes.
        bytes: usize,
    },
    /// A count or a length exceeds its limit. No memory was allocated for it.
    #[error("{what}: {count} is over the limit of {max}")]
    TooMany {
        /// The elements that were counted.
        what: &'static str,
        /// The count in the message.
        count: u64,
        /// The limit.
        max: u64,
    },
    /// A field has an impossible value.
    #[error("{what}: {detail}")]
    Malformed {
        /// The kind of message or value.
        what: &'static str,
        /// What is wrong.
        detail: &'static str,
    },
    /// The membership is inconsistent.
    #[error("membership: {0}")]
    Membership(#[from] MembershipError),
}
