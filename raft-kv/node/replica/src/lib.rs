//! The logic of a node and the encoding of peer messages, without I/O.
//!
//! This crate is internal. Applications use `raft-node` or `raft-kv`.

#![allow(missing_docs)]

mod action;
mod backend;
pub mod bootstrap;
pub mod convert;
pub mod fetch;
pub mod objects;
mod parts;
mod replica;
pub mod route;
pub mod ticks;
pub mod unstarted;
pub mod wire;
#[cfg(doc)]
pub mod wire_format;

/// Log repair: nodes with corrupt logs fetch missing entries from each other, without a leader.
pub mod repair {
    pub use crate::parts::log_repair::NotFound;
}

pub use action::{
    Action, CommittedMembers, Exit, Fatal, Garbage, Lane, NotApplied, Notice, View, WorkerJob,
    WriteFailure,
};
pub use backend::{
    Applied, Backend, BackendReport, BackendStatus, Context, DiskSpace, HashEvent,
    IncomingSnapshot, MemoryBackend, NotReceived, Priority, SnapshotRequest, StateOfSnapshot,
    WithSessions, apply_entry, panic_message,
};
pub use parts::addresses::addresses;
pub use parts::comparison::Divergence;
pub use parts::defragment::Defragmentation;
pub use parts::fetch_server::{LogEnd, ObjectToRead};
pub use parts::reads::ReadRequest;
pub use parts::standby::{pause_replacements, standbys};
pub use raft_node_protocol::Freshness;
pub use replica::Replica;
pub use replica::events::{DiskEvent, FoundDamage, PeerEvent, Remedy, WorkerResult, Written};
pub use replica::persist::encode_fallback;
pub use replica::start::{FormedDisk, Origin, REPLACE_AFTER, ReplicaConfig, ReplicaError, Start};
pub use wire::PeerMessage;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
