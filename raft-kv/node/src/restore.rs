//! Creates the data directories of a new cluster from a backup.

use std::io;
use std::path::{Path, PathBuf};

use raft_core::NodeId;
use raft_log::OsFiles;
use raft_node_disk::{
    DirectoryError, NotRestored, RESTORE_INDEX_JUMP_MIN, RestoreParams, generate_incarnation,
    log_options, restore_data_dir,
};
use raft_node_machine::backup_file::{
    Backup, BackupContent, BackupError, EncodedState, JumpTooFar, Summary,
};
use raft_node_machine::{SessionSettings, Sessions, StateMachine, restore_exact};
use raft_node_protocol::wire::Encoded;
use raft_node_replica::bootstrap::{NodeAddresses, check_initial_members};
use raft_node_runtime::{NodeConfig, NodeConfigError, initial_members_of};

/// Why a restore failed.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup cannot be read.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The state machine cannot read the state in the backup.
    #[error("the backup does not fit this program: {0}")]
    State(io::Error),
    /// The settings are invalid.
    #[error(transparent)]
    Config(#[from] NodeConfigError),
    /// The backup leaves the new cluster too few log indexes.
    #[error(transparent)]
    Jump(#[from] JumpTooFar),
    /// The directory cannot be created.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// An import would lose committed commands that are only in the old node's log.
    #[error(
        "the database has applied the entries up to {applied}, but the log in {} has committed commands up to entry {committed}; \
         start the old node on that directory until it has applied them, which needs no quorum, and stop it cleanly. \
         If no node can apply them, give them up with `ImportSource::FilesOnly`",
        dir.display()
    )]
    UnappliedCommands {
        /// The data directory of the old node.
        dir: PathBuf,
        /// The index of the last entry that the database has applied.
        applied: u64,
        /// The index up to which it has to apply the log.
        committed: u64,
    },
}

/// Creates the data directory of one node of a new cluster from a
/// [backup](crate::NodeHandle::backup), as `raft-kv restore` does. Call it for every node in
/// [`NodeConfig::cluster`] with the same backup, and then start the nodes with the same settings.
///
/// The new cluster counts its terms from 1, and a second restore repeats the log indexes of the
/// first. Only a [fencing token](crate::Leadership::fencing_token) keeps increasing across
/// restores, because it uses the clock.
///
/// The directory must not exist, or be empty. It is complete and durable when this returns. If a
/// crash interrupts the restore, the node rejects the incomplete directory at startup.
///
/// This does not decode the state. For an in-memory state, prefer [`restore_checked`].
///
/// # Errors
/// See [`RestoreError`].
pub fn restore(config: &NodeConfig, backup: impl AsRef<Path>) -> Result<Summary, RestoreError> {
    check_and_restore(config, backup.as_ref(), |_| Ok(()))
}

/// Like [`restore`], but creates nothing unless `machine` can read the state in the backup. It must
/// not have applied anything. For a [`State`](crate::State), it is `Machine::<T>::default()`.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore_checked(
    config: &NodeConfig,
    backup: impl AsRef<Path>,
    machine: impl StateMachine<Output = Encoded>,
) -> Result<Summary, RestoreError> {
    let mut machine = Sessions::with_erased_type(machine, SessionSettings::default());
    check_and_restore(config, backup.as_ref(), |backup| {
        let mut state = Vec::new();
        backup.state.to_snapshot().write_to(&mut state)?;
        restore_exact(&mut machine, backup.file.last, state.as_slice())
    })
}

fn check_and_restore(
    config: &NodeConfig,
    backup: &Path,
    check: impl FnOnce(&Backup<EncodedState>) -> io::Result<()>,
) -> Result<Summary, RestoreError> {
    let members = validate_initial_members(config)?;

    let backup = Backup::<EncodedState>::read(backup)?;
    check(&backup).map_err(RestoreError::State)?;

    let params = RestoreParams {
        node_id: config.id,
        incarnation: generate_incarnation(),
        log_options: log_options(config.segment_bytes),
        initial_members: &members,
        predecessors: None,
        jump: RESTORE_INDEX_JUMP_MIN,
    };
    let restored = restore_data_dir(&OsFiles, &config.data_dir, backup, params);

    match restored {
        Ok(restored) => Ok(restored.backup),
        Err(NotRestored::Jump(error)) => Err(error.into()),
        Err(NotRestored::Directory(error)) => Err(error.into()),
    }
}

/// Validates the settings, and returns the initial members of the new cluster.
pub(crate) fn validate_initial_members(
    config: &NodeConfig,
) -> Result<NodeAddresses, NodeConfigError> {
    // Check the member list first. The node's own address is taken from it, and may be empty.
    let members = initial_members_of(config);
    check_initial_members(&members, NodeId(config.id))?;
    config.validate()?;
    Ok(members)
}
