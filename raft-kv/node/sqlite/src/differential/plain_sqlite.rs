//! Plain SQLite, as the oracle for what a command should do.
//!
//! Each command is a real transaction, without hooks or cached statements. No built-in function is
//! replaced. Instead, the [text](REWRITES) is changed to ask for the time and the random numbers of
//! the command. So a replica that reads its own clock differs from this by years.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use rusqlite::config::DbConfig;
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::functions::FunctionFlags;
use rusqlite::limits::Limit;
use rusqlite::{Batch, Connection, ErrorCode, Result, Statement, ToSql};
use sha2::{Digest, Sha256};

use super::extensions;
use super::grammar::Table;
use crate::command::{
    BoundStatement, Command, CommandOutput, Operation, Rejection, StatementResult, Value,
};
use crate::divergence_scan::quote_identifier;
use crate::tokenizer::first_keyword;
use crate::writer::{VALUE_BYTES_MAX, bind_and_query};
use crate::{Constraint, error_classification, math_functions};

const REWRITES: [(&str, &str); 8] = [
    ("/*now*/", "given_time('now')"),
    ("/*time*/", "given_time"),
    ("CURRENT_TIMESTAMP", "datetime(given_time('now'))"),
    ("CURRENT_DATE", "date(given_time('now'))"),
    ("random(", "given_number("),
    ("randomblob(", "given_blob("),
    ("BEGIN TRANSACTION;", ""),
    ("COMMIT; ANALYZE; VACUUM;", ""),
];

pub(super) struct PlainSqlite {
    pub(super) connection: Connection,
    pub(super) migrations: BTreeMap<u32, String>,
    /// The tables and views for the generator, without shadow tables.
    pub(super) tables: Vec<Table>,
    tables_version: i64,
    inputs: Arc<Mutex<CommandInputs>>,
}

#[derive(Default)]
struct CommandInputs {
    now: String,
    seed: [u8; 16],
    random_blocks_used: u64,
}

