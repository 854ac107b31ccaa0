//! Backpressure: a leader accepts no client requests while its disk has too much to write, or its
//! state machine has entries to apply.

use std::collections::VecDeque;

use raft_core::{Entry, JobId, PersistJob, health};

use super::LocalNode;

/// Writes to the log that are not durable yet.
#[derive(Debug, Default)]
pub(crate) struct LogBacklog {
    /// The id and the size in bytes of each pending log write, oldest first.
    pending_writes: VecDeque<(JobId, usize)>,
    pending_bytes: usize,
    /// Whether the leader has a backlog and a stalled disk. See [`Self::is_stalled`].
    is_stalled: bool,
}

impl LogBacklog {
    pub(crate) fn add(&mut self, job: &PersistJob) {
        let bytes = job.entries.iter().map(Entry::len_bytes).sum();
        self.pending_writes.push_back((job.id, bytes));
        self.pending_bytes += bytes;
    }

    /// Removes the log writes up to and including `job`, which are durable now.
    pub(crate) fn on_durable(&mut self, job: JobId) {
        while let Some(&(id, bytes)) = self.pending_writes.front()
            && id <= job
        {
            self.pending_writes.pop_front();
            self.pending_bytes -= bytes;
        }
    }

    /// Whether this node is still the leader, although it has a backlog and a stalled disk. It then
    /// takes requests from the queue, but rejects writes. The value is constant during a round,
    /// because the disk may respond after the requests were taken, and leave most of the backlog.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    /// Updates [`Self::is_stalled`]. Call this at the end of each round of the node loop.
    pub(crate) fn update_stalled(&mut self, has_backlog: bool, local: &LocalNode) {
        self.is_stalled = has_backlog && local.raft().is_some_and(health::is_disk_stalled);
    }

    /// Whether the pending log writes have reached the configured limit in bytes.
    pub(crate) fn is_log_busy(&self, local: &LocalNode) -> bool {
        self.pending_bytes >= local.config.backlog_bytes_max
    }
}
