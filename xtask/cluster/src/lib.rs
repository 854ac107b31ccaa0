//! Clusters on this machine: [`demo`] is the command `cargo xtask cluster`, and [`local`] is for
//! tests.
//!
//! This library does not link the other crates, but builds and runs their binaries. So
//! `cargo xtask cluster` starts fast, and the tests use the binaries that users run.

pub mod cargo;
pub mod demo;
pub mod local;
mod system;
