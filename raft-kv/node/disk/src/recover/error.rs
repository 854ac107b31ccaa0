//! The errors of disaster recovery.

use std::error::Error;
use std::path::PathBuf;

use raft_core::{ClusterId, Index};
use raft_log::inspect::InspectError;
use raft_node_machine::backup_file::BackupWriteError;
use raft_node_protocol::StateKind;
use raft_node_protocol::wire::DecodeError;

const UNKNOWN_CLUSTER_MESSAGE: &str = "it is so corrupt that no file shows its cluster";
const NOT_FORMED_MESSAGE: &str = "this node never joined a cluster, so it has nothing to recover";

/// Why disaster recovery from data directories failed. The directories are unchanged.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// A directory has no log, or is in use.
    #[error(transparent)]
    Inspect(#[from] InspectError),
    /// No file of a directory shows that it belongs to this cluster.
    #[error("{}: {UNKNOWN_CLUSTER_MESSAGE}", .0.display())]
    UnknownCluster(PathBuf),
    /// Corruption has left no state from which the recovery can start.
    #[error(
        "no state can be built from these directories: {0}; give the directories of all other nodes too, or restore a backup"
    )]
    NothingLeft(String),
    /// The state or an entry is intact, but was written by another application or a newer release.
    #[error("{what}: {source}")]
    Content {
        /// Names the snapshot or the entry that cannot be used.
        what: String,
        /// The error from decoding or applying the snapshot or entry.
        r#source: Box<dyn Error + Send + Sync>,
    },
    /// A directory belongs to a different kind of state machine.
    #[error("{}: it holds {stored}, and cannot be recovered as {expected}", dir.display())]
    OtherKind {
        /// The path of the data directory.
        dir: PathBuf,
        /// The kind of state machine in the directory.
        stored: StateKind,
        /// The kind of state machine that the caller wanted to recover.
        expected: StateKind,
    },
    /// A directory has the format of an older or a newer release.
    #[error("{}: {source}", dir.display())]
    OtherVersion {
        /// The path of the data directory.
        dir: PathBuf,
        /// The decoding error that shows the other format.
        r#source: DecodeError,
    },
    /// The node that owns this directory never joined a cluster.
    #[error("{}: {NOT_FORMED_MESSAGE}", .0.display())]
    NotFormed(PathBuf),
    /// The directories belong to different clusters.
    #[error("{} belongs to cluster {first_cluster}, but {} to {other_cluster}; use directories of one cluster only", first.display(), other.display())]
    OtherCluster {
        /// The first directory that names a cluster.
        first: PathBuf,
        /// The cluster of the first directory.
        first_cluster: ClusterId,
        /// A directory that names a different cluster.
        other: PathBuf,
        /// The cluster of the other directory.
        other_cluster: ClusterId,
    },
    /// Split brain: the directories have two histories, which diverge at this log index.
    #[error(
        "split brain: these directories have two histories, which differ at entry {0}, and both may have acknowledged writes; recover each directory alone, and compare the backups: see \"Halted nodes\" in docs/operations/recovery.md"
    )]
    Forked(Index),
    /// A directory was given twice.
    #[error("{} is given twice", .0.display())]
    Twice(PathBuf),
    /// The backup would be inside one of the directories, which must not change.
    #[error("{}: it is inside the data directory {}; choose another place", out.display(), dir.display())]
    Within {
        /// The path of the backup.
        out: PathBuf,
        /// The path of the data directory.
        dir: PathBuf,
    },
    /// No directory was given.
    #[error("no directory was given")]
    NoDirectory,
    /// The file of the backup cannot be written.
    #[error(transparent)]
    Writer(#[from] BackupWriteError),
}

impl RecoverError {
    /// Creates a [`Content`](Self::Content) error.
    pub fn content(what: String, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        let source = source.into();
        Self::Content { what, source }
    }

    /// Returns the error message without the path of the directory, for a report that names the
    /// path itself.
    pub(super) fn message_without_path(&self) -> String {
        match self {
            Self::UnknownCluster(_) => UNKNOWN_CLUSTER_MESSAGE.to_owned(),
            Self::NotFormed(_) => NOT_FORMED_MESSAGE.to_owned(),
            Self::Content { source, .. } => source.to_string(),
            other => other.to_string(),
        }
    }
}

raft_node_protocol::debug_like_display!(RecoverError);
