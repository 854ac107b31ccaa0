//! Replicates any state machine with Raft.
