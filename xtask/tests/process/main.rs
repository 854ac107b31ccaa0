//! Tests with clusters of real processes, and faults.
//!
//! `cargo xtask test -p xtask` runs them side by side, and then those about time one by one.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod api_server;
mod backup;
mod bounds;
mod browser;
mod checks;
mod cluster_command;
mod copied_directory;
mod damage;
mod demo_page;
mod distance;
mod durability;
mod etcd;
mod failover;
mod full_disk;
mod harness;
mod history;
mod hostile_network;
mod kubernetes;
mod lock;
mod logs;
mod membership;
mod moved_members;
mod observe;
mod operations;
mod package;
mod partition;
mod pauses;
mod quick_start;
mod recipes;
mod revert;
mod semaphore;
mod status_page;
mod strace;
mod tls;
mod transfers;
mod watch;
