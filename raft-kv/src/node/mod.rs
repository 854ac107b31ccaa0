//! A node: consensus, log and network, for any [`StateMachine`].
//!
//! All decisions are made by synchronous code without a clock, a file or a socket: [`replica`] (the
//! core, the state machine, and the clients that wait) and [`bootstrap`] (the first membership).
//! Around it is a thin tokio shell: `node_loop`, `disk` (data directory and its
//! threads), `snapshot` (snapshot files and their threads), `accept` and `peers` (incoming and
//! outgoing connections), `handshake` (which nodes may connect), `http` (status, health and
//! metrics, with the feature `http`), and `restored_state` (the initial state of a restored
//! cluster). [`Node`] starts a node for any state machine, and [`server`] serves its clients.
//!
//! The path of a write: [`NodeHandle::propose`] or a client's connection → `inbox` →
//! [`replica::Replica::write`] → one append to each follower and one job for the log writer, for
//! all writes that arrived together → committed → applied → answered.

// Without the HTTP server, some of the values in the modules below are not used.
#![cfg_attr(not(feature = "http"), allow(dead_code))]

pub(crate) mod accept;
pub mod bootstrap;
pub(crate) mod config;
pub(crate) mod disk;
mod handle;
pub(crate) mod handshake;
mod handshake_thread;
#[cfg(feature = "http")]
mod http;
pub(crate) mod inbox;
pub(crate) mod launch;
mod monitoring;
mod node_loop;
mod peers;
pub mod replica;
pub(crate) mod restored_state;
mod security;
pub mod server;
pub(crate) mod snapshot;
pub(crate) mod status;

pub use config::{AddressError, COMMAND_BYTES_MAX, NodeConfig, NodeConfigError};
pub use disk::DirectoryError;
pub use handle::{Changes, ClusterView, Node, NodeError, NodeHandle};
pub use launch::{Exit, StartError};
pub use raft_kv_store::{
    AppliedCommand, ApplyError, EntryReply, SessionReply, SessionSettings, Sessions, StateMachine,
    StateSnapshot,
};
pub use replica::FormedDisk;

/// The replicated state of a node.
pub(crate) type NodeMachine = Sessions<raft_kv_store::AnyStateMachine>;

raft_kv_client::debug_like_display!(Exit, NodeError, StartError);
