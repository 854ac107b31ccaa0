//! The tests of the files of the store, on simulated disks. The tests of history files also read
//! them through watchers, so they are in raft-kv-service.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail by a panic"
)]

mod data_files;
