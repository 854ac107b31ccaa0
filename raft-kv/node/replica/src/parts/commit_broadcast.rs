//! Sends the commit index to the followers soon, because clients may follow changes there.

use std::time::Duration;

use super::LocalNode;

/// How long the commit index waits for an append that it can go with. A client that writes without
/// a pause causes the next append sooner. So an extra message is sent only when writes pause.
const COMMIT_WAITS_MAX: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(crate) struct CommitBroadcast {
    /// When to send the commit index to the followers, if no append does so before.
    at: Option<Duration>,
}

impl CommitBroadcast {
    /// When to broadcast the commit index, if some follower lacks it. Ask after all actions are
    /// carried out.
    pub(crate) fn due_at(&mut self, now: Duration, local: &mut LocalNode) -> Option<Duration> {
        let needed = local
            .raft_mut()
            .is_some_and(|core| core.needs_commit_broadcast());
        let at = self.at.unwrap_or(now + COMMIT_WAITS_MAX);
        self.at = needed.then_some(at);
        self.at
    }

    /// Broadcasts the commit index if it is time. Returns whether that causes actions.
    pub(crate) fn poll(&mut self, now: Duration, local: &mut LocalNode) -> bool {
        if self.at.is_none_or(|at| now < at) {
            return false;
        }
        self.at = None;

        // An append may have sent it meanwhile.
        if let Some(core) = local.raft_mut()
            && core.needs_commit_broadcast()
        {
            core.broadcast_commit();
            return true;
        }
        false
    }
}