impl PlainSqlite {
    pub(super) fn open() -> Result<Self> {
        let connection = Connection::open_in_memory()?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, false)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)?;
        connection.set_limit(Limit::SQLITE_LIMIT_TRIGGER_DEPTH, 100)?;
        connection.execute_batch("PRAGMA foreign_keys = ON; CREATE TABLE raft_sqlite_zero (x)")?;
        math_functions::install_exact_functions(&connection)?;

        Ok(Self {
            inputs: CommandInputs::install(&connection)?,
            connection,
            migrations: BTreeMap::new(),
            tables: Vec::new(),
            tables_version: 0,
        })
    }

    pub(super) fn apply(&mut self, command: &Command) -> CommandOutput {
        self.reset(command).unwrap();
        match &command.operation {
            Operation::Transaction(statements) => self.in_transaction(|| {
                let run = |(index, statement)| self.run(index, statement);
                statements.iter().enumerate().map(run).collect()
            }),
            Operation::Migration { number, script, .. } => self.migrate(*number, script),
            Operation::EnableExtensions(_) => {
                extensions().install(&self.connection).unwrap();
                Ok(Vec::new())
            }
        }
    }

    /// Takes the inputs of the command, and sets `last_insert_rowid()` and `changes()` to 0.
    fn reset(&self, command: &Command) -> Result<()> {
        let prepare = |sql| self.connection.prepare_cached(sql);
        let mut now = prepare("SELECT datetime(? / 1000.0, 'unixepoch', 'subsec')")?;
        *self.inputs.lock().unwrap() = CommandInputs {
            now: now.query_row([command.now_ms.cast_signed()], |row| row.get(0))?,
            seed: command.seed,
            random_blocks_used: 0,
        };

        prepare("REPLACE INTO raft_sqlite_zero (rowid) VALUES (0)")?.execute([])?;
        prepare("DELETE FROM raft_sqlite_zero WHERE x")?.execute([])?;
        Ok(())
    }

    fn in_transaction(&self, work: impl FnOnce() -> CommandOutput) -> CommandOutput {
        let transaction = self.connection.unchecked_transaction()?;
        let effects = work()?;
        transaction.commit()?;
        Ok(effects)
    }

    fn run(&self, index: usize, statement: &BoundStatement) -> Result<StatementResult, Rejection> {
        let mut prepared = self.connection.prepare(&rewrite(statement.sql.trim()))?;
        let changes_before = self.connection.total_changes();
        let rows = rows(&mut prepared, &statement.params)?;
        self.compute_new_column(&statement.sql)?;

        let changes_schema = matches!(&*first_keyword(&statement.sql), "CREATE" | "ALTER" | "DROP");
        let mut rows_affected = 0;
        if !changes_schema && self.connection.total_changes() != changes_before {
            rows_affected = self.connection.changes();
        }
        let found = if prepared.readonly() {
            rows.len() as u64
        } else {
            rows_affected
        };

        match statement.expected_rows {
            Some(expected) if expected != found => Err(Rejection::UnexpectedRows {
                index,
                expected,
                found,
            }),
            _ => Ok(StatementResult {
                rows_affected,
                last_insert_rowid: self.connection.last_insert_rowid(),
                columns: Vec::new(),
                rows,
            }),
        }
    }

    /// Unlike SQLite, a node adds no generated column that fails for a row.
    fn compute_new_column(&self, sql: &str) -> Result<()> {
        if let Some((_, rest)) = sql.split_once("ALTER TABLE ")
            && let Some((table, alteration)) = rest.split_once(' ')
            && alteration.contains(" AS ")
        {
            select(&self.connection, &format!("SELECT * FROM {table}"))?;
        }
        Ok(())
    }

    fn migrate(&mut self, number: u32, script: &str) -> CommandOutput {
        match self.migrations.get(&number) {
            Some(applied) if applied == script => return Ok(Vec::new()),
            Some(_) => return Err(Rejection::EditedMigration(number)),
            None => {}
        }

        self.connection.execute_batch("PRAGMA foreign_keys = OFF")?;
        let output = self.in_transaction(|| self.run_script(&rewrite(script)));
        self.connection.execute_batch(
            "PRAGMA foreign_keys = ON; PRAGMA legacy_alter_table = OFF;
             DROP TABLE IF EXISTS temp.scratch; DROP TRIGGER IF EXISTS temp.scratch",
        )?;

        if output.is_ok() {
            self.migrations.insert(number, script.to_owned());
        }
        output
    }

    fn run_script(&self, script: &str) -> CommandOutput {
        let mut statements = Batch::new(&self.connection, script);
        while let Some(mut statement) = statements.next()? {
            rows(&mut statement, &[])?;
            self.compute_new_column(&statement.expanded_sql().unwrap())?;
        }

        for table in object_names(&self.connection, "type = 'table'")? {
            let check = format!("PRAGMA foreign_key_check({table})");
            if !select(&self.connection, &check)?.is_empty() {
                return Err(Rejection::Constraint(Constraint::ForeignKey, table));
            }
        }
        Ok(Vec::new())
    }

    pub(super) fn update_tables(&mut self) -> Result<()> {
        let mut pragma = self.connection.prepare_cached("PRAGMA schema_version")?;
        let version = pragma.query_row([], |row| row.get(0))?;
        if version == self.tables_version {
            return Ok(());
        }

        self.tables_version = version;
        self.tables.clear();
        for name in object_names(&self.connection, "name GLOB '[tvf]*[0-9]'")? {
            // A view may have lost its table.
            let columns = |condition| columns(&self.connection, &name, condition);
            self.tables.push(Table {
                columns: columns("hidden != 1").unwrap_or_default(),
                writable_columns: columns("hidden = 0 AND name != 'id'").unwrap_or_default(),
                name,
            });
        }
        Ok(())
    }
}

