//! Brings a snapshot to a follower that needs compacted entries. The leader only announces it. The
//! follower [fetches](crate::fetch) the file, and then the items that it lacks. It asks other
//! followers first, so that the leader stays free for the clients.
//!
//! ```text
//! leader                       follower
//! Announce ─────────────────►  has it, or has committed all its entries: Complete
//! (again and again)            otherwise begins or continues to fetch it: Fetching
//!                              durable, with its name: Complete
//! SnapshotRequest ──────────►  the core's message: install the snapshot
//! ```
//!
//! The core's message is sent only after the follower has reported that the snapshot is durable.
//! The follower's core gets it only if the content of the file is what the leader says it is. A new
//! leader continues the transfer, because equal states have equal files and items.

mod announce;
mod receive;

use raft_core::MemberId;

use super::Replica;
use crate::Storage;
use crate::wire::SnapshotMessage;
pub(super) use announce::Announcement;
pub(super) use receive::{NotReceived, Receiving};

/// After this number of election timeouts without a message, the other side counts as silent.
const PATIENCE_TIMEOUTS: u64 = 4;

impl<S: Storage, W, R> Replica<S, W, R> {
    /// Passes a message about a snapshot. `from` is the node that the handshake of the connection
    /// named.
    pub fn receive_snapshot_message(&mut self, from: MemberId, message: SnapshotMessage) {
        if self.stopped || !self.listens_to(from.node) {
            return;
        }

        match message {
            SnapshotMessage::Announce {
                file,
                term,
                sources,
            } => self.on_announced(from, file, term, sources),
            SnapshotMessage::Progress { file, progress } => {
                self.on_snapshot_progress(from.node, file, progress);
            }
        }
    }
}
