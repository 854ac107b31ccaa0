//! Log replication (paper §5.3): the leader sends entries, followers store them, and all nodes
//! commit and apply them.

pub(crate) mod apply;
pub(crate) mod commit;
pub(crate) mod flush;
pub(crate) mod follower;
pub(crate) mod leader;
pub(crate) mod progress;
