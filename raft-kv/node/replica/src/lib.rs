//! The logic of a node and the encoding of peer messages, without I/O.
//!
//! This crate is internal. Applications use `raft-node` or `raft-kv`.
//!
//! The caller gives a [`Replica`] the time and events, such as a message from a peer, and gets
//! actions back, such as sending a message or writing to the log. The node loop and the simulator
//! are the two callers.
//!
//! - `replica` passes each event to the `components`, which have the state and the rules.
//! - `backend` is the interface to the replicated state.
//! - `fetch` moves snapshots and other data between nodes.
//! - `wire` encodes the messages between nodes.

#![allow(missing_docs)]

mod action;
mod backend;
pub mod bootstrap;
mod components;
mod contacted_node;
pub mod fetch;
pub mod fetch_objects;
mod member_commands;
pub mod repair_route;
mod replica;
pub mod ticks;
pub mod type_conversions;
pub mod unstarted_members;
pub mod wire;
#[cfg(doc)]
pub mod wire_format;

/// Log repair: nodes with corrupt logs fetch missing entries from each other, without a leader.
pub mod repair {
    pub use crate::components::log_repair::MissingLogData;
}

pub use action::{
    Action, CommittedMembers, Exit, Fatal, GarbagePolicy, Lane, NodeView, NotApplied, Notice,
    WorkerJob, WriteFailure,
};
pub use backend::{
    Applied, Backend, BackendReport, BackendStatus, Context, DiskSpace, DownloadPriority,
    HashEvent, IncomingSnapshot, MemoryBackend, SessionBackend, SnapshotReceiveError,
    SnapshotRequest, SnapshotStateStatus, apply_entry, panic_message,
};
pub use components::defragment::Defragmentation;
pub use components::divergence_check::replay::ExpectedOutputs;
pub use components::divergence_check::{Divergence, Verdict};
pub use components::fetch_server::{LogEnd, ObjectToRead};
pub use components::peer_addresses::addresses;
pub use components::reads::ReadRequest;
pub use components::standby::{pause_replacements, standbys};
pub use components::voter_health::VoterHealth;
pub use contacted_node::{ContactedNode, NodeProcess};
pub use member_commands::{MemberCommand, MemberCommandProgress, NewMemberRole};
pub use raft_node_protocol::Freshness;
pub use replica::Replica;
pub use replica::events::{
    BlockWriteResult, Corruption, DiskEvent, PeerEvent, RepairAction, WorkerResult,
};
pub use replica::persist::encode_fallback;
pub use replica::start::{
    ClusterOrigin, REPLACE_AFTER, RecoveredDisk, ReplicaConfig, ReplicaError,
    SURVEY_ELECTION_TIMEOUTS, StartParams,
};
pub use wire::PeerMessage;
