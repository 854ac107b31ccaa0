//! The internal `raft_sqlite_*` tables, the statements that use them, and queries about the
//! application's schema.
//!
//! Each cached internal statement contains [`INTERNAL_TABLE_PREFIX`], which no write of the
//! application may contain. Otherwise, the application could take such a statement from the cache,
//! and so bypass the authorizer.

use std::collections::BTreeSet;

use raft_node::database::Record;
use rusqlite::{Connection, OptionalExtension, Result, StatementStatus};

use crate::command::ExtensionName;

pub(crate) const INTERNAL_TABLE_PREFIX: &str = "raft_sqlite_";
pub(crate) const MIGRATIONS_TABLE: &str = "raft_sqlite_migrations";
/// The internal tables that are part of the replicated content, and so are equal on all nodes.
const REPLICATED_INTERNAL_TABLES: [&str; 2] = ["raft_sqlite_extensions", MIGRATIONS_TABLE];

const CREATE_INTERNAL_TABLES: &str = "
    BEGIN;
    CREATE TABLE IF NOT EXISTS raft_sqlite_records (key INTEGER PRIMARY KEY, value BLOB NOT NULL);
    CREATE TABLE IF NOT EXISTS raft_sqlite_migrations (
        number INTEGER PRIMARY KEY,
        script TEXT NOT NULL
    );
    CREATE TABLE IF NOT EXISTS raft_sqlite_extensions (name TEXT NOT NULL, arguments INTEGER);
    CREATE TABLE IF NOT EXISTS raft_sqlite_zero (id INTEGER PRIMARY KEY);
    CREATE TABLE IF NOT EXISTS raft_sqlite_changes (
        id PRIMARY KEY ON CONFLICT REPLACE NOT NULL ON CONFLICT IGNORE
    ) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS raft_sqlite_probe (
        id INTEGER PRIMARY KEY,
        parent INTEGER REFERENCES raft_sqlite_probe DEFERRABLE INITIALLY DEFERRED
    );
    COMMIT;
";

pub(crate) fn create_internal_tables(connection: &Connection) -> Result<()> {
    connection.execute_batch(CREATE_INTERNAL_TABLES)
}

/// Whether a table is internal, and not part of the replicated content.
pub(crate) fn is_node_local_table(table: &str) -> bool {
    let table = table.to_ascii_lowercase();
    table.starts_with(INTERNAL_TABLE_PREFIX)
        && !REPLICATED_INTERNAL_TABLES.contains(&table.as_str())
}

pub(crate) fn run_cached_internal_sql(connection: &Connection, sql: &str) -> Result<()> {
    debug_assert!(
        sql.contains(INTERNAL_TABLE_PREFIX),
        "the application could run {sql}"
    );
    connection.prepare_cached(sql)?.execute([])?;
    Ok(())
}

// The node's metadata records. Their keys are less than 2⁶³. The transaction stamp of
// `wal_consistency` has the key -1.

pub(crate) fn load_metadata_records(connection: &Connection) -> Result<Vec<(u64, Vec<u8>)>> {
    let mut select =
        connection.prepare("SELECT key, value FROM raft_sqlite_records WHERE key >= 0")?;
    let records = select.query_map([], |row| {
        Ok((row.get::<_, i64>(0)?.cast_unsigned(), row.get(1)?))
    })?;
    records.collect()
}

pub(crate) fn store_metadata_records(connection: &Connection, records: Vec<Record>) -> Result<()> {
    let mut replace =
        connection.prepare_cached("REPLACE INTO raft_sqlite_records VALUES (?, ?)")?;
    let mut delete = connection.prepare_cached("DELETE FROM raft_sqlite_records WHERE key = ?")?;

    for Record { key, value } in records {
        let key = key.cast_signed();
        match value {
            Some(value) => replace.execute((key, value))?,
            None => delete.execute([key])?,
        };
    }
    Ok(())
}

// The table of applied migrations.

pub(crate) fn applied_migrations(connection: &Connection) -> Result<Vec<String>> {
    let mut select =
        connection.prepare("SELECT script FROM raft_sqlite_migrations ORDER BY number")?;
    let scripts = select.query_map([], |row| row.get(0))?;
    scripts.collect()
}

pub(crate) fn applied_migration(connection: &Connection, number: u32) -> Result<Option<String>> {
    let select = "SELECT script FROM raft_sqlite_migrations WHERE number = ?";
    connection
        .query_row(select, [number], |row| row.get(0))
        .optional()
}

