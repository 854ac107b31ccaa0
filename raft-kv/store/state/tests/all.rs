//! The tests of the store. They are one binary, because linking a binary for each file would take
//! long. `snapshot_hostile` is a separate binary, because it measures its process's memory.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

mod harness;

mod command_validation;
mod history;
mod leases;
mod operations;
mod reference_model;
mod sessions;
mod snapshot;
mod transactions;
