//! Sends the commit index to the followers soon, because clients may watch on them.

use std::time::Duration;

use raft_core::Raft;

use super::Replica;
use crate::Storage;

/// How long the commit index waits for an append that it can go with. A client that writes without
/// a pause causes the next append sooner. So an extra message is sent only when writes pause.
const COMMIT_WAITS_MAX: Duration = Duration::from_millis(1);

impl<S: Storage, W, R> Replica<S, W, R> {
    /// When to broadcast the commit index, if some follower lacks it. Ask after all actions are
    /// carried out.
    pub(super) fn commit_broadcast_at(&mut self, now: Duration) -> Option<Duration> {
        let needed = self
            .raft_mut()
            .is_some_and(|core| core.needs_commit_broadcast());
        let at = self.commit_broadcast_at.unwrap_or(now + COMMIT_WAITS_MAX);
        self.commit_broadcast_at = needed.then_some(at);
        self.commit_broadcast_at
    }

    /// Broadcasts the commit index if it is time. Returns whether that causes actions.
    pub(super) fn broadcast_commit(&mut self, now: Duration) -> bool {
        let due = self.commit_broadcast_at.take_if(|at| *at <= now).is_some();
        // An append may have sent it meanwhile.
        let core = self
            .raft_mut()
            .filter(|core| due && core.needs_commit_broadcast());
        core.map(Raft::broadcast_commit).is_some()
    }
}
