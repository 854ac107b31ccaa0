//! Back-pressure: a leader takes no requests while its disk has too much to write, or its state
//! machine has entries to apply.

use std::collections::VecDeque;

use raft_core::{Entry, JobId, PersistJob, Raft};

use super::LocalNode;

/// Writes to the log that are not durable yet.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// The number and the bytes of each, oldest first.
    jobs: VecDeque<(JobId, usize)>,
    bytes: usize,
    /// See [`Self::is_stalled`].
    is_stalled: bool,
}

impl Backlog {
    pub(crate) fn add(&mut self, job: &PersistJob) {
        let bytes = job.entries.iter().map(Entry::len_bytes).sum();
        self.jobs.push_back((job.id, bytes));
        self.bytes += bytes;
    }

    /// Removes all jobs up to this one.
    pub(crate) fn durable(&mut self, job: JobId) {
        while let Some(&(id, bytes)) = self.jobs.front()
            && id <= job
        {
            self.jobs.pop_front();
            self.bytes -= bytes;
        }
    }

    /// Whether this node still leads, although its disk hangs and it has a backlog. Then it takes
    /// requests, but refuses writes. This stays the same during a round, because the disk may
    /// answer after the requests were taken, and leave most of the backlog.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    /// Call it at the end of a round.
    pub(crate) fn note_stall(&mut self, has_backlog: bool, local: &LocalNode) {
        self.is_stalled = has_backlog && local.raft().is_some_and(Raft::is_disk_stalled);
    }

    /// Whether the log has too much to write.
    pub(crate) fn is_log_busy(&self, local: &LocalNode) -> bool {
        self.bytes >= local.config.backlog_bytes_max
    }
}
