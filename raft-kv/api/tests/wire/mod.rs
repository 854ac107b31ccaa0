//! The encodings of this crate.

#[path = "../../../node/protocol/tests/wire/checks/mod.rs"]
mod checks;
mod other_protocol;
mod roundtrip;
mod samples;
