//! A leader whose disk has stalled steps down, if the disk of another voter is clearly better.
//!
//! All voters may share the fault: their disks are overloaded, or a request hangs on each of them.
//! Then a new leader would be no better, and would step down in turn. So followers report their own
//! stalls, also those that have just ended, and the leader compares them with its own.

use crate::effect::{Effect, Event};
use crate::progress::Progress;
use crate::raft::Raft;

/// A leader steps down if its stall is more than this many times as long as that of another voter.
const LONGER_FACTOR: u64 = 2;

/// For how many election timeouts a node reports a stall that has ended.
const MEMORY_TIMEOUTS: u64 = 300;

/// A stall that has ended counts as at most this many times the limit. Otherwise, a long one in the
/// past would make a leader wait for as long.
const REMEMBERED_LIMITS_MAX: u64 = 5;

/// Times are in ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct DiskStall {
    /// See [`Raft::set_disk_wait`].
    driver_wait: u64,
    /// The longest recent stall, and when it is forgotten.
    remembered: u64,
    forget_at: u64,
    /// A leader that continues reports its stall again at this time.
    report_at: u64,
}

impl Raft {
    /// Tells the node for how many ticks a disk operation has held up requests without any
    /// progress; 0 for none. The node watches the writes to the log itself, so this is for all
    /// other operations, such as reads of the state machine.
    ///
    /// From [`Config::disk_stall_ticks`](crate::Config::disk_stall_ticks) on, a leader steps down.
    /// Any other node refuses a leadership transfer, and starts an election only after the others.
    pub fn set_disk_wait(&mut self, ticks: u32) {
        self.disk_stall.driver_wait = ticks.into();
    }

    /// Whether the disk has held up requests for
    /// [`Config::disk_stall_ticks`](crate::Config::disk_stall_ticks), without any progress.
    #[must_use]
    pub fn is_disk_stalled(&self) -> bool {
        self.disk_wait() >= self.stall_limit()
    }

    /// Whether the node could win an election, but could not serve requests afterwards. With a
    /// stalled log, it cannot win, because its vote does not become durable.
    pub(crate) fn is_driver_stalled(&self) -> bool {
        self.disk_stall.driver_wait >= self.stall_limit()
    }

    fn stall_limit(&self) -> u64 {
        self.config.disk_stall_ticks.into()
    }

    fn disk_wait(&self) -> u64 {
        let write_since = self.pending_writes.waiting_since();
        let write_wait = write_since.map_or(0, |since| self.now - since);
        write_wait.max(self.disk_stall.driver_wait)
    }

    /// The present wait, if it is long enough to matter for the comparison.
    fn long_disk_wait(&self) -> Option<u64> {
        Some(self.disk_wait()).filter(|wait| wait * LONGER_FACTOR >= self.stall_limit())
    }

    pub(crate) fn remember_disk_stall(&mut self) {
        if self.now >= self.disk_stall.forget_at {
            self.disk_stall.remembered = 0;
        }

        if let Some(wait) = self.long_disk_wait() {
            let wait = wait.min(REMEMBERED_LIMITS_MAX * self.stall_limit());
            let memory = MEMORY_TIMEOUTS * u64::from(self.config.election_timeout_ticks);
            self.disk_stall.remembered = self.disk_stall.remembered.max(wait);
            self.disk_stall.forget_at = self.now + memory;
        }
    }

    /// The longest present or recent stall, for the leader.
    pub(crate) fn stall_ticks(&self) -> u32 {
        let present = self.long_disk_wait().unwrap_or(0);
        u32::try_from(present.max(self.disk_stall.remembered)).unwrap_or(u32::MAX)
    }

    /// Steps down if the disk has stalled, and another voter can do better. Returns whether it did.
    pub(crate) fn step_down_if_stalled(&mut self) -> bool {
        if !self.is_disk_stalled() {
            return false;
        }
        let Some(term_start) = self.leadership().map(|leadership| leadership.term_start) else {
            return false;
        };

        // A voter that is behind cannot win, so this node would only be elected again.
        let (ticks, needed) = (self.disk_wait(), self.commit.max(term_start));
        let is_better = |peer: &Progress| {
            peer.match_index >= needed && u64::from(peer.stall_ticks) * LONGER_FACTOR < ticks
        };
        let stepped_down = self.best_transfer_target_where(is_better).is_some();

        if stepped_down || self.now >= self.disk_stall.report_at {
            self.disk_stall.report_at = self.now + self.stall_limit();
            self.outbox.push(Effect::Event(Event::DiskStalled {
                ticks,
                stepped_down,
            }));
        }
        if stepped_down {
            self.transfer_at_once(is_better);
            self.become_follower(self.term, None);
        }
        stepped_down
    }
}
