//! The scan for corruption and replica divergence: verifies the database, and writes its content in
//! a form that does not depend on its page layout.
//!
//! The content is the schema and then each table, in the order of their names. Each of them is its
//! rows in the order of their key, and a byte 0. A row is a byte 1 and its values. A value is a
//! byte for its type, and 8 bytes for the number or for the length of the bytes that follow.
//! Virtual generated columns are left out. The names of inconsistent tables come first, as values.
//! Members compare hashes of this, so it must not change.

use std::io::{self, Write};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use raft_node::database::{Fault, Scan};
use rusqlite::Connection;
use rusqlite::types::ValueRef;

use crate::error_classification::Failure;
use crate::reader::open_read_only;
use crate::{Extensions, integrity, large_stack, schema};

/// How often the scan checks for cancellation while SQLite's integrity check runs.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) fn begin_scan(file: &Path, extensions: &Extensions) -> Result<Scan<Failure>, Failure> {
    let mut connection = open_read_only(file)?;
    let panics = extensions.install(&connection)?;
    connection.execute_batch("BEGIN")?;
    // Read the table list now, because the first read fixes the snapshot that the transaction sees.
    let tables = schema::content_tables(&connection)?;

    Ok(Scan::new(move |out| {
        let checked = check_integrity(&mut connection, out);
        // Report an extension's panic first, because it makes an index look corrupt.
        let inconsistent = panics.check().and(checked)?;

        // Include the inconsistent tables in the hash. If the disk has caused an inconsistency
        // after all, it then shows as replica divergence.
        for table in inconsistent {
            write_value(ValueRef::Text(table.as_bytes()), out)?;
        }

        let schema = "SELECT type, name, sql FROM sqlite_schema ORDER BY name, type";
        write_rows(&connection, schema, out)?;
        for table in tables {
            write_rows(&connection, &select_all_sql(&connection, &table)?, out)?;
        }
        panics.check()
    }))
}

/// Runs SQLite's integrity check, which is a single call that may take minutes. It runs on another
/// thread, so that the calling thread can interrupt it when the node stops.
fn check_integrity(
    connection: &mut Connection,
    out: &mut dyn Write,
) -> Result<Vec<String>, Failure> {
    let interrupt = connection.get_interrupt_handle();
    let (sender, receiver) = mpsc::channel();
    let check = move || {
        let verdict = large_stack::run(|| integrity::check_database(connection));
        sender.send(verdict).ok();
    };

    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, check)?;
        loop {
            match receiver.recv_timeout(CANCEL_POLL_INTERVAL) {
                Ok(verdict) => return verdict,
                Err(RecvTimeoutError::Timeout) if out.flush().is_err() => interrupt.interrupt(),
                Err(RecvTimeoutError::Timeout) => {}
                Err(error) => return Err(Failure::new(Fault::Other, error.to_string())),
            }
        }
    })
}

/// The query for all rows of a table, in the order in which they are stored.
fn select_all_sql(connection: &Connection, table: &str) -> rusqlite::Result<String> {
    // Look up the key columns. Only a `WITHOUT ROWID` table has any here, because it is also an
    // index.
    let key_sql = "SELECT name, coll, \"desc\" FROM pragma_index_xinfo(?) WHERE key ORDER BY seqno";
    let mut select_key = connection.prepare(key_sql)?;
    let key_columns = select_key.query_map([table], |row| {
        let column = quote_identifier(&row.get::<_, String>(0)?);
        let collation = quote_identifier(&row.get::<_, String>(1)?);
        let direction = if row.get(2)? { "DESC" } else { "ASC" };
        Ok(format!("{column} COLLATE {collation} {direction}"))
    })?;
    let key = key_columns
        .collect::<rusqlite::Result<Vec<_>>>()?
        .join(", ");

    // Select only stored columns, because computing a virtual generated column may fail for a row,
    // on all nodes.
    let stored_sql = "SELECT name FROM pragma_table_xinfo(?) WHERE hidden IN (0, 3) ORDER BY cid";
    let mut select_stored = connection.prepare(stored_sql)?;
    let stored = select_stored
        .query_map([table], |row| {
            Ok(quote_identifier(&row.get::<_, String>(0)?))
        })?
        .collect::<rusqlite::Result<Vec<_>>>()?
        .join(", ");

    let name = quote_identifier(table);
    if !key.is_empty() {
        return Ok(format!("SELECT {stored} FROM {name} ORDER BY {key}"));
    }

    // The rowid is part of the content, because statements can read it, unless columns shadow all
    // of its names.
    let column_sql = "SELECT 1 FROM pragma_table_xinfo(?) WHERE name = ? COLLATE NOCASE";
    let mut select_column = connection.prepare(column_sql)?;
    for rowid in ["rowid", "_rowid_", "oid"] {
        if !select_column.exists([table, rowid])? {
            return Ok(format!(
                "SELECT {rowid}, {stored} FROM {name} ORDER BY {rowid}"
            ));
        }
    }
    Ok(format!("SELECT {stored} FROM {name} NOT INDEXED"))
}

fn write_rows(connection: &Connection, select: &str, out: &mut dyn Write) -> Result<(), Failure> {
    let mut select = connection.prepare(select)?;
    let columns = select.column_count();

    let mut rows = select.raw_query();
    while let Some(row) = rows.next()? {
        out.write_all(&[1])?;
        for column in 0..columns {
            write_value(row.get_ref(column)?, out)?;
        }
    }
    Ok(out.write_all(&[0])?)
}

fn write_value(value: ValueRef<'_>, out: &mut dyn Write) -> io::Result<()> {
    let (kind, number, bytes): (u8, u64, &[u8]) = match value {
        ValueRef::Null => (0, 0, &[]),
        ValueRef::Integer(integer) => (1, integer.cast_unsigned(), &[]),
        ValueRef::Real(real) => (2, real.to_bits(), &[]),
        ValueRef::Text(text) => (3, text.len() as u64, text),
        ValueRef::Blob(blob) => (4, blob.len() as u64, blob),
    };

    out.write_all(&[kind])?;
    out.write_all(&number.to_le_bytes())?;
    out.write_all(bytes)
}

/// Quotes a name as an SQL identifier.
pub(crate) fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
