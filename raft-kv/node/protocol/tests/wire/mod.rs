//! The encodings of this crate.

mod roundtrip;
mod samples;
mod status_compatibility;

xtask_fixtures::encoding_tests!(samples::samples(), samples::crafted());
