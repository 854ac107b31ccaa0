//! Checks the rows of an imported database for oversized rows, exhausted rowids and broken foreign
//! keys, which no write in a cluster could produce.

use rusqlite::{Connection, OptionalExtension, Result};

use super::RejectedObject;
use super::working_copy::{Origin, query_strings};
use crate::divergence_scan::quote_identifier;
use crate::error_classification::as_rejection;
use crate::sql_guard::SEQUENCE_TABLE;
use crate::writer::VALUE_BYTES_MAX;

/// Returns the tables and indexes with a row that is too large for writes to read. This loads no
/// row.
pub(super) fn find_oversized_rows(connection: &Connection) -> Result<Vec<RejectedObject>> {
    let select = "SELECT name FROM dbstat WHERE aggregate = TRUE AND mx_payload > ?";
    let rejected_object = |name| RejectedObject {
        name,
        why: format!(
            "a row is larger than {} MiB; split it",
            VALUE_BYTES_MAX >> 20
        ),
    };
    let names = query_strings(connection, select, [VALUE_BYTES_MAX])?;
    Ok(names.into_iter().map(rejected_object).collect())
}

/// Returns the tables with a rowid that is too high, or with a broken foreign key.
pub(super) fn find_invalid_keys(
    connection: &Connection,
    origin: Origin,
) -> Result<Vec<RejectedObject>> {
    let select = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0";
    let mut rejected_objects = Vec::new();
    for table in query_strings(connection, select, [])? {
        let reasons = [
            describe_high_rowid(connection, &table)?,
            describe_broken_foreign_key(connection, &table, origin)?,
        ];
        for reason in reasons.into_iter().flatten() {
            let name = table.clone();
            rejected_objects.push(RejectedObject { name, why: reason });
        }
    }
    Ok(rejected_objects)
}

fn describe_high_rowid(connection: &Connection, table: &str) -> Result<Option<String>> {
    // Find a name for the rowid. Columns may shadow its built-in names, and a primary key without
    // an index is an alias for it.
    let names = "
        SELECT column1 FROM (VALUES ('rowid'), ('_rowid_'), ('oid')), pragma_table_list(?1)
        WHERE NOT wr AND column1 NOT IN (SELECT lower(name) FROM pragma_table_xinfo(?1))
        UNION ALL
        SELECT name FROM pragma_table_info(?1)
        WHERE pk AND NOT EXISTS (SELECT 1 FROM pragma_index_list(?1) WHERE origin = 'pk')";
    let Some(rowid) = query_strings(connection, names, [table])?.pop() else {
        return Ok(None);
    };

    let limit = if table == SEQUENCE_TABLE {
        i64::MAX / 2
    } else {
        i64::MAX - 1
    };
    let select = format!(
        "SELECT 1 FROM {} WHERE {} > ?",
        quote_identifier(table),
        quote_identifier(&rowid)
    );
    if !connection.prepare(&select)?.exists([limit])? {
        return Ok(None);
    }
    Ok(Some(format!(
        "a rowid is above {limit}, so SQLite may choose later ones at random; give it a lower one"
    )))
}

/// Describes a broken foreign key of `table`, if there is one. Plain SQLite enforces foreign keys
/// only on request. In a cluster, a broken key would fail each migration.
fn describe_broken_foreign_key(
    connection: &Connection,
    table: &str,
    origin: Origin,
) -> Result<Option<String>> {
    let select = "SELECT parent FROM pragma_foreign_key_check(?)";
    let parent = connection.query_row(select, [table], |row| row.get::<_, String>(0));
    match parent.optional() {
        Ok(None) => Ok(None),
        Ok(Some(parent)) => Ok(Some(format!(
            "a row refers to none of {parent}; correct the rows that `PRAGMA foreign_key_check` lists"
        ))),
        Err(error) if as_rejection(&error).is_none() => Err(error),
        Err(_) if origin == Origin::Cluster => Ok(None),
        Err(error) => Ok(Some(format!(
            "{error}; a foreign key must refer to a primary key or a unique index"
        ))),
    }
}
