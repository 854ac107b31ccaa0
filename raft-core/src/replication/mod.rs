//! Log replication (paper §5.3): the leader sends entries, followers store them, and all nodes
//! commit and apply them.
//!
//! - `leader.rs`: sends `AppendEntries` and heartbeats, and handles the responses.
//! - `progress.rs`: the leader's `nextIndex`, `matchIndex` and flow control for each peer.
//! - `follower.rs`: handles `AppendEntries` and heartbeats.
//! - `commit.rs`: the commit rule (paper §5.4.2).
//! - `apply.rs`: hands committed entries to the state machine.
//! - `outcomes.rs`: reports committed proposals after that.
//! - `flush.rs`: batches the sending, writing and applying that a series of inputs has caused.

pub(crate) mod apply;
pub(crate) mod commit;
pub(crate) mod flush;
pub(crate) mod follower;
pub(crate) mod leader;
pub(crate) mod outcomes;
pub(crate) mod progress;
