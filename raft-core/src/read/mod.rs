//! Linearizable reads without log entries (paper §8, thesis §6.4).

pub(crate) mod follower_read;
pub(crate) mod read_index;
