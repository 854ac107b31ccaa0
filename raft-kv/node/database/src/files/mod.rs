//! The database's files in a data directory: opens, creates, restores and scrubs them.

mod directories;
mod replay;
mod staged_image;
mod trial_restore;
mod worker;

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use raft_core::{ClusterId, Incarnation, Index, LogId};
use raft_log::{Files, Reader};
use raft_node_disk::{
    BackendFiles, DirectoryError, LoadError, ScrubDepth, StateReader, StateSource,
};
use raft_node_protocol::StateKind;
use raft_node_replica::{Exit, ExpectedOutputs, RecoveredDisk};
use tracing::{info, warn};

use crate::backup_format::{extract_files, read_file_list, read_snapshot_state};
use crate::erased_database::Failure;
use crate::records::AppliedPosition;
use crate::{DatabaseBackend, DatabaseHost, Fault};
pub use directories::DATABASE_DIR;
use directories::DatabaseDirs;
use trial_restore::TrialRestores;
pub use worker::DatabaseWorker;

/// The files of the database in an open data directory.
#[derive(Clone, Debug)]
pub struct DatabaseFiles<F> {
    folder: DatabaseDirs<F>,
    host: Arc<DatabaseHost>,
    trial_restores: Arc<TrialRestores>,
    incarnation: Incarnation,
}

impl<F: Files> DatabaseFiles<F> {
    /// Opens the database, or creates it. `cluster` is the cluster that the log belongs to.
    fn open_database(&self, cluster: Option<ClusterId>) -> Result<AppliedPosition, Failure> {
        let Self { folder, host, .. } = self;
        let open = || {
            self.finish_replacement()?;

            // Create a new database in the staging directory, and then install it like a fetched
            // one. So a crash never leaves a database without metadata records.
            if folder.list(&folder.current)?.is_empty() {
                folder.clear_staged_dir()?;
                host.create(&folder.staged)?;
                self.replace_with_staged_files()?;
            }
            host.open(&folder.current, cluster, self.incarnation)
        };

        let path = folder.current.display();
        open()
            .map_err(|failure| failure.context(format_args!("cannot open the database in {path}")))
    }

    /// Scans the node's whole database. The host records any corruption that the scan finds.
    fn scan(&self, is_cancelled: &dyn Fn() -> bool) -> Result<(), Failure> {
        let scan = self.host.begin_scan()?;
        self.host.finish_scan(scan, is_cancelled).map(drop)
    }

    fn replace_with_staged_files(&self) -> io::Result<()> {
        self.folder.commit_staged_files()?;
        self.finish_replacement()
    }

    fn finish_replacement(&self) -> io::Result<()> {
        if self.folder.finish_replacement()? {
            self.host.clear_corruption();
        }
        Ok(())
    }

    /// Replaces the database with the image in a backup. The restored database continues after the
    /// entry `at` of a new cluster.
    fn restore(&self, at: LogId, from: &mut dyn Read) -> Result<(), Failure> {
        let Self { folder, host, .. } = self;
        let files = read_file_list(at, from)?;
        self.finish_replacement()?;
        folder.clear_staged_dir()?;
        extract_files(files, from, &folder.files, &folder.staged)?;

        let mut loaded = host.load_initial_state(&folder.staged)?;
        loaded.verify_and_sync(&|| false)?;
        loaded.metadata.reset_for_new_cluster(at);
        loaded.save_metadata()?;
        drop(loaded);
        Ok(self.replace_with_staged_files()?)
    }
}

impl<F: Files> BackendFiles<F> for DatabaseFiles<F> {
    type Backend = DatabaseBackend;
    type Worker = DatabaseWorker<F>;

    const KIND: StateKind = StateKind::Database;

    /// Sets up the paths only. `attach` opens the database, once the cluster of the log is known.
    fn open(
        files: F,
        dir: &Path,
        incarnation: Incarnation,
        backend: &DatabaseBackend,
    ) -> Result<Self, raft_log::Failure> {
        Ok(Self {
            folder: DatabaseDirs::new(files, dir),
            host: backend.host.clone(),
            trial_restores: Arc::new(TrialRestores::new(incarnation)),
            incarnation,
        })
    }

    fn load(&self, from: StateReader<'_, F>, last: &mut Index) -> Result<(), LoadError> {
        match from.source {
            StateSource::Snapshot { .. } => read_snapshot_state(from.last, from.content)?,
            StateSource::Backup { .. } => self
                .restore(from.last, from.content)
                .map_err(io::Error::from)?,
        }
        *last = from.last.index;
        Ok(())
    }

    fn attach(
        &self,
        backend: &mut DatabaseBackend,
        log: Option<&RecoveredDisk>,
    ) -> Result<(), DirectoryError> {
        match self.open_database(log.map(|log| log.cluster)) {
            Ok(AppliedPosition { applied, .. }) => info!(%applied, "database opened"),
            Err(failure) if failure.fault == Fault::Other => {
                return Err(DirectoryError::OtherState {
                    dir: self.folder.data_dir.clone(),
                    source: failure.into(),
                });
            }
            // The node starts without its database, and waits for free space or fetches an image.
            Err(failure) => warn!("{}", failure.reason),
        }

        // A crash during a backup may have left the copy for a trial restore.
        self.remove_trial_copy();
        let files = self.clone();
        backend.write_backup = Some(Arc::new(move |needed_index, out| {
            files.write_backup(needed_index, out)
        }));

        backend.set_position(self.host.position());
        Ok(())
    }

    fn replay_into_files(
        backend: &mut DatabaseBackend,
        log: &Reader<F>,
        expected: &mut ExpectedOutputs,
    ) -> Result<(), Exit> {
        replay::replay(backend, log, expected)
    }

    /// Scrubs the database with a full scan. The scan ignores the scrub's rate limit, because most
    /// engines cannot reuse the space of old pages while a scan runs.
    fn scrub(&self, (): &(), depth: ScrubDepth<'_>) {
        // Skip a scrub that only checks for missing files, because only the storage engine knows
        // which files must exist.
        let ScrubDepth::Content(progress) = depth else {
            return;
        };

        match self.scan(&|| false) {
            Ok(()) => progress.add_files(1),
            // Only log the failure. The scan has recorded any corruption in the host, where the
            // backend finds it.
            Err(failure) => warn!(error = failure.reason, "cannot check the database"),
        }
    }

    fn worker(&self) -> DatabaseWorker<F> {
        DatabaseWorker::new(self.clone())
    }
}
