//! Bounds the log of a follower whose database is slower than the leader's.
//!
//! Only applied entries can be compacted. So a follower with too many unapplied entries ignores
//! `AppendEntries`, as if the messages were lost, and still responds to heartbeats. The leader
//! sends the entries again, or a snapshot. If it needs this follower for a majority, writes slow
//! down to the pace of the follower's database.

use std::collections::VecDeque;

use raft_core::{Entry, Index, PersistJob};

use super::LocalNode;
use crate::BackendStatus;

/// The limit on unapplied bytes, as a multiple of `backlog_bytes_max`. Applying that much should
/// take as long as the leader needs to notice a lost `AppendEntries`, so that the database is never
/// idle.
const UNAPPLIED_TO_BACKLOG_RATIO: usize = 4;
/// Entry sizes are summed in chunks of about the limit on unapplied bytes divided by this number.
const ACCOUNTING_CHUNKS_PER_LIMIT: usize = 64;

/// Tracks the size of the entries that were appended since the start, and may not be applied yet.
#[derive(Debug, Default)]
pub(crate) struct ApplyLag {
    chunks: VecDeque<EntryChunk>,
}

/// The last index and the total size of a range of consecutive entries.
#[derive(Debug)]
struct EntryChunk {
    last: Index,
    bytes: usize,
}

impl ApplyLag {
    pub(crate) fn add(&mut self, job: &PersistJob, local: &LocalNode) {
        let (Some(first), Some(last)) = (job.entries.first(), job.entries.last()) else {
            return;
        };

        let is_applied = |chunk: &mut EntryChunk| chunk.last <= local.applied;
        let is_truncated = |chunk: &mut EntryChunk| chunk.last >= first.id.index;
        while self.chunks.pop_front_if(is_applied).is_some() {}
        while self.chunks.pop_back_if(is_truncated).is_some() {}

        let last = last.id.index;
        let bytes = job.entries.iter().map(Entry::len_bytes).sum();
        match self.chunks.back_mut() {
            Some(chunk)
                if chunk.bytes < unapplied_bytes_max(local) / ACCOUNTING_CHUNKS_PER_LIMIT =>
            {
                chunk.last = last;
                chunk.bytes += bytes;
            }
            _ => self.chunks.push_back(EntryChunk { last, bytes }),
        }
    }

    /// Whether so many bytes are unapplied that the node ignores `AppendEntries`.
    pub(crate) fn is_too_large(&self, backend: BackendStatus, local: &LocalNode) -> bool {
        // Ignore `AppendEntries` only if the lag shrinks without them. A blocked backend may wait
        // for the state of a member, which needs a commit first.
        let has_work = local
            .raft()
            .is_some_and(|raft| raft.commit() > local.applied);
        if !backend.applies_on_thread || backend.is_blocked || !has_work {
            return false;
        }

        let unapplied = self
            .chunks
            .iter()
            .filter(|chunk| chunk.last > local.applied);
        unapplied.map(|chunk| chunk.bytes).sum::<usize>() >= unapplied_bytes_max(local)
    }
}

fn unapplied_bytes_max(local: &LocalNode) -> usize {
    local
        .config
        .backlog_bytes_max
        .saturating_mul(UNAPPLIED_TO_BACKLOG_RATIO)
}
