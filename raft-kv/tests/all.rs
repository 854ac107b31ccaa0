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

mod binary_harness;
mod node_harness;
mod process_harness;
mod test_concurrency_limit;

#[cfg(feature = "tls")]
mod access_control;
#[cfg(all(feature = "tls", feature = "http"))]
mod audit_log;
mod backup;
mod client_coordination;
mod client_examples;
#[cfg(feature = "test-util")]
mod client_fake_cluster;
mod client_rust_conventions;
mod crowds;
mod custom_state_recovery;
mod disk_rollbacks;
#[cfg(feature = "etcd")]
mod etcd;
mod evicted_values;
#[cfg(feature = "tls")]
mod expired_leader_certificate;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod failing_disk;
mod foreign_data_directories;
mod http;
mod killed_leader;
mod limits;
mod log_command;
mod metrics;
mod multi_region_load;
#[cfg(feature = "tls")]
mod new_cluster_access;
mod node_embedded;
mod node_snapshots;
mod node_upgrade;
#[cfg(all(feature = "tls", feature = "http"))]
mod readiness;
mod release_compatibility;
mod replica_divergence;
#[cfg(feature = "tls")]
mod retirement;
mod scrub;
#[cfg(all(feature = "tls", feature = "etcd"))]
mod security_decay;
mod serve_binary;
mod serve_clients;
mod serve_cluster;
mod serve_stderr;
#[cfg(feature = "tls")]
mod tls;
mod unstarted_members;
#[cfg(feature = "http")]
mod web_ui;