pub(crate) fn add_migration(connection: &Connection, number: u32, script: &str) -> Result<()> {
    let insert = "INSERT INTO raft_sqlite_migrations VALUES (?, ?)";
    connection.execute(insert, (number, script))?;
    Ok(())
}

// The table of enabled functions and collations.

pub(crate) fn enabled_extensions(connection: &Connection) -> Result<BTreeSet<ExtensionName>> {
    let mut select = connection.prepare("SELECT name, arguments FROM raft_sqlite_extensions")?;
    let names = select.query_map([], |row| {
        let (name, argument_count) = row.try_into()?;
        Ok(ExtensionName {
            name,
            argument_count,
        })
    })?;
    names.collect()
}

pub(crate) fn add_extensions(
    connection: &Connection,
    names: &BTreeSet<ExtensionName>,
) -> Result<()> {
    let insert = "INSERT INTO raft_sqlite_extensions VALUES (?, ?)";
    for ExtensionName {
        name,
        argument_count,
    } in names.difference(&enabled_extensions(connection)?)
    {
        connection.execute(insert, (name, argument_count))?;
    }
    Ok(())
}

// Access to the connection's internal counters through SQL, because rusqlite has no safe functions
// for them.

/// Sets `last_insert_rowid()` and `changes()` to 0. This writes no page, because the row exists.
pub(crate) fn reset_changes_and_last_rowid(connection: &Connection) -> Result<()> {
    run_cached_internal_sql(connection, "REPLACE INTO raft_sqlite_zero VALUES (0)")?;
    run_cached_internal_sql(connection, "DELETE FROM raft_sqlite_zero WHERE id = 1")
}

/// Sets `changes()`, by replacing a row that many times. `last_insert_rowid()` is unchanged.
pub(crate) fn set_changed_row_count(connection: &Connection, changes: u64) -> Result<()> {
    if connection.changes() == changes {
        return Ok(());
    }

    // This statement cannot abort. If it could, SQLite would begin a savepoint, which flushes FTS5.
    let insert = "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < ?)
                  INSERT INTO raft_sqlite_changes SELECT 0 FROM n WHERE i > 0";
    connection
        .prepare_cached(insert)?
        .execute([changes.cast_signed()])?;
    Ok(())
}

/// Whether a deferred foreign key is violated, so that `COMMIT` would fail.
///
/// SQLite counts such violations. Only while there are any does it search for the children of a new
/// parent. So this inserts parents, and looks whether SQLite has searched.
pub(crate) fn has_deferred_fk_violation(connection: &Connection) -> Result<bool> {
    let insert = "INSERT INTO raft_sqlite_probe (id) VALUES (1), (2), (3)";
    let mut insert = connection.prepare_cached(insert)?;
    insert.execute([])?;
    let has_searched = insert.reset_status(StatementStatus::FullscanStep) > 0;

    run_cached_internal_sql(connection, "DELETE FROM raft_sqlite_probe")?;
    Ok(has_searched)
}

// Queries about the application's tables.

pub(crate) fn may_have_deferred_foreign_keys(connection: &Connection) -> Result<bool> {
    let select = "SELECT 1 FROM sqlite_schema
                  WHERE type = 'table' AND sql LIKE '%deferred%' AND name != 'raft_sqlite_probe'";
    connection.prepare(select)?.exists([])
}

/// Whether any table can run out of ids, because it has `AUTOINCREMENT` or is a virtual table.
pub(crate) fn can_run_out_of_ids(connection: &Connection) -> Result<bool> {
    let select = "SELECT 1 FROM sqlite_schema
                  WHERE type = 'table' AND (name = 'sqlite_sequence' OR rootpage = 0)";
    connection.prepare(select)?.exists([])
}

pub(crate) fn virtual_tables(connection: &Connection) -> Result<Vec<String>> {
    let select = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage = 0";
    let mut select = connection.prepare(select)?;
    let names = select.query_map([], |row| row.get(0))?;
    names.collect()
}

/// The tables that make up the content, in the order of their names. The content of a virtual table
/// is in its shadow tables.
pub(crate) fn content_tables(connection: &Connection) -> Result<Vec<String>> {
    let select =
        "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 ORDER BY name";
    let mut select = connection.prepare(select)?;
    let names = select.query_map([], |row| row.get(0))?;

    let mut names = names.collect::<Result<Vec<String>>>()?;
    names.retain(|name| !is_node_local_table(name));
    Ok(names)
}
