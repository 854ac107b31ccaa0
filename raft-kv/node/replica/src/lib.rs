//! All decisions of a node, and the messages between nodes, without I/O.
//!
//! This crate is internal. Programs use `raft-node` or `raft-kv`.

#![allow(missing_docs)]

pub mod bootstrap;
pub mod convert;
pub mod fetch;
pub mod objects;
mod replica;
mod storage;
pub mod ticks;
pub mod unstarted;
pub mod wire;

pub use replica::action::{
    Action, Exit, Fatal, Garbage, NotDone, Notice, Received, View, WorkerJob, WriteFailure,
};
pub use replica::events::{DiskEvent, FoundDamage, PeerEvent, WorkerResult, Written};
pub use replica::fetch::{LogEnd, ObjectToRead};
pub use replica::persist::encode_fallback;
pub use replica::repair::{self, route};
pub use replica::{
    Defragmentation, FormedDisk, Freshness, Origin, REPLACE_AFTER, ReadRequest, Replica,
    ReplicaConfig, ReplicaError, Start, addresses, panic_message, pause_replacements, standbys,
};
pub use storage::{Context, InMemory, Storage};
pub use wire::PeerMessage;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
