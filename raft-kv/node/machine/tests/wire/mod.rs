//! The encodings of this crate.

mod roundtrip;
mod samples;

xtask_testing::encoding_tests!(samples::samples(), samples::crafted());
