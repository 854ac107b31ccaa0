//! The result of a recovery: what the backup has, and what it lacks.

use std::path::PathBuf;

use raft_core::LogId;
use raft_kv_store::LostKeys;
use raft_kv_store::backup::Summary;
use raft_node_recover::Report;

/// The result of a recovery of the store.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Recovered {
    /// Which files and log entries the state was built from.
    pub report: Report,
    /// The keys of that state which the backup lacks.
    pub lost: LostKeys,
    /// Set if the backup lacks keys, and an older state does not.
    pub older: Option<OlderState>,
    /// The new backup.
    pub backup: Summary,
}

/// A state that lacks no keys, but is older than the backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OlderState {
    /// Its last entry.
    pub last: LogId,
    /// The number of its keys.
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
