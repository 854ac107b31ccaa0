//! Back-pressure: a leader takes no requests while its disk has too much to write, or its state
//! machine has entries to apply.

use std::collections::VecDeque;

use raft_core::{Entry, JobId, PersistJob, Raft, RoleName};

use super::Replica;
use crate::Storage;

/// Writes to the log that are not durable yet.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The number and the bytes of each, oldest first.
    jobs: VecDeque<(JobId, usize)>,
    bytes: usize,
    /// See [`Replica::is_stalled`].
    is_stalled: bool,
}

impl Backlog {
    pub(super) fn add(&mut self, job: &PersistJob) {
        let bytes = job.entries.iter().map(Entry::len_bytes).sum();
        self.jobs.push_back((job.id, bytes));
        self.bytes += bytes;
    }

    /// Removes all jobs up to this one.
    pub(super) fn durable(&mut self, job: JobId) {
        while let Some(&(id, bytes)) = self.jobs.front()
            && id <= job
        {
            self.jobs.pop_front();
            self.bytes -= bytes;
        }
    }
}

impl<S: Storage, W, R> Replica<S, W, R> {
    /// Whether to pass the clients' requests in the next round. If not, leave them in their queue.
    ///
    /// Messages of other nodes must be passed in any case. The core limits how much they can send
    /// without an answer, and a node that ignores its leader would start an election.
    #[must_use]
    pub fn takes_requests(&self) -> bool {
        !self.has_backlog()
            // They are refused, which needs no disk either.
            || self.is_shutting_down()
            // This may last, and operators need the status to learn why.
            || self.is_blocked()
            || self.is_stalled()
    }

    fn has_backlog(&self) -> bool {
        // Any other node writes nothing for a client. It names the leader, and should do so at
        // once.
        self.role() == RoleName::Leader
            && (self.is_log_busy() || !self.unapplied.is_empty() || self.history.is_behind())
    }

    /// Whether this node still leads, although its disk hangs and it has a backlog. Then it takes
    /// requests, but refuses writes. This stays the same during a round, because the disk may
    /// answer after the requests were taken, and leave most of the backlog.
    pub(super) fn is_stalled(&self) -> bool {
        self.backlog.is_stalled
    }

    /// Call it at the end of a round.
    pub(super) fn note_stall(&mut self) {
        self.backlog.is_stalled =
            self.has_backlog() && self.raft().is_some_and(Raft::is_disk_stalled);
    }

    /// Sets for how many ticks a disk operation has held up requests without any progress. See
    /// [`Raft::set_disk_wait`].
    pub fn set_disk_wait(&mut self, ticks: u32) {
        if let Some(core) = self.raft_mut() {
            core.set_disk_wait(ticks);
        }
    }

    /// After how many ticks without progress a disk counts as hanging.
    pub fn disk_stall_ticks(&self) -> u32 {
        self.config.core.disk_stall_ticks
    }

    /// Whether the log has too much to write.
    pub(super) fn is_log_busy(&self) -> bool {
        self.backlog.bytes >= self.config.backlog_bytes_max
    }
}
