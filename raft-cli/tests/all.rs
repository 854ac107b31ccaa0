//! Tests that run `raft-cli`, in one test binary so that they link once.
//!
//! `cargo test --test raft-cli status::` runs the tests of one file.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

mod common;

mod access;
mod advice;
mod bench;
#[cfg(feature = "tls")]
mod certs;
mod commands;
mod coordination;
mod dropped_input;
mod etcdctl;
mod export;
mod keys;
#[cfg(feature = "tls")]
mod load_balancer;
mod lock;
mod lock_lease;
mod locks;
mod newer_cluster;
mod past;
#[cfg(feature = "tls")]
mod releases;
mod replicated;
mod split_brain;
mod sqlite;
mod status;
mod sync;
mod system;
mod terminal;
mod usage;
mod watch_command;
mod watchdog;
