//! Replaces files that are found to be corrupt while the node runs.
//!
//! The state machine holds the effects of all applied entries. So the repair needs no other node:
//! the log continues in a new segment, and a snapshot replaces all earlier segments.
//!
//! The node acts on new corruption at once. The same corruption is reported repeatedly until it is
//! gone, and must not cost a segment or a snapshot each time.

use raft_core::{FetchId, Index, Membership, repair, tuning};
use raft_node_machine::wire::SnapshotFile;
use raft_node_protocol::{FileKind, ProblemKind};

use super::membership_announcer::publish_committed_membership;
use super::{LocalNode, Outbox};
use crate::{Action, BackendReport, Corruption, Exit, RepairAction, WorkerJob};

/// The delay before the node retries a request for a new log segment, in election timeouts.
const SEGMENT_RETIRE_RETRY_TIMEOUTS: u64 = 5;

/// The state of the repairs of corrupt files on a running node.
#[derive(Debug, Default)]
pub(crate) struct CorruptionRepair {
    /// The number of the newest corrupt log segment. It is retired together with all older
    /// segments.
    newest_corrupt_segment: Option<u64>,
    /// When to repeat the pending request for a new log segment, in ticks since the start.
    retire_retry_at_ticks: Option<u64>,
    unrecorded_membership: Option<UnrecordedMembership>,
    has_corrupt_values: bool,
}

/// A membership whose write to the file `members` has failed, and will be retried.
#[derive(Debug)]
struct UnrecordedMembership {
    at: Index,
    membership: Membership,
    retry_at_ticks: u64,
}

impl CorruptionRepair {
    pub(crate) fn on_corruption(
        &mut self,
        corruption: Corruption,
        local: &mut LocalNode,
        out: &mut impl Outbox,
    ) {
        if local.is_stopped {
            return;
        }

        match corruption.repair {
            Some(RepairAction::ReplaceSnapshot(file)) => replace_corrupt_snapshot(file, local),
            Some(RepairAction::RetireSegment(number)) => {
                self.on_corrupt_segment(number, local, out);
            }
            // Retiring the segments also rewrites both copies of the superblock.
            Some(RepairAction::RewriteSuperblock) => self.retire_segments(local, out),
            Some(RepairAction::RewriteMembers) => rewrite_members_file(local, out),
            None => {}
        }
    }

    /// Whether a corrupt data file may hold current values. Their only other copy may be in a
    /// compacted log segment, where a recovery can find it.
    pub(crate) fn has_corrupt_values(&self) -> bool {
        self.has_corrupt_values
    }

    pub(crate) fn on_backend_report(&mut self, report: &BackendReport) {
        let mut files = report.corrupt_files.iter();
        let has_corrupt_file = files.any(|file| file.kind == FileKind::Data);
        // A recovery saves no old revisions, so keeping segments for one would only fill the disk.
        let mut problems = report.problems.iter();
        let is_only_history = problems.any(|problem| problem.kind == ProblemKind::OldValueLost);
        self.has_corrupt_values = has_corrupt_file && !is_only_history;
    }

    fn on_corrupt_segment(&mut self, number: u64, local: &LocalNode, out: &mut impl Outbox) {
        if self
            .newest_corrupt_segment
            .is_none_or(|newest| number > newest)
        {
            self.newest_corrupt_segment = Some(number);
            self.retire_segments(local, out);
        }
    }

    /// Handles a corrupt entry at `index` that the core wanted to read. Fails if the entry is not
    /// applied yet.
    pub(crate) fn on_corrupt_entry(
        &mut self,
        id: FetchId,
        index: Index,
        corruption: Corruption,
        local: &mut LocalNode,
        out: &mut impl Outbox,
    ) -> Result<(), Exit> {
        // Stop the node if the corrupt entry is not applied yet, because no local snapshot can then
        // replace it.
        if index > local.applied {
            return Err(Exit::Corrupt(corruption.description));
        }

        self.on_corruption(corruption, local, out);
        // Complete the core's log read with no entries. The follower that needs the entry receives
        // the next snapshot instead.
        if let Some(core) = local.raft_mut() {
            core.fetched(id, Vec::new());
        }
        Ok(())
    }

    fn retire_segments(&mut self, local: &LocalNode, out: &mut impl Outbox) {
        // Send no second request while one is pending, because that one retires all existing
        // segments.
        if self.retire_retry_at_ticks.is_none() {
            self.retire_retry_at_ticks =
                Some(local.now_ticks + local.timeouts_to_ticks(SEGMENT_RETIRE_RETRY_TIMEOUTS));
            out.push(Action::RetireSegments);
        }
    }

