//! Brings a snapshot to a follower that needs compacted entries. The leader only announces it. The
//! follower [fetches](crate::fetch) the file, and its backend then gets what else it lacks. It
//! asks other followers first, so that the leader stays free for the clients.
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
//! leader continues the transfer, because equal states have equal files and parts.

mod announce;
mod receive;

pub(crate) use announce::Announcements;
pub(crate) use receive::{Leader, Receiver};

/// After this number of election timeouts without a message, the other side counts as silent.
const SILENCE_TIMEOUTS: u64 = 4;
