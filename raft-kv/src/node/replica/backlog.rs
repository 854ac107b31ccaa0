//! Back-pressure: a leader takes no requests while its disk has too much to write, or its state
//! machine has entries to apply.

use std::collections::VecDeque;

use raft_core::{Entry, JobId, PersistJob, RoleName};

use super::Replica;
use crate::node::ReplicaState;

/// Writes to the log that are not durable yet.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The number and the bytes of each, oldest first.
    jobs: VecDeque<(JobId, usize)>,
    bytes: usize,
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

impl<S: ReplicaState, W, R> Replica<S, W, R> {
    /// Whether to pass the clients' requests in the next round. If not, leave them in their queue.
    ///
    /// Messages of other nodes must be passed in any case. The core limits how much they can send
    /// without an answer, and a node that ignores its leader would start an election.
    #[must_use]
    pub fn takes_requests(&self) -> bool {
        // Any other node writes nothing for a client. It names the leader, and should do so at
        // once.
        self.role() != RoleName::Leader
            || (!self.is_log_busy()
                && self.unapplied.is_empty()
                && !self.history.is_behind())
            // They are refused, which needs no disk either.
            || self.is_shutting_down()
            // This may last, and operators need the status to learn why.
            || self.is_blocked()
    }

    /// Whether the log has too much to write.
    pub(super) fn is_log_busy(&self) -> bool {
        self.backlog.bytes >= self.config.backlog_bytes_max
    }
}
