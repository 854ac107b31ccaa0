//! The shutdown of a node that was told to stop. Open requests are answered, and a leader transfers
//! leadership, so that clients do not have to wait for an election timeout.

use std::time::Duration;

use raft_core::RoleName;

use super::LocalNode;
use crate::ticks::tick_times;

/// How long open requests may still be answered.
const GRACE: Duration = Duration::from_millis(300);
/// How much longer a node waits for the snapshot of a new version. Part of the five seconds for
/// a stop must remain for closing the log.
pub(crate) const SNAPSHOT_GRACE: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Shutdown {
    /// When the node stops, even if requests are open.
    pub(crate) deadline: Duration,
    /// Whether the node led when it was told to stop, and has begun to transfer leadership.
    transfers: bool,
}

impl Shutdown {
    pub(crate) fn begin(now: Duration, local: &mut LocalNode) -> Self {
        if let Some(core) = local.raft_mut() {
            core.persist_commit();
        }

        // Otherwise, the others would first have to notice that their leader is gone.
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

    /// Whether the work is done and another node leads, or the time for that is over.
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
