//! `DirectoryError`: the reasons why a node cannot use a data directory.

use std::path::PathBuf;

use raft_core::{LogId, NodeId};
use raft_log::OpenError;
use raft_node_protocol::StateKind;
use raft_node_protocol::wire::DecodeError;

use crate::{DiskError, MissingParts, NoRepair, halt_file};

/// Why the node cannot use a data directory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DirectoryError {
    /// The directory is locked, or cannot be read or written.
    #[error("cannot use the data directory: {source}")]
    Open {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        r#source: OpenError,
    },
    /// The data directory is corrupt, and was not repaired.
    #[error("data directory {} is corrupt: {corruption}. {why}", dir.display())]
    Corrupt {
        /// The data directory.
        dir: PathBuf,
        /// The first corruption that was found.
        corruption: String,
        /// Why there was no repair, and what to do.
        why: NoRepair,
    },
    /// The directory belongs to another node.
    #[error("data directory {} belongs to node {stored}, but was given to node {given}; use a separate directory for each node", dir.display())]
    OtherNode {
        /// The data directory.
        dir: PathBuf,
        /// The id of the node that the directory belongs to.
        stored: NodeId,
        /// The id that the node was started with.
        given: NodeId,
    },
    /// The data directory belongs to a different kind of state machine. It is unchanged.
    #[error("data directory {} holds {stored}, but this node runs {given}; choose another directory", dir.display())]
    OtherKind {
        /// The data directory.
        dir: PathBuf,
        /// The kind of state machine that the directory holds.
        stored: StateKind,
        /// The kind of state machine that the starting node runs.
        given: StateKind,
    },
    /// The directory has the format of an older or a newer release.
    #[error("data directory {}: {source}", dir.display())]
    OtherVersion {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        r#source: DecodeError,
    },
    /// The directory contains the log of another application.
    #[error("data directory {} holds a log of another program: {source}; choose another directory", dir.display())]
    OtherApplication {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        r#source: DecodeError,
    },
    /// The snapshot before the first log entry cannot be read.
    #[error("data directory {}: cannot read the snapshot at {last}, which the log depends on: {source}; replace this node, using an empty directory", dir.display())]
    Snapshot {
        /// The data directory.
        dir: PathBuf,
        /// The last entry in the snapshot.
        last: LogId,
        /// The cause.
        r#source: std::io::Error,
    },
    /// The snapshot that precedes the log refers to data that is missing from other files, even
    /// after a repair.
    #[error("data directory {}: the snapshot at {last}, which the log depends on, is incomplete: {source}; replace this node, using an empty directory", dir.display())]
    MissingParts {
        /// The data directory.
        dir: PathBuf,
        /// The last entry in the snapshot.
        last: LogId,
        /// The parts of the snapshot that the backend's files lack.
        r#source: Box<MissingParts>,
    },
    /// The state machine does not support the state in the snapshot, or the database does not
    /// belong to the log.
    #[error("data directory {}: {source}", dir.display())]
    OtherState {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        r#source: std::io::Error,
    },
    /// A backup cannot be restored into this directory, because it is not empty.
    #[error("data directory {} is not empty; choose a new one, or move this one away", dir.display())]
    NotNew {
        /// The data directory.
        dir: PathBuf,
    },
    /// An earlier restore into this directory did not finish.
    #[error("data directory {} was made by a restore, which did not finish; remove the directory and restore the backup again", dir.display())]
    Unfinished {
        /// The data directory.
        dir: PathBuf,
    },
    /// The restored state cannot be written or read.
    #[error("data directory {}: the restored state cannot be used: {source}; remove the directory and restore the backup again", dir.display())]
    RestoredState {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        r#source: std::io::Error,
    },
    /// The directory was restored for a cluster with other initial members.
    #[error("data directory {} was restored for a new cluster of {initial_members}, but this node was started with {given}; use the same list, or none", dir.display())]
    OtherInitialMembers {
        /// The data directory.
        dir: PathBuf,
        /// The initial members in the directory, as `ID=HOST:PORT,…`.
        initial_members: String,
        /// The initial members in this node's settings.
        given: String,
    },
    /// The content of the log is invalid.
    #[error("data directory {}: {source}; restore the directory, or start a newer version of the program", dir.display())]
    Content {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        r#source: DiskError,
    },
    /// The node has halted because of a split brain, and an operator has to decide about its data.
    /// The directory is unchanged.
    #[error("this node has halted, and does not start while {} exists: {reason}. The directory may hold the only copy of acknowledged writes, so keep it and recover its data", halt_file::path(dir).display())]
    Halted {
        /// The data directory.
        dir: PathBuf,
        /// Why the node has halted.
        reason: String,
    },
}
