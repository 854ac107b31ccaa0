//! Serves the key-value store on a node: rights, reads, watches and the limit on the data.
//!
//! This crate is internal. Programs use `raft-kv`.
//!
//! [`KvService`] implements the two traits that a node asks for. A connection checks a request
//! with the rules of the last round (`admission`). Then the node loop carries it out (`service`):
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

pub use admission::WatchRequest;
pub use config::{StoreConfig, StoreConfigError};
pub use long_writes::{LongWrites, Permit};
pub use service::KvService;
pub use watch_streams::{ConnectionWatches, InFlight, WatchChange};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
