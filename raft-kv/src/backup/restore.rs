//! Creates the data directories of a new cluster from a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use raft_core::{ClusterId, Incarnation, NodeId};
use raft_kv_api::Access;
use raft_kv_state::StoreImport;
use raft_kv_state::backup::{Backup, BackupError, BackupState, JumpTooFar, Summary};
use raft_log::OsFiles;
use raft_node_disk::{
    DirectoryError, NotRestored, Predecessors, RestoreParams, generate_incarnation, log_options,
    restore_data_dir,
};
use raft_node_machine::cluster_creation_time;
use raft_node_replica::addresses;
use raft_node_replica::bootstrap::{InitialMembersError, NodeAddresses, check_initial_members};
use raft_node_runtime::{NodeConfig, NodeConfigError, initial_members_of};

use super::leases_and_locks::{EndedLeases, end_short_leases_and_locks};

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
    /// The minimum increase of the revision, for machines whose clocks are wrong. It must be the
    /// same for every node. If None, the new revision is derived from the clock alone.
    pub revision_jump: Option<u64>,
    /// Whether to disable authentication in the new cluster, so that the data can be read without
    /// certificates. It must be the same for every node.
    pub disable_auth: bool,
    /// Whether to keep all leases, locks and elections. That is safe only if no client has used the
    /// old cluster since the backup. It must be the same for every node.
    pub keep_leases: bool,
    /// The clusters that the new one replaces for good: the cluster of the backup, and any that
    /// were restored from it before. Their nodes halt when they meet this node over TLS, and keep
    /// their data. Leave it empty for a trial restore.
    pub retire: BTreeSet<ClusterId>,
}

impl RestoreOptions {
    /// The options to restore a backup for node `id` in a new cluster of these nodes.
    /// Authentication stays enabled or disabled, as in the backup.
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
            revision_jump: None,
            disable_auth: false,
            keep_leases: false,
            retire: BTreeSet::new(),
        }
    }
}

/// The result of [`restore`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// The summary of the backup that was restored.
    pub backup: Summary,
    /// The index of the first log entry of the new cluster.
    pub first_index: u64,
    /// The initial revision of a store if the cluster formed now, by the clock of this node. None
    /// for another state machine.
    pub revision: Option<u64>,
    /// Whether the new revision was derived from the clock. If not, a later restore needs a larger
    /// `revision_jump`.
    pub is_from_clock: bool,
    /// The leases and locks that were ended. Stop the programs that hold these locks before you
    /// start the cluster. None if the restore keeps everything, or for another state machine.
    pub ended: Option<EndedLeases>,
    /// Whether authentication is enabled, so that the nodes need TLS.
    pub is_auth_enabled: bool,
    /// The users and their unexpired tokens. They are valid again, even if they were removed or
    /// revoked after the backup.
    pub access: Access,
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
    /// The requested increase of the revision is 0 or too large.
    #[error(transparent)]
    Jump(#[from] JumpTooFar),
    /// The clock cannot provide a new revision, and there is no `revision_jump`.
    #[error(
        "new revisions come from the clock, but it is not set, or behind revision {revision} of the backup"
    )]
    Clock {
        /// The revision of the backup.
        revision: u64,
    },
    /// The directory cannot be created.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// [`RestoreOptions::retire`] lacks the cluster of the backup, so the id or the file is wrong.
    #[error(
        "the backup is of cluster {cluster}, which is not among the clusters to retire; check the id and the file"
    )]
    OtherPredecessor {
        /// The cluster of the backup.
        cluster: ClusterId,
    },
    /// [`RestoreOptions::retire`] would have no effect, because no new node has the id of a member
    /// in the backup.
    #[error(
        "the old nodes let only their own members retire them; give a new node one of the ids {ids:?}, or retire nothing"
    )]
    NoCommonMember {
        /// The ids of the members in the backup.
        ids: Vec<u64>,
    },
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
/// crash, remove the directory and restore again. No node starts with an incomplete state.
///
/// The revisions of a store continue from the time at which the new cluster forms. So they are
/// above those of all clusters that have run before it, also of earlier restores of the same
/// backup. They stay below 10¹⁴, unless the backup is already above.
///
/// Leases below five minutes end, and so do all locks, semaphores and elections, unless the backup
/// was made from etcd, or [`RestoreOptions::keep_leases`] is set.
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
    let members = addresses(&backup.head.snapshot.membership);
    let predecessors = clusters_to_retire(options, backup.head.cluster, members)?;

    // Take the summary first. The next steps change the state hash, which the operator compares
    // with the file's hash.
    let summary = backup.summary();
    if options.disable_auth {
        backup.state.disable_auth();
    }
    // The clients of a migration have stopped, and continue with their leases. Only an imported
    // store has leases at this index, because a cluster's first entry is its membership.
    let is_from_etcd = summary.last.index == StoreImport::INDEX;
    let ended = match &mut backup.state {
        BackupState::Store(store) if !options.keep_leases && !is_from_etcd => {
            Some(end_short_leases_and_locks(store))
        }
        _ => None,
    };
    let store = backup.state.store();
    let is_auth_enabled = store.is_some_and(|store| store.rules().is_auth_enabled());

    let mut access = store.map_or_else(Access::default, |store| store.rules().access().clone());
    access.remove_expired_tokens(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());

    let incarnation = generate_incarnation();
    let time = cluster_creation_time::directory_created_micros(incarnation);
    let revision_from_clock = |revision| cluster_creation_time::time_to_revision(time, revision);
    if let Some(store) = store
        && store.revision() >= revision_from_clock(store.revision())
        && options.revision_jump.is_none()
    {
        let revision = store.revision();
        return Err(RestoreError::Clock { revision });
    }

    let params = RestoreParams {
        node_id: options.id,
        incarnation,
        log_options: log_options(config.segment_bytes),
        initial_members: &initial_members,
        predecessors: predecessors.as_ref(),
        jump: options.revision_jump.unwrap_or(1),
    };
    let restored = restore_data_dir(&OsFiles, &options.data_dir, backup, params)?;

    Ok(Restored {
        backup: summary,
        first_index: restored.state.file.last.index.0 + 1,
        revision: restored
            .revision
            .map(|jumped_revision| jumped_revision.max(revision_from_clock(jumped_revision))),
        is_from_clock: restored
            .revision
            .is_some_and(|jumped_revision| jumped_revision <= revision_from_clock(jumped_revision)),
        ended,
        is_auth_enabled,
        access,
        incarnation: restored.incarnation,
    })
}

/// The old clusters that the new cluster retires, if any. `cluster` and `nodes` come from the
/// backup.
fn clusters_to_retire(
    options: &RestoreOptions,
    cluster: ClusterId,
    nodes: NodeAddresses,
) -> Result<Option<Predecessors>, RestoreError> {
    if options.retire.is_empty() {
        return Ok(None);
    }
    if !options.retire.contains(&cluster) {
        return Err(RestoreError::OtherPredecessor { cluster });
    }

    let ids: Vec<u64> = nodes.keys().map(|node| node.0).collect();
    if !ids.iter().any(|id| options.cluster.contains_key(id)) {
        return Err(RestoreError::NoCommonMember { ids });
    }

    let clusters = options.retire.clone();
    Ok(Some(Predecessors { clusters, nodes }))
}
