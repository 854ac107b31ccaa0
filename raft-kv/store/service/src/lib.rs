//! Serves the key-value store on a node: permissions, reads, watches and the storage quota.
//!
//! This crate is internal. Applications use `raft-kv`.
//!
//! Each connection checks its requests against the [`KvRules`] that the node loop published in its
//! last round. The node loop then passes them to the [`KvService`]:
//!
//! - A write must fit into the storage quota (`storage_quota`). If it is slow to apply, it first
//!   goes through fair queueing (`long_running_writes`).
//! - A read is served from the store ([`reads`]). Background threads serve the reads that take long
//!   (`long_running_reads`), or need values from the disk (`evicted_value_reads`).
//! - A watch joins the [`watchers`], whose messages go to their connections (`watch_streams`).
//!
//! Each of these checks the permissions again, against the state that serves the request.

#![allow(missing_docs)]

#[cfg(test)]
mod access_tests;
mod admission;
mod config;
mod evicted_value_reads;
mod expiring_tokens;
mod fair_queue;
mod initial_access;
mod long_running_reads;
mod long_running_writes;
mod metrics;
pub mod reads;
mod service;
pub mod status;
mod storage_quota;
#[cfg(test)]
mod tests;
mod watch_streams;
pub mod watchers;

pub use admission::{KvRules, Omission, WatchRequest};
pub use config::{StoreConfig, StoreConfigError};
pub use service::KvService;
pub use watch_streams::ConnectionWatches;
