//! The encodings of this crate.

mod roundtrip;
mod samples;
mod status_compatibility;

xtask_testing::encoding_tests!(samples::samples(), samples::crafted());
