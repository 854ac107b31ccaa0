//! Bounds the log of a follower whose database is slower than the leader's.
//!
//! Only applied entries can be compacted. So a follower with too many others ignores appends, as if
//! they were lost, and still answers heartbeats. The leader sends the entries again, or a snapshot.
//! If it needs this follower for a majority, writes slow down to the pace of its database.

use std::collections::VecDeque;

use raft_core::{Entry, Index, PersistJob};

use super::LocalNode;
use crate::BackendStatus;

/// The limit, as a multiple of what may wait for the disk. Applying that much should take as long
/// as the leader needs to notice a lost append, so that the database is never idle.
const BACKLOGS_MAX: usize = 4;
/// The number of chunks within the limit.
const CHUNKS: usize = 64;

/// The entries that the log has got since the start, and that may not be applied yet.
#[derive(Debug, Default)]
pub(crate) struct ApplyLag {
    chunks: VecDeque<Chunk>,
}

/// Consecutive entries.
#[derive(Debug)]
struct Chunk {
    last: Index,
    bytes: usize,
}

impl ApplyLag {
    pub(crate) fn add(&mut self, job: &PersistJob, local: &LocalNode) {
        let (Some(first), Some(last)) = (job.entries.first(), job.entries.last()) else {
            return;
        };

        let is_applied = |chunk: &mut Chunk| chunk.last <= local.applied;
        let is_truncated = |chunk: &mut Chunk| chunk.last >= first.id.index;
        while self.chunks.pop_front_if(is_applied).is_some() {}
        while self.chunks.pop_back_if(is_truncated).is_some() {}

        let last = last.id.index;
        let bytes = job.entries.iter().map(Entry::len_bytes).sum();
        match self.chunks.back_mut() {
            Some(chunk) if chunk.bytes < bytes_max(local) / CHUNKS => {
                chunk.last = last;
                chunk.bytes += bytes;
            }
            _ => self.chunks.push_back(Chunk { last, bytes }),
        }
    }

    /// Whether the node ignores appends.
    pub(crate) fn is_too_large(&self, backend: BackendStatus, local: &LocalNode) -> bool {
        // The lag must shrink without further appends. A blocked backend may wait for the state of
        // a member, which needs a commit first.
        let has_work = local.raft().is_some_and(|it| it.commit() > local.applied);
        if !backend.applies_on_thread || backend.is_blocked || !has_work {
            return false;
        }

        let unapplied = self.chunks.iter().filter(|it| it.last > local.applied);
        unapplied.map(|it| it.bytes).sum::<usize>() >= bytes_max(local)
    }
}

fn bytes_max(local: &LocalNode) -> usize {
    local.config.backlog_bytes_max.saturating_mul(BACKLOGS_MAX)
}
