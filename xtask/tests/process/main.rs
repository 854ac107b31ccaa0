//! Tests with clusters of real processes, and faults.
//!
//! `cargo xtask test -p xtask` runs them side by side, and then those about time one by one.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod api_server;
mod availability;
mod backup;
mod browser;
mod btrfs;
mod ci_command;
mod cluster_command;
mod cluster_inspection;
mod copied_directory;
mod corruption;
mod demo_page;
mod durability;
mod etcd;
mod etcd_history;
mod failover;
mod full_disk;
mod harness;
mod health;
mod hostile_network;
mod kubernetes_manifest;
mod lock;
mod membership;
mod moved_members;
mod operations_guide;
mod package;
mod partition;
mod quick_start;
mod recipes;
mod resource_limits;
mod revert;
mod semaphore;
mod snapshot_transfers;
mod startup_logs;
mod status_page;
mod strace;
mod tls;
mod watch;
mod wide_area_network;
