//! The tests of real nodes. They are one program, because linking a program for each file would
//! take long.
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
