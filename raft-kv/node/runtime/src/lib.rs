//! A node: consensus, log and network, for any [`StateMachine`]. [`Node`] starts one.
//!
//! Its modules are layers. Each uses only those before it.
//!
//! 1. The files of the store: `history` (old revisions) and `data` (the keys of a large store),
//!    which consist of `blocks`. The `members_file`. Settings: `ticks`, `config`, `network`.
//!    `replica_state` gives access to the store, and `watched_files` to the disk. A `marker_file`
//!    keeps one fact for the next start. `fetch` moves the blocks of `objects` between nodes.
//! 2. Decisions, without a clock, a file or a socket: `unstarted` (members before their nodes run),
//!    [`bootstrap`] (the first membership) and [`replica`] (the core, the state machine, and the
//!    clients that wait).
//! 3. Other nodes: `security` (certificates), `handshake` (which nodes may connect) and `peers`
//!    (outgoing connections).
//! 4. Clients: `status`, `server` (their requests) and `monitoring`.
//! 5. `inbox`: the queues of the node loop.
//! 6. What fills these queues: `snapshot`, `object_reader` and `disk` (files), `workers` (their
//!    threads), `accept` (incoming connections) and `http`.
//! 7. `node_loop` passes events to the replica, and carries out its actions.
//! 8. `launch` starts all this, and `handle` is what a program holds.

// Without the HTTP server, some of the values in the modules below are not used.
#![cfg_attr(not(feature = "http"), allow(dead_code))]

pub(crate) mod accept;
#[doc(hidden)]
pub mod blocks;
pub mod bootstrap;
pub(crate) mod config;
#[doc(hidden)]
pub mod data;
pub(crate) mod disk;
mod disk_use;
#[doc(hidden)]
pub mod fetch;
mod handle;
pub(crate) mod handshake;
mod handshake_thread;
mod histogram;
#[doc(hidden)]
pub mod history;
#[cfg(feature = "http")]
mod http;
pub(crate) mod inbox;
mod launch;
mod marker_file;
pub(crate) mod members_file;
mod monitoring;
pub(crate) mod network;
mod node_loop;
mod object_reader;
#[doc(hidden)]
pub mod objects;
mod peers;
mod processor_wait;
pub mod replica;
mod replica_state;
mod security;
pub(crate) mod server;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod ticks;
mod unstarted;
mod watched_files;
pub(crate) mod workers;

use std::hash::{BuildHasher, Hasher, RandomState};

pub use config::{AddressError, COMMAND_BYTES_MAX, NodeConfig, NodeConfigError};
#[doc(hidden)]
pub use disk::verify;
pub use disk::{DirectoryError, DiskError, NoRepair, recovered};
pub use handle::{Changes, Node, NodeError, NodeHandle, Server};
pub use launch::StartError;
pub use raft_kv_store::{
    AppliedCommand, ApplyError, EntryReply, SessionReply, SessionSettings, Sessions, StateMachine,
    StateSnapshot,
};
pub use replica::action::Exit;
#[doc(hidden)]
pub use replica_state::ReplicaState;
pub use status::ClusterView;

/// The replicated state of a node.
pub(crate) type NodeMachine = Sessions<raft_kv_store::AnyStateMachine>;

/// A random number. The keys of a `RandomState` come from the operating system.
pub(crate) fn random() -> u64 {
    RandomState::new().build_hasher().finish()
}

raft_kv_client::debug_like_display!(Exit, NodeError, StartError);
