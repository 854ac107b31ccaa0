//! A replicated key-value store for coordination, and a library to replicate any other state
//! machine. It combines raft-core, raft-log and raft-net-tcp into a node.
//!
//! # Replicate your own state
//!
//! Implement [`State`], and start a node on each machine:
//!
//! ```no_run
//! use raft_kv::{NodeConfig, Replicated, State};
//!
//! #[derive(Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! impl State for Counter {
//!     type Command = u64;
//!     type Output = u64;
//!
//!     fn apply(&mut self, add: u64) -> u64 {
//!         self.0 += add;
//!         self.0
//!     }
//! }
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let nodes = [(1, "127.0.0.1:7101"), (2, "127.0.0.1:7102"), (3, "127.0.0.1:7103")];
//! let counter = Replicated::<Counter>::start(NodeConfig::new(1, "data", nodes)).await?;
//! let count = counter.apply(3).await?;
//! assert!(counter.read(|counter| counter.0).await? >= count);
//! # Ok(())
//! # }
//! ```
//!
//! The README shows the whole way, with three processes and a rolling upgrade. For your own
//! encoding, implement [`node::StateMachine`].
//!
//! # Use the key-value store
//!
//! [`client::Client`] connects to a cluster that `raft-kv serve` runs. Programs that need nothing
//! else depend on `raft-kv-client`.
//!
//! # Modules
//!
//! - [`node`]: runs a node for any state machine. All decisions are made by synchronous code
//!   ([`node::replica`]), with a thin layer of tokio around it. [`node::Server`] is a node of the
//!   store.
//! - [`backup`]: recovers the state of stopped nodes, and creates a new cluster from a backup.
//! - [`convert`]: conversions between the types of the core, the log, the network and the wire
//!   format.
//!
//! The replicated state, its commands and encodings are in `raft-kv-store` ([`store`], [`api`],
//! [`access`], [`wire`] and [`release`]). The client library is `raft-kv-client` ([`client`]).

// The simulator uses the items that `internals` exports. They are not an API, so they need no
// documentation.
#![cfg_attr(
    feature = "test-util",
    allow(missing_docs, unnameable_types, private_interfaces)
)]
#![cfg_attr(not(feature = "test-util"), allow(unreachable_pub))]

pub mod backup;
pub mod convert;
#[cfg(feature = "etcd")]
mod etcd;
#[cfg(any(test, feature = "test-util"))]
pub mod fake;
#[cfg(feature = "test-util")]
#[doc(hidden)]
pub mod internals;
pub mod node;
mod replicated;

pub use node::{NodeConfig, NodeError};
pub use raft_kv_client as client;
pub use raft_kv_store as store;
#[doc(inline)]
pub use raft_kv_store::{access, api, release, wire};
pub use replicated::{
    Machine, OldState, Replicated, State, StateChanges, StateError, assert_convertible,
    assert_deterministic,
};

/// Compiles the examples of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
