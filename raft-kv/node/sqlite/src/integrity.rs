//! Distinguishes disk corruption from the inconsistent indexes that SQL can cause.
//!
//! SQLite reports both as corruption. But an expression can have another value for a stored row
//! than it had for the inserted one, and an application can give FTS5 other text than its table
//! has. That happens on all nodes, so the files of another member would not help.

use raft_node::database::Fault;
use rusqlite::{Connection, ffi};

use crate::divergence_scan::quote_identifier;
use crate::error_classification::{Failure, as_rejection};
use crate::schema;
use crate::tokenizer::tokens;

/// The prefix of `integrity_check`'s findings about pages and b-trees, which it checks first.
const BTREE_ERROR_PREFIX: &str = "*** in database";

/// Checks the integrity of the whole database. Returns the tables that are inconsistent in a way
/// that SQL can cause. This invalidates the prepared statements of the connection.
///
/// # Errors
/// [`Fault::Corrupt`] for anything else that SQLite finds.
pub(crate) fn check_database(connection: &Connection) -> Result<Vec<String>, Failure> {
    // Skip CHECK constraints, because one that depends on the time may be false by now.
    connection.execute_batch("PRAGMA ignore_check_constraints = ON")?;
    let tables = inconsistent_tables(connection);
    connection.execute_batch("PRAGMA ignore_check_constraints = OFF")?;
    tables
}

/// Looks for disk corruption after SQLite has reported corruption for a write, and fails if it
/// finds any.
pub(crate) fn rule_out_disk_corruption(
    connection: &Connection,
    failure: &Failure,
) -> Result<(), Failure> {
    if failure.extended_code != Some(ffi::SQLITE_CORRUPT_VTAB) {
        return check_database(connection).map(drop);
    }

    // Check only the FTS5 tables that SQL cannot make inconsistent. The others may need a
    // 'rebuild', and fail each write until then.
    for table in schema::virtual_tables(connection)? {
        if !may_be_inconsistent_fts5_table(connection, &table)?
            && let Some(finding) =
                integrity_check_errors(connection, &quote_identifier(&table))?.first()
        {
            return Err(corruption_failure(finding));
        }
    }
    Ok(())
}

