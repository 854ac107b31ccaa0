//! The state machines that a node replicates, with sessions, snapshots and backups.
