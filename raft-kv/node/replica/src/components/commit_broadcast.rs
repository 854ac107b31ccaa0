//! Sends a new commit index to the followers promptly, because clients may watch for changes there.

use std::time::Duration;

use raft_core::tuning;

use super::LocalNode;

/// How long a new commit index waits to be piggybacked on an `AppendEntries`. A client that writes
/// continuously causes the next one sooner, so an extra message is sent only when writes pause.
const COMMIT_BROADCAST_DELAY: Duration = Duration::from_millis(1);

/// The leader's timer for sending a new commit index to the followers.
#[derive(Debug, Default)]
pub(crate) struct CommitBroadcast {
    /// When to send the commit index to the followers, unless an `AppendEntries` carries it first.
    broadcast_at: Option<Duration>,
}

impl CommitBroadcast {
    /// Returns when to broadcast the commit index, if a follower lacks it. Call this after all
    /// actions are carried out.
    pub(crate) fn due_at(&mut self, now: Duration, local: &mut LocalNode) -> Option<Duration> {
        let is_needed = local
            .raft_mut()
            .is_some_and(|core| tuning::needs_commit_broadcast(core));
        let broadcast_at = self.broadcast_at.unwrap_or(now + COMMIT_BROADCAST_DELAY);
        self.broadcast_at = is_needed.then_some(broadcast_at);
        self.broadcast_at
    }

    /// Broadcasts the commit index if the timer has expired. Returns whether that causes actions.
    pub(crate) fn poll(&mut self, now: Duration, local: &mut LocalNode) -> bool {
        if self
            .broadcast_at
            .is_none_or(|broadcast_at| now < broadcast_at)
        {
            return false;
        }
        self.broadcast_at = None;

        // Check again whether a follower lacks the commit index, because an `AppendEntries` may
        // have carried it meanwhile.
        if let Some(core) = local.raft_mut()
            && tuning::needs_commit_broadcast(core)
        {
            tuning::broadcast_commit(core);
            return true;
        }
        false
    }
}
