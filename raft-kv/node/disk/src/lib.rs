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
//! - [`offline_verification`] finds the corrupt files of a stopped node.
//! - [`recover`] creates a backup from the directories of stopped nodes, after quorum loss.
//! - [`restore_data_dir`] creates a directory from a backup.
//! - [`BackendFiles`] loads and saves the state of a backend.

#![allow(missing_docs)]

mod backend_files;
mod committed_commands;
mod deleted_files;
mod directory;
mod disk_space;
mod error;
mod fetch_block_reader;
pub mod halt_file;
mod io_errors;
mod log_reader;
mod log_recovery;
mod marker_file;
pub mod members_file;
mod memory_backend_files;
pub mod offline_verification;
pub mod output_hashes_file;
mod predecessor_clusters;
pub mod recover;
mod repair;
mod resolved_names_file;
mod restore;
pub mod restored_state;
mod scrub;
mod small_file;
pub mod snapshot;
mod system;
mod watched_files;
mod worker;

pub use backend_files::{
    BackendFiles, BackendWorker, LoadError, MissingParts, ScrubDepth, StateReader, StateSource,
    TakeSnapshotError,
};
pub use committed_commands::last_committed_command;
pub use deleted_files::{DirectoryLost, DirectoryMonitor, NodeFiles};
pub use directory::{
    Directory, generate_incarnation, is_new, is_other_format_version, load, load_state,
    log_options, open, open_with,
};
pub use disk_space::{DiskSpace, free_bytes, measure_disk_space};
pub use error::DirectoryError;
pub use io_errors::{is_disk_full, is_resource_exhaustion};
pub use log_reader::fetch_entries;
pub use log_recovery::{DiskError, recover_raft_state};
pub use marker_file::write_marker;
pub use memory_backend_files::MemoryFiles;
pub use predecessor_clusters::{Predecessors, parse_cluster_id};
pub use repair::{NoRepair, metadata_after_repair};
pub use resolved_names_file::ResolvedNames;
pub use restore::{NotRestored, RESTORE_INDEX_JUMP_MIN, RestoreParams, Restored, restore_data_dir};
pub use restored_state::LoadedState;
pub use scrub::{
    ExpectedFiles, SCRUB_BURST_BYTES, ScrubFinding, ScrubObserver, ScrubProgress, scrub_log,
};
pub use watched_files::{PendingSyscall, SyscallWaits, ThreadRole, WatchedFile, WatchedFiles};
pub use worker::{Worker, log_job_result};
