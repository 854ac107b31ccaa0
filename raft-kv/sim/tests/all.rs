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

mod backup_restore;
mod linearizability_brute_force;
mod linearizability_histories;
mod linearizability_store;
mod linearizability_transactions;
mod replica_bootstrap;
mod replica_cluster_growth;
mod replica_corruption;
mod replica_crash;
mod replica_database_transfer;
mod replica_limits;
mod replica_membership;
mod replica_non_members;
mod replica_readmission_and_priorities;
mod replica_requests;
mod replica_restart_survey;
mod replica_snapshot_triggers;
mod replica_stale_reads;
mod replica_standby;
mod replica_upgrade;
mod simulator_self_test;
