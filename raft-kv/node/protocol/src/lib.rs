//! The protocol between clients and nodes: requests, replies, status and errors.
//!
//! This crate is internal. Applications use `raft-node` or `raft-kv-client`.
//!
//! - [`Request`] and [`Response`] cover what every node supports. A [`Protocol`] adds the types of
//!   one kind of state machine. Applications with their own state machine use [`Opaque`].
//! - [`wire`]: the encodings, with versions.
//! - [`access`]: the names of users, and their tokens.
//! - [`budget`]: how much memory the requests and replies of a client may take on a node.
//! - [`release`]: the name and the versions of this release.
//!
//! These types are serialized directly, so a change of a field changes the format that
//! `wire_format.rs` specifies.

#![allow(missing_docs)]

pub mod access;
mod admin;
mod alarm;
mod availability;
pub mod budget;
mod command;
pub mod connection_limit;
mod error;
pub mod etcdctl_padding;
pub mod forwarding;
mod problem;
mod protocol_trait;
pub mod release;
mod reply;
mod request;
mod scrub;
mod security_status;
mod state_kind;
mod status;
mod text_format;
pub mod wire;
#[cfg(doc)]
pub mod wire_format;

pub use admin::{Admin, AdminReply, PAUSE_MS_MAX};
pub use alarm::{Alarm, AlarmKind};
pub use availability::{Availability, Exclusion};
pub use command::{
    Command, IMPOSSIBLE_SESSION, SessionId, SessionReply, validate_sequence_numbers,
};
pub use error::{
    LeaderHint, RequestError, check_size_limit, shorten_quotation, undecodable_request_error,
};
pub use problem::{Advisor, Problem, ProblemKind};
pub use protocol_trait::{
    AppError, LogOperation, MessageValue, Never, Opaque, OpaqueCommand, Protocol, RequestKind,
};
pub use reply::{BackupChunk, Header, Reply, Response};
pub use request::{BACKUP_WINDOW, Freshness, Request};
pub use scrub::{CorruptFile, FileKind, ScrubReport};
pub use security_status::{SecuritySettings, SettingValue, list_expiries};
pub use state_kind::StateKind;
pub use status::{
    AccessMode, Activity, MemberAddresses, MemberStatus, NodeRole, NodeStatus, QuotaUse,
    StoreCounts, days_until, expires_in, state_percent,
};
pub use text_format::{
    bytes_text, counted, escape, escape_json, format_duration, host_of, shell_quote, unescape,
};