/// Whether SQL can make any table of FTS5 report corruption.
pub(crate) fn can_sql_corrupt_fts5(connection: &Connection) -> rusqlite::Result<bool> {
    for table in schema::virtual_tables(connection)? {
        if may_be_inconsistent_fts5_table(connection, &table)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The error message for a statement that has hit an inconsistent index, without disk corruption.
pub(crate) fn inconsistent_index_message(failure: &Failure) -> String {
    format!(
        "{failure}; an index does not agree with its table. Run REINDEX, or the command 'rebuild' \
         of an FTS5 table"
    )
}

fn inconsistent_tables(connection: &Connection) -> Result<Vec<String>, Failure> {
    let Some(first) = integrity_check_errors(connection, "1")?.pop() else {
        return Ok(Vec::new());
    };
    if first.starts_with(BTREE_ERROR_PREFIX) {
        return Err(corruption_failure(&first));
    }

    let mut tables = schema::content_tables(connection)?;
    tables.extend(schema::virtual_tables(connection)?);

    let mut inconsistent = Vec::new();
    for table in tables {
        let findings = integrity_check_errors(connection, &quote_identifier(&table))?;
        for finding in &findings {
            if !can_sql_cause_integrity_error(connection, &table, finding)? {
                return Err(corruption_failure(finding));
            }
        }
        if !findings.is_empty() {
            inconsistent.push(table);
        }
    }

    // If no table of the content has a finding, one of our internal tables is corrupt.
    if inconsistent.is_empty() {
        return Err(corruption_failure(&first));
    }
    Ok(inconsistent)
}

/// Returns the findings of `PRAGMA integrity_check`. `argument` is a table name, or the maximum
/// number of findings for all tables.
fn integrity_check_errors(connection: &Connection, argument: &str) -> Result<Vec<String>, Failure> {
    let mut findings = Vec::new();
    let mut collect = || -> rusqlite::Result<()> {
        let mut check = connection.prepare(&format!("PRAGMA main.integrity_check({argument})"))?;
        for finding in check.query_map([], |row| row.get::<_, String>(0))? {
            findings.push(finding?);
        }
        Ok(())
    };

    match collect() {
        Ok(()) => findings.retain(|finding| finding != "ok"),
        // Record the error as a finding if an expression has failed for a row, or FTS5 cannot read
        // its content.
        Err(error) if as_rejection(&error).is_some() || is_virtual_table_corruption(&error) => {
            findings.push(error.to_string());
        }
        Err(error) => return Err(error.into()),
    }
    Ok(findings)
}

pub(crate) fn is_virtual_table_corruption(error: &rusqlite::Error) -> bool {
    error.sqlite_extended_error_code() == Some(ffi::SQLITE_CORRUPT_VTAB)
}

fn can_sql_cause_integrity_error(
    connection: &Connection,
    table: &str,
    finding: &str,
) -> rusqlite::Result<bool> {
    // Look for generated columns, including stored ones: each `UPDATE` computes them again, but may
    // leave their indexes as they are.
    let generated = "SELECT 1 FROM pragma_table_xinfo(?) WHERE hidden >= 2";
    let has_generated_columns = connection.prepare(generated)?.exists([table])?;

    // List the table's indexes, and whether each is partial or has an expression (column id -2).
    let indexes = "
        SELECT name, partial OR EXISTS (
            SELECT 1 FROM pragma_index_xinfo(list.name)
            WHERE cid = -2 OR cid IN (SELECT cid FROM pragma_table_xinfo(?1) WHERE hidden >= 2))
        FROM pragma_index_list(?1) AS list";
    let mut indexes = connection.prepare(indexes)?;
    let mut has_expressions = has_generated_columns;
    for index in indexes.query_map([table], |row| <(String, bool)>::try_from(row))? {
        let (name, is_computed) = index?;
        if finding.ends_with(&format!(" index {name}")) {
            return Ok(is_computed || may_delete_cascade_to_own_table(connection, table)?);
        }
        has_expressions |= is_computed;
    }
    Ok(has_expressions || may_be_inconsistent_fts5_table(connection, table)?)
}

/// Whether the actions of foreign keys lead from a deleted row back to its table, or to a trigger.
/// They can then change the row that `UPDATE OR REPLACE` is writing, which SQLite does not expect.
fn may_delete_cascade_to_own_table(connection: &Connection, table: &str) -> rusqlite::Result<bool> {
    let select = "
        WITH RECURSIVE
            actions (parent, child) AS MATERIALIZED (
                SELECT lower(keys.[table]), lower(name)
                FROM sqlite_schema, pragma_foreign_key_list(name) AS keys
                WHERE type = 'table' AND (on_delete NOT IN ('NO ACTION', 'RESTRICT')
                                       OR on_update NOT IN ('NO ACTION', 'RESTRICT'))),
            changed (name) AS (
                SELECT child FROM actions WHERE parent = lower(?1)
                UNION SELECT child FROM actions, changed WHERE parent = name)
        SELECT 1 FROM changed
        WHERE name = lower(?1)
           OR name IN (SELECT lower(tbl_name) FROM sqlite_schema WHERE type = 'trigger')";
    connection.prepare(select)?.exists([table])
}

/// Whether `table` is an FTS5 table whose index SQL can make inconsistent with its text.
fn may_be_inconsistent_fts5_table(connection: &Connection, table: &str) -> rusqlite::Result<bool> {
    if !schema::virtual_tables(connection)?
        .iter()
        .any(|name| name == table)
    {
        return Ok(false);
    }

    // Assume inconsistency in a UTF-16 database: before SQLite 3.55, a byte order mark is indexed
    // there, but not stored.
    let encoding: String = connection.query_row("PRAGMA encoding", [], |row| row.get(0))?;
    if encoding != "UTF-8" {
        return Ok(true);
    }

    // Look for the option `content`, which may be abbreviated. With it, an FTS5 table does not
    // store its text.
    let select = "SELECT lower(sql) FROM sqlite_schema WHERE type = 'table' AND name = ?";
    let sql: String = connection.query_row(select, [table], |row| row.get(0))?;
    let mut pairs = tokens(&sql).zip(tokens(&sql).skip(1));
    Ok(pairs.any(|(name, sign)| sign == "=" && "content".starts_with(name)))
}

fn corruption_failure(finding: &str) -> Failure {
    let reason = format!("SQLite's integrity check has failed: {finding}");
    Failure::new(Fault::Corrupt, reason)
}
