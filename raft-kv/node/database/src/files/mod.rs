//! The files of the database in a data directory: opens, creates, restores and checks them.

mod folder;
mod staging;
mod worker;

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::{ClusterId, Incarnation, LogId};
use raft_log::{FileHandle, Files};
use raft_node_disk::{Lane, Progress, StorageFiles};
use raft_node_machine::StateMachine;
use raft_node_protocol::{DISK_IS_FULL, FileKind};
use raft_node_replica::FoundDamage;
use tracing::{info, warn};

use crate::backup::{CHUNK_BYTES, read_file_list};
use crate::engine::Failure;
use crate::records::Position;
use crate::storage::Done;
use crate::{DatabaseStorage, Fault, Host, Job, JobResult, Proxy};
pub use folder::DATABASE_DIR;
use folder::Folder;
pub use worker::DatabaseWorker;

/// The database in an open data directory.
#[derive(Clone, Debug)]
pub struct DatabaseFiles<F> {
    folder: Folder<F>,
    host: Arc<Host>,
}

impl<F: Files> DatabaseFiles<F> {
    /// Opens the database, or creates it. `cluster` is the one that the log belongs to.
    fn open(&self, cluster: Option<ClusterId>) -> Result<Position, Failure> {
        let Self { folder, host } = self;
        let open = || {
            self.finish_replacement()?;

            // Staged like any other, so that a database without records is never one of ours.
            if folder.list(&folder.current)?.is_empty() {
                folder.clear_staged()?;
                host.create(&folder.staged)?;
                self.replace_by_staged()?;
            }
            host.open(&folder.current, cluster)
        };

        let path = folder.current.display();
        open().map_err(|failure| failure.during(format_args!("cannot open the database in {path}")))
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

    /// Replaces the database by the one in a backup. It continues after the entry `at` of a new
    /// cluster.
    fn restore(&self, at: LogId, from: &mut dyn Read) -> Result<(), Failure> {
        let Self { folder, host } = self;
        let files = read_file_list(at, from)?;
        self.finish_replacement()?;
        folder.clear_staged()?;

        let mut chunk = Vec::new();
        for entry in files {
            let file = folder.files.create(&folder.staged.join(&entry.name))?;
            for (offset, length) in entry.pieces(CHUNK_BYTES) {
                chunk.resize(length, 0);
                from.read_exact(&mut chunk)?;
                file.write_all_at(&chunk, offset)?;
            }
            file.sync_all()?;
        }

        let mut store = host.load(&folder.staged)?;
        store.verify(&|| false)?;
        store.ledger.restart_at(at);
        store.save_ledger()?;
        drop(store);
        Ok(self.replace_by_staged()?)
    }
}

impl StorageFiles for DatabaseStorage {
    type FileConfig = Arc<Host>;
    type Open<F: Files> = DatabaseFiles<F>;
    type Worker<F: Files> = DatabaseWorker<F>;
    type PartList = ();
    type Expected = ();

    const WRITE_NAME: &'static str = "database";
    const READ_NAME: &'static str = "database-scan";

    // Starting.

    fn open<F: Files>(
        files: F,
        dir: &Path,
        _: Incarnation,
        host: Arc<Host>,
    ) -> Result<DatabaseFiles<F>, raft_log::Failure> {
        let folder = Folder::new(files, dir);
        Ok(DatabaseFiles { folder, host })
    }

    fn start<F: Files>(data: &DatabaseFiles<F>, cluster: Option<ClusterId>) -> io::Result<()> {
        match data.open(cluster) {
            Ok(Position { applied, .. }) => info!(%applied, "database opened"),
            Err(failure) if failure.fault == Fault::Other => return Err(failure.into()),
            // The log runs meanwhile. The node waits for space, or fetches another database.
            Err(failure) => warn!("{}", failure.why),
        }
        Ok(())
    }

    fn attach<F: Files>(&mut self, data: &DatabaseFiles<F>) {
        self.set_position(data.host.position());
    }

    /// Such a snapshot belongs to another program, so the proxy will refuse it.
    fn decode_parts(_: Bytes) -> io::Result<()> {
        Ok(())
    }

    fn read_restored_state<F: Files>(
        data: &DatabaseFiles<F>,
        at: LogId,
        from: &mut dyn Read,
        proxy: &mut Proxy,
    ) -> io::Result<()> {
        data.restore(at, from)?;
        proxy.skip(at);
        Ok(())
    }

    // Jobs.

    fn lane(Job(work): &Job) -> Lane {
        work.lane()
    }

    fn outcome(JobResult(done): &JobResult) -> Option<Result<(), String>> {
        match done {
            Done::Synced(Err(failure)) | Done::Opened(Err(failure)) | Done::Step(Err(failure)) => {
                Some(Err(failure.why.clone()))
            }
            Done::Synced(Ok(_)) | Done::Opened(Ok(_)) | Done::Step(Ok(_)) => Some(Ok(())),
            Done::Applied(_) | Done::NotApplied { .. } | Done::Hashed(_) | Done::Offered(_) => None,
        }
    }

    // Checks.

    fn expected(&self) {}

    /// The scan does not keep to the pace of the check. While it runs, most engines cannot reuse
    /// the space of old pages.
    fn check_files<F: Files>(data: &DatabaseFiles<F>, (): &(), progress: &mut dyn Progress) {
        let host = &data.host;
        let scanned = host
            .begin_scan()
            .and_then(|scan| host.finish_scan(scan, &|| false));
        match scanned {
            Ok(_) => progress.add_files(1),
            // The storage learns of damage from the host.
            Err(failure) => warn!(error = failure.why, "cannot check the database"),
        }
    }

    /// This line raises the alarm NOSPACE, as a full disk of the log does.
    fn file_problem(&self) -> Option<String> {
        self.is_full().then(|| DISK_IS_FULL.to_owned())
    }

    fn damaged_files(&self) -> Vec<FoundDamage> {
        let found = |why| {
            let what = format!("the directory `{DATABASE_DIR}`: {why}");
            FoundDamage::new(FileKind::Database, Path::new(DATABASE_DIR), what)
        };
        self.damage().map(found).into_iter().collect()
    }

    fn is_repaired(&self, _: &FoundDamage) -> bool {
        self.damage().is_none()
    }
}
