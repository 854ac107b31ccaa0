//! Integration tests with real nodes. They are one binary, because linking a binary for each file
//! would take long.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

mod nodes;

mod copies;
#[cfg(feature = "database")]
mod database;
mod divergence;
mod lifecycle;
mod one_port;
mod replay;
mod replicated;
mod services;
mod shared_state;
mod test_cluster;
mod toolkit_version;
mod types;
