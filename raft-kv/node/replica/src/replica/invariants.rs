//! Checks the invariants between the components of a replica, at the end of each round. No input
//! from a peer, a disk or a user can break them.

use super::Replica;
use crate::Backend;

impl<B: Backend, W, R> Replica<B, W, R> {
    pub(super) fn check_invariants(&self) {
        let applied = self.local.applied;
        match self.local.raft() {
            Some(core) => assert!(
                applied <= core.commit(),
                "only committed entries are applied"
            ),
            None => self.check_without_cluster(),
        }
        assert!(
            !self.snapshot_receiver.is_receiving_for_repair()
                || self.log_repair.waits_for_snapshot(),
            "a leader or a repair waits for each snapshot that is fetched"
        );

        if cfg!(debug_assertions) {
            self.unapplied.check_invariants(&self.local);
            self.writes.check_invariants(applied);
            self.reads.check_invariants(applied);
        }
    }

    fn check_without_cluster(&self) {
        assert!(
            self.open_request_count() == 0 && self.pending_membership_changes.is_empty(),
            "a node without a cluster rejects all requests"
        );
        assert!(
            self.unapplied.is_empty() && self.snapshot_receiver.incoming_snapshot().is_none(),
            "a node without a cluster gets neither entries nor snapshots"
        );
    }
}
