//! `WorkingCopy`: a temporary copy of a source, which becomes the initial state of a cluster or an
//! exported SQLite file.

use std::path::{Path, PathBuf};

use raft_node::LogId;
use raft_node::database::last_applied;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, Params};

use super::error::{FileError, RejectedObject, WithErrorPath};
use super::scratch_dir::ScratchDir;
use super::{Source, row_checks, schema_check, source_files};
use crate::command::Value;
use crate::divergence_scan::quote_identifier;
use crate::error_classification::as_rejection;
use crate::extensions::PanicTracker;
use crate::temp_files::TempDirRegistration;
use crate::wal::PAGE_BYTES;
use crate::{Extensions, integrity, schema, wal_consistency};

/// The pragmas for the working copy. It needs no journal, because a failure discards it. The source
/// file must not choose the size of the cache.
const WORKING_COPY_PRAGMAS: &str = "
    PRAGMA synchronous = OFF;
    PRAGMA journal_mode = OFF;
    PRAGMA foreign_keys = OFF;
    PRAGMA default_cache_size = 0;
    PRAGMA cache_size = -8000;
";

/// Whether a source database comes from plain SQLite or from a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// The source is from plain SQLite. An object that would stop working in a cluster is rejected.
    PlainSqlite,
    /// The source is from a cluster. An object that was already broken there must not block a
    /// recovery.
    Cluster,
}

pub(super) struct WorkingCopy<'a> {
    source: &'a Source,
    scratch: &'a ScratchDir,
    connection: Connection,
    panics: PanicTracker,
    _temp_files: TempDirRegistration,
    origin: Origin,
    /// The last log entry that the source has applied, or `None` if it does not come from a node.
    pub(super) last_applied: Option<LogId>,
}

impl<'a> WorkingCopy<'a> {
    /// Copies a source, and drops its node's internal tables and SQLite's statistics from the copy.
    pub(super) fn from_source(
        source: &'a Source,
        scratch: &'a ScratchDir,
    ) -> Result<Self, FileError> {
        let path = &source.path;
        let file = source_files::copy_source(path, scratch)?;
        wal_consistency::verify_files_match(&file).with_error_path(path)?;
        let temp_files = TempDirRegistration::register(scratch.path());
        let (connection, panics) = open(&file, &source.extensions).with_error_path(path)?;

        // Ignore errors of these reads, because a plain SQLite file has none of our internal
        // tables.
        let records = schema::load_metadata_records(&connection).unwrap_or_default();
        let last_applied = last_applied(records).with_error_path(path)?;
        let origin = if schema::applied_migrations(&connection).is_ok() {
            Origin::Cluster
        } else {
            Origin::PlainSqlite
        };

        drop_internal_tables(&connection).with_error_path(path)?;
        drop_statistics(&connection).with_error_path(path)?;
        Ok(Self {
            source,
            scratch,
            connection,
            panics,
            _temp_files: temp_files,
            origin,
            last_applied,
        })
    }

    /// Checks that the copy can be replicated, and returns the initial database file for the nodes
    /// of a new cluster.
    pub(super) fn into_initial_state(self) -> Result<PathBuf, FileError> {
        let Source {
            path,
            extensions,
            migrations,
        } = self.source;
        let connection = &self.connection;

        rewrite_double_quoted_strings(connection).with_error_path(path)?;
        let (empty_file, _) = self.scratch.create_file("trial.sqlite")?;
        let schema_rejections =
            schema_check::find_rejected_objects(connection, self.origin, &empty_file, extensions);
        self.fail_on_rejected_objects(schema_rejections.with_error_path(path)?)?;

        schema::create_internal_tables(connection).with_error_path(path)?;
        schema::add_extensions(connection, &extensions.names()).with_error_path(path)?;
        record_applied_migrations(connection, migrations).with_error_path(path)?;

        // Check the row sizes first, because the integrity check holds each row in memory.
        self.fail_on_rejected_objects(
            row_checks::find_oversized_rows(connection).with_error_path(path)?,
        )?;
        for table in self.check_integrity()? {
            self.reindex(table)?;
        }
        self.fail_on_rejected_objects(
            row_checks::find_invalid_keys(connection, self.origin).with_error_path(path)?,
        )?;
        self.compact()
    }

    /// Verifies and compacts the copy, and returns an ordinary SQLite file for an export.
    pub(super) fn into_ordinary_file(self) -> Result<PathBuf, FileError> {
        self.check_integrity()?;
        merge_fts5_indexes(&self.connection).with_error_path(&self.source.path)?;
        self.compact()
    }

    fn fail_on_rejected_objects(&self, objects: Vec<RejectedObject>) -> Result<(), FileError> {
        if objects.is_empty() {
            return Ok(());
        }
        let path = self.source.path.clone();
        Err(FileError::Rejected { path, objects })
    }

    /// Returns the tables that disagree with their indexes in a way that SQL can cause.
    fn check_integrity(&self) -> Result<Vec<String>, FileError> {
        let checked = integrity::check_database(&self.connection);
        self.panics
            .check()
            .and(checked)
            .with_error_path(&self.source.path)
    }

