//! Decides when the driver takes a snapshot (paper §7, thesis §5.1), and records the result.

use crate::effect::Effect;
use crate::error::CompletionError;
use crate::log::entry::Entry;
use crate::persistence::pending_writes::SnapshotRecord;
use crate::raft::Raft;
use crate::snapshot::Snapshot;
use crate::types::{Index, LogId};

/// How often the backoff after a failed snapshot can double. The first delay is an election
/// timeout.
const RETRY_DOUBLINGS_MAX: u32 = 5;

/// Describes a snapshot of the state after the entry `index`. Returns none if that entry is not
/// committed, or was compacted.
#[must_use]
pub fn snapshot_at(raft: &Raft, index: Index) -> Option<Snapshot> {
    // A snapshot of uncommitted entries could not be undone.
    if index > raft.commit || index == Index::ZERO {
        return None;
    }
    let term = raft.log.term_at(index)?;

    // Use the membership at `index`, because the entry of a newer one may still be truncated.
    let (membership_at, membership) = raft.memberships.membership_at_index(index)?;
    Some(Snapshot {
        last: LogId { index, term },
        membership: membership.clone(),
        membership_at: *membership_at,
    })
}

impl Raft {
    /// The snapshot interval in entries and in bytes. `None` if no snapshot can begin now.
    #[inline]
    fn snapshot_interval(&self) -> Option<(u64, usize)> {
        let policy = self.config.snapshots.as_ref()?;
        let snapshots = &self.snapshots;
        let factor = snapshots.interval_factor.max(1);
        let may_begin = snapshots.being_taken.is_none()
            && !snapshots.is_replacing_state()
            && self.now >= snapshots.retry_at;

        if !may_begin {
            return None;
        }

        let entries_max = policy.entries_max.saturating_mul(factor.into());
        let bytes_max = policy.bytes_max.saturating_mul(factor as usize);
        Some((entries_max, bytes_max))
    }

    /// Finds the first *snapshot point* (an entry after which a snapshot is due) among the next
    /// entries to apply, which have `bytes` in total. Returns the number of entries up to it, and
    /// their size.
    ///
    /// Snapshots at the same entry are equal files, which can repair each other. So all nodes
    /// prefer the same round indexes, wherever their last snapshots were.
    pub(crate) fn find_snapshot_point(
        &self,
        entries: &[Entry],
        bytes: usize,
    ) -> Option<(usize, usize)> {
        let (entries_max, bytes_max) = self.snapshot_interval()?;
        let before = self.snapshots.bytes_since_snapshot;
        let last = entries.last()?.id.index.0;

        // Fast path: most batches are far from a snapshot point.
        if last % entries_max >= entries.len() as u64 && before + bytes < bytes_max / 2 {
            return None;
        }

        let mut since = before;
        let is_point = |entry: &Entry| {
            since += entry.len_bytes();
            let index = entry.id.index.0;
            let count = index.saturating_sub(self.snapshots.newest_index.0).max(1);
            // Estimate the size of 2^k entries, where 2^k is the largest power of two that divides
            // this index.
            let period = (since as u64 / count).saturating_mul(1 << index.trailing_zeros());
            index.is_multiple_of(entries_max)
                || (since >= bytes_max / 2 && period >= bytes_max as u64 / 3 * 2)
                || since / 2 >= bytes_max
        };

        let count = entries.iter().position(is_point)? + 1;
        Some((count, since - before))
    }

    /// Whether the driver should take a snapshot now, without waiting for a snapshot point.
    #[inline]
    pub(crate) fn is_snapshot_due(&self) -> bool {
        let Some((entries_max, bytes_max)) = self.snapshot_interval() else {
            return false;
        };

        let snapshots = &self.snapshots;
        let entries = self
            .apply
            .handed_out
            .0
            .saturating_sub(snapshots.newest_index.0);
        // A snapshot is due if one was requested, or after twice the interval: a regular one was
        // then skipped while the last was being taken.
        let due = entries / 2 >= entries_max
            || snapshots.bytes_since_snapshot / 2 >= bytes_max
            || snapshots.is_wanted
            || (snapshots.newest_index.next()..=self.apply.handed_out)
                .contains(&snapshots.requested_compaction);

        // A corrupt file is replaced even if nothing was applied since.
        (due && entries > 0) || snapshots.is_newest_corrupt
    }

    pub(crate) fn on_set_snapshot_interval_factor(&mut self, factor: u32) {
        self.snapshots.interval_factor = factor;
    }

    /// Asks the driver for a snapshot. It must contain all entries that were handed out so far, and
    /// none of the later ones.
    #[inline(never)]
    pub(crate) fn take_snapshot(&mut self) {
        let Some(snapshot) = snapshot_at(self, self.apply.handed_out) else {
            return;
        };

        // Sample the log's size here, because compaction measures the retained bytes from the end
        // of this snapshot.
        self.snapshots.log_sizes.store_sample();
        self.snapshots.being_taken = Some((snapshot.clone(), self.snapshots.bytes_since_snapshot));
        self.outbox.push(Effect::TakeSnapshot(snapshot));
    }

    /// Ends the snapshot in progress. Returns it, and the part of `bytes_since_snapshot` that it
    /// covers.
    fn finish_snapshot_attempt(
        &mut self,
        last: LogId,
    ) -> Result<(Snapshot, usize), CompletionError> {
        let taking = &mut self.snapshots.being_taken;
        let ended = taking.take_if(|(snapshot, _)| snapshot.last == last);
        ended.ok_or(CompletionError::UnknownSnapshot(last))
    }

    pub(crate) fn on_snapshot_failed(&mut self, last: LogId) -> Result<(), CompletionError> {
        self.finish_snapshot_attempt(last)?;

        // The delay doubles, because a failed attempt can cost the disk as much as a successful
        // one.
        let delay = u64::from(self.config.election_timeout_ticks) << self.snapshots.failed_attempts;
        self.snapshots.failed_attempts =
            (self.snapshots.failed_attempts + 1).min(RETRY_DOUBLINGS_MAX);
        self.snapshots.retry_at = self.now + delay;
        self.snapshots.is_wanted = true;
        Ok(())
    }

    pub(crate) fn on_snapshot_taken(&mut self, last: LogId) -> Result<(), CompletionError> {
        let (snapshot, bytes) = self.finish_snapshot_attempt(last)?;
        self.snapshots.failed_attempts = 0;
        self.snapshots.is_wanted = false;

        // A newer snapshot has arrived from the leader in the meantime. The local snapshot is
        // obsolete.
        if last.index < self.snapshots.newest_index {
            return Ok(());
        }

        // The newest file may have been corrupt, and is replaced now.
        self.snapshots.is_newest_corrupt = false;
        // Entries that were applied while the file was written belong to the next snapshot.
        self.snapshots.bytes_since_snapshot =
            self.snapshots.bytes_since_snapshot.saturating_sub(bytes);

        // A snapshot that only replaces a corrupt file needs no new record.
        if last.index > self.snapshots.newest_index {
            self.snapshots.newest_index = last.index;
            self.pending_writes.record_snapshot(SnapshotRecord {
                snapshot,
                replaces_log: false,
            });
        }
        Ok(())
    }

    pub(crate) fn on_snapshot_corrupted(&mut self, last: LogId) {
        let newest = self.snapshots.durable.as_ref();
        let is_newest = newest.is_some_and(|newest| newest.last == last)
            && last.index == self.snapshots.newest_index;
        // Ignore corruption of an older snapshot, whose file is about to be deleted.
        if is_newest {
            self.snapshots.is_newest_corrupt = true;
        }
    }
}
