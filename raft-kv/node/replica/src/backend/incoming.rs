//! A snapshot of another member, while this node fetches it.

use bytes::Bytes;
use raft_core::{MemberId, NodeId};
use raft_node_machine::wire::SnapshotFile;

use crate::fetch::{Download, NotFound};
use crate::wire::SnapshotProgress;

/// The snapshot that is being fetched.
#[derive(Debug)]
pub struct IncomingSnapshot {
    pub file: SnapshotFile,
    /// The number of this transfer. It tells the results of its jobs from those of earlier ones.
    pub transfer: u64,
    /// The members that have it, the preferred one first.
    pub sources: Vec<MemberId>,
    /// The leader that has announced it last. None if only a repair needs it.
    pub leader: Option<NodeId>,
    /// The list of parts in its head, if it has one and the whole file has arrived.
    pub parts: Option<Bytes>,
    /// After this time without a response, a source counts as silent.
    pub(crate) timeout_ticks: u64,
}

impl IncomingSnapshot {
    /// The block at which a download for this snapshot has to be given up, if there is one.
    #[must_use]
    pub fn not_found(&self, download: &Download) -> Option<NotFound> {
        let not_found = download.not_found(self.timeout_ticks)?;
        match self.leader {
            // A leader that goes on announcing the snapshot may just have a slow connection.
            Some(leader) if not_found.silent.contains(&leader) => None,
            _ => Some(not_found),
        }
    }
}

/// Whether a backend can continue after a snapshot whose file has arrived.
#[derive(Debug)]
pub enum StateOfSnapshot {
    /// Yes, also after a crash.
    Present,
    /// The backend is fetching what it lacks. The number rises with its progress.
    Coming(u64),
    /// It has tried that in vain.
    Unavailable(NotReceived),
}

/// Why a snapshot was given up.
#[derive(Clone, Debug)]
pub struct NotReceived {
    pub(crate) why: String,
    /// The members that do not respond.
    pub(crate) silent: Vec<NodeId>,
    /// What the leader is told.
    pub(crate) progress: SnapshotProgress,
}

impl NotReceived {
    /// This node could not write it. `is_full` says that its disk has no space.
    #[must_use]
    pub fn not_stored(why: String, is_full: bool) -> Self {
        let progress = if is_full {
            SnapshotProgress::DiskFull
        } else {
            SnapshotProgress::NotStored
        };
        Self {
            why,
            silent: Vec::new(),
            progress,
        }
    }

    /// No source has sent the block that `what` describes.
    #[must_use]
    pub fn not_found(what: &str, not_found: NotFound) -> Self {
        Self {
            why: format!("no node has sent a readable copy of {what}"),
            silent: not_found.silent,
            progress: SnapshotProgress::NotFound,
        }
    }
}
