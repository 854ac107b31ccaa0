//! The tests of watchers, and of the history that they and old reads get.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail by a panic"
)]

mod history_harness;

mod history_fetch;
mod history_files;
mod watchers;
