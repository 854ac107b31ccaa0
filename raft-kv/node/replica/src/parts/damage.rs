//! Replaces files that are found to be corrupt while the node runs.
//!
//! The state machine holds the effects of all applied entries. So the repair needs no other node:
//! the log continues in a new segment, and a snapshot replaces all earlier segments.
//!
//! The node acts on new corruption at once. The same corruption is reported repeatedly until it is
//! gone, and must not cost a segment or a snapshot each time.

use raft_core::{FetchId, Index, Membership};
use raft_node_machine::wire::SnapshotFile;

use super::announcer::announce_members;
use super::{LocalNode, Outbox};
use crate::{Action, Exit, FoundDamage, Remedy, WorkerJob};

/// The delay before the node retries a request for a new log segment, in election timeouts.
const RETIRE_AGAIN_TIMEOUTS: u64 = 5;

/// The state of the repairs of corrupt files on a running node.
#[derive(Debug, Default)]
pub(crate) struct Damage {
    /// The number of the newest corrupt log segment. It is retired together with all older
    /// segments.
    newest_segment: Option<u64>,
    /// When to repeat the pending request for a new log segment, in ticks since the start.
    retire_again_at: Option<u64>,
    record_again: Option<UnrecordedMembers>,
}

/// A membership whose write to the file `members` has failed, and will be retried.
#[derive(Debug)]
struct UnrecordedMembers {
    at: Index,
    membership: Membership,
    retry_at_ticks: u64,
}

impl Damage {
    pub(crate) fn on_damage(
        &mut self,
        found: FoundDamage,
        local: &mut LocalNode,
        out: &mut impl Outbox,
    ) {
        if local.stopped {
            return;
        }

        match found.remedy {
            Some(Remedy::ReplaceSnapshot(file)) => replace_snapshot(file, local),
            Some(Remedy::RetireSegment(number)) => self.on_damaged_segment(number, local, out),
            // Retiring the segments also rewrites both copies of the superblock.
            Some(Remedy::RewriteSuperblock) => self.retire_segments(local, out),
            Some(Remedy::RewriteMembers) => record_members_again(local, out),
            None => {}
        }
    }

    fn on_damaged_segment(&mut self, number: u64, local: &LocalNode, out: &mut impl Outbox) {
        if self.newest_segment.is_none_or(|newest| number > newest) {
            self.newest_segment = Some(number);
            self.retire_segments(local, out);
        }
    }

    /// Handles a corrupt entry at `index` that the core wanted to read. Fails if the entry is not
    /// applied yet.
    pub(crate) fn on_damaged_entry(
        &mut self,
        id: FetchId,
        index: Index,
        found: FoundDamage,
        local: &mut LocalNode,
        out: &mut impl Outbox,
    ) -> Result<(), Exit> {
        // No snapshot can cover an entry that this node cannot apply.
        if index > local.applied {
            return Err(Exit::Damaged(found.what));
        }

        self.on_damage(found, local, out);
        // The follower that needs the entry receives the next snapshot instead.
        if let Some(core) = local.raft_mut() {
            core.fetched(id, Vec::new());
        }
        Ok(())
    }

    fn retire_segments(&mut self, local: &LocalNode, out: &mut impl Outbox) {
        // A request in progress covers all segments that exist.
        if self.retire_again_at.is_none() {
            self.retire_again_at = Some(local.ticks + local.timeouts(RETIRE_AGAIN_TIMEOUTS));
            out.push(Action::RetireSegments);
        }
    }

    /// Retries an overdue request for a new segment. On a full disk, the log does not respond to
    /// it.
    pub(crate) fn poll_retirement(&mut self, local: &LocalNode, out: &mut impl Outbox) {
        if self.retire_again_at.is_some_and(|at| at <= local.ticks) {
            self.retire_again_at = None;
            self.retire_segments(local, out);
        }
    }

    /// Requests compaction up to `last`, once the log writes all later entries to new segments.
    pub(crate) fn on_segments_retired(&mut self, last: Index, local: &mut LocalNode) {
        self.retire_again_at = None;
        if let Some(core) = local.raft_mut() {
            core.request_compaction(last);
        }
    }

    /// Schedules a retry after a failed write of the file `members`.
    pub(crate) fn on_members_not_recorded(
        &mut self,
        at: Index,
        membership: Membership,
        local: &LocalNode,
    ) {
        self.record_again = Some(UnrecordedMembers {
            at,
            membership,
            retry_at_ticks: local.ticks + local.repair_timeout_ticks(),
        });
    }

    /// Writes the file `members` again, if that is due.
    pub(crate) fn tick(&mut self, local: &LocalNode, out: &mut impl Outbox) {
        let unrecorded = self.record_again.as_ref();
        let is_due = unrecorded.is_some_and(|members| members.retry_at_ticks <= local.ticks);
        if is_due && let Some(UnrecordedMembers { at, membership, .. }) = self.record_again.take() {
            out.start_job(WorkerJob::RecordMembers { at, membership });
        }
    }
}

/// Tells the core that a snapshot file is corrupt, so that the core requests a new snapshot.
pub(crate) fn replace_snapshot(file: SnapshotFile, local: &mut LocalNode) {
    if let Some(core) = local.raft_mut() {
        core.snapshot_damaged(file.last);
    }
}

fn record_members_again(local: &LocalNode, out: &mut impl Outbox) {
    // Without an applied membership, the node writes the file when it applies one.
    if let Some(state) = local
        .raft()
        .and_then(|raft| raft.snapshot_at(local.applied))
    {
        announce_members(state.membership_at.index, &state.membership, out);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::parts::testing::{Actions, node, summary, voters};

    fn segment(number: u64) -> FoundDamage {
        FoundDamage::in_log(Path::new(&format!("{number:020}.seg")), "damaged".into())
    }

    #[test]
    fn the_same_damage_costs_one_segment() {
        let mut local = node(1);
        let mut damage = Damage::default();
        let mut retires = |number| {
            let mut out = Actions::new();
            damage.on_damage(segment(number), &mut local, &mut out);
            damage.on_segments_retired(Index(1), &mut local);
            !out.is_empty()
        };

        assert_eq!([2, 2, 1, 3].map(&mut retires), [true, false, false, true]);
    }

    #[test]
    fn requests_that_had_no_success_are_repeated() {
        let mut local = node(1);
        let mut damage = Damage::default();
        let mut out = Actions::new();
        damage.on_damage(segment(1), &mut local, &mut Actions::new());
        damage.on_members_not_recorded(Index(1), voters(&[1]), &local);

        damage.poll_retirement(&local, &mut out);
        damage.tick(&local, &mut out);
        assert!(out.is_empty());

        local.ticks += local.timeouts(RETIRE_AGAIN_TIMEOUTS);
        damage.poll_retirement(&local, &mut out);
        damage.tick(&local, &mut out);
        assert_eq!(summary(&mut out), ["RetireSegments", "RecordMembers"]);
    }

    #[test]
    fn only_a_damaged_entry_that_is_not_applied_stops_the_node() {
        let mut local = node(1);
        local.applied = Index(5);
        let mut on_damaged = |index| {
            Damage::default().on_damaged_entry(
                FetchId(1),
                Index(index),
                segment(1),
                &mut local,
                &mut Actions::new(),
            )
        };

        assert_eq!(on_damaged(5), Ok(()));
        assert_eq!(on_damaged(6), Err(Exit::Damaged("damaged".into())));
    }
}
