//! Imports the files of a database into a new cluster, and unpacks such files from a backup.

use std::path::Path;

use raft_core::{ClusterId, Index, LogId, NodeId};
use raft_log::OsFiles;
use raft_node_database::{Image, offline_backup};
use raft_node_disk::{
    RESTORE_INDEX_JUMP_MIN, generate_incarnation, is_new, last_committed_command, log_options,
    restored_state,
};
use raft_node_machine::backup_file::{
    Backup, BackupContent, EncodedState, JumpTooFar, RESTORED_INDEX_AND_REVISION_END, summary_of,
};
use raft_node_machine::wire::{RestoredStateHead, SnapshotFile};
use raft_node_replica::bootstrap::NodeAddresses;
use raft_node_replica::wire::DirectoryIdentity;

use crate::restore::validate_initial_members;
use crate::{BackupError, DirectoryError, NodeConfig, RestoreError, StateKind, Summary};

/// Like [`restore`](crate::restore), for the files of a database: those of a stopped node, or ones
/// that no node has created.
///
/// An import has two steps, so that a mistake in the settings shows before the application prepares
/// its files.
#[derive(Debug)]
pub struct Import<'a> {
    config: &'a NodeConfig,
    members: NodeAddresses,
    /// The data directory of the old node, and the index up to which it has committed commands.
    committed: Option<(&'a Path, Index)>,
}

/// Where the files of an [`Import`] come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ImportSource<'a> {
    /// The data directory of a stopped node, or a copy of it. The import fails if the database
    /// lacks commands that the directory's log shows to be committed.
    DataDir(&'a Path),
    /// Files without a log: a database that no node has used, or an [unpacked](unpack) backup. With
    /// the files of a node, this gives up all commands that they lack, even acknowledged ones.
    FilesOnly,
}

impl<'a> Import<'a> {
    /// Checks the settings of a node of the new cluster, and reads the log of the `source`. This
    /// changes nothing.
    ///
    /// # Errors
    /// The settings are invalid, the new data directory is not empty, or the source is in use or
    /// corrupt.
    pub fn begin(config: &'a NodeConfig, source: ImportSource<'a>) -> Result<Self, RestoreError> {
        let members = validate_initial_members(config)?;
        if !is_new(&config.data_dir)? {
            let dir = config.data_dir.clone();
            return Err(DirectoryError::NotNew { dir }.into());
        }

        let committed = match source {
            ImportSource::DataDir(dir) => {
                Some((dir, last_committed_command(dir, StateKind::Database)?))
            }
            ImportSource::FilesOnly => None,
        };
        Ok(Self {
            config,
            members,
            committed,
        })
    }

    /// Creates the data directory. The first start of the node opens and scans the database in
    /// `image`, and ends its sessions. Nodes form a cluster only if their images are identical.
    ///
    /// `last_applied` is what [`last_applied`](crate::database::last_applied) returns for the
    /// records of this database: `None` if no node has created it. The new log begins 2⁴⁰ indexes
    /// later, so that [`Command::index`](crate::database::Command::index) keeps rising. As with a
    /// backup, two clusters from the same files use the same indexes.
    ///
    /// The returned summary has no cluster id. Its checksum is the low 32 bits of the state hash.
    ///
    /// # Errors
    /// The database [lacks committed commands](RestoreError::UnappliedCommands), the image cannot
    /// be read, the directory cannot be written, or `last_applied` leaves the new cluster too few
    /// log indexes.
    pub fn finish(
        self,
        image: Image,
        last_applied: Option<LogId>,
    ) -> Result<Summary, RestoreError> {
        let last = last_applied.unwrap_or(LogId::ZERO);
        if let Some((dir, committed)) = self.committed
            && last.index < committed
        {
            return Err(RestoreError::UnappliedCommands {
                dir: dir.to_path_buf(),
                applied: last.index.0,
                committed: committed.0,
            });
        }

        let jump = RESTORE_INDEX_JUMP_MIN;
        let start_index = last.index.0.saturating_add(jump);
        if start_index >= RESTORED_INDEX_AND_REVISION_END {
            return Err(JumpTooFar { jump }.into());
        }

        let dir = &self.config.data_dir;
        let packed = offline_backup::pack(image, Index(start_index)).map_err(|source| {
            let dir = dir.clone();
            DirectoryError::RestoredState { dir, source }
        })?;

        let source = SnapshotFile {
            last,
            bytes: packed.bytes,
            checksum: packed.hash as u32,
        };
        let head = RestoredStateHead {
            source_cluster: ClusterId::UNKNOWN,
            source,
            initial_members: self.members,
        };
        let identity = DirectoryIdentity {
            node: NodeId(self.config.id),
            incarnation: generate_incarnation(),
            is_restored: true,
            kind: StateKind::Database,
        };
        let log = log_options(self.config.segment_bytes);
        let start = (&head, start_index);
        restored_state::create(&OsFiles, dir, &identity, log, start, packed.state, None)?;

        Ok(summary_of(head.source_cluster, source, packed.hash))
    }
}

/// Writes the files of the database in a backup to an existing directory, for the engine to open.
/// This replaces files of the same names.
///
/// # Errors
/// The backup is corrupt or contains no database, or the files cannot be written.
pub fn unpack(backup: &Path, dir: &Path) -> Result<(), BackupError> {
    let state = Backup::<EncodedState>::read(backup)?.state;
    let file = backup.to_owned();
    let kind = state.kind();
    if kind != StateKind::Database {
        return Err(BackupError::OtherKind { file, kind });
    }

    let reader = state.reader();
    let unpacked = reader.and_then(|mut state| offline_backup::unpack(&mut state, dir));
    unpacked.map_err(|error| BackupError::Io {
        file,
        what: format!("cannot unpack it to {}: {error}", dir.display()),
    })
}
