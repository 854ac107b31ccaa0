//! The marker file with which a node remembers that its new cluster must enable authentication.
//!
//! The state cannot say that, because an existing cluster that was never used has the same state.
//! So each initial member creates the marker before it bootstraps, and whichever of them leads
//! first enables authentication, even after a crash.

use std::path::Path;
use std::sync::Arc;

use raft_log::Failure;
use raft_node_disk::{DirectoryError, WatchedFiles, write_marker};
use raft_node_replica::{Backend, Replica};

use crate::service::AccessControlState;
use crate::threads::marker_file::MarkerFile;

const FILE: &str = "new-cluster";

pub(crate) struct NewClusterMarker(Arc<MarkerFile>);

impl NewClusterMarker {
    /// Creates or removes the marker of a node that belongs to no cluster yet. Blocks until that is
    /// durable.
    pub(crate) fn write(
        files: &WatchedFiles,
        data_dir: &Path,
        is_set: bool,
    ) -> Result<(), DirectoryError> {
        let path = data_dir.join(FILE);
        if !is_set && !path.exists() {
            return Ok(());
        }
        write_marker(files, &path, is_set).map_err(|source| DirectoryError::Open {
            dir: data_dir.to_path_buf(),
            source: Failure::new("create or remove the file", &path, source).into(),
        })
    }

    pub(crate) fn open(data_dir: &Path) -> Self {
        Self(MarkerFile::open(data_dir, FILE))
    }

    /// Whether the node has bootstrapped a cluster that may still have to enable authentication. A
    /// node that has lost its disk also tries to bootstrap, but then joins the existing cluster.
    pub(crate) fn applies_to<B: Backend, W, R>(&self, replica: &Replica<B, W, R>) -> bool {
        self.0.is_flag_set()
            && replica
                .initial_membership()
                .is_some_and(|members| members.contains(replica.identity().member))
    }

    /// Removes the marker once the node belongs to a cluster that no longer needs it. Call it after
    /// each round.
    pub(crate) fn update<B: Backend, W, R>(
        &self,
        replica: &Replica<B, W, R>,
        access: AccessControlState,
        files: &WatchedFiles,
    ) {
        // A service enforces authentication before its first document only at the marker's request.
        let is_needed = replica.initial_membership().is_none()
            || (access.is_auth_enabled && access.version == 0);
        self.0.set_flag(self.0.is_flag_set() && is_needed, files);
    }
}
