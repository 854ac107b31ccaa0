//! Optional: lowers the latency of followers, and the cost of snapshots and restarts.
//!
//! - **Followers.** They learn of a commit at the next tick, or at once with [`broadcast_commit`].
//! - **Snapshots.** [`set_snapshot_interval_factor`] and [`retry_snapshot`] change when the core
//!   asks for one. [`snapshot_at`] describes a snapshot that the driver takes by itself.
//! - **Restarts.** After [`persist_commit`], a restarted node applies its entries without a leader.
//!   [`recover_from_summary`] starts a node without reading each entry.

use crate::raft::Raft;

pub use crate::persistence::recover::{DiskSummary, recover_from_summary};
pub use crate::replication::commit::{broadcast_commit, needs_commit_broadcast};
pub use crate::snapshot::take::snapshot_at;

/// Cancels the backoff after a [failed](Raft::snapshot_failed) snapshot. Call this when the
/// cause of the failure is gone.
pub fn retry_snapshot(raft: &mut Raft) {
    raft.step(|raft| raft.snapshots.cancel_backoff());
}

/// Multiplies the snapshot interval of the [policy](crate::SnapshotPolicy) by `factor`. 0
/// counts as 1.
///
/// Use this for a large state, if writing it costs more than the log entries do. Only the
/// driver knows the size of its snapshots.
pub fn set_snapshot_interval_factor(raft: &mut Raft, factor: u32) {
    raft.step(|raft| raft.on_set_snapshot_interval_factor(factor));
}

/// Asks for a [`PersistJob`](crate::PersistJob) with the commit index, if that has risen.
/// Otherwise, it is stored only with the next write. Call this before a shutdown, so that the next
/// start applies the same entries without a leader.
pub fn persist_commit(raft: &mut Raft) {
    raft.step(|raft| {
        if raft.commit > raft.stored_commit {
            raft.pending_writes.record_commit();
        }
    });
}
