//! All tests are one binary, so that it is linked only once. `cargo test --test
//! raft-net-tcp peer::` runs the tests of one file.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic fails the test"
)]

mod allocation;
mod channels;
mod client;
mod close;
mod common;
mod frame_codec;
mod inbox;
mod listener;
mod peer;
mod peer_logging;
mod sans_io_connection;
#[cfg(feature = "tls")]
mod tls;
