//! The encodings of the messages between nodes, and of the metadata in the log. `wire_format.rs`
//! specifies them. Every encoding starts with its version.
//!
//! Received bytes may be malicious. No decoder panics, allocates more than a small multiple of its
//! input, or ignores bytes at the end. Decoded byte strings share the memory of the message. Copy
//! those that are kept for long, because each of them keeps the whole frame in memory.

mod bootstrap;
mod envelope;
mod fetch;
mod hash_report;
mod inventory;
mod member_context_and_pings;
mod metadata;
mod peer_message;
mod snapshot_announcement;

use std::collections::BTreeMap;

use raft_core::{ClusterId, HardState, Incarnation, LogId, MemberId, Membership, NodeId};
use raft_node_machine::wire::RestoredState;
use raft_node_protocol::StateKind;

pub use bootstrap::{decode_bootstrap, encode_bootstrap};
pub use envelope::{decode_envelope, encode_envelope};
pub use fetch::{
    BlockId, FetchMessage, FetchRequest, FetchRequestId, FetchResponse, decode_fetch, encode_fetch,
};
pub use hash_report::{
    Difference, HashReport, RecordedOutputHashes, decode_hash_report, decode_recorded_outputs,
    encode_hash_report, encode_recorded_outputs,
};
pub use inventory::{
    EntryRun, INVENTORY_ITEMS_MAX, Inventory, ListedSnapshot, decode_inventory, encode_inventory,
};
pub use member_context_and_pings::{
    MemberContext, PingMessage, ReplacementCountdown, decode_ping, encode_ping,
};
pub use metadata::{
    NodeInfo, decode_fallback, decode_identity, decode_metadata, decode_node_info, encode_fallback,
    encode_identity, encode_metadata, encode_node_info,
};
pub use peer_message::PeerMessage;
pub use snapshot_announcement::{
    SnapshotMessage, SnapshotProgress, decode_snapshot_message, encode_snapshot_message,
};

/// Limit on the entries in one `AppendEntries`. The core's `batch_bytes_max` counts at least 32
/// bytes for each entry, so with up to 4 MiB it never exceeds this.
pub const ENTRIES_MAX: usize = 1 << 17;

/// The metadata that a node stores in its log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Metadata {
    /// The cluster id. It is not known when the data directory is created, so it is here and not in
    /// the directory's identity.
    pub cluster: ClusterId,
    /// Raft's hard state.
    pub hard_state: HardState,
}

/// The metadata with which a node starts if the end of its log is corrupt. The log stores it
/// separately.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FallbackMetadata {
    /// The log's metadata, whose hard state is the result of [`HardState::fallback`].
    pub metadata: Metadata,
    /// Whether this node is the only voter, so that no other leader could resend its lost entries.
    pub is_only_voter: bool,
}

/// The identity of a data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DirectoryIdentity {
    /// The id of the node that owns the directory.
    pub node: NodeId,
    /// The incarnation, which was drawn when the directory was created.
    pub incarnation: Incarnation,
    /// Whether the directory was created from a backup. Then the cluster must start with the state
    /// of that backup.
    pub is_restored: bool,
    /// The kind of state in the directory.
    pub kind: StateKind,
}

/// A message about the bootstrap of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapMessage {
    /// Sent by a node that has not joined a cluster yet.
    Hello(Hello),
    /// Sent by a member of an existing cluster, to announce its membership.
    Formed(Formed),
}

/// The bootstrap message that a node sends to every other initial member until the cluster exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The member that sends the hello.
    pub from: MemberId,
    /// The initial members, as the sender's configuration lists them.
    pub initial_members: BTreeMap<NodeId, String>,
    /// The restored state that the cluster starts with. None for an empty state.
    pub restored: Option<RestoredState>,
    /// The sender's wall clock in microseconds since 1970, or 0 if it is not set. Only a restored
    /// node sends it.
    pub clock_micros: Option<u64>,
    /// The initial members that have sent a hello to the sender, and the sender itself, with their
    /// incarnations. If it contains all of them, it is the sender's promise.
    pub known_incarnations: BTreeMap<NodeId, Incarnation>,
}

/// Describes an existing cluster. A member sends it in response to a hello, or to announce the
/// membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Formed {
    /// The cluster's id, which is the hash of `initial_membership`.
    pub cluster: ClusterId,
    /// The first membership of the cluster.
    pub initial_membership: Membership,
    /// The sender's current membership.
    pub current_membership: Membership,
    /// The log entry of the current membership. Of two memberships, the later one has the newer
    /// addresses.
    pub current_membership_at: LogId,
}
