//! Tracks the pending disk writes, and derives from them which entries and votes are durable.
//!
//! Changes of the term, the vote and the log go into the *open* write, which the driver receives
//! when it takes the effects. An entry is durable only when no pending write touches its index. So
//! the completion of an old write never counts for an index that was truncated and written again.

use alloc::collections::VecDeque;

use crate::snapshot::Snapshot;
use crate::types::{Index, JobId, MemberId, Term};
use crate::util::dequeue_if::Dequeue;

/// A write that the driver has received, and not completed yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct IssuedWrite {
    pub(crate) id: JobId,
    /// The lowest index that the write appends or truncates.
    first_index: Option<Index>,
    pub(crate) issued_at: u64,
}

/// A snapshot to be recorded in the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct SnapshotRecord {
    pub(crate) snapshot: Snapshot,
    /// Whether the snapshot replaces the whole log. Otherwise all entries stay.
    pub(crate) replaces_log: bool,
}

/// The writes that the driver has not completed, and the open write that collects new changes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingWrites {
    pub(crate) issued_writes: VecDeque<IssuedWrite>,
    /// The lowest index that any pending write touches, including the open one. It is cached,
    /// because every input needs it.
    lowest_pending_index: Option<Index>,
    /// The term and the vote on disk.
    pub(crate) durable_term_and_vote: (Term, Option<MemberId>),
    /// The terms and votes in pending writes, oldest first.
    pub(crate) pending_terms_and_votes: VecDeque<(JobId, (Term, Option<MemberId>))>,
    /// The newest write that was handed out.
    pub(crate) last_issued_job: JobId,
    open_has_hard_state: bool,
    /// Whether the open write stores the commit index even if nothing else has changed. No message
    /// waits for that.
    open_has_commit: bool,
    open_first_index: Option<Index>,
    open_snapshot: Option<SnapshotRecord>,
    /// The tick at which the driver last completed a write.
    pub(crate) last_completed_at: u64,
    /// The last index of the log on disk when all pending writes are complete.
    issued_last_index: Index,
}

/// The content of a write that is about to be handed out.
pub(crate) struct SealedWrite {
    pub(crate) id: JobId,
    /// Whether the write must contain the hard state, because the term, vote or claim has changed.
    pub(crate) has_hard_state: bool,
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) replaces_log: bool,
    pub(crate) truncate_from: Option<Index>,
    /// The index of the first entry to write.
    pub(crate) first_index: Option<Index>,
}

impl PendingWrites {
    /// Creates a tracker without pending writes, for a durable log that ends at `last`. `state` is
    /// the durable term and vote.
    pub(crate) fn new(last: Index, state: (Term, Option<MemberId>)) -> Self {
        Self {
            issued_writes: VecDeque::new(),
            lowest_pending_index: None,
            durable_term_and_vote: state,
            pending_terms_and_votes: VecDeque::new(),
            last_issued_job: JobId::ZERO,
            open_has_hard_state: false,
            open_has_commit: false,
            open_first_index: None,
            open_snapshot: None,
            last_completed_at: 0,
            issued_last_index: last,
        }
    }

    /// Adds the hard state to the open write, because the term, the vote or the claim has changed.
    pub(crate) fn hard_state_changed(&mut self) {
        self.open_has_hard_state = true;
    }

    /// Makes the next write store the commit index, even if nothing else has changed.
    pub(crate) fn record_commit(&mut self) {
        self.open_has_commit = true;
    }

    /// Adds the entries from `index` on to the open write, because they were appended or truncated.
    pub(crate) fn log_changed(&mut self, index: Index) {
        self.open_first_index = Some(self.open_first_index.map_or(index, |from| from.min(index)));
        self.lowest_pending_index = Some(
            self.lowest_pending_index
                .map_or(index, |from| from.min(index)),
        );
    }

    /// Adds the record of a snapshot. It replaces an earlier record in the open write, because a
    /// newer snapshot covers the older one.
    pub(crate) fn record_snapshot(&mut self, record: SnapshotRecord) {
        self.open_snapshot = Some(record);
    }

    fn open_job_id(&self) -> JobId {
        self.last_issued_job.next()
    }

    /// Whether the open write has any content.
    #[inline]
    pub(crate) fn has_open_write(&self) -> bool {
        self.open_has_hard_state
            || self.open_has_commit
            || self.open_first_index.is_some()
            || self.open_snapshot.is_some()
    }

