//! Creates the data directories of a new cluster from a backup.

use std::collections::BTreeMap;
use std::path::PathBuf;

use raft_core::{Incarnation, NodeId};
use raft_kv_store::backup::{Backup, BackupError, JumpTooFar, Summary};
use raft_log::OsFiles;
use raft_node_disk::{
    DirectoryError, NotRestored, REVISION_JUMP, draw_incarnation, log_options, restore_with,
};
use raft_node_replica::bootstrap::{InitialMembersError, check_initial_members};
use raft_node_runtime::{NodeConfig, NodeConfigError, initial_members_of};

/// The options of [`restore`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The backup file.
    pub backup: PathBuf,
    /// The directory to create. It must not exist, or be empty.
    pub data_dir: PathBuf,
    /// The id of the node.
    pub id: u64,
    /// The addresses of all members of the new cluster, including this node. They must be the same
    /// for every node.
    pub cluster: BTreeMap<u64, String>,
    /// The increase of the revision. It must be the same for every node.
    pub revision_jump: u64,
    /// Whether to open access if it was closed, so that the data can be read without certificates.
    /// It must be the same for every node.
    pub open_access: bool,
}

impl RestoreOptions {
    /// Restores a backup for node `id` in a new cluster of these nodes. The revision rises by
    /// [`REVISION_JUMP`], and access stays as it was.
    #[must_use]
    pub fn new(
        backup: impl Into<PathBuf>,
        id: u64,
        data_dir: impl Into<PathBuf>,
        cluster: impl IntoIterator<Item = (u64, impl Into<String>)>,
    ) -> Self {
        let cluster = cluster.into_iter();
        Self {
            backup: backup.into(),
            data_dir: data_dir.into(),
            id,
            cluster: cluster.map(|(id, address)| (id, address.into())).collect(),
            revision_jump: REVISION_JUMP,
            open_access: false,
        }
    }
}

/// The result of [`restore`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// The backup.
    pub backup: Summary,
    /// The index of the first log entry of the new cluster.
    pub first_index: u64,
    /// The initial revision of a store. None for another state machine.
    pub revision: Option<u64>,
    /// Whether access is closed, so that the nodes need TLS.
    pub is_closed: bool,
    /// The incarnation of the new data directory.
    pub incarnation: Incarnation,
}

/// Why a restore failed.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup cannot be read.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The list of members is not valid.
    #[error(transparent)]
    InitialMembers(#[from] InitialMembersError),
    /// An id or an address is not valid.
    #[error(transparent)]
    Config(#[from] NodeConfigError),
    /// The increase of the revision is not possible.
    #[error(transparent)]
    Jump(#[from] JumpTooFar),
    /// The directory cannot be created.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
}

raft_node_protocol::debug_like_display!(RestoreError);

impl From<NotRestored> for RestoreError {
    fn from(error: NotRestored) -> Self {
        match error {
            NotRestored::Jump(error) => Self::Jump(error),
            NotRestored::Directory(error) => Self::Directory(error),
        }
    }
}

/// Creates the data directory of one node. It is complete and durable when this returns. After a
/// crash, the node refuses to start with the incomplete directory.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore(options: &RestoreOptions) -> Result<Restored, RestoreError> {
    let config = NodeConfig::new(
        options.id,
        options.data_dir.clone(),
        options.cluster.clone(),
    );
    let initial_members = initial_members_of(&config);
    // Check the list before the configuration. The node's own address comes from the list, and
    // would be empty.
    check_initial_members(&initial_members, NodeId(options.id))?;
    config.validate()?;

    let mut backup = Backup::read(&options.backup)?;
    if options.open_access {
        backup.state.open_access();
    }
    let store = backup.state.store();
    let is_closed = store.is_some_and(|store| store.rules().is_closed());

    let restored = restore_with(
        &OsFiles,
        &options.data_dir,
        (options.id, draw_incarnation()),
        log_options(config.segment_bytes),
        backup,
        &initial_members,
        options.revision_jump,
    )?;
    Ok(Restored {
        backup: restored.backup,
        first_index: restored.state.file.last.index.0 + 1,
        revision: restored.revision,
        is_closed,
        incarnation: restored.incarnation,
    })
}
