//! The settings of the store on one node.

use std::time::Duration;

use raft_kv_files::data::VALUE_MEMORY_BYTES;
use raft_kv_files::history::HISTORY_BYTES_MAX;
use raft_node_replica::ticks::TICK;

/// How often an idle watcher receives its progress by default, in milliseconds.
pub(crate) const WATCH_PROGRESS_INTERVAL_MS: u64 = 5_000;

/// The settings of the store on one node. They are not replicated, and may differ between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreConfig {
    /// The storage quota: the limit on the size of all keys and values, in bytes. Above it, this
    /// node rejects commands that add data while it is the leader. Each key counts 160 bytes in
    /// addition to its name and value. 0 for no limit. Default 2 GiB.
    pub state_max: u64,
    /// The memory budget for values of 512 bytes and more, in bytes. Above it, each snapshot evicts
    /// the oldest values, which are then read from the disk on demand. Default 256 MiB.
    pub value_memory: u64,
    /// Limit on the disk space for the history of the key-value store, in bytes. Above it, this
    /// node discards the oldest revisions, even if no client has compacted them. With 0, it keeps
    /// only the last 50,000 revisions or 16 MiB, in memory. Default 2 GiB.
    pub history_max: u64,
    /// The interval between progress notifications, which tell the client of an idle watch up to
    /// which revision it has had no changes. At most 10 s, because clients leave a node that is
    /// silent for longer. Default 5 s.
    pub watch_progress_notify_interval: Duration,
}

/// Why the settings of the store are invalid. The messages name the fields in backticks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StoreConfigError {
    /// `history_max` is too small for a history file. Probably, its unit is missing.
    #[error("`history_max` is {0} bytes; use at least 4MiB, or 0 to keep no history on disk")]
    HistoryLimit(u64),
    /// The interval of progress messages is out of range.
    #[error("`watch_progress_notify_interval` is {0:?}; it must be at least 10ms and at most 10s")]
    ProgressInterval(Duration),
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            state_max: 2 << 30,
            value_memory: VALUE_MEMORY_BYTES,
            history_max: HISTORY_BYTES_MAX,
            watch_progress_notify_interval: Duration::from_millis(WATCH_PROGRESS_INTERVAL_MS),
        }
    }
}

impl StoreConfig {
    /// Checks all settings.
    ///
    /// # Errors
    /// The first invalid setting.
    pub fn validate(&self) -> Result<(), StoreConfigError> {
        if (1..4 << 20).contains(&self.history_max) {
            return Err(StoreConfigError::HistoryLimit(self.history_max));
        }

        // Allow at most 10 s between progress notifications, or clients would take an idle watch
        // for a broken one.
        let interval = self.watch_progress_notify_interval;
        if !(TICK..=Duration::from_secs(10)).contains(&interval) {
            return Err(StoreConfigError::ProgressInterval(interval));
        }
        Ok(())
    }

    /// The maximum number of files that the store keeps open. `u64::MAX` if there is no limit.
    pub(crate) fn open_files_max(&self) -> u64 {
        // Count one open data file for each 16 MiB of the storage quota, which is the worst case.
        match self.state_max {
            0 => u64::MAX,
            state_max => state_max >> 24,
        }
    }
}
