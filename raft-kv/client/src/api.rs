//! The types of keys, conditions, events and replies, and their limits.

// Keys and reads.
pub use raft_kv_api::{
    Header, IntoValue, KEY_BYTES_MAX, KeyRange, KeyValue, Query, QueryReply, Revision, SortBy,
    VALUE_BYTES_MAX,
};

// Writes and transactions.
pub use raft_kv_api::{
    CONDITIONS_MAX, CompactReply, Condition, DELETED_MAX, DEPTH_MAX, Delete, Field, PARTS_MAX, Put,
    Relation, STEPS_MAX, Step, StepReply, Transaction,
};

// Leases, locks and watches.
pub use raft_kv_api::{Event, LEASE_KEYS_MAX, LeaseId, LeaseInfo, TTL_MS_MAX, TTL_MS_MIN, Token};

// Users and their permissions.
pub use raft_kv_api::{
    Access, AccessReply, AccessToken, KeyGrant, Permissions, Role, User, WouldReject,
};

// The cluster.
pub use raft_kv_api::{
    Advisor, AlarmKind, CorruptFile, FileKind, LeaderHint, NodeRole, PAUSE_MS_MAX, Problem,
    ProblemKind, ScrubReport,
};

// Errors.
pub use raft_kv_api::{Denied, DeniedAction, KvError, Rejection, RequestError, RevisionError};
pub use raft_node_protocol::wire::DecodeError;