    /// Rebuilds the indexes of a table that disagree with its rows. A disk or a changed function
    /// may be the cause too, and every new node would then import the same incomplete index.
    fn reindex(&self, table: String) -> Result<(), FileError> {
        match self
            .connection
            .execute_batch(&format!("REINDEX main.{}", quote_identifier(&table)))
        {
            Err(error) if as_rejection(&error).is_some() => {
                self.fail_on_rejected_objects(vec![RejectedObject {
                    name: table,
                    why: format!("an index disagrees with the rows, and REINDEX fails: {error}"),
                }])
            }
            rebuilt => rebuilt.with_error_path(&self.source.path),
        }
    }

    /// Writes a compact copy of the database, and returns its path. Unlike `VACUUM`, `VACUUM INTO`
    /// keeps all rowids, and needs no temporary file.
    fn compact(self) -> Result<PathBuf, FileError> {
        let path = &self.source.path;
        let (compact, _) = self.scratch.create_file("compact.sqlite")?;
        let layout = format!("PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = NONE");
        self.connection
            .execute_batch(&layout)
            .with_error_path(path)?;

        // Pass the path as raw bytes, because it need not be valid UTF-8.
        let name = Value::Text(compact.as_os_str().as_encoded_bytes().to_vec().into());
        self.connection
            .execute(
                "VACUUM INTO ?",
                [crate::rusqlite_compat::to_parameter(name.as_sql())],
            )
            .with_error_path(path)?;
        self.panics.check().with_error_path(path)?;
        Ok(compact)
    }
}

fn open(file: &Path, extensions: &Extensions) -> rusqlite::Result<(Connection, PanicTracker)> {
    let connection = Connection::open(file)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, true)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, true)?;
    let panics = extensions.install(&connection)?;
    connection.execute_batch(WORKING_COPY_PRAGMAS)?;
    Ok((connection, panics))
}

/// Drops our internal tables. Keeps the recorded migrations, and any table of the application that
/// only has the same name as one of ours.
fn drop_internal_tables(connection: &Connection) -> rusqlite::Result<()> {
    let reference_database = Connection::open_in_memory()?;
    schema::create_internal_tables(&reference_database)?;

    for table in query_strings(
        &reference_database,
        "SELECT name FROM sqlite_schema WHERE type = 'table'",
        [],
    )? {
        let columns =
            |database| query_strings(database, "SELECT name FROM pragma_table_info(?)", [&table]);
        if columns(connection)? != columns(&reference_database)? {
            continue;
        }
        if table != schema::MIGRATIONS_TABLE || schema::applied_migrations(connection)?.is_empty() {
            connection.execute_batch(&format!("DROP TABLE {table}"))?;
        }
    }
    Ok(())
}

/// Drops the statistics of `ANALYZE`. A cluster cannot update them, and their samples may contain
/// deleted rows.
fn drop_statistics(connection: &Connection) -> rusqlite::Result<()> {
    for number in 1..=4 {
        connection.execute_batch(&format!("DROP TABLE IF EXISTS sqlite_stat{number}"))?;
    }
    Ok(())
}

/// Rewrites the schema's double-quoted strings, which a node would take for identifiers. SQLite
/// corrects them in the whole schema when any column is renamed. With a writable schema, it skips
/// views and triggers that have errors.
fn rewrite_double_quoted_strings(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute_batch("CREATE TABLE raft_sqlite_quotes (a); PRAGMA writable_schema = ON")?;
    match connection.execute_batch("ALTER TABLE raft_sqlite_quotes RENAME a TO b") {
        // Ignore an error that a schema object causes. The schema check reports that object later.
        Err(error) if as_rejection(&error).is_some() => {}
        renamed => renamed?,
    }
    connection.execute_batch("PRAGMA writable_schema = RESET; DROP TABLE raft_sqlite_quotes")
}

fn record_applied_migrations(
    connection: &Connection,
    migrations: &[String],
) -> rusqlite::Result<()> {
    if !schema::applied_migrations(connection)?.is_empty() {
        return Ok(());
    }
    for (number, script) in (1..).zip(migrations) {
        schema::add_migration(connection, number, script.trim())?;
    }
    Ok(())
}

/// Merges each FTS5 index, which removes the words of deleted rows. Of SQLite's virtual tables,
/// only FTS5 has a shadow table that ends in `_idx`.
fn merge_fts5_indexes(connection: &Connection) -> rusqlite::Result<()> {
    let select = "SELECT substr(name, 1, length(name) - length('_idx')) FROM pragma_table_list
                  WHERE type = 'shadow' AND name GLOB '*_idx'";
    for table in query_strings(connection, select, [])? {
        let table = quote_identifier(&table);
        connection.execute_batch(&format!(
            "INSERT INTO {table} ({table}) VALUES ('optimize')"
        ))?;
    }
    Ok(())
}

/// Runs a query, and returns the first column of each row as a string.
pub(super) fn query_strings(
    connection: &Connection,
    select: &str,
    params: impl Params,
) -> rusqlite::Result<Vec<String>> {
    let mut select = connection.prepare(select)?;
    select.query_map(params, |row| row.get(0))?.collect()
}