impl CommandInputs {
    fn install(connection: &Connection) -> Result<Arc<Mutex<Self>>> {
        let flags = FunctionFlags::SQLITE_UTF8;
        let shared = Arc::<Mutex<Self>>::default();

        let given = shared.clone();
        connection.create_scalar_function("given_time", 1, flags, move |context| {
            let bytes = context.get_raw(0).as_bytes().unwrap_or_default();
            let text = bytes.split(|&byte| byte == 0).next().unwrap();
            let time: Box<dyn ToSql> = if text.eq_ignore_ascii_case(b"now") {
                Box::new(given.lock().unwrap().now.clone())
            } else {
                Box::new(context.get_arg(0))
            };
            Ok(time)
        })?;

        let given = shared.clone();
        connection.create_scalar_function("given_number", 0, flags, move |_| {
            let bytes = given.lock().unwrap().random_bytes(8);
            Ok(i64::from_le_bytes(bytes.try_into().unwrap()))
        })?;

        let given = shared.clone();
        connection.create_scalar_function("given_blob", 1, flags, move |context| {
            let length = context.get::<Option<u32>>(0)?.unwrap_or(0).max(1);
            Ok(given.lock().unwrap().random_bytes(length as usize))
        })?;
        Ok(shared)
    }

    fn random_bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        while bytes.len() < length {
            let hash = Sha256::new_with_prefix(self.seed);
            bytes.extend(
                hash.chain_update(self.random_blocks_used.to_le_bytes())
                    .finalize(),
            );
            self.random_blocks_used += 1;
        }
        bytes.truncate(length);
        bytes
    }
}

impl From<rusqlite::Error> for Rejection {
    fn from(error: rusqlite::Error) -> Self {
        // This database has no disk, so only SQL can have caused that.
        if error.sqlite_error_code() == Some(ErrorCode::DatabaseCorrupt) {
            return Self::Sql(error.to_string());
        }
        error_classification::as_rejection(&error)
            .unwrap_or_else(|| Self::NotAllowed(error.to_string()))
    }
}

/// The schema and the rows of any database, as lines. The indexes of FTS5 are left out, because
/// their segments depend on savepoints. Statements with `MATCH` compare what they find.
pub(super) fn dump(connection: &Connection) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    let mut definition = connection.prepare("SELECT sql FROM sqlite_schema WHERE name = ?")?;
    // An export drops `sqlite_sequence` if no table needs it.
    for name in object_names(connection, "name NOT GLOB 'sqlite_*'")? {
        let sql: String = definition.query_row([name], |row| row.get(0))?;
        lines.push(rewrite(&sql));
    }

    let stored = "type = 'table' AND rootpage AND name NOT GLOB '*_data' AND name NOT GLOB '*_idx'";
    for table in object_names(connection, stored)? {
        let columns = columns(connection, &table, "hidden != 2")?.join(", ");
        let rest = format!("{columns} FROM {table} NOT INDEXED");
        let rows = select(connection, &format!("SELECT oid, {rest}"))
            .or_else(|_| select(connection, &format!("SELECT {rest}")))?;
        lines.extend(rows.iter().map(|row| format!("{table}: {row:?}")));
    }
    lines.sort();
    Ok(lines)
}

fn rewrite(sql: &str) -> String {
    let replace = |sql: String, (from, to)| sql.replace(from, to);
    REWRITES.into_iter().fold(sql.to_owned(), replace)
}

fn object_names(connection: &Connection, condition: &str) -> Result<Vec<String>> {
    let mut select = connection.prepare(&format!(
        "SELECT name FROM sqlite_schema WHERE name NOT GLOB 'raft_*' AND {condition} ORDER BY name"
    ))?;
    select.query_map([], |row| row.get(0))?.collect()
}

fn columns(connection: &Connection, table: &str, condition: &str) -> Result<Vec<String>> {
    let select = format!("SELECT name FROM pragma_table_xinfo(?) WHERE {condition}");
    let mut select = connection.prepare_cached(&select)?;
    let names = select.query_map([table], |row| {
        Ok(quote_identifier(row.get_ref(0)?.as_str()?))
    })?;
    names.collect()
}

fn select(connection: &Connection, sql: &str) -> Result<Vec<Vec<Value>>> {
    rows(&mut connection.prepare(sql)?, &[])
}

fn rows(statement: &mut Statement<'_>, params: &[Value]) -> Result<Vec<Vec<Value>>> {
    let columns = statement.column_count();
    let rows = bind_and_query(statement, params)?;
    rows.map(|row| {
        (0..columns)
            .map(|column| Ok(row.get_ref(column)?.into()))
            .collect()
    })
    .collect()
}
