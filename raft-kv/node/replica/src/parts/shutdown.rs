//! Graceful shutdown. The node completes its pending requests, and a leader transfers leadership,
//! so that clients do not have to wait for an election timeout.

use std::time::Duration;

use raft_core::RoleName;

use super::LocalNode;
use crate::ticks::tick_times;

/// How long a shutdown waits for pending requests to complete.
const GRACE: Duration = Duration::from_millis(300);
/// The extra time that a shutdown waits for the snapshot after a version upgrade. A shutdown has
/// five seconds in total, and some of that time must remain for closing the log.
pub(crate) const SNAPSHOT_GRACE: Duration = Duration::from_secs(3);

/// A graceful shutdown in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shutdown {
    /// When the node stops, even if requests are still pending.
    pub(crate) deadline: Duration,
    /// Whether the node was the leader when the shutdown began, and has started a leadership
    /// transfer.
    transfers: bool,
}

impl Shutdown {
    pub(crate) fn begin(now: Duration, local: &mut LocalNode) -> Self {
        if let Some(core) = local.raft_mut() {
            core.persist_commit();
        }

        // Transfer leadership, so that the followers need not first detect that their leader is
        // gone.
        let leads = local.role() == RoleName::Leader;
        let transfers =
            leads && (local.raft_mut()).is_some_and(|core| core.transfer_leadership(None).is_ok());

        // The core gives up a transfer after an election timeout.
        let timeout = if transfers {
            GRACE.max(tick_times(local.timeouts(1)))
        } else {
            GRACE
        };
        Self {
            deadline: now + timeout,
            transfers,
        }
    }

    /// Whether the node may stop: its work and its leadership transfer are done, or the deadline
    /// has passed.
    pub(crate) fn can_stop(&self, now: Duration, has_work: bool, local: &LocalNode) -> bool {
        let leads = self.transfers && local.role() == RoleName::Leader;
        (!has_work && !leads) || now >= self.deadline
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parts::testing::{Cluster, node};

    #[test]
    fn a_follower_waits_for_its_requests_but_not_for_long() {
        let mut local = node(1);
        let shutdown = Shutdown::begin(Duration::ZERO, &mut local);

        assert!(shutdown.can_stop(Duration::ZERO, false, &local));
        assert!(!shutdown.can_stop(Duration::ZERO, true, &local));
        assert!(shutdown.can_stop(GRACE, true, &local));
    }

    #[test]
    fn a_leader_waits_until_another_node_leads() {
        let mut cluster = Cluster::new();
        let shutdown = Shutdown::begin(Duration::ZERO, cluster.leader());
        assert!(!shutdown.can_stop(GRACE, false, cluster.leader()));

        cluster.settle();
        assert!(shutdown.can_stop(GRACE, false, cluster.leader()));
    }
}
