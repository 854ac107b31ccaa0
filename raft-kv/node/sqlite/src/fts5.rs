//! Makes full-text search (FTS5) deterministic, so that all nodes have the same index.
//!
//! FTS5 keeps an object for each table, with terms that it has not written yet, with caches, and
//! with statements whose steps add up from one run to the next. So a command that has used FTS5
//! ends with a [flush](BEGIN_FLUSH_SQL), and the writer reloads the schema, which makes new objects. The
//! index in the shadow tables is then equal byte for byte, and a scan reads it like other tables.
//!
//! The two hidden columns of an FTS5 table still differ between nodes. One has the name of the
//! table, and counts the cursors of the connection. The other is `rank`, which needs a logarithm. A
//! write may search with them, but must not read their values.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::Connection;
use rusqlite::hooks::AuthAction;

use crate::command::Rejection;
use crate::divergence_scan::quote_identifier;
use crate::error_classification::ExecutionError;
use crate::tokenizer::from_first_keyword;

/// The statement that flushes FTS5, which writes its pending terms at each savepoint.
pub(crate) const BEGIN_FLUSH_SQL: &str = "SAVEPOINT raft_sqlite_flush";
pub(crate) const END_FLUSH_SQL: &str = "RELEASE raft_sqlite_flush";

/// The pragma that reveals a use of FTS5: each table object prepares it before its first read or
/// write.
pub(crate) const PRAGMA_SIGNALING_FTS5_USE: &str = "data_version";

pub(crate) const ONLY_IN_QUERIES_MESSAGE: &str = "a write may search with MATCH, but only queries may use \
    rank, bm25(), highlight(), snippet(), fts5vocab or the value of the column that is named like \
    its table, because these depend on the node";

/// SQLite's opcode flag for a column that an `UPDATE` passes back to its table unchanged.
const OPFLAG_NOCHNG: i64 = 1;

/// Whether the action is one of the pragmas that FTS5 reads internally.
pub(crate) fn is_internal_pragma(action: AuthAction<'_>) -> bool {
    matches!(
        action,
        AuthAction::Pragma {
            pragma_name: PRAGMA_SIGNALING_FTS5_USE | "encoding",
            pragma_value: None
        }
    )
}

/// Whether `name` is an auxiliary function of FTS5. Those take a cursor id, which differs between
/// nodes.
pub(crate) fn is_auxiliary_function(name: &str) -> bool {
    ["bm25", "fts5_get_locale", "highlight", "snippet"].contains(&name)
}

/// Rejects a statement that reads the value of a hidden FTS5 column, also in a view or a trigger.
///
/// To the authorizer, such a read looks like the left side of `MATCH`, so this inspects the
/// compiled program.
pub(crate) fn check_hidden_columns(
    connection: &Connection,
    virtual_tables: &[String],
    sql: &str,
) -> Result<(), ExecutionError> {
    if virtual_tables.is_empty() {
        return Ok(());
    }
    let read_columns =
        virtual_columns_read_by(connection, sql).map_err(ExecutionError::from_user_sql)?;
    if read_columns.is_empty() {
        return Ok(());
    }

    for table in virtual_tables {
        let select = format!(
            "SELECT t.{0}, t.rank FROM main.{0} AS t",
            quote_identifier(table)
        );
        match virtual_columns_read_by(connection, &select).map_err(ExecutionError::from_user_sql) {
            Ok(hidden) if hidden.len() == 2 && hidden.is_disjoint(&read_columns) => {}
            Ok(_) => return Err(Rejection::NotAllowed(ONLY_IN_QUERIES_MESSAGE.into()).into()),
            // Ignore a failed query for the hidden columns, because an fts5vocab table has none.
            Err(ExecutionError::Rejected(_)) => {}
            Err(failed) => return Err(failed),
        }
    }
    Ok(())
}

/// The columns of virtual tables that a statement reads, each as the table's memory address and the
/// column's position.
fn virtual_columns_read_by(
    connection: &Connection,
    sql: &str,
) -> rusqlite::Result<BTreeSet<(String, i64)>> {
    let mut tables_by_cursor = BTreeMap::<i64, String>::new();
    let mut columns = BTreeSet::new();

    let mut explain = connection.prepare(&format!("EXPLAIN {}", from_first_keyword(sql)))?;
    let mut program = explain.raw_query();
    while let Some(instruction) = program.next()? {
        match instruction.get_ref("opcode")?.as_str()? {
            "VOpen" => {
                tables_by_cursor.insert(instruction.get("p1")?, instruction.get("p4")?);
            }
            "VColumn" if instruction.get::<_, i64>("p5")? & OPFLAG_NOCHNG == 0 => {
                if let Some(table) = tables_by_cursor.get(&instruction.get("p1")?) {
                    columns.insert((table.clone(), instruction.get("p2")?));
                }
            }
            _ => {}
        }
    }
    Ok(columns)
}
