//! Creates the data directories of a new cluster from a backup.

use std::path::Path;

use raft_core::{Incarnation, Index, NodeId};
use raft_log::Files;
use raft_node_machine::backup_file::{Backup, BackupContent, JumpTooFar};
use raft_node_machine::wire::{RestoredState, RestoredStateHead};
use raft_node_replica::bootstrap::NodeAddresses;
use raft_node_replica::wire::DirectoryIdentity;

use crate::{DirectoryError, Predecessors, restored_state};

/// The least increase of the log index: 2⁴⁰. This is more than a cluster applies in thirty years at
/// a thousand commands per second.
pub const INDEX_JUMP: u64 = 1 << 40;

/// The result of [`restore_with`]. `B` is a [`BackupContent::Summary`].
#[derive(Clone, Debug)]
pub struct Restored<B> {
    /// The backup.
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

/// Creates the data directory of one node. It is complete and durable when this returns. After a
/// crash, the node refuses to start with the incomplete directory.
///
/// # Errors
/// See [`NotRestored`].
pub fn restore_with<F: Files, C: BackupContent>(
    files: &F,
    dir: &Path,
    node: (u64, Incarnation),
    log: raft_log::Options,
    backup: Backup<C>,
    initial_members: &NodeAddresses,
    jump: u64,
) -> Result<Restored<C::Summary>, NotRestored> {
    restore_successor(files, dir, node, log, backup, (initial_members, None), jump)
}

/// Like [`restore_with`], but also records the clusters that the new one retires.
///
/// # Errors
/// See [`NotRestored`].
pub fn restore_successor<F: Files, C: BackupContent>(
    files: &F,
    dir: &Path,
    (id, incarnation): (u64, Incarnation),
    log: raft_log::Options,
    backup: Backup<C>,
    (initial_members, predecessors): (&NodeAddresses, Option<&Predecessors>),
    jump: u64,
) -> Result<Restored<C::Summary>, NotRestored> {
    if jump == 0 {
        return Err(JumpTooFar { jump }.into());
    }

    let summary = backup.summary();
    let Backup {
        head,
        file,
        mut state,
    } = backup;

    // Log indexes serve as ids, as for sessions. Those that the old cluster gave after the backup
    // must not be used again.
    let at = file.last.index.0.checked_add(jump.max(INDEX_JUMP));
    let at = Index(at.ok_or(JumpTooFar { jump })?);
    let revision = state.start_new_cluster(at, jump)?;

    let head = RestoredStateHead {
        source_cluster: head.cluster,
        source: file,
        initial_members: initial_members.clone(),
    };
    let identity = DirectoryIdentity {
        node: NodeId(id),
        incarnation,
        restored: true,
        kind: state.kind(),
    };
    let place = (&head, at.0);
    let image = state.to_snapshot();
    let restored = restored_state::create(files, dir, &identity, log, place, image, predecessors)?;

    Ok(Restored {
        backup: summary,
        state: restored,
        revision,
        incarnation,
    })
}
