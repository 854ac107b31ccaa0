//! `WorkingCopy`: a temporary copy of a source, which becomes the initial state of a cluster or an
//! exported SQLite file.

use std::path::{Path, PathBuf};

use raft_node::LogId;
use raft_node::database::last_applied;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, Params};

use super::error::{At, FileError, Refusal};
use super::scratch::Scratch;
use super::{Source, original, refusals, trial};
use crate::command::Value;
use crate::extensions::Panics;
use crate::failure::rejection;
use crate::scan::quote;
use crate::temp_files::TempFiles;
use crate::wal::PAGE_BYTES;
use crate::{Extensions, integrity, schema, seal};

/// The pragmas for the working copy. It needs no journal, because a failure discards it. The source
/// file must not choose the size of the cache.
const SETTINGS: &str = "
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
    Plain,
    /// The source is from a cluster. An object that was already broken there must not block a
    /// recovery.
    Cluster,
}

pub(super) struct WorkingCopy<'a> {
    source: &'a Source,
    scratch: &'a Scratch,
    connection: Connection,
    panics: Panics,
    _temp_files: TempFiles,
    origin: Origin,
    /// The last log entry that the source has applied, or `None` if it does not come from a node.
    pub(super) last_applied: Option<LogId>,
}

impl<'a> WorkingCopy<'a> {
    /// Copies a source, and drops its node's internal tables and SQLite's statistics from the copy.
    pub(super) fn of(source: &'a Source, scratch: &'a Scratch) -> Result<Self, FileError> {
        let path = &source.path;
        let file = original::copy(path, scratch)?;
        seal::check(&file).at(path)?;
        let temp_files = TempFiles::register(scratch.path());
        let (connection, panics) = open(&file, &source.extensions).at(path)?;

        // A plain SQLite file has none of our internal tables, so these reads may fail.
        let records = schema::records(&connection).unwrap_or_default();
        let last_applied = last_applied(records).at(path)?;
        let origin = if schema::migrations(&connection).is_ok() {
            Origin::Cluster
        } else {
            Origin::Plain
        };

        drop_own_tables(&connection).at(path)?;
        drop_statistics(&connection).at(path)?;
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
    pub(super) fn into_first_state(self) -> Result<PathBuf, FileError> {
        let Source {
            path,
            extensions,
            migrations,
        } = self.source;
        let connection = &self.connection;

        use_single_quotes(connection).at(path)?;
        let (empty, _) = self.scratch.create_file("trial.sqlite")?;
        let tried = trial::of_schema(connection, self.origin, &empty, extensions);
        self.refuse(tried.at(path)?)?;

        schema::create(connection).at(path)?;
        schema::add_extensions(connection, &extensions.names()).at(path)?;
        adopt(connection, migrations).at(path)?;

        // Check the row sizes first, because the integrity check holds each row in memory.
        self.refuse(refusals::of_sizes(connection).at(path)?)?;
        for table in self.verify()? {
            self.reindex(table)?;
        }
        self.refuse(refusals::of_keys(connection, self.origin).at(path)?)?;
        self.compact()
    }

    /// Verifies and compacts the copy, and returns an ordinary SQLite file for an export.
    pub(super) fn into_ordinary_file(self) -> Result<PathBuf, FileError> {
        self.verify()?;
        merge_text_indexes(&self.connection).at(&self.source.path)?;
        self.compact()
    }

    fn refuse(&self, objects: Vec<Refusal>) -> Result<(), FileError> {
        if objects.is_empty() {
            return Ok(());
        }
        let path = self.source.path.clone();
        Err(FileError::Refused { path, objects })
    }

    /// Returns the tables that disagree with their indexes in a way that SQL can cause.
    fn verify(&self) -> Result<Vec<String>, FileError> {
        let checked = integrity::check(&self.connection);
        self.panics.check().and(checked).at(&self.source.path)
    }

    /// Rebuilds the indexes of a table that disagree with its rows. A disk or a changed function
    /// may be the cause too, and every new node would then import the same incomplete index.
    fn reindex(&self, table: String) -> Result<(), FileError> {
        match self
            .connection
            .execute_batch(&format!("REINDEX main.{}", quote(&table)))
        {
            Err(error) if rejection(&error).is_some() => self.refuse(vec![Refusal {
                name: table,
                why: format!("an index disagrees with the rows, and REINDEX fails: {error}"),
            }]),
            rebuilt => rebuilt.at(&self.source.path),
        }
    }

    /// Writes a compact copy of the database, and returns its path. Unlike `VACUUM`, `VACUUM INTO`
    /// keeps all rowids, and needs no temporary file.
    fn compact(self) -> Result<PathBuf, FileError> {
        let path = &self.source.path;
        let (compact, _) = self.scratch.create_file("compact.sqlite")?;
        let layout = format!("PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = NONE");
        self.connection.execute_batch(&layout).at(path)?;

        // A path need not be valid UTF-8.
        let name = Value::Text(compact.as_os_str().as_encoded_bytes().to_vec().into());
        self.connection
            .execute("VACUUM INTO ?", [crate::to_sql::parameter(name.as_sql())])
            .at(path)?;
        self.panics.check().at(path)?;
        Ok(compact)
    }
}

fn open(file: &Path, extensions: &Extensions) -> rusqlite::Result<(Connection, Panics)> {
    let connection = Connection::open(file)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, true)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, true)?;
    let panics = extensions.install(&connection)?;
    connection.execute_batch(SETTINGS)?;
    Ok((connection, panics))
}

