//! Creates the data directories of a new cluster from a backup.
//!
//! Each node gets a new incarnation. If it were computed from the backup, a node that is restored
//! twice would keep its identity, and could vote twice.

use std::path::Path;

use raft_core::{Incarnation, Index, NodeId};
use raft_log::Files;
use raft_node_machine::backup_file::{Backup, BackupContent, JumpTooFar};
use raft_node_machine::wire::{RestoredState, RestoredStateHead};
use raft_node_replica::bootstrap::NodeAddresses;
use raft_node_replica::wire::DirectoryIdentity;

use crate::{DirectoryError, Predecessors, restored_state};

/// The minimum by which a restore increases the log index: 2⁴⁰. This is more than a cluster applies
/// in thirty years at a thousand commands per second.
pub const RESTORE_INDEX_JUMP_MIN: u64 = 1 << 40;

/// The result of [`restore_data_dir`]. `B` is a [`BackupContent::Summary`].
#[derive(Clone, Debug)]
pub struct Restored<B> {
    /// The summary of the backup that was restored.
    pub backup: B,
    /// The initial state of the new cluster.
    pub state: RestoredState,
    /// The revision after the jump, if the state has revisions.
    pub revision: Option<u64>,
    /// The incarnation of the new data directory.
    pub incarnation: Incarnation,
}

/// Why a valid backup was not restored.
#[derive(Debug, thiserror::Error)]
pub enum NotRestored {
    /// The increase of the revision is not possible.
    #[error(transparent)]
    Jump(#[from] JumpTooFar),
    /// The directory cannot be created.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
}

/// The parameters of [`restore_data_dir`]: the node to create, and its new cluster.
pub struct RestoreParams<'a> {
    /// The id of the node that will own the data directory.
    pub node_id: u64,
    /// The incarnation of the new data directory.
    pub incarnation: Incarnation,
    /// The settings of the new log.
    pub log_options: raft_log::Options,
    /// The initial members of the new cluster.
    pub initial_members: &'a NodeAddresses,
    /// The clusters that the new cluster retires, if any.
    pub predecessors: Option<&'a Predecessors>,
    /// How much the revision increases, which must not be 0. The log index increases by the same
    /// amount, but at least by [`RESTORE_INDEX_JUMP_MIN`].
    pub jump: u64,
}

/// Creates the data directory of one node from a backup. The directory is complete and durable when
/// this returns. If a crash leaves it incomplete, the node does not start with it.
///
/// # Errors
/// See [`NotRestored`].
pub fn restore_data_dir<F: Files, C: BackupContent>(
    files: &F,
    dir: &Path,
    backup: Backup<C>,
    params: RestoreParams<'_>,
) -> Result<Restored<C::Summary>, NotRestored> {
    let RestoreParams {
        node_id,
        incarnation,
        log_options,
        initial_members,
        predecessors,
        jump,
    } = params;
    if jump == 0 {
        return Err(JumpTooFar { jump }.into());
    }

    let summary = backup.summary();
    let Backup {
        head,
        file,
        mut state,
    } = backup;

    // Make the log index jump ahead, so that no index is reused that the old cluster has assigned
    // after the backup. Indexes serve as ids, for example of sessions.
    let at = file
        .last
        .index
        .0
        .checked_add(jump.max(RESTORE_INDEX_JUMP_MIN));
    let at = Index(at.ok_or(JumpTooFar { jump })?);
    let revision = state.start_new_cluster(at, jump)?;

    let head = RestoredStateHead {
        source_cluster: head.cluster,
        source: file,
        initial_members: initial_members.clone(),
    };
    let identity = DirectoryIdentity {
        node: NodeId(node_id),
        incarnation,
        is_restored: true,
        kind: state.kind(),
    };
    let start = (&head, at.0);
    let image = state.to_snapshot();
    let restored = restored_state::create(
        files,
        dir,
        &identity,
        log_options,
        start,
        image,
        predecessors,
    )?;

    Ok(Restored {
        backup: summary,
        state: restored,
        revision,
        incarnation,
    })
}
