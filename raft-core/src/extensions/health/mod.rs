//! Moves leadership away from a node that is alive, but cannot do its work.

pub(crate) mod disk_full;
pub(crate) mod disk_stall;
pub(crate) mod replication_stall;
pub(crate) mod slow_members;
pub(crate) mod succession;
