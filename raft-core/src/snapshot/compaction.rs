//! Log compaction (paper §7): removes the entries that a durable snapshot covers.

use crate::effect::Effect;
use crate::raft::Raft;
use crate::replication::progress::{Mode, SnapshotCatchUp};
use crate::role::Role;
use crate::types::{Index, JobId};
use crate::util::dequeue_if::Dequeue;

/// How much longer than its snapshot transfer a follower may take to catch up afterwards, as a
/// factor on the entries that were written meanwhile. That is enough if it receives entries one and
/// a half times as fast as clients write them.
const CATCH_UP_TO_TRANSFER_TIME_RATIO: u64 = 2;

impl Raft {
    /// Compacts the log if one of the writes up to `job`, which are durable now, has recorded a
    /// snapshot.
    pub(crate) fn on_snapshots_durable(&mut self, job: JobId) {
        // Fast path: no snapshot is waiting for the disk.
        if self.snapshots.recording.is_empty() {
            return;
        }

        let durable = &self.snapshots.durable;
        let previous = durable
            .as_ref()
            .map_or(Index::ZERO, |snapshot| snapshot.last.index);

        let mut recorded = false;
        while let Some((_, snapshot)) = self.snapshots.recording.dequeue_if(|(id, _)| *id <= job) {
            // From now on, followers receive this snapshot.
            self.snapshots.durable = Some(snapshot);
            recorded = true;
        }

        if recorded {
            self.compact_log(previous);
        }
    }

    pub(crate) fn on_request_compaction(&mut self, up_to: Index) {
        let requested = &mut self.snapshots.requested_compaction;
        *requested = up_to.max(*requested);
        // Try to compact at once, because the newest snapshot may already cover the requested
        // entries.
        self.compact_log(Index::ZERO);
    }

    /// Removes entries that the newest snapshot covers. The snapshot before it ended at `previous`.
    fn compact_log(&mut self, previous: Index) {
        // Without a snapshot policy, this node keeps its whole log.
        let (Some(policy), Some(snapshot)) = (&self.config.snapshots, &self.snapshots.durable)
        else {
            return;
        };

        // Some entries before a snapshot stay, because sending a few entries to a slow follower is
        // cheaper than sending the snapshot.
        let sizes = &self.snapshots.log_sizes;
        let retained_from = |end: Index| {
            let by_entries = Index(end.0.saturating_sub(policy.retained_entries));
            by_entries.max(sizes.lowest_index_within_bytes(end, policy.retained_bytes))
        };
        let end = snapshot.last.index;
        let mut up_to = retained_from(end);

        // Only a leader retains additional entries for its peers.
        if let Role::Leader(leadership) = &mut self.role {
            let timeout = u64::from(self.config.election_timeout_ticks);
            for peer in leadership.peers.values_mut() {
                // Stop retaining entries for a peer that took too long to catch up, or if its disk
                // or this node's is full.
                if peer
                    .catch_up
                    .is_some_and(|catch_up| end > catch_up.deadline_index)
                    || peer.health.is_disk_full
                    || self.disk_full.is_full()
                {
                    peer.catch_up = None;
                }

                // Keep what live followers still need. The previous snapshot limits this, so that a
                // slow follower cannot make the log grow forever.
                if peer.has_responded && self.now - peer.last_response_at < timeout {
                    let retained = retained_from(previous);
                    let limit = peer
                        .catch_up
                        .map_or(retained, |catch_up| retained.min(catch_up.snapshot_index));
                    up_to = up_to.min(peer.match_index.max(limit));
                }

                // A follower that receives a snapshot needs the entries after it. Without them, it
                // would need another snapshot. It also needs time to fetch them afterwards.
                if let Mode::Snapshot { last, .. } = peer.mode {
                    up_to = up_to.min(last);
                    let backlog = end.0.saturating_sub(last.0);
                    let deadline_index = Index(end.0 + CATCH_UP_TO_TRANSFER_TIME_RATIO * backlog);
                    peer.catch_up = Some(SnapshotCatchUp {
                        snapshot_index: last,
                        deadline_index,
                    });
                }
            }
        }

        // Compact as far as the driver has requested. These entries help no follower, and corrupt
        // ones would make the next start lose the log.
        let up_to = up_to.max(self.snapshots.requested_compaction.min(end));

        // Compact only if the log's start advances. An earlier snapshot may already have allowed
        // more.
        if up_to > self.log.base().index {
            self.log.compact(up_to);
            let up_to = self.log.base();
            self.snapshots.log_sizes.forget_before(up_to.index);
            self.outbox.push(Effect::CompactLog { up_to });
        }
    }
}
