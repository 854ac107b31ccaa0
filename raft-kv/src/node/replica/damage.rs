//! Replaces files that are found damaged while the node runs.
//!
//! The state machine has everything that the applied entries say. So the node needs no other one:
//! the log continues in a new segment, and a snapshot replaces all earlier segments.

use raft_core::{FetchId, Index};

use super::action::Exit;
use super::events::FoundDamage;
use super::{Action, Notice, Replica};
use crate::node::ReplicaState;

/// The node acts on damage at most once in this number of election timeouts. A follower asks for a
/// damaged entry again and again, and each new segment would need another snapshot.
const PAUSE_TIMEOUTS: u64 = 30;

impl<S: ReplicaState, W, R> Replica<S, W, R> {
    pub(super) fn on_damage(&mut self, found: FoundDamage) {
        let pause = PAUSE_TIMEOUTS * u64::from(self.config.core.election_timeout_ticks);
        if self.stopped
            || self
                .damage_found_at
                .is_some_and(|at| self.ticks - at < pause)
        {
            return;
        }
        self.damage_found_at = Some(self.ticks);
        let notice = Notice::Damage { what: found.what };
        self.actions.push_back(Action::Notice(notice));
        match found.snapshot {
            Some(file) => self.snapshot_verified(file, false),
            None => self.actions.push_back(Action::RetireSegments),
        }
    }

    /// Whether damage was found since the start.
    #[must_use]
    pub fn has_found_damage(&self) -> bool {
        self.damage_found_at.is_some()
    }

    /// The entry at `index` could not be read for a fetch.
    pub(super) fn on_damaged_entry(
        &mut self,
        id: FetchId,
        index: Index,
        what: String,
    ) -> Result<(), Exit> {
        // No snapshot can cover an entry that this node cannot apply.
        if index > self.applied {
            return Err(Exit::Damaged(what));
        }
        self.on_damage(FoundDamage {
            what,
            snapshot: None,
        });
        // The follower that needs it receives the next snapshot instead.
        self.fetched(id, Vec::new());
        Ok(())
    }

    /// The log has written all entries after `last` to new segments.
    pub(super) fn on_segments_retired(&mut self, last: Index) {
        if let Some(core) = self.raft_mut() {
            core.log_damaged(last);
        }
    }
}
