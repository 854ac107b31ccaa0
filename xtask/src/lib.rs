//! The development commands of `cargo xtask`, as a library for the process tests.

// On Windows, there is only `cargo xtask cluster`, which is a program of its own.
#![cfg(unix)]

mod abort;
pub mod bench;
mod cargo_json;
mod checks;
pub mod ci;
pub mod command_line;
pub mod crates;
pub mod fuzz;
mod git;
mod go;
pub mod kubernetes;
pub mod long;
pub mod mutants;
pub mod package;
pub mod pods;
pub mod portability;
pub mod robustness;
pub mod search;
pub mod sim;
pub mod soak;
pub mod spec;
pub mod test;
pub mod writers;

pub use xtask_cluster::{cargo, local};
