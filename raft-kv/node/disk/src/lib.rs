//! Performs the disk I/O that the replica of a node requests. It also opens, scrubs, repairs and
//! restores the data directory.
//!
//! This crate is internal. Applications use `raft-node` or `raft-kv`.
//!
//! Its functions block on disk I/O, and start no threads. A node calls them from threads of its
//! own, and the simulator calls them directly.
//!
//! - [`open`] opens a directory, repairs it if it is corrupt, and loads its state.
//! - [`Worker`] runs the jobs of the replica, such as those on [`snapshot`] files.
//! - [`NodeFiles`] scrubs the files of a running node.
//! - [`verify`] finds the corrupt files of a stopped node.
//! - [`restore_with`] creates a directory from a backup.
//! - [`BackendFiles`] loads and saves the state of a backend.

#![allow(missing_docs)]

mod addresses_file;
mod backend_files;
mod check;
mod directory;
mod error;
pub mod halt_file;
mod io_errors;
mod log_reader;
mod marker_file;
pub mod members_file;
mod memory;
mod names;
mod object_reader;
pub mod outputs_file;
mod predecessors;
mod recovered;
mod repair;
mod restore;
pub mod restored_state;
pub mod snapshot;
mod space;
mod system;
pub mod verify;
mod watched_files;
mod worker;

pub use addresses_file::SavedAddresses;
pub use backend_files::{
    BackendFiles, BackendWorker, CheckDepth, LoadError, MissingParts, StateReader, StateSource,
    TakeError,
};
pub use check::{BURST_BYTES, CheckObserver, ExpectedFiles, Finding, Progress, check};
pub use directory::{
    Directory, draw_incarnation, is_new, is_other_version, load, load_state, log_options, open,
    open_with,
};
pub use error::DirectoryError;
pub use io_errors::{is_full, lacks_resources};
pub use log_reader::fetch;
pub use marker_file::write_marker;
pub use memory::MemoryFiles;
pub use names::{DirectoryLost, NodeFiles, OpenedDirectory};
pub use predecessors::{Predecessors, parse_cluster_id};
pub use recovered::{DiskError, recovered};
pub use repair::{NoRepair, safe_metadata};
pub use restore::{INDEX_JUMP, NotRestored, RestoreParams, Restored, restore_with};
pub use restored_state::LoadedState;
pub use space::{DiskSpace, file_system_bytes, free_bytes, space};
pub use watched_files::{Call, ThreadRole, Waits, WatchedFile, WatchedFiles};
pub use worker::{Worker, log_result};

/// Compiles the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
