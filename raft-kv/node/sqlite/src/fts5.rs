//! Keeps full-text search equal on all nodes.
//!
//! FTS5 keeps an object for each table, with terms that it has not written yet, with caches, and
//! with statements whose steps add up from one run to the next. So a command that has used FTS5
//! ends with a [flush](FLUSH), and the writer reloads the schema, which makes new objects. The
//! index in the shadow tables is then equal byte for byte, and a scan reads it like other tables.
//!
//! What remains are the two hidden columns. One has the name of the table, and counts the cursors
//! of the connection. The other is `rank`, which needs a logarithm. A write may search with them,
//! but must not read their values.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::Connection;
use rusqlite::hooks::AuthAction;

use crate::command::Rejection;
use crate::failure::Abort;
use crate::scan::quote;
use crate::tokens::from_keyword;

/// FTS5 writes its pending terms at each savepoint.
pub(crate) const FLUSH: &str = "SAVEPOINT raft_sqlite_flush";
pub(crate) const END_FLUSH: &str = "RELEASE raft_sqlite_flush";

/// Each object prepares this pragma before its first read or write.
pub(crate) const PRAGMA_OF_FIRST_USE: &str = "data_version";

pub(crate) const ONLY_IN_QUERIES: &str = "a write may search with MATCH, but only queries may use \
    rank, bm25(), highlight(), snippet(), fts5vocab or the value of the column that is named like \
    its table, because these depend on the node";

/// Marks a column that an `UPDATE` only hands back to its table.
const OPFLAG_NOCHNG: i64 = 1;

/// Whether this is one of the pragmas that FTS5 reads.
pub(crate) fn needs(action: AuthAction<'_>) -> bool {
    matches!(
        action,
        AuthAction::Pragma {
            pragma_name: PRAGMA_OF_FIRST_USE | "encoding",
            pragma_value: None
        }
    )
}

/// These take the number of a cursor.
pub(crate) fn is_auxiliary_function(name: &str) -> bool {
    ["bm25", "fts5_get_locale", "highlight", "snippet"].contains(&name)
}

/// Refuses a statement that reads the value of a hidden column, also in a view or a trigger.
///
/// The authorizer cannot tell that from the left side of `MATCH`, but the compiled program can.
pub(crate) fn check_hidden_columns(
    connection: &Connection,
    virtual_tables: &[String],
    sql: &str,
) -> Result<(), Abort> {
    if virtual_tables.is_empty() {
        return Ok(());
    }
    let read = virtual_columns(connection, sql).map_err(Abort::of_statement)?;
    if read.is_empty() {
        return Ok(());
    }

    for table in virtual_tables {
        let select = format!("SELECT t.{0}, t.rank FROM main.{0} AS t", quote(table));
        match virtual_columns(connection, &select).map_err(Abort::of_statement) {
            Ok(hidden) if hidden.len() == 2 && hidden.is_disjoint(&read) => {}
            Ok(_) => return Err(Rejection::Refused(ONLY_IN_QUERIES.into()).into()),
            // A table of fts5vocab has no such columns.
            Err(Abort::Rejected(_)) => {}
            Err(failed) => return Err(failed),
        }
    }
    Ok(())
}

/// The columns of virtual tables that a statement reads: the address of each table, and a position.
fn virtual_columns(
    connection: &Connection,
    sql: &str,
) -> rusqlite::Result<BTreeSet<(String, i64)>> {
    let mut tables_by_cursor = BTreeMap::<i64, String>::new();
    let mut columns = BTreeSet::new();

    let mut explain = connection.prepare(&format!("EXPLAIN {}", from_keyword(sql)))?;
    let mut program = explain.raw_query();
    while let Some(step) = program.next()? {
        match step.get_ref("opcode")?.as_str()? {
            "VOpen" => {
                tables_by_cursor.insert(step.get("p1")?, step.get("p4")?);
            }
            "VColumn" if step.get::<_, i64>("p5")? & OPFLAG_NOCHNG == 0 => {
                if let Some(table) = tables_by_cursor.get(&step.get("p1")?) {
                    columns.insert((table.clone(), step.get("p2")?));
                }
            }
            _ => {}
        }
    }
    Ok(columns)
}
