//! Creates a backup from the data directories of stopped nodes, also from damaged ones. The
//! directories are not changed.
//!
//! This crate is internal, and has no stable API. Programs use `raft-node`.
//!
//! 1. [`Directories`] finds out what each directory has, and to which cluster it belongs.
//! 2. [`Log`] decides which entries are on the newest branch, and reads them from any copy.
//! 3. A [`Replay`] passes them to a state that was loaded from a snapshot.
//! 4. [`Output`] writes the backup.
//!
//! [`recover`] does all that for a state machine that needs its whole snapshot. A state that can do
//! without lost parts loads its snapshots itself, and uses the same four steps.
//!
//! A node does not know which of its last entries were committed, so the backup contains all of
//! them. The [`Report`] says how many these are.

mod directories;
mod error;
mod fork;
mod log;
mod machine;
mod output;
mod replay;
mod report;

pub use directories::Directories;
pub use error::RecoverError;
pub use log::Log;
pub use machine::{Recovered, rebuild, recover};
pub use output::Output;
pub use replay::{Rebuilt, Replay, apply_entry};
pub use report::{Candidate, Obstacle, Report, Unapplied, Unused};

/// Compiles the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
