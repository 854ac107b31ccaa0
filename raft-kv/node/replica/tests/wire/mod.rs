//! Tests the wire formats of this crate: golden bytes, round trips and hostile input.

mod roundtrip;
mod samples;
mod transfer_roundtrip;

xtask_testing::encoding_tests!(samples::samples(), samples::crafted());
