//! Tests that run `raft-cli`, in one test binary so that they link once.
//!
//! `cargo test --test raft-cli status::` runs the tests of one file.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

mod common;

mod access_control;
mod bench;
#[cfg(feature = "tls")]
mod certs;
mod coordination;
mod custom_state_machine;
mod database;
mod etcdctl_compatibility;
mod export_import;
mod file_formats;
mod history;
mod import_sync;
#[cfg(feature = "tls")]
mod init;
mod key_selection;
mod key_value_commands;
#[cfg(feature = "tls")]
mod load_balancer;
mod lock;
mod lock_listing;
mod lock_watchdog;
mod lock_with_lease;
mod newer_cluster;
mod pipes_signals_and_backups;
#[cfg(feature = "tls")]
mod releases;
mod secrets;
mod silent_input_loss;
mod split_brain;
mod status;
mod suggested_commands;
mod terminal;
mod usage_errors;
mod watch_exec;
