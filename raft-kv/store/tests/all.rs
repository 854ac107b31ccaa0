//! The tests of the store. They are one program, because linking a program for each file would take
//! long. `snapshot_hostile` is a separate one, because it measures the memory of its process.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

mod machine;

mod admission;
mod history;
mod leases;
mod model;
mod operations;
mod sessions;
mod snapshot;
mod transactions;
