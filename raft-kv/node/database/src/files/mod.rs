//! The database's files in a data directory: opens, creates, restores and scrubs them.

mod folder;
mod staging;
mod trial;
mod worker;

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use raft_core::{ClusterId, Incarnation, Index, LogId};
use raft_log::Files;
use raft_node_disk::{
    BackendFiles, CheckDepth, DirectoryError, LoadError, StateReader, StateSource,
};
use raft_node_protocol::StateKind;
use raft_node_replica::FormedDisk;
use tracing::{info, warn};

use crate::backup::{read_file_list, read_files, read_reference};
use crate::engine::Failure;
use crate::records::Position;
use crate::{DatabaseBackend, Fault, Host};
pub use folder::DATABASE_DIR;
use folder::Folder;
use trial::Trials;
pub use worker::DatabaseWorker;

/// The files of the database in an open data directory.
#[derive(Clone, Debug)]
pub struct DatabaseFiles<F> {
    folder: Folder<F>,
    host: Arc<Host>,
    trials: Arc<Trials>,
    incarnation: Incarnation,
}

impl<F: Files> DatabaseFiles<F> {
    /// Opens the database, or creates it. `cluster` is the cluster that the log belongs to.
    fn open_database(&self, cluster: Option<ClusterId>) -> Result<Position, Failure> {
        let Self { folder, host, .. } = self;
        let open = || {
            self.finish_replacement()?;

            // A new database is staged first, like a fetched one. So a database without metadata
            // records was never created by a node.
            if folder.list(&folder.current)?.is_empty() {
                folder.clear_staged()?;
                host.create(&folder.staged)?;
                self.replace_by_staged()?;
            }
            host.open(&folder.current, cluster, self.incarnation)
        };

        let path = folder.current.display();
        open().map_err(|failure| failure.during(format_args!("cannot open the database in {path}")))
    }

    /// Scans the node's whole database. The host records any corruption that the scan finds.
    fn scan(&self, is_cancelled: &dyn Fn() -> bool) -> Result<(), Failure> {
        let scan = self.host.begin_scan()?;
        self.host.finish_scan(scan, is_cancelled).map(drop)
    }

    fn replace_by_staged(&self) -> io::Result<()> {
        self.folder.commit_staged()?;
        self.finish_replacement()
    }

    fn finish_replacement(&self) -> io::Result<()> {
        if self.folder.finish_replacement()? {
            self.host.forget_damage();
        }
        Ok(())
    }

    /// Replaces the database with the image in a backup. The restored database continues after the
    /// entry `at` of a new cluster.
    fn restore(&self, at: LogId, from: &mut dyn Read) -> Result<(), Failure> {
        let Self { folder, host, .. } = self;
        let files = read_file_list(at, from)?;
        self.finish_replacement()?;
        folder.clear_staged()?;
        read_files(files, from, &folder.files, &folder.staged)?;

        let mut store = host.adopt(&folder.staged)?;
        store.verify(&|| false)?;
        store.ledger.restart_at(at);
        store.save_ledger()?;
        drop(store);
        Ok(self.replace_by_staged()?)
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
            folder: Folder::new(files, dir),
            host: backend.host.clone(),
            trials: Arc::new(Trials::new(incarnation)),
            incarnation,
        })
    }

    fn load(&self, from: StateReader<'_, F>, last: &mut Index) -> Result<(), LoadError> {
        match from.source {
            StateSource::Snapshot { .. } => read_reference(from.last, from.content)?,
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
        log: Option<&FormedDisk>,
    ) -> Result<(), DirectoryError> {
        match self.open_database(log.map(|log| log.cluster)) {
            Ok(Position { applied, .. }) => info!(%applied, "database opened"),
            Err(failure) if failure.fault == Fault::Other => {
                return Err(DirectoryError::OtherState {
                    dir: self.folder.data_dir.clone(),
                    source: failure.into(),
                });
            }
            // The node starts without its database, and waits for free space or fetches an image.
            Err(failure) => warn!("{}", failure.why),
        }

        // A crash during a backup may have left the copy for a trial restore.
        self.remove_trial();
        let files = self.clone();
        backend.write_backup = Some(Arc::new(move |needed, out| files.write_backup(needed, out)));

        backend.set_position(self.host.position());
        Ok(())
    }

    /// Scrubs the database with a full scan. The scan ignores the scrub's rate limit, because most
    /// engines cannot reuse the space of old pages while a scan runs.
    fn check(&self, (): &(), depth: CheckDepth<'_>) {
        // Only the storage engine knows which files must exist.
        let CheckDepth::Content(progress) = depth else {
            return;
        };

        match self.scan(&|| false) {
            Ok(()) => progress.add_files(1),
            // The backend learns of corruption from the host.
            Err(failure) => warn!(error = failure.why, "cannot check the database"),
        }
    }

    fn worker(&self) -> DatabaseWorker<F> {
        DatabaseWorker::new(self.clone())
    }
}
