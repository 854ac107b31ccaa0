//! Imports and exports ordinary SQLite files, by working on a temporary copy.
//!
//! Both directions take the same steps: copy the source, remove its node's internal tables, verify
//! the copy, and compact it. SQLite opens only the copy, because even a reader changes files when
//! it recovers a journal. The steps use neither time nor random numbers, so equal sources give
//! equal bytes, which the nodes of a new cluster compare.

mod error;
mod export_target;
mod row_checks;
mod schema_check;
mod schema_function_calls;
mod scratch_dir;
mod source_files;
mod working_copy;

use std::fmt;
use std::fs::{self, File};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_node::database::{Image, Import};
use raft_node::{Exit, LogId, NodeConfig, NodeError, Summary};
use tokio::task::{JoinError, spawn_blocking};

use crate::wal::MAIN_FILE;
use crate::{Error, Extensions, Sqlite, large_stack};
use error::WithErrorPath;
pub use error::{FileError, RejectedObject};
use export_target::ExportTarget;
use scratch_dir::ScratchDir;
use working_copy::WorkingCopy;

/// The scratch directory of a restore, within the data directory. No node starts while it exists,
/// and the error shows this name.
const IMPORT_DIR: &str = "unfinished-restore";

/// The source of a restore or an export: an SQLite file, a [backup](Sqlite::backup), or the data
/// directory of a stopped node. No process may be using it. It is only read, together with the
/// journal or WAL beside it.
///
/// [`restore`](Self::restore) and [`export`](Self::export) block. They need free space for two
/// copies where they write, and little memory.
#[derive(Clone, Debug)]
pub struct Source {
    path: PathBuf,
    extensions: Extensions,
    migrations: Vec<String>,
}

/// Describes an exported file. Its `Display` output says which writes the file may lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Exported {
    /// The file has the writes up to this log entry, and no later ones. Of several nodes of a
    /// cluster, the one with the highest index has the most writes. `None` if the source did not
    /// come from a node.
    pub last: Option<LogId>,
    /// The size of the exported file.
    pub bytes: u64,
}

/// Creates the data directory of one node of a new cluster from a [`Source`]. A backup is restored
/// as it is, see [`raft_node::restore`]. For the others, see [`Source::restore`].
///
/// # Errors
/// See [`FileError`].
pub fn restore(config: &NodeConfig, source: impl AsRef<Path>) -> Result<Summary, FileError> {
    match source_files::find_main_file(source.as_ref())? {
        Some(_) => Source::new(source).restore(config),
        None => Ok(raft_node::restore(config, source)?),
    }
}

impl Source {
    /// Creates a source from the path of a file or a data directory.
    pub fn new(path: impl AsRef<Path>) -> Self {
        Self {
            path: path.as_ref().to_owned(),
            extensions: Extensions::default(),
            migrations: Vec::new(),
        }
    }

    /// Passes the user-defined functions and collations, if the schema uses them.
    #[must_use]
    pub fn extensions(self, extensions: Extensions) -> Self {
        Self { extensions, ..self }
    }

    /// Declares the migrations that the database already has, so that [`Sqlite::migrate`] continues
    /// after them. They are neither run nor compared with the schema.
    ///
    /// This has no effect on a database that has recorded its migrations in a cluster.
    #[must_use]
    pub fn migrations(self, applied: &[&str]) -> Self {
        let migrations = applied.iter().map(|&script| script.to_owned()).collect();
        Self { migrations, ..self }
    }

    /// Creates the data directory of one node of a new cluster. It must not exist, or be empty.
    ///
    /// Call this for every node in [`NodeConfig::cluster`], with the same build and with the same
    /// source and settings. Otherwise, the nodes form no cluster. The cluster has a new identity,
    /// so it rejects the members and requests of any earlier one.
    ///
    /// # Errors
    /// See [`FileError`]. If the source is the reason, the data directory stays as it was.
    pub fn restore(&self, config: &NodeConfig) -> Result<Summary, FileError> {
        ScratchDir::remove_abandoned(&config.data_dir.join(IMPORT_DIR))?;
        let import = Import::begin(config)?;
        let scratch = ScratchDir::create_in(&config.data_dir, IMPORT_DIR)?;

        let copy = large_stack::run(|| WorkingCopy::from_source(self, &scratch))?;
        let last_applied = copy.last_applied;
        let compact = large_stack::run(|| copy.into_initial_state())?;
        let file = File::open(&compact).with_error_path(&compact)?;
        let bytes = file.metadata().with_error_path(&compact)?.len();

        // Remove the scratch directory, because the import needs an empty data directory. The open
        // file stays readable.
        drop(scratch);
        let image = Image::new().with_file(MAIN_FILE, Arc::new(file), bytes);
        Ok(import.finish(image, last_applied)?)
    }

    /// Saves the database as a new SQLite file, like [`Sqlite::export`].
    ///
    /// An export of a stopped node has the writes that the node had applied. It lacks all later
    /// writes, even if they were acknowledged or are in the node's log.
    ///
    /// # Errors
    /// See [`FileError`]. No file is created on failure.
    pub fn export(&self, file: impl AsRef<Path>) -> Result<Exported, FileError> {
        let target = ExportTarget::create(file.as_ref())?;
        large_stack::run(|| {
            finish_export(WorkingCopy::from_source(self, &target.scratch)?, &target)
        })
    }
}

/// Exports a running cluster's database. It works on a backup, so that the node holds no long read.
pub(crate) async fn export_cluster(
    db: &Sqlite,
    extensions: Extensions,
    file: PathBuf,
) -> Result<Exported, Error> {
    let target = run_blocking(move || ExportTarget::create(&file)).await?;
    let backup = target.scratch.join("backup");
    db.backup(&backup).await?;

    run_blocking(move || {
        let source = Source::new(&backup).extensions(extensions);
        let copy = WorkingCopy::from_source(&source, &target.scratch)?;
        fs::remove_file(&backup).with_error_path(&backup)?;
        finish_export(copy, &target)
    })
    .await
}

fn finish_export(copy: WorkingCopy<'_>, target: &ExportTarget) -> Result<Exported, FileError> {
    let last = copy.last_applied;
    let bytes = target.finish(&copy.into_ordinary_file()?)?;
    Ok(Exported { last, bytes })
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, FileError> + Send + 'static,
) -> Result<T, Error> {
    let done = spawn_blocking(|| large_stack::run(work)).await;
    match done.map_err(JoinError::try_into_panic) {
        Ok(result) => Ok(result?),
        Err(Ok(panic)) => resume_unwind(panic),
        Err(Err(_)) => Err(NodeError::Stopped(Exit::RuntimeEnded).into()),
    }
}

impl fmt::Display for Exported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "saved {} bytes", self.bytes)?;
        match self.last {
            Some(last) => write!(
                f,
                " with all writes up to log entry {}; the file lacks any later write, even if it \
                 was acknowledged",
                last.index
            ),
            None => Ok(()),
        }
    }
}
