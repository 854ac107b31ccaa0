//! Graceful shutdown. The node completes its pending requests, and a leader transfers leadership,
//! so that clients do not have to wait for an election timeout.

use std::time::Duration;

use raft_core::{RoleName, tuning};

use super::LocalNode;
use crate::ticks::ticks_to_duration;

/// How long a shutdown waits for pending requests to complete.
const REQUEST_GRACE_PERIOD: Duration = Duration::from_millis(300);
/// The extra time that a shutdown waits for the snapshot after a version upgrade. A shutdown has
/// five seconds in total, and some of that time must remain for closing the log.
pub(crate) const SNAPSHOT_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// A graceful shutdown in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shutdown {
    /// When the node stops, even if requests are still pending.
    pub(crate) deadline: Duration,
    /// Whether the node was the leader when the shutdown began, and has started a leadership
    /// transfer.
    is_transferring_leadership: bool,
}

impl Shutdown {
    pub(crate) fn begin(now: Duration, local: &mut LocalNode) -> Self {
        if let Some(core) = local.raft_mut() {
            tuning::persist_commit(core);
        }

        // Transfer leadership, so that the followers need not first detect that their leader is
        // gone.
        let is_leader = local.role() == RoleName::Leader;
        let is_transferring = is_leader
            && (local.raft_mut()).is_some_and(|core| core.transfer_leadership(None).is_ok());

        // The core gives up a transfer after an election timeout.
        let timeout = if is_transferring {
            REQUEST_GRACE_PERIOD.max(ticks_to_duration(local.timeouts_to_ticks(1)))
        } else {
            REQUEST_GRACE_PERIOD
        };
        Self {
            deadline: now + timeout,
            is_transferring_leadership: is_transferring,
        }
    }

    /// Whether the node may stop: its work and its leadership transfer are done, or the deadline
    /// has passed.
    pub(crate) fn can_stop(&self, now: Duration, has_work: bool, local: &LocalNode) -> bool {
        let leads = self.is_transferring_leadership && local.role() == RoleName::Leader;
        (!has_work && !leads) || now >= self.deadline
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::testing::{Cluster, node};

    #[test]
    fn stopping_follower_waits_for_pending_requests_until_the_grace_period_ends() {
        let mut local = node(1);
        let shutdown = Shutdown::begin(Duration::ZERO, &mut local);

        assert!(shutdown.can_stop(Duration::ZERO, false, &local));
        assert!(!shutdown.can_stop(Duration::ZERO, true, &local));
        assert!(shutdown.can_stop(REQUEST_GRACE_PERIOD, true, &local));
    }

    #[test]
    fn stopping_leader_waits_for_the_leadership_transfer() {
        let mut cluster = Cluster::new();
        let shutdown = Shutdown::begin(Duration::ZERO, cluster.leader());
        assert!(!shutdown.can_stop(REQUEST_GRACE_PERIOD, false, cluster.leader()));

        cluster.settle();
        assert!(shutdown.can_stop(REQUEST_GRACE_PERIOD, false, cluster.leader()));
    }
}
