//! Creates a backup from the data directories of stopped nodes, even from corrupt directories. The
//! directories are not changed.
//!
//! 1. [`Directories`] scans the log and snapshots of each directory, and identifies the cluster.
//! 2. [`MergedLog`] decides which entries are on the newest branch, and reads them from any copy.
//! 3. A [`Replay`] applies these entries to a state that was loaded from a snapshot.
//! 4. [`BackupOutput`] writes the backup.
//!
//! [`recover`] runs all four steps for a state machine that needs its whole snapshot. A state
//! machine that tolerates lost parts loads its snapshots itself, and uses the same four steps.
//!
//! A node does not know which of its last entries were committed, so the backup contains all of
//! them. The [`Report`] says how many these are.

mod backup_output;
mod data_directories;
mod error;
mod merged_log;
mod replay;
mod report;
mod split_brain_detection;
mod state_machine;

pub use backup_output::BackupOutput;
pub use data_directories::Directories;
pub use error::RecoverError;
pub use merged_log::MergedLog;
pub use replay::{Replay, ReplayResult, apply_entry};
pub use report::{Obstacle, Report, Unapplied, Unused, UsedDirectory};
pub use state_machine::{Recovered, rebuild, recover};
