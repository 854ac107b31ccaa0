//! Tests the wire formats of this crate: golden bytes, round trips and hostile input.

mod roundtrip;
mod samples;
mod transfers;

xtask_fixtures::encoding_tests!(samples::samples(), samples::crafted());
