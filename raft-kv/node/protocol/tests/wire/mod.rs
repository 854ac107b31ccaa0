//! The encodings of this crate.

mod growth;
mod roundtrip;
mod samples;

xtask_fixtures::encoding_tests!(samples::samples(), samples::crafted());
