//! Returns leadership to a voter with a higher priority.
//!
//! Priorities only order the candidates of an election, so another voter leads after an outage.
//! That leader transfers leadership once a preferred voter has been healthy for a while. Each
//! transfer doubles that time, so a voter that fails repeatedly interrupts the cluster less and
//! less often.

use std::collections::BTreeMap;

use raft_core::{NodeId, health};

use super::LocalNode;

/// For how many election timeouts a preferred voter must be healthy before the first transfer.
const HEALTHY_BEFORE_TRANSFER_TIMEOUTS: u64 = 10;
/// How often the wait before a transfer doubles at most: to about ten minutes by default.
const BACKOFF_DOUBLINGS_MAX: u32 = 6;
/// The number of election timeouts without a transfer after which the backoff is reset.
const BACKOFF_RESET_TIMEOUTS: u64 = 3600;

/// Decides when to transfer leadership to a voter with a higher priority.
#[derive(Debug, Default)]
pub(crate) struct PreferredLeader {
    /// Since when each preferred voter has been continuously healthy, in ticks since the start.
    healthy_since_ticks: BTreeMap<NodeId, u64>,
    /// The number of recent leadership transfers by this node, which determines the backoff.
    recent_transfers: u32,
    transferred_at_ticks: u64,
}

impl PreferredLeader {
    /// Returns the voter to transfer leadership to now, if any. Call this regularly on every node.
    pub(crate) fn due_transfer_target(
        &mut self,
        is_paused: bool,
        local: &LocalNode,
    ) -> Option<NodeId> {
        let raft = local.raft()?;
        let now = local.now_ticks;

        let since = |node| {
            (
                node,
                self.healthy_since_ticks.get(&node).copied().unwrap_or(now),
            )
        };
        self.healthy_since_ticks = health::preferred_leaders(raft).map(since).collect();
        // Respect a pause: an operator may have moved leadership away for maintenance.
        if is_paused {
            return None;
        }

        if now - self.transferred_at_ticks >= local.timeouts_to_ticks(BACKOFF_RESET_TIMEOUTS) {
            self.recent_transfers = 0;
        }
        let wait_ticks = local.timeouts_to_ticks(HEALTHY_BEFORE_TRANSFER_TIMEOUTS)
            << self.recent_transfers.min(BACKOFF_DOUBLINGS_MAX);

        let priority = |node: &NodeId| {
            raft.membership()
                .member(*node)
                .map(|member| member.priority)
        };
        let stable_voters = self
            .healthy_since_ticks
            .iter()
            .filter(|(_, at)| now - **at >= wait_ticks);
        let to = stable_voters.map(|(node, _)| *node).max_by_key(priority)?;

        self.healthy_since_ticks.clear();
        self.recent_transfers += 1;
        self.transferred_at_ticks = now;
        Some(to)
    }
}
