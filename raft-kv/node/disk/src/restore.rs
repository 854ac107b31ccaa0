//! Creates the data directories of a new cluster from a backup.

use std::path::{Path, PathBuf};

use raft_core::{Incarnation, Index, NodeId};
use raft_log::{Files, OsFiles};

use crate::client::backup_file::{Backup, BackupError, BackupState, Summary};
use crate::node::bootstrap::{InitialMembersError, NodeAddresses, check_initial_members};
use crate::node::disk::restored_state;
use crate::node::{DirectoryError, NodeConfig, NodeConfigError, disk};
use crate::store::JumpTooFar;
use crate::wire::{RestoredState, RestoredStateHead};

/// The default increase of the revision and of the log index: 2⁴⁰. This is more than a cluster
/// applies in thirty years at a thousand commands per second. Fencing tokens and lease ids increase
/// with them. All of these numbers can be up to 2⁶³.
pub const REVISION_JUMP: u64 = 1 << 40;

/// The options of [`restore`].
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The backup file.
    pub backup: PathBuf,
    /// If it is incremental: the full backup and the incremental ones before it, the oldest first.
    pub bases: Vec<PathBuf>,
    /// The directory to create. It must not exist, or be empty.
    pub data_dir: PathBuf,
    /// The id of the node.
    pub id: u64,
    /// The addresses of all members of the new cluster, including this node. They must be the same
    /// for every node.
    pub cluster: std::collections::BTreeMap<u64, String>,
    /// The increase of the revision. It must be the same for every node.
    pub revision_jump: u64,
    /// Whether to open access if it was closed, so that the data can be read without certificates.
    /// It must be the same for every node.
    pub open_access: bool,
}

/// The result of [`restore`].
#[derive(Clone, Debug)]
pub struct Restored {
    /// The backup.
    pub backup: Summary,
    /// The initial state of the new cluster.
    pub state: RestoredState,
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
    let initial_members = config.initial_members();
    // Check the list before the configuration. The node's own address comes from the list, and
    // would be empty.
    check_initial_members(&initial_members, NodeId(options.id))?;
    config.validate()?;
    let base = Backup::read_chain(&options.bases)?;
    let mut backup = Backup::read_after(base.as_ref(), &options.backup)?;
    drop(base);
    if options.open_access {
        backup.state.open_access();
    }
    restore_with(
        &OsFiles,
        &options.data_dir,
        (options.id, disk::draw_incarnation()),
        disk::options(config.segment_bytes),
        backup,
        &initial_members,
        options.revision_jump,
    )
}

/// Like [`restore`], for any file system and a backup in memory.
pub fn restore_with<F: Files>(
    files: &F,
    dir: &Path,
    (id, incarnation): (u64, Incarnation),
    log: raft_log::Options,
    backup: Backup,
    initial_members: &NodeAddresses,
    jump: u64,
) -> Result<Restored, RestoreError> {
    let summary = backup.summary();
    let Backup {
        head,
        file,
        mut state,
    } = backup;
    // Sessions and leases have log indexes as ids. Those that the old cluster gave after the backup
    // must not be used again.
    let at = file.last.index.0.checked_add(jump);
    let at = Index(at.ok_or(JumpTooFar { jump })?);
    let revision = state.start_new_cluster(at, jump)?;
    let head = RestoredStateHead {
        source_cluster: head.cluster,
        source: file,
        initial_members: initial_members.clone(),
    };
    let place = (&head, at.0);
    let restored =
        restored_state::create(files, dir, (id, incarnation), log, place, state.snapshot())?;
    Ok(Restored {
        backup: summary,
        state: restored,
        revision,
        is_closed: matches!(&state, BackupState::Store(store) if store.rules().is_closed()),
        incarnation,
    })
}