    /// Closes the open write, if it has any content. The log ends at `last` now, and `state` is the
    /// current term and vote.
    #[inline]
    pub(crate) fn seal(
        &mut self,
        last: Index,
        state: (Term, Option<MemberId>),
        now: u64,
    ) -> Option<SealedWrite> {
        if !self.has_open_write() {
            return None;
        }

        let (snapshot, log_start) = match self.open_snapshot.take() {
            Some(record) => {
                let last = record.snapshot.last.index;
                let log_start = record.replaces_log.then_some(last.next());
                (Some(record.snapshot), log_start)
            }
            None => (None, None),
        };

        let has_state = core::mem::take(&mut self.open_has_hard_state);
        let first_index = self.open_first_index.take();
        self.open_has_commit = false;

        self.last_issued_job = self.last_issued_job.next();
        if has_state {
            self.pending_terms_and_votes
                .push_back((self.last_issued_job, state));
        }
        self.issued_writes.push_back(IssuedWrite {
            id: self.last_issued_job,
            first_index,
            issued_at: now,
        });

        // Truncate at the new start of the log if a snapshot replaces it. The log on disk may
        // contain the snapshot's last entry, and would otherwise keep the entries after it.
        let truncate_from =
            log_start.or(first_index.filter(|&first_index| first_index <= self.issued_last_index));

        // Writes without entries leave the log on disk as it is.
        if first_index.is_some() {
            self.issued_last_index = last;
        }

        Some(SealedWrite {
            id: self.last_issued_job,
            has_hard_state: has_state,
            snapshot,
            replaces_log: log_start.is_some(),
            truncate_from,
            // Entries that the snapshot covers are not written.
            first_index: match log_start {
                Some(start) => first_index.map(|first_index| first_index.max(start)),
                None => first_index,
            },
        })
    }

    /// Records that the driver has completed all writes up to `id`. Returns false if `id` is not
    /// pending.
    #[inline]
    pub(crate) fn complete(&mut self, id: JobId, now: u64) -> bool {
        // The write was completed before, or never handed out.
        if self
            .issued_writes
            .front()
            .is_none_or(|oldest| id < oldest.id)
            || id > self.last_issued_job
        {
            return false;
        }

        // Restart the measurement of a disk stall, because any completed write shows that the disk
        // works.
        self.last_completed_at = now;
        while self
            .issued_writes
            .front()
            .is_some_and(|oldest| oldest.id <= id)
        {
            self.issued_writes.pop_front();
        }

        self.lowest_pending_index = self.open_first_index;
        for from in self
            .issued_writes
            .iter()
            .filter_map(|write| write.first_index)
        {
            self.lowest_pending_index = Some(
                self.lowest_pending_index
                    .map_or(from, |lowest| lowest.min(from)),
            );
        }

        // The newest completed write determines the durable term and vote.
        while let Some((_, state)) = self
            .pending_terms_and_votes
            .dequeue_if(|(job, _)| *job <= id)
        {
            self.durable_term_and_vote = state;
        }
        true
    }

    /// The write that makes the current term and vote durable. `None` if they are durable already.
    pub(crate) fn hard_state_job(&self) -> Option<JobId> {
        if self.open_has_hard_state {
            return Some(self.open_job_id());
        }
        self.pending_terms_and_votes.back().map(|&(job, ..)| job)
    }

    /// The write that makes the entries up to `index` durable. `None` if they are durable already.
    pub(crate) fn job_for_entries_up_to(&self, index: Index) -> Option<JobId> {
        // The newest write decides: an earlier one may have written entries that were replaced
        // since.
        if self.open_first_index.is_some_and(|from| from <= index) {
            return Some(self.open_job_id());
        }

        self.issued_writes
            .iter()
            .rev()
            .find(|write| write.first_index.is_some_and(|from| from <= index))
            .map(|write| write.id)
    }

    /// The last durable index of a log that ends at `last`.
    pub(crate) fn durable_index(&self, last: Index) -> Index {
        self.lowest_pending_index
            .map_or(last, |from| from.previous().min(last))
    }

