//! The tests of real nodes. They are one binary, because linking a binary for each file would take
//! long.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

mod nodes;

mod backups;
mod bounds;
mod cluster;
mod damage;
mod extensions;
mod files;
mod hostile;
mod migrations;
mod statements;
