//! The requests that clients send to a node, and the consistency levels of reads.

use serde::{Deserialize, Serialize};

use crate::{Admin, Command, Protocol};

/// The maximum number of backup chunks that a client may have requested at the same time.
pub const BACKUP_WINDOW: usize = 16;

/// The consistency level of a read: how recent the reply must be, and which node serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Freshness {
    /// The reply includes every write that was acknowledged before the request arrived. A follower
    /// redirects the client to the leader.
    Linearizable,
    /// The reply may come from an older state of this node, if the node [serves stale
    /// reads](crate::Availability).
    Stale,
    /// Like `LinearizableHere`, but a lagging follower rejects the read quickly. After any error
    /// from a follower, the client should ask the leader.
    LinearizableUnlessLagging,
    /// Like `Linearizable`, but a follower does not redirect to the leader. It asks the leader for
    /// the commit index, applies the log up to there, and serves the read (thesis §6.4).
    LinearizableHere,
}

/// A client's request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Request<P: Protocol> {
    /// Perform a read that returns no data, to confirm that the node serves reads.
    Confirm {
        /// Whether this node replies without a quorum. Otherwise the leader replies, after a
        /// majority has confirmed its leadership.
        stale: bool,
        /// Wait until this node has applied this index; 0 to reply at once.
        min_applied: u64,
    },
    /// Report the status of this node and, if it is the leader, of the other members.
    Status,
    /// Change the membership, or transfer leadership.
    Admin(Admin),
    /// Send a chunk of a backup. All chunks but the last have the same size. A client may ask for
    /// up to [`BACKUP_WINDOW`] of them at once, and may repeat these requests.
    Backup {
        /// The id of the backup. 0 to start a new one, which contains all writes that were
        /// acknowledged before.
        id: u64,
        /// The offset of the chunk in the backup file, in bytes.
        offset: u64,
        /// For a new backup: whether this node creates it even if it is not the leader. Without a
        /// majority, the node then saves its own state, which may be stale, unless authentication
        /// is enabled.
        #[serde(rename = "here")]
        on_this_node: bool,
    },
    // `Write` and `App` have encodings of their own. They come last, so that the other variants
    // keep their numbers.
    /// Replicate a command and apply it.
    #[serde(skip)]
    Write(Command<P::Operation>),
    /// A request that only the service of this protocol knows.
    #[serde(skip)]
    App(P::Request),
}
