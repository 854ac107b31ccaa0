//! The tests of the core, in one binary, so that the harness is compiled only once.
//!
//! `cargo test --test raft-core golden::` runs the tests of one file. Tests that measure the
//! whole process, or run differently, are binaries of their own. `Cargo.toml` lists them.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

mod attack;
mod harness;

mod bootstrap_from_snapshot;
mod default_settings;
mod encoding;
mod examples;
mod failover;
mod golden;
mod hostile;
mod huge_terms_and_boots;
mod log_repair_and_duplicates;
mod partial_partitions;
mod random_faults;
mod recover;
mod regressions;
mod replication_stalls;
mod rule_tables;
mod second_bootstrap;
mod slow_leaders;
mod slow_links;
mod storage_conformance;
