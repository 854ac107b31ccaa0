//! Serves the key-value store on a node: rights, reads, watches and the limit on the data.
//!
//! This crate is internal. Programs use `raft-kv`.
//!
//! A connection checks a request with the [`KvRules`] of the last round. Then the node loop passes
//! it to the [`KvService`]:
//!
//! - A write waits for its turn if it is long (`long_writes`), and needs space (`data_limit`).
//! - A read is answered from the state ([`reads`]). Threads answer those that take long
//!   (`long_reads`), or need values from the disk (`value_reads`).
//! - A watch joins the [`watchers`], whose messages go to their connections (`watch_streams`).
//!
//! Each of these checks the rights again, in the state that answers.

#![allow(missing_docs)]

#[cfg(test)]
mod access_tests;
mod admission;
mod config;
mod data_limit;
mod fair_queue;
mod long_reads;
mod long_writes;
mod metrics;
pub mod reads;
mod service;
pub mod status;
#[cfg(test)]
mod tests;
mod value_reads;
mod watch_streams;
pub mod watchers;

pub use admission::{KvRules, WatchRequest};
pub use config::{StoreConfig, StoreConfigError};
pub use service::KvService;
pub use watch_streams::ConnectionWatches;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
