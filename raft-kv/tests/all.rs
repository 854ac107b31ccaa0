//! Integration tests that run servers, clients or the `raft-kv` binary. They are one test binary,
//! because linking one for each file would take long.
//!
//! `cargo test --test raft-kv serve_cluster::` runs the tests of one file. Some files need
//! features, and are left out without them. Tests that measure the memory of their process are
//! separate binaries, which `Cargo.toml` lists.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

mod binary;
mod node_slots;
mod nodes;
mod processes;

#[cfg(feature = "tls")]
mod access;
#[cfg(all(feature = "tls", feature = "http"))]
mod audit_log;
mod backup;
mod client_coordination;
mod client_examples;
#[cfg(feature = "test-util")]
mod client_fake_cluster;
mod client_interface;
mod crowds;
mod diverged;
#[cfg(feature = "etcd")]
mod etcd;
mod evicted_values;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod failing_disk;
mod file_check;
mod forwarding;
mod http;
mod killed_leader;
mod limits;
mod log_binary;
mod metrics;
mod node_embedded;
mod node_snapshots;
mod node_upgrade;
mod other_releases;
mod own_state;
#[cfg(all(feature = "tls", feature = "http"))]
mod readiness;
#[cfg(feature = "tls")]
mod retirement;
mod rollbacks;
mod serve_binary;
mod serve_clients;
mod serve_cluster;
mod serve_stderr;
mod state_kinds;
#[cfg(feature = "http")]
mod tabs;
#[cfg(feature = "tls")]
mod tls;
mod unstarted_members;
#[cfg(feature = "tls")]
mod unusable_leader;
