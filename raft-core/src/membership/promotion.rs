//! Promotes learners to voters when they have caught up (thesis §4.2.1).
//!
//! The leader measures replication to a learner in rounds. A round ends when the learner has the
//! entry that was the leader's last one at the start. If a round takes less than an election
//! timeout, the learner is fast enough: as a voter, it would delay commits no longer than an
//! election does.
//!
//! The membership says which learners are to be promoted, so a new leader continues, with new
//! rounds.

use alloc::vec::Vec;

use crate::membership::change::{ChangeStep, MemberRole, MembershipChange};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::Index;

/// A learner's current catch-up round (thesis §4.2.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CatchUpRound {
    /// The index that the learner must reach to end the round.
    target_index: Index,
    pub(crate) began_at: u64,
    /// Whether the learner's last round took less than an election timeout.
    is_caught_up: bool,
}

impl CatchUpRound {
    /// Starts the first round, for a leader whose log ends at `last`.
    pub(crate) const fn begin(last: Index, now: u64) -> Self {
        Self {
            target_index: last,
            began_at: now,
            is_caught_up: false,
        }
    }

    /// Starts the next round if the learner's `match_index` has reached the target, and updates
    /// whether the learner has caught up. The leader's log ends at `last`.
    fn record_progress(&mut self, match_index: Index, last: Index, now: u64, timeout: u64) {
        let ticks = now - self.began_at;
        if match_index >= self.target_index {
            *self = Self {
                target_index: last,
                began_at: now,
                is_caught_up: ticks < timeout,
            };
        } else if ticks >= timeout {
            // The learner was fast enough in the last round, but has fallen behind since.
            self.is_caught_up = false;
        }
    }
}

impl Raft {
    /// Promotes the learners that have caught up, all in one change, which saves a joint
    /// configuration for each.
    pub(crate) fn promote_learners(&mut self) {
        if matches!(&self.role, Role::Leader(leadership) if !leadership.catch_up_rounds.is_empty())
        {
            self.promote_caught_up_learners();
        }
    }

    // Not inlined: this is rare, and its caller runs all the time.
    #[inline(never)]
    fn promote_caught_up_learners(&mut self) {
        let now = self.now;
        let last = self.log.last().index;
        let timeout = u64::from(self.config.election_timeout_ticks);
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };

        let mut steps = Vec::new();
        for (node, catch_up) in &mut leadership.catch_up_rounds {
            // A learner that has not responded yet cannot have caught up.
            let Some(peer) = leadership.peers.get(node).filter(|peer| peer.has_responded) else {
                continue;
            };

            catch_up.record_progress(peer.match_index, last, now, timeout);
            let alive = now - peer.last_response_at < timeout;
            if catch_up.is_caught_up && alive {
                steps.push(ChangeStep::Role(peer.member, MemberRole::Voter));
            }
        }

        // A promotion is a membership change, with the same conditions.
        let current_at = self.memberships.current_log_id();
        if steps.is_empty() || self.check_may_change(current_at).is_err() {
            return;
        }

        // Ignore an error, such as a learner that lacks the newest membership. The next flush tries
        // again.
        if let Ok(next) = self.next_membership(MembershipChange { steps }) {
            self.append_membership(next);
        }
    }
}
