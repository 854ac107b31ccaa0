//! The shutdown of a node that was told to stop. Open requests are answered, and a leader transfers
//! leadership, so that clients do not have to wait for an election timeout.

use std::time::Duration;

use raft_core::RoleName;

use super::Replica;
use crate::Storage;
use crate::ticks::tick_times;

/// How long open requests may still be answered.
const GRACE: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug)]
pub(super) struct Shutdown {
    /// When the node stops, even if requests are open.
    pub(super) deadline: Duration,
    /// Whether the node led when it was told to stop, and has begun to transfer leadership.
    transfers: bool,
}

impl<S: Storage, W, R> Replica<S, W, R> {
    /// Begins the shutdown. From now on, new requests are refused. `now` is as in
    /// [`Replica::advance`].
    pub fn begin_shutdown(&mut self, now: Duration) {
        if self.is_shutting_down() {
            return;
        }
        let leads = self.role() == RoleName::Leader;
        // Otherwise, the others would first have to notice that their leader is gone.
        let transfers = leads && self.transfer_leadership(None).is_ok();
        // The core gives up a transfer after an election timeout.
        let patience = if transfers {
            GRACE.max(tick_times(self.election_timeout_ticks().into()))
        } else {
            GRACE
        };
        self.shutdown = Some(Shutdown {
            deadline: now + patience,
            transfers,
        });
    }

    /// Whether the shutdown has begun.
    #[must_use]
    pub fn is_shutting_down(&self) -> bool {
        self.shutdown.is_some()
    }

    /// Whether the node can stop now: every request is answered and another node leads, or the time
    /// for that is over. Then call [`Replica::stop`], carry out the last actions, and close the
    /// log.
    #[must_use]
    pub fn can_stop(&self, now: Duration) -> bool {
        let Some(shutdown) = self.shutdown else {
            return false;
        };
        let leads = shutdown.transfers && self.role() == RoleName::Leader;
        (self.open_requests() == 0 && !leads) || now >= shutdown.deadline
    }
}
