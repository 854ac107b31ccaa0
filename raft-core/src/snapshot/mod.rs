//! Snapshots (paper §7, thesis §5.1): taking them, sending them to peers, installing them, and
//! compacting the log.
//!
//! The driver stores and transfers the files. The core guarantees that a snapshot never replaces
//! committed entries, never changes the term or the vote, and never takes the state machine back to
//! an older state.
//!
//! - This file: the metadata of a snapshot, and the state that the other files share.
//! - `take.rs`: decides when the driver takes a snapshot.
//! - `compaction.rs`: removes the entries that a durable snapshot covers.
//! - `send.rs`: `InstallSnapshot` on the leader.
//! - `install.rs`: `InstallSnapshot` on a follower (paper fig. 13).

mod compaction;
mod install;
mod send;
pub(crate) mod take;

use alloc::collections::VecDeque;

use crate::config::SnapshotPolicy;
use crate::log::entry_sizes::LogSizes;
use crate::membership::Membership;
use crate::types::{Index, JobId, LogId};

/// How many times the log's size is sampled per [`SnapshotPolicy::retained_bytes`], which sets the
/// precision of that limit.
const SAMPLES_PER_RETAINED_BYTES: usize = 16;

/// The metadata of a snapshot. The snapshot holds the state machine after the entry `last`, and
/// replaces the log up to that entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Snapshot {
    /// The last entry that the snapshot covers (lastIncludedIndex and lastIncludedTerm, paper fig.
    /// 13).
    #[doc(alias = "lastIncludedIndex", alias = "lastIncludedTerm")]
    pub last: LogId,
    /// The membership as of the snapshot's last entry.
    pub membership: Membership,
    /// The log entry of the snapshot's membership, which is `last` or an earlier entry.
    pub membership_at: LogId,
}

impl Snapshot {
    /// Whether the fields are consistent, and the membership has voters.
    pub(crate) fn is_valid(&self) -> bool {
        let last = self.last;
        let at = self.membership_at;
        let before = at.index < last.index && at.term <= last.term;
        (before || at == last) && !self.membership.voters().is_empty()
    }
}

/// The state of this node's snapshots: the durable one, and any being taken, recorded or installed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Snapshots {
    /// The newest snapshot that is recorded on disk. Followers receive it, and the log may be
    /// compacted up to it.
    pub(crate) durable: Option<Snapshot>,
    /// Snapshots whose record is being written, in ascending order.
    pub(crate) recording: VecDeque<(JobId, Snapshot)>,
    /// The last index of the newest snapshot, recorded or not.
    newest_index: Index,
    /// The snapshot that the driver is taking, and the part of `bytes_since_snapshot` that it
    /// covers.
    being_taken: Option<(Snapshot, usize)>,
    /// The number of consecutive failures to take a snapshot.
    failed_attempts: u32,
    /// Whether a snapshot is due before the next snapshot point: the driver has asked for one, or
    /// the last attempt has failed.
    pub(crate) is_wanted: bool,
    /// The earliest tick at which a failed snapshot may be retried.
    pub(crate) retry_at: u64,
    /// Whether the newest snapshot file is corrupt and must be replaced.
    is_newest_corrupt: bool,
    /// The index up to which the driver has requested compaction.
    pub(crate) requested_compaction: Index,
    pub(crate) log_sizes: LogSizes,
    /// Size of the entries that were applied since the newest snapshot, in bytes.
    bytes_since_snapshot: usize,
    /// The factor on the snapshot interval of the policy. 0 counts as 1.
    interval_factor: u32,
    /// A received snapshot that replaces the state machine as soon as it is recorded.
    to_install: Option<Snapshot>,
    /// The snapshot that the driver is installing.
    being_installed: Option<LogId>,
}

impl Snapshots {
    pub(crate) fn new(stored: Option<Snapshot>, applied: Index) -> Self {
        Self {
            log_sizes: LogSizes::starting_after(applied),
            newest_index: stored
                .as_ref()
                .map_or(Index::ZERO, |stored| stored.last.index),
            durable: stored,
            ..Self::default()
        }
    }

    /// Records that the cluster bootstraps from a snapshot that ends at `last`.
    pub(crate) fn bootstrap(&mut self, last: Index) {
        self.newest_index = last;
    }

    /// The last entry of the snapshot that the driver is taking.
    pub(crate) fn being_taken(&self) -> Option<LogId> {
        self.being_taken.as_ref().map(|(snapshot, _)| snapshot.last)
    }

    /// The last entry of the snapshot that is about to replace the state machine.
    pub(crate) fn being_installed(&self) -> Option<LogId> {
        let waiting = self.to_install.as_ref().map(|snapshot| snapshot.last);
        waiting.or(self.being_installed)
    }

    /// Counts entries up to `last` that were handed out to apply.
    pub(crate) fn count_applied_bytes(
        &mut self,
        last: Index,
        bytes: usize,
        policy: &SnapshotPolicy,
    ) {
        self.bytes_since_snapshot = self.bytes_since_snapshot.saturating_add(bytes);
        self.log_sizes.add(
            last,
            bytes,
            policy.retained_bytes / SAMPLES_PER_RETAINED_BYTES,
        );
    }

    /// Cancels the backoff after a failed snapshot, because the cause of the failure is gone.
    pub(crate) fn cancel_backoff(&mut self) {
        self.failed_attempts = 0;
        self.retry_at = 0;
    }

    /// Whether a snapshot is about to replace the state machine. Nothing is applied until then.
    pub(crate) fn is_replacing_state(&self) -> bool {
        self.to_install.is_some() || self.being_installed.is_some()
    }

    #[inline]
    pub(crate) fn has_snapshot_to_install(&self) -> bool {
        self.to_install.is_some()
    }

    /// Remembers that the pending write `job` records `snapshot`.
    pub(crate) fn track_snapshot_write(&mut self, job: JobId, snapshot: Snapshot) {
        self.recording.push_back((job, snapshot));
    }
}
