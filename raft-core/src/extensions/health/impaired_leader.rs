//! A leader whose disk is full, that clients cannot connect to, or that is slow transfers its
//! leadership to a healthier voter.
//!
//! One rule weighs all three problems, so that nodes with different problems do not depose each
//! other forever. It has no state of its own.
//!
//! # Where it enters the protocol
//!
//! - `raft-core/src/replication/leader.rs::on_leader_tick` calls `transfer_if_impaired`.

use crate::raft::Raft;
use crate::replication::progress::Mode;

/// After how many election timeouts a leader that cannot serve all requests tries another transfer.
/// During each transfer, clients cannot write for up to one timeout.
const TRANSFER_RETRY_TIMEOUTS: u64 = 10;

impl Raft {
    /// Transfers leadership if this node's disk is full, if clients cannot connect to it, or if it
    /// is slow, and another voter can serve more requests. If the transfer fails, this node
    /// continues to lead.
    pub(crate) fn transfer_if_impaired(&mut self) {
        let has_no_transfer = self
            .leadership_mut()
            .is_some_and(|leadership| leadership.transfer.is_none());
        let full = self.disk_full.is_full();
        let unusable = self.usability.is_unusable();
        let delays = self.own_delays.latest();
        let slow = self.is_slow_leader() && !self.must_keep_leadership();
        if !has_no_transfer || !(full || unusable || slow) {
            return;
        }

        // The backoff also counts attempts in earlier terms. The target may have deposed this node
        // without winning, and would do so again.
        let backoff_ticks = TRANSFER_RETRY_TIMEOUTS * u64::from(self.config.election_timeout_ticks);
        if self
            .transfer_attempts
            .has_recent_attempt(self.now, backoff_ticks)
        {
            return;
        }

        let to = self.best_transfer_target_where(|peer| {
            // The target must have none of the problems that this node does not have. Otherwise
            // nodes with different problems would depose each other forever.
            let peer_unusable = peer.health.is_unusable.unwrap_or(true);
            let is_worse = (peer.health.is_disk_full && !full) || (peer_unusable && !unusable);
            let is_healthier = (full && !peer.health.is_disk_full) || (unusable && !peer_unusable);
            let is_faster = slow && self.compare_delays(delays, peer.health.delays).is_some();

            !is_worse
                && (is_healthier || is_faster)
                // The target must lack only entries that are in flight, so clients do not wait
                // long. Under load, a slower peer never has all committed entries.
                && peer.mode == Mode::Replicate
                && peer.next_index > self.commit
                && self.transfer_attempts.may_retry(peer.member, self.now, backoff_ticks)
        });

        if let Some(to) = to {
            self.start_transfer(to, false);
        }
    }
}
