//! The encodings of this crate.

#[path = "../../../protocol/tests/wire/checks/mod.rs"]
mod checks;
mod roundtrip;
mod samples;
mod strategies;
