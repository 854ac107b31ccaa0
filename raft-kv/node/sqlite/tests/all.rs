//! The tests of real nodes. They are one binary, because linking a binary for each file would take
//! long.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

mod helpers;

mod backups;
mod cluster;
mod corruption;
mod extensions;
mod hostile_sql;
mod import_export;
mod migrations;
mod resource_limits;
mod statements;
