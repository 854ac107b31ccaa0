//! The state of a snapshot that this node is fetching from other members.

use bytes::Bytes;
use raft_core::{MemberId, NodeId};
use raft_node_machine::wire::SnapshotFile;

use crate::fetch::{BlockNotFound, Download};
use crate::wire::SnapshotProgress;

/// The snapshot that is being fetched.
#[derive(Debug)]
pub struct IncomingSnapshot {
    pub file: SnapshotFile,
    /// The id of this transfer. It distinguishes its job results from those of earlier transfers.
    pub transfer_id: u64,
    /// The members that have the snapshot, in order of preference.
    pub sources: Vec<MemberId>,
    /// The last leader that announced the snapshot. None if only a log repair needs the snapshot.
    pub leader: Option<NodeId>,
    /// The encoded list of the backend data that the snapshot refers to outside its file. None if
    /// the snapshot's head has no such list, or the file is incomplete.
    pub parts: Option<Bytes>,
    /// After this time without a response, a source counts as silent.
    pub(crate) timeout_ticks: u64,
}

impl IncomingSnapshot {
    /// Returns the block that no source can supply, if a download for this snapshot must be
    /// aborted.
    #[must_use]
    pub fn missing_block(&self, download: &Download) -> Option<BlockNotFound> {
        let not_found = download.missing_block(self.timeout_ticks)?;
        match self.leader {
            // Keep waiting if the leader is among the silent sources. While it announces the
            // snapshot, it may just have a slow connection.
            Some(leader) if not_found.silent_sources.contains(&leader) => None,
            _ => Some(not_found),
        }
    }
}

/// Whether the backend has all the state that a fetched snapshot file refers to.
#[derive(Debug)]
pub enum SnapshotStateStatus {
    /// The state is complete and durable.
    Present,
    /// The backend is fetching the missing state. The number rises with its progress.
    Fetching(u64),
    /// The backend has failed to fetch or store the state.
    Unavailable(SnapshotReceiveError),
}

/// Why a snapshot transfer to this node was aborted.
#[derive(Clone, Debug)]
pub struct SnapshotReceiveError {
    pub(crate) reason: String,
    /// The members that do not respond.
    pub(crate) silent_sources: Vec<NodeId>,
    /// The failure to report to the leader.
    pub(crate) progress: SnapshotProgress,
}

impl SnapshotReceiveError {
    /// The error for a snapshot that this node could not write. `is_full` means that the disk is
    /// full.
    #[must_use]
    pub fn not_stored(reason: String, is_full: bool) -> Self {
        let progress = if is_full {
            SnapshotProgress::DiskFull
        } else {
            SnapshotProgress::NotStored
        };
        Self {
            reason,
            silent_sources: Vec::new(),
            progress,
        }
    }

    /// The error for a block that no source has sent. `what` describes the block.
    #[must_use]
    pub fn block_not_found(what: &str, not_found: BlockNotFound) -> Self {
        Self {
            reason: format!("no node has sent a readable copy of {what}"),
            silent_sources: not_found.silent_sources,
            progress: SnapshotProgress::NotFound,
        }
    }
}
