//! The result of a recovery: what the backup has, and what it lacks.

use std::path::PathBuf;

use raft_core::LogId;
use raft_kv_state::LostKeys;
use raft_kv_state::backup::Summary;
use raft_node_disk::recover::Report;

/// The result of a recovery of the store.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[must_use = "the backup may lack acknowledged writes; check `lost` and `report.unapplied`"]
pub struct Recovered {
    /// Which files and log entries the state was built from.
    pub report: Report,
    /// The keys of the recovered state that are missing from the backup.
    pub lost: LostKeys,
    /// An older state without lost keys, if there is one and keys are missing from the backup.
    pub older: Option<OlderState>,
    /// The new backup.
    pub backup: Summary,
}

/// A state that lacks no keys, but is older than the backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OlderState {
    /// The last log entry that the older state includes.
    pub last: LogId,
    /// The number of keys in the older state.
    pub keys: u64,
    /// The files of all later snapshots. Without them, a recovery begins with this state.
    pub later_snapshots: Vec<PathBuf>,
}

impl Recovered {
    /// Whether the files show that the backup has all acknowledged writes: no key is lost, and it
    /// [has all entries](Report::has_all_entries).
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.lost.is_empty() && self.report.has_all_entries()
    }
}
