//! The tests of the simulator, and those that drive scripted nodes.
//!
//! `cargo test --test raft-kv-sim replica_crash::` runs the tests of one file.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail by a panic"
)]

mod campaign;
mod linearizability_harness;
mod replica_harness;

mod linearizability_brute_force;
mod linearizability_histories;
mod linearizability_store;
mod linearizability_transactions;
mod replica_bootstrap;
mod replica_crash;
mod replica_damage;
mod replica_database;
mod replica_files;
mod replica_growth;
mod replica_limits;
mod replica_membership;
mod replica_orchestration;
mod replica_readability;
mod replica_requests;
mod replica_standby;
mod replica_strangers;
mod replica_survey;
mod replica_upgrade;
mod restore;
mod sim;