    /// The tick since which a write has been pending without the disk completing any. A slow disk
    /// that still makes progress does not count as stalled.
    pub(crate) fn waiting_since(&self) -> Option<u64> {
        let oldest = self.issued_writes.front()?;
        Some(oldest.issued_at.max(self.last_completed_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const STATE: (Term, Option<MemberId>) = (Term(1), None);

    /// The completion of an old write does not count for an index that was written again.
    #[test]
    fn rewritten_index_is_durable_only_after_the_newer_job() {
        let mut pending_writes = PendingWrites::new(Index(11), STATE);
        pending_writes.log_changed(Index(12));
        assert_eq!(
            pending_writes
                .seal(Index(12), STATE, 0)
                .unwrap()
                .truncate_from,
            None
        );
        pending_writes.log_changed(Index(12));
        assert_eq!(
            pending_writes
                .seal(Index(12), STATE, 0)
                .unwrap()
                .truncate_from,
            Some(Index(12))
        );
        assert_eq!(pending_writes.durable_index(Index(12)), Index(11));
        assert!(pending_writes.complete(JobId(1), 0));
        assert_eq!(
            pending_writes.durable_index(Index(12)),
            Index(11),
            "write 2 wrote 12 again"
        );
        assert_eq!(
            pending_writes.job_for_entries_up_to(Index(12)),
            Some(JobId(2))
        );
        assert!(pending_writes.complete(JobId(2), 0));
        assert_eq!(pending_writes.durable_index(Index(12)), Index(12));
        assert!(!pending_writes.complete(JobId(2), 0), "completed before");
        assert!(!pending_writes.complete(JobId(3), 0), "never handed out");
    }

    /// An index is not durable while any write that truncates it is pending.
    #[test]
    fn pending_truncation_lowers_the_durable_index() {
        let mut pending_writes = PendingWrites::new(Index(11), STATE);
        pending_writes.log_changed(Index(12));
        pending_writes.seal(Index(12), STATE, 0).unwrap();
        pending_writes.log_changed(Index(10));
        assert_eq!(
            pending_writes.durable_index(Index(10)),
            Index(9),
            "the open write truncates from 10"
        );
        pending_writes.seal(Index(10), STATE, 0).unwrap();
        assert_eq!(
            pending_writes.durable_index(Index(10)),
            Index(9),
            "write 2 truncates from 10"
        );
        assert_eq!(
            pending_writes.job_for_entries_up_to(Index(10)),
            Some(JobId(2))
        );
        assert_eq!(pending_writes.job_for_entries_up_to(Index(9)), None);
    }

    /// If the log was truncated and extended within one write, the write truncates the disk too.
    #[test]
    fn truncation_in_the_open_write_truncates_the_disk() {
        let mut pending_writes = PendingWrites::new(Index(5), STATE);
        pending_writes.log_changed(Index(6));
        pending_writes.log_changed(Index(4));
        pending_writes.log_changed(Index(4));
        let sealed = pending_writes.seal(Index(7), STATE, 0).unwrap();
        assert_eq!(
            (sealed.truncate_from, sealed.first_index),
            (Some(Index(4)), Some(Index(4)))
        );
        assert!(pending_writes.seal(Index(7), STATE, 0).is_none());
    }

    /// Entries that were not handed out yet are not durable.
    #[test]
    fn entries_in_the_open_write_are_not_durable() {
        let mut pending_writes = PendingWrites::new(Index(11), STATE);
        pending_writes.log_changed(Index(12));
        pending_writes.seal(Index(12), STATE, 0).unwrap();
        pending_writes.log_changed(Index(13));
        assert!(pending_writes.complete(JobId(1), 0));
        assert_eq!(pending_writes.durable_index(Index(13)), Index(12));
    }

    proptest! {
        /// Compares the cached index with a search through all writes.
        #[test]
        fn cached_durable_index_matches_a_scan_of_all_writes(
            steps in prop::collection::vec((0u8..4, 1u64..12), 0..40),
        ) {
            let mut pending_writes = PendingWrites::new(Index(11), STATE);
            for (operation, number) in steps {
                match operation {
                    0 => pending_writes.log_changed(Index(number)),
                    1 => pending_writes.hard_state_changed(),
                    2 => {
                        pending_writes.seal(Index(11), STATE, 0);
                    }
                    _ => {
                        pending_writes.complete(JobId(number), 0);
                    }
                }
                let jobs = || pending_writes.issued_writes.iter();
                let written = jobs()
                    .filter_map(|job| job.first_index)
                    .chain(pending_writes.open_first_index);
                let durable = written.min().map_or(Index(11), Index::previous);
                prop_assert_eq!(pending_writes.durable_index(Index(11)), durable);
            }
        }
    }
}
