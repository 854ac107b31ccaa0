//! The tests of this crate. They are one binary, because linking one for each file takes long.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

mod wire;
