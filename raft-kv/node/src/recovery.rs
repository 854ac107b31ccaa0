//! Creates a backup from the data directories of stopped nodes, for disaster recovery after quorum
//! loss. [`restore`](crate::restore()) creates a new cluster from it.
//!
//! Recovery works only for state machines in memory, and not for databases.

pub use raft_core::{MemberId, Membership};
pub use raft_log::inspect::InspectError;
pub use raft_log::salvage::FlippedBit;
pub use raft_node_disk::recover::{
    Obstacle, RecoverError, Recovered, Report, Unapplied, Unused, UsedDirectory, recover,
};
pub use raft_node_machine::backup_file::BackupWriteError;
