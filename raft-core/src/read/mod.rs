//! Linearizable reads without log entries (paper §8, thesis §6.4).
//!
//! - `read_index.rs`: reads on the leader, which a round of heartbeats confirms (ReadIndex).
//! - `follower_read.rs`: reads on other nodes, which ask the leader for a read index.

pub(crate) mod follower_read;
pub(crate) mod read_index;
