//! The requests, replies and limits of the key-value store.
//!
//! This crate is internal. Applications use `raft-kv-client`, whose module `api` has what they
//! need.
//!
//! [`Kv`] is the store's [`Protocol`]. Its commands are the variants of [`Operation`], and its
//! other requests those of [`KvRequest`].
//!
//! These types are serialized directly, so changing a field changes the wire format that
//! `wire_format.rs` specifies.
#![warn(missing_debug_implementations)]

pub mod access;
mod command;
mod key_range;
mod leases_and_watches;
mod limits;
mod protocol;
mod query;
pub mod range_ends;
mod range_set;
mod status;
mod value;
pub mod wire;
#[cfg(doc)]
pub mod wire_format;

pub use access::{
    Access, AccessToken, Denied, DeniedAction, KeyGrant, Permissions, Role, User, WouldReject,
};
pub use command::{
    CLUSTER_VERSION_MAX, CONDITIONS_MAX, CommandReply, Compact, CompactReply, Condition, DEPTH_MAX,
    Delete, DeleteReply, Expire, Field, Grant, GrantReply, LeaseCheckpoint, Operation, PARTS_MAX,
    Put, PutReply, Rejection, Relation, Revoke, RevokeReply, STEPS_MAX, SetAccess, SetAlarm,
    SetClusterVersion, SetFull, Step, StepReply, TTL_MS_MAX, TTL_MS_MIN, Transaction,
    TransactionReply,
};
pub use key_range::KeyRange;
pub use leases_and_watches::{
    Change, CreateRevisions, Event, LeaseInfo, LeaseReply, LeaseRequest, RevisionError, Token,
    Watch, WatchReply,
};
pub use limits::{
    DELETED_MAX, KEY_BYTES_MAX, LEASE_KEYS_MAX, VALUE_BYTES_MAX, deleted_max, validate_command,
    validate_key, validate_query, validate_range, validate_sequence_numbers, validate_size,
};
pub use protocol::{
    AccessReply, Command, Kv, KvError, KvReply, KvRequest, Reply, Request, RequestError, Response,
};
pub use query::{KeyValue, Query, QueryReply, RedactedValue, SortBy};
pub use raft_node_protocol::{
    AccessMode, Activity, Admin, AdminReply, Advisor, Alarm, AlarmKind, BackupChunk, CorruptFile,
    FileKind, Freshness, Header, LeaderHint, MemberAddresses, MemberStatus, NodeRole, NodeStatus,
    PAUSE_MS_MAX, Problem, ProblemKind, Protocol, QuotaUse, ScrubReport, SecuritySettings,
    SessionId, SessionReply, SettingValue, StoreCounts, bytes_text, counted, days_until, escape,
    escape_json, expires_in, host_of, release, shorten_quotation, state_percent, unescape,
};
pub use range_set::RangeSet;
pub use status::KvStatus;
pub use value::IntoValue;

/// A revision: the sequence number of a change to the store. An empty store has revision 1. Each
/// command that changes something increments it.
pub type Revision = u64;

/// The id of a lease: a random number, unless a client of the etcd API has chosen it. 0 means no
/// lease.
pub type LeaseId = u64;
