//! The encodings of this crate.

mod other_protocol;
mod roundtrip;
mod samples;

xtask_fixtures::encoding_tests!(samples::samples(), samples::crafted());
