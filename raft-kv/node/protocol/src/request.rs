//! Requests of clients.

use serde::{Deserialize, Serialize};

use crate::{Admin, Command, Protocol};

/// How many chunks of a backup a client may wait for at the same time.
pub const BACKUP_WINDOW: usize = 16;

/// How recent the answer to a read must be, and which node gives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Freshness {
    /// It includes every write that was acknowledged before the request arrived. A follower
    /// redirects the client to the leader.
    Linearizable,
    /// It may come from an older state of this node, if that is [readable](crate::Readability).
    Stale,
    /// As `LinearizableHere`, but a follower that lags refuses soon. After any error of a follower,
    /// the client should ask the leader.
    LinearizableUnlessLagging,
    /// As `Linearizable`, but a follower does not redirect to the leader. It asks the leader for
    /// the commit index, applies the log up to there, and answers (thesis §6.4).
    LinearizableHere,
}

/// A client's request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Request<P: Protocol> {
    /// Answer as if this were a read, but without data. It shows that the node serves.
    Confirm {
        /// Whether this node answers by itself. Otherwise the leader does, after a majority has
        /// confirmed its leadership.
        stale: bool,
        /// Wait until this node has applied this index; 0 to answer at once.
        min_applied: u64,
    },
    /// Describe this node and, if it leads, the others.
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
        /// For a new backup: whether this node makes it even if it does not lead. Without a
        /// majority, it then saves its own state, which may be old, unless access is closed.
        here: bool,
    },
    // These two have encodings of their own. They come last, so that the others keep their numbers.
    /// Replicate a command and apply it.
    #[serde(skip)]
    Write(Command<P::Operation>),
    /// A request that only the service of this protocol knows.
    #[serde(skip)]
    App(P::Request),
}
