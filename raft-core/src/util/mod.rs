//! Small tools that have nothing to do with Raft.

pub(crate) mod queue;
pub(crate) mod rng;
pub(crate) mod small_map;
