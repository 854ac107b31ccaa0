//! The server of a replicated key-value store for coordination.
//!
//! The command `raft-kv serve` runs a [`Server`]. Your own application can do so, too:
//!
//! ```no_run
//! use raft_kv::{Server, ServerConfig};
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let nodes = [(1, "127.0.0.1:7101"), (2, "127.0.0.1:7102"), (3, "127.0.0.1:7103")];
//! let server = Server::start(ServerConfig::new(1, "data", nodes)).await?;
//! server.ready().await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`client::Client`] reads and writes keys. Applications that need only the client depend on
//! `raft-kv-client`. To replicate your own state instead of keys, use `raft-node`.
//!
//! [`backup`] creates a new cluster from a backup, and recovers the state of stopped nodes.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![warn(missing_debug_implementations)]

pub mod backup;
mod config;
pub mod error;
#[cfg(feature = "etcd")]
mod etcd_port;
#[cfg(feature = "test-util")]
pub mod fake;
mod server;
#[cfg(feature = "etcd")]
mod system;
#[cfg(feature = "http")]
mod web_ui;

// Only the moves from and to etcd use this, with TLS. A dependency cannot require two features.
#[cfg(all(feature = "etcd", not(feature = "tls")))]
use rustls_native_certs as _;

pub use config::{ServerConfig, ServerConfigError};
pub use raft_core::{NodeId, Term};
pub use raft_kv_client as client;
pub use raft_kv_client::api;
pub use raft_kv_service::StoreConfigError;
pub use raft_node_replica::{Divergence, Exit, Fatal, ReplicaError};
pub use raft_node_runtime::monitoring::LogTail;
pub use raft_node_runtime::{
    AddressError, ClusterView, NodeConfig, NodeConfigError, StartError as NodeStartError,
};
pub use server::{MemberChange, MemberInfo, Members, NodeInfo, Server, StartError};

/// Why a request to a [`Server`] failed.
pub type NodeError = raft_node_runtime::NodeError<api::KvError>;

/// Compiles the examples of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
