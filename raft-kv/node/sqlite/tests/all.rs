//! The tests of real nodes. They are one program, because linking a program for each file would
//! take long.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

#[path = "../../../../raft-net-tcp/tests/common/free_ports.rs"]
mod free_ports;
mod nodes;

mod cluster;
mod hostile;
mod migrations;
mod statements;