/// Drops our internal tables. Keeps the recorded migrations, and any table of the application that
/// only has the same name as one of ours.
fn drop_own_tables(connection: &Connection) -> rusqlite::Result<()> {
    let model = Connection::open_in_memory()?;
    schema::create(&model)?;

    for table in texts(
        &model,
        "SELECT name FROM sqlite_schema WHERE type = 'table'",
        [],
    )? {
        let columns = |of| texts(of, "SELECT name FROM pragma_table_info(?)", [&table]);
        if columns(connection)? != columns(&model)? {
            continue;
        }
        if table != schema::MIGRATIONS || schema::migrations(connection)?.is_empty() {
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
fn use_single_quotes(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute_batch("CREATE TABLE raft_sqlite_quotes (a); PRAGMA writable_schema = ON")?;
    match connection.execute_batch("ALTER TABLE raft_sqlite_quotes RENAME a TO b") {
        // The schema check will report the object that causes this error.
        Err(error) if rejection(&error).is_some() => {}
        renamed => renamed?,
    }
    connection.execute_batch("PRAGMA writable_schema = RESET; DROP TABLE raft_sqlite_quotes")
}

fn adopt(connection: &Connection, migrations: &[String]) -> rusqlite::Result<()> {
    if !schema::migrations(connection)?.is_empty() {
        return Ok(());
    }
    for (number, script) in (1..).zip(migrations) {
        schema::add_migration(connection, number, script.trim())?;
    }
    Ok(())
}

/// Merges each FTS5 index, which removes the words of deleted rows. Of SQLite's virtual tables,
/// only FTS5 has a shadow table that ends in `_idx`.
fn merge_text_indexes(connection: &Connection) -> rusqlite::Result<()> {
    let select = "SELECT substr(name, 1, length(name) - length('_idx')) FROM pragma_table_list
                  WHERE type = 'shadow' AND name GLOB '*_idx'";
    for table in texts(connection, select, [])? {
        let table = quote(&table);
        connection.execute_batch(&format!(
            "INSERT INTO {table} ({table}) VALUES ('optimize')"
        ))?;
    }
    Ok(())
}

/// Runs a query, and returns the first column of each row as a string.
pub(super) fn texts(
    connection: &Connection,
    select: &str,
    params: impl Params,
) -> rusqlite::Result<Vec<String>> {
    let mut select = connection.prepare(select)?;
    select.query_map(params, |row| row.get(0))?.collect()
}
