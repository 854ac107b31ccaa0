//! The development commands of `cargo xtask`, as a library for the process tests.

pub mod bench;
pub mod bugs;
pub mod ci;
pub mod kubernetes;
pub mod package;
pub mod search;
pub mod sim;
pub mod spec;
pub mod writers;

pub use xtask_cluster::{cargo, local};