    /// Retries an overdue request for a new segment. On a full disk, the log does not respond to
    /// it.
    pub(crate) fn retry_segment_retirement(&mut self, local: &LocalNode, out: &mut impl Outbox) {
        if self
            .retire_retry_at_ticks
            .is_some_and(|at| at <= local.now_ticks)
        {
            self.retire_retry_at_ticks = None;
            self.retire_segments(local, out);
        }
    }

    /// Requests compaction up to `last`, once the log writes all later entries to new segments.
    pub(crate) fn on_segments_retired(&mut self, last: Index, local: &mut LocalNode) {
        self.retire_retry_at_ticks = None;
        if let Some(core) = local.raft_mut() {
            repair::request_compaction(core, last);
        }
    }

    /// Schedules a retry after a failed write of the file `members`.
    pub(crate) fn on_members_file_write_failed(
        &mut self,
        at: Index,
        membership: Membership,
        local: &LocalNode,
    ) {
        self.unrecorded_membership = Some(UnrecordedMembership {
            at,
            membership,
            retry_at_ticks: local.now_ticks + local.repair_timeout_ticks(),
        });
    }

    /// Writes the file `members` again, if that is due.
    pub(crate) fn tick(&mut self, local: &LocalNode, out: &mut impl Outbox) {
        let unrecorded = self.unrecorded_membership.as_ref();
        let is_due = unrecorded.is_some_and(|members| members.retry_at_ticks <= local.now_ticks);
        if is_due
            && let Some(UnrecordedMembership { at, membership, .. }) =
                self.unrecorded_membership.take()
        {
            out.start_job(WorkerJob::RecordMembers { at, membership });
        }
    }
}

/// Tells the core that a snapshot file is corrupt, so that the core requests a new snapshot.
pub(crate) fn replace_corrupt_snapshot(file: SnapshotFile, local: &mut LocalNode) {
    if let Some(core) = local.raft_mut() {
        repair::snapshot_corrupted(core, file.last);
    }
}

fn rewrite_members_file(local: &LocalNode, out: &mut impl Outbox) {
    // Write nothing if no membership is applied yet. The node writes the file when it applies one.
    if let Some(state) = local
        .raft()
        .and_then(|raft| tuning::snapshot_at(raft, local.applied))
    {
        publish_committed_membership(state.membership_at.index, &state.membership, out);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::components::testing::{Actions, node, take_action_summaries, voters};

    fn segment_corruption(number: u64) -> Corruption {
        Corruption::in_log(Path::new(&format!("{number:020}.seg")), "damaged".into())
    }

    #[test]
    fn repeated_report_of_a_corrupt_segment_retires_segments_only_once() {
        let mut local = node(1);
        let mut repair = CorruptionRepair::default();
        let mut retires = |number| {
            let mut out = Actions::new();
            repair.on_corruption(segment_corruption(number), &mut local, &mut out);
            repair.on_segments_retired(Index(1), &mut local);
            !out.is_empty()
        };

        assert_eq!([2, 2, 1, 3].map(&mut retires), [true, false, false, true]);
    }

    #[test]
    fn failed_segment_retirement_and_members_file_write_are_retried() {
        let mut local = node(1);
        let mut repair = CorruptionRepair::default();
        let mut out = Actions::new();
        repair.on_corruption(segment_corruption(1), &mut local, &mut Actions::new());
        repair.on_members_file_write_failed(Index(1), voters(&[1]), &local);

        repair.retry_segment_retirement(&local, &mut out);
        repair.tick(&local, &mut out);
        assert!(out.is_empty());

        local.now_ticks += local.timeouts_to_ticks(SEGMENT_RETIRE_RETRY_TIMEOUTS);
        repair.retry_segment_retirement(&local, &mut out);
        repair.tick(&local, &mut out);
        assert_eq!(
            take_action_summaries(&mut out),
            ["RetireSegments", "RecordMembers"]
        );
    }

    #[test]
    fn corrupt_entry_stops_the_node_only_if_not_yet_applied() {
        let mut local = node(1);
        local.applied = Index(5);
        let mut on_corrupt = |index| {
            CorruptionRepair::default().on_corrupt_entry(
                FetchId(1),
                Index(index),
                segment_corruption(1),
                &mut local,
                &mut Actions::new(),
            )
        };

        assert_eq!(on_corrupt(5), Ok(()));
        assert_eq!(on_corrupt(6), Err(Exit::Corrupt("damaged".into())));
    }
}
