//! The tests of the request machine, with the protocol of the store. Those that need nodes are in
//! `raft-kv/tests`.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

mod request_machine;
mod request_machine_simulation;
