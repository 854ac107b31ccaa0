//! Returns leadership to a voter with a higher priority.
//!
//! Priorities only order the candidates of an election, so another voter leads after an outage. It
//! hands over when a preferred voter has been fit for a while. Each transfer doubles that time. So
//! a voter that fails again and again interrupts the cluster less and less often.

use std::collections::BTreeMap;

use raft_core::NodeId;

use super::LocalNode;

/// For how many election timeouts a voter has to be fit before the first transfer.
const FIT_TIMEOUTS: u64 = 10;
/// The most times that this doubles: to about ten minutes by default.
const DOUBLINGS_MAX: u32 = 6;
/// After this number of election timeouts without a transfer, the wait is short again.
const FORGET_TIMEOUTS: u64 = 3600;

/// All times are in ticks.
#[derive(Debug, Default)]
pub(crate) struct PreferredLeader {
    /// Since when each preferred voter has been fit without a break.
    fit_since: BTreeMap<NodeId, u64>,
    /// The number of recent transfers by this node, and the time of the last one.
    transfers: u32,
    transferred_at: u64,
}

impl PreferredLeader {
    /// The voter that should take over now, if there is one. Call this regularly on every node.
    pub(crate) fn due_transfer(&mut self, is_paused: bool, local: &LocalNode) -> Option<NodeId> {
        let raft = local.raft()?;
        let now = local.ticks;

        let since = |node| (node, self.fit_since.get(&node).copied().unwrap_or(now));
        self.fit_since = raft.preferred_leaders().map(since).collect();
        // An operator may have moved the leadership away for maintenance.
        if is_paused {
            return None;
        }

        if now - self.transferred_at >= local.timeouts(FORGET_TIMEOUTS) {
            self.transfers = 0;
        }
        let wait = local.timeouts(FIT_TIMEOUTS) << self.transfers.min(DOUBLINGS_MAX);

        let priority = |node: &NodeId| raft.membership().member(*node).map(|it| it.priority);
        let steady = self.fit_since.iter().filter(|(_, at)| now - **at >= wait);
        let to = steady.map(|(node, _)| *node).max_by_key(priority)?;

        self.fit_since.clear();
        self.transfers += 1;
        self.transferred_at = now;
        Some(to)
    }
}
