//! The encodings of this crate.

mod checks;
mod roundtrip;
mod samples;
