//! Transfers a snapshot to a follower that needs compacted entries. The leader only announces the
//! snapshot. The follower [fetches](crate::fetch) the file, and its backend then fetches any other
//! state that it lacks. The follower asks other followers first, so that the leader stays free for
//! the clients.
//!
//! ```text
//! leader                       follower
//! Announce ─────────────────►  has it, or has committed all its entries: Complete
//! (again and again)            otherwise begins or continues to fetch it: Fetching
//!                              durable, with its name: Complete
//! SnapshotRequest ──────────►  the core's message: install the snapshot
//! ```
//!
//! The leader sends the core's `InstallSnapshot` only after the follower has reported that the
//! snapshot is durable. The follower passes that message to its core only if the file's content
//! matches the message. A new leader continues the transfer, because equal states have equal files
//! and parts.

mod receiver;
mod sender;

pub(crate) use receiver::{AnnouncingLeader, SnapshotReceiver};
pub(crate) use sender::SnapshotSender;

/// The number of election timeouts without a message after which the peer in a snapshot transfer
/// counts as silent.
const PEER_SILENCE_TIMEOUTS: u64 = 4;
