//! Integration tests with real nodes. They are one binary, because linking a binary for each file
//! would take long.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

mod helpers;

mod as_leader_and_wait_until;
mod copied_data_directory;
#[cfg(feature = "database")]
mod database;
mod divergence;
mod follow;
mod leadership_and_joining;
mod lifecycle;
mod moved_cluster;
mod one_port;
mod replay_changed_outputs;
mod replicated;
mod shared_state;
mod state_types;
mod test_cluster;
mod toolkit_version;
