//! Creates the data directories of a new cluster from a backup.

use std::path::Path;

use raft_core::NodeId;
use raft_log::OsFiles;
use raft_node_disk::{
    DirectoryError, NotRestored, REVISION_JUMP, draw_incarnation, log_options, restore_with,
};
use raft_node_machine::backup_file::{Backup, BackupError, EncodedState, JumpTooFar, Summary};
use raft_node_replica::bootstrap::check_initial_members;
use raft_node_runtime::{NodeConfig, NodeConfigError, initial_members_of};

/// Why a restore failed.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup cannot be read.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The settings are invalid.
    #[error(transparent)]
    Config(#[from] NodeConfigError),
    /// The backup leaves the new cluster too few log indexes.
    #[error(transparent)]
    Jump(#[from] JumpTooFar),
    /// The directory cannot be created.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
}

/// Creates the data directory of one node of a new cluster from a
/// [backup](crate::NodeHandle::backup), as `raft-kv restore` does. Call it for every node in
/// [`NodeConfig::cluster`] with the same backup, and then start the nodes with the same settings.
///
/// The directory must not exist, or be empty. It is complete and durable when this returns. After a
/// crash, the node refuses to start with the incomplete directory.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore(config: &NodeConfig, backup: impl AsRef<Path>) -> Result<Summary, RestoreError> {
    // The list comes first. The node's own address is taken from it, and may be empty.
    let members = initial_members_of(config);
    check_initial_members(&members, NodeId(config.id)).map_err(NodeConfigError::from)?;
    config.validate()?;

    let backup = Backup::<EncodedState>::read(backup.as_ref())?;
    let restored = restore_with(
        &OsFiles,
        &config.data_dir,
        (config.id, draw_incarnation()),
        log_options(config.segment_bytes),
        backup,
        &members,
        REVISION_JUMP,
    );

    match restored {
        Ok(restored) => Ok(restored.backup),
        Err(NotRestored::Jump(error)) => Err(error.into()),
        Err(NotRestored::Directory(error)) => Err(error.into()),
    }
}
