//! Disaster recovery with backup files.
//!
//! [`recover()`] creates a backup from the directories of stopped nodes. [`restore()`] creates the
//! data directories of a new cluster from a backup, unless the backup is corrupt.

#[cfg(feature = "etcd")]
pub mod etcd;
mod leases_and_locks;
mod restore;

pub use bytes::Bytes;
pub use leases_and_locks::EndedLeases;
pub use raft_core::{ClusterId, Incarnation, Index, LogId, MemberId, Membership, NodeId, Term};
pub use raft_kv_files::recover::{
    Obstacle, OlderState, RecoverError, Recovered, Report, Unapplied, Unused, UsedDirectory,
    recover,
};
pub use raft_kv_state::LostKeys;
pub use raft_kv_state::backup::{BackupError, BackupWriteError, JumpTooFar, NewerBackup, Summary};
pub use raft_log::inspect::InspectError;
pub use raft_log::salvage::FlippedBit;
pub use raft_node_disk::DirectoryError;
pub use raft_node_protocol::StateKind;
pub use raft_node_replica::bootstrap::InitialMembersError;
pub use restore::{RestoreError, RestoreOptions, Restored, restore};
