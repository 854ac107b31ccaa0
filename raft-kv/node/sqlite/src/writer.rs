//! `Writer`: applies batches of committed commands to the SQLite database.
//!
//! A batch is usually one transaction, and each command a savepoint. A command's result must not
//! depend on where its batch begins, or on when the node has started. So each command sees the
//! state of a new connection: `changes()` and `last_insert_rowid()` are 0, the schema is as if just
//! read from the file, and no cached statement has to be prepared again.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use raft_node::database::{Fault, Record};
use rusqlite::config::DbConfig;
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::limits::Limit;
use rusqlite::{Connection, OpenFlags, OptionalExtension, StatementStatus};

use crate::authorizer::{SchemaChange, check_keyword};
use crate::command::{
    BoundStatement, Command, Effect, Rejection, Value, Work, decode, encode, size_of_value,
};
use crate::extensions::Enabled;
use crate::failure::{Abort, Failure, shorten};
use crate::functions::Functions;
use crate::guard::{self, Guard, Role};
use crate::quota::Quota;
use crate::scan::quote;
use crate::seal::Stamper;
use crate::{Constraint, Extensions, fts5, migration, schema, to_sql, tokens};
use attempts::Attempt;

mod attempts;
mod weight;

/// The size limit for a value, and for a row.
pub(crate) const VALUE_BYTES_MAX: i32 = 8 << 20;
/// The size limit for a command's results. It leaves space for the output's header, within the 2
/// MiB that a node allows.
const OUTPUT_BYTES_MAX: usize = (2 << 20) - 64;
/// An upper bound on the size of an encoded statement result without rows.
const EFFECT_BYTES: usize = 32;
/// The step limit for preparing a statement. It is separate from the command's limit, because a
/// node that has cached the statement takes no steps to prepare it.
const PREPARE_STEPS_MAX: u64 = 10_000_000;
/// The most steps of a command that is undone by rolling back to its savepoint. A command with more
/// steps may have changed more pages than fit in memory.
const SMALL_COMMAND_STEPS_MAX: u64 = 10_000;
const CACHED_STATEMENTS: usize = 256;
/// The number of schema reloads after which the transaction ends. Each reload makes FTS5's table
/// objects obsolete, but only a commit frees them.
const RELOADS_PER_TRANSACTION: u32 = 32;

/// A callback that applies an encoded command, and returns its output. `Break` asks the caller to
/// end the transaction.
type Apply<'a> = &'a mut dyn FnMut(&[u8]) -> Result<ControlFlow<Vec<u8>, Vec<u8>>, Failure>;

/// Applies commands through the database's only writing connection.
pub(crate) struct Writer {
    pub(crate) connection: Connection,
    pub(crate) stamper: Stamper,
    guard: Guard,
    functions: Functions,
    extensions: Enabled,
    pub(crate) sqlite_version: &'static str,
    may_have_deferred_keys: bool,
    /// Whether a command of this batch has changed the schema. Each later rollback in the batch
    /// then makes SQLite discard its cached schema.
    batch_has_changed_schema: bool,
    /// Whether the transaction was rolled back, and has run its commands again.
    has_repeated_commands: bool,
    reloads_in_transaction: u32,
    file: PathBuf,
    quota: Quota,
    attempt: Attempt,
    /// The settings for a retry of the current command. A statement sets them if it has failed only
    /// because of the settings in `attempt`.
    next_attempt: Cell<Option<Attempt>>,
}

/// The remaining budgets of the running command, and whether it has changed the schema.
struct Progress {
    steps_left: u64,
    /// The remaining space for results. `None` in a migration, which returns no rows.
    output_bytes_left: Option<usize>,
    has_changed_schema: bool,
}

/// Applying batches, and managing their transactions.
impl Writer {
    pub(crate) fn open(file: &Path, extensions: &Extensions) -> Result<Self, Failure> {
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
            | OpenFlags::SQLITE_OPEN_CREATE
            | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let mut connection = Connection::open_with_flags(file, flags)?;

        connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, true)?;
        // Without stable query plans, SQLite would prepare a statement again when the values of its
        // parameters change.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)?;
        connection.set_limit(Limit::SQLITE_LIMIT_TRIGGER_DEPTH, 100)?;
        // A scan selects the rowid too, and must stay within SQLite's limit of 2,000 columns.
        connection.set_limit(Limit::SQLITE_LIMIT_COLUMN, 1999)?;

        let guard = Guard::install(&mut connection, Role::Writer)?;
        let functions = Functions::install(&connection, &guard)?;

        // The first statement loads the schema, which may need the functions installed above.
        crate::wal::enable(&connection)?;
        schema::create(&connection)?;
        crate::metered::install(&connection, &guard)?;

        let mut writer = Self {
            extensions: Enabled::new(extensions, &connection)?,
            sqlite_version: rusqlite::version(),
            connection,
            stamper: Stamper::default(),
            guard,
            functions,
            may_have_deferred_keys: false,
            batch_has_changed_schema: false,
            has_repeated_commands: false,
            reloads_in_transaction: 0,
            file: file.to_owned(),
            quota: Quota::default(),
            attempt: Attempt::FIRST,
            next_attempt: Cell::default(),
        };
        writer.reload_schema()?;
        Ok(writer)
    }

    /// Applies the commands that `run_part` passes to its callback, and stores the records that it
    /// returns, all in one transaction.
    pub(crate) fn apply(
        &mut self,
        run_part: impl FnOnce(Apply<'_>) -> Result<Vec<Record>, Failure>,
    ) -> Result<(), Failure> {
        let applied = self.apply_and_commit(run_part);
        if applied.is_err() {
            self.roll_back()?;
        }

        // Only a change of `temp_store` closes the temporary database, and frees its file.
        if self
            .guard
            .authorizer(|authorizer| std::mem::take(&mut authorizer.has_temporary_objects))
        {
            self.configure("PRAGMA temp_store = MEMORY; PRAGMA temp_store = DEFAULT")?;
        }
        applied
    }

    fn apply_and_commit(
        &mut self,
        run_part: impl FnOnce(Apply<'_>) -> Result<Vec<Record>, Failure>,
    ) -> Result<(), Failure> {
        self.begin()?;

        let mut done = Vec::new();
        let records = run_part(&mut |command| {
            let command = decode(command).map_err(unknown_command)?;
            let output = self.apply_command(command, &mut done)?;

            // Without a commit, each further rollback would repeat the same commands.
            if self.has_repeated_commands || self.reloads_in_transaction >= RELOADS_PER_TRANSACTION
            {
                return Ok(ControlFlow::Break(encode(&output)));
            }
            Ok(ControlFlow::Continue(encode(&output)))
        })?;

        self.quota.lift(&self.connection)?;
        schema::store_records(&self.connection, records)?;
        Ok(self.commit()?)
    }

    pub(crate) fn begin(&mut self) -> rusqlite::Result<()> {
        self.batch_has_changed_schema = false;
        self.has_repeated_commands = false;
        self.reloads_in_transaction = 0;
        self.run_own("BEGIN IMMEDIATE TRANSACTION raft_sqlite_batch")
    }

    pub(crate) fn commit(&self) -> rusqlite::Result<()> {
        self.stamper.stamp(&self.connection)?;
        self.run_own("COMMIT TRANSACTION raft_sqlite_batch")
    }

    pub(crate) fn roll_back(&mut self) -> Result<(), Failure> {
        if !self.connection.is_autocommit() {
            self.connection.execute_batch("ROLLBACK")?;
        }
        self.reload_schema()
    }

    fn configure(&mut self, pragmas: &str) -> Result<(), Failure> {
        self.connection.execute_batch(pragmas)?;
        // `temp_store` closes the temporary database. Reopen it now, because SQLite would prepare
        // the first statement that uses it twice.
        self.connection
            .execute_batch("SELECT 1 FROM sqlite_temp_schema")?;
        self.reload_schema()
    }

    /// Discards cached statements and reloads the schema now, so that loading it costs no command
    /// any steps.
    fn reload_schema(&mut self) -> Result<(), Failure> {
        self.reloads_in_transaction += 1;
        self.extensions.update(&self.connection)?;
        self.guard.authorizer(|authorizer| {
            authorizer.enabled_functions = self.extensions.function_names()
        });

        self.quota.note_schema_change();
        self.connection.flush_prepared_statement_cache();
        self.connection
            .execute_batch("PRAGMA writable_schema = RESET")?;
        self.may_have_deferred_keys = schema::may_have_deferred_keys(&self.connection)?;
        self.guard
            .authorizer(|authorizer| authorizer.has_used_fts5 = false);
        Ok(self.list_virtual_tables()?)
    }

    fn list_virtual_tables(&self) -> rusqlite::Result<()> {
        let tables = schema::virtual_tables(&self.connection)?;
        self.guard
            .authorizer(|authorizer| authorizer.virtual_tables = tables);
        Ok(())
    }

    fn run_own(&self, sql: &str) -> rusqlite::Result<()> {
        schema::run_cached(&self.connection, sql)
    }
}

/// Running one command: a transaction, a migration, or the enabling of extensions.
impl Writer {
    /// Runs one command in a savepoint. A rejected command changes nothing, but may have rolled
    /// back the whole batch.
    fn run(&mut self, command: &Command, progress: &mut Progress) -> Result<Vec<Effect>, Abort> {
        self.functions.begin(command);
        schema::reset_counters(&self.connection)?;
        self.run_own("SAVEPOINT raft_sqlite_command")?;

        let result = match &command.work {
            Work::Transaction(statements) => self.run_transaction(statements, progress),
            Work::Migration {
                number,
                script,
                sqlite,
            } => (self.run_migration(*number, script, sqlite, progress))
                .map(|()| Vec::new())
                .map_err(|abort| abort.within(&format!("migration {number}"))),
            Work::Enable(names) => {
                progress.has_changed_schema = true;
                schema::add_extensions(&self.connection, names)?;
                Ok(Vec::new())
            }
        };
        self.extensions.panics.check()?;
        // A failed statement leaves its schema change in the guard.
        progress.has_changed_schema |= self.guard.take_schema_change().is_some();

        let steps = u64::from(command.steps_max).saturating_sub(progress.steps_left);
        let may_be_large = steps > SMALL_COMMAND_STEPS_MAX || progress.has_changed_schema;
        match &result {
            Ok(_) => self.run_own("RELEASE raft_sqlite_command")?,
            Err(Abort::Rejected(_)) if self.connection.is_autocommit() => {}
            // A rollback to a savepoint holds all changed pages in memory.
            Err(Abort::Rejected(_)) if may_be_large => self.connection.execute_batch("ROLLBACK")?,
            Err(Abort::Rejected(_)) => {
                self.run_own("ROLLBACK TO raft_sqlite_command")?;
                self.run_own("RELEASE raft_sqlite_command")?;
            }
            Err(Abort::Failed(_)) => return result,
        }

        self.batch_has_changed_schema |= progress.has_changed_schema;
        let has_used_fts5 = self.guard.authorizer(|authorizer| authorizer.has_used_fts5);
        if has_used_fts5
            || progress.has_changed_schema
            || (result.is_err() && self.batch_has_changed_schema)
        {
            self.reload_schema()?;
        }
        result
    }

    fn run_transaction(
        &self,
        statements: &[BoundStatement],
        progress: &mut Progress,
    ) -> Result<Vec<Effect>, Abort> {
        let mut effects = Vec::new();
        for (index, statement) in statements.iter().enumerate() {
            match self.run_statement(index, statement, progress) {
                Ok(effect) => effects.push(effect),
                Err(abort) if statements.len() == 1 => return Err(abort),
                Err(abort) => return Err(abort.within(&format!("the statement at index {index}"))),
            }
        }
        self.flush_fts5(progress)?;

        let may_be_violated = self.may_have_deferred_keys || progress.has_changed_schema;
        if may_be_violated && schema::has_deferred_violation(&self.connection)? {
            let why = "FOREIGN KEY constraint failed at the end of the transaction";
            return Err(Rejection::Constraint(Constraint::ForeignKey, why.into()).into());
        }
        Ok(effects)
    }

    fn run_statement(
        &self,
        index: usize,
        statement: &BoundStatement,
        progress: &mut Progress,
    ) -> Result<Effect, Abort> {
        guard::check_text(&statement.sql)?;
        let mut prepared = self.prepare(|| self.connection.prepare_cached(&statement.sql))?;
        let effect = self
            .check_statement(&prepared, &statement.sql)
            .and_then(|()| self.step(&mut prepared, &statement.sql, &statement.params, progress));
        let is_query = prepared.readonly();
        if self.guard.shape().may_be_cached() {
            // Return the statement to the cache now, because a schema change empties the cache
            // below.
            drop(prepared);
        } else {
            prepared.discard();
        }

        let effect = effect?;
        let found = if is_query {
            effect.rows.len() as u64
        } else {
            effect.rows_affected
        };
        self.finish_schema_change(&statement.sql, progress)?;

        match statement.expected_rows {
            Some(expected) if expected != found => {
                Err(Abort::Rejected(Rejection::UnexpectedRows {
                    index,
                    expected,
                    found,
                }))
            }
            _ => Ok(effect),
        }
    }

    fn run_migration(
        &self,
        number: u32,
        script: &str,
        sqlite: &str,
        progress: &mut Progress,
    ) -> Result<(), Abort> {
        // Several nodes may propose the same migration.
        match schema::migration(&self.connection, number)? {
            Some(applied) if migration::is_same(&applied, script) => return Ok(()),
            Some(_) => return Err(Rejection::EditedMigration(number).into()),
            None => migration::check_version(number, sqlite, self.sqlite_version)?,
        }
        migration::check_text(script)?;

        // Unlike `PRAGMA foreign_keys`, this setting can change within a transaction. The change
        // invalidates all prepared statements.
        let foreign_keys = DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
        progress.has_changed_schema = true;
        self.connection.set_db_config(foreign_keys, false)?;
        self.guard
            .authorizer(|authorizer| authorizer.is_migrating = true);

        let ran = self.run_script(script, progress);

        self.guard
            .authorizer(|authorizer| authorizer.is_migrating = false);
        self.connection
            .set_db_config(DbConfig::SQLITE_DBCONFIG_LEGACY_ALTER_TABLE, false)?;
        self.connection.set_db_config(foreign_keys, true)?;
        ran?;

        self.check_foreign_keys()?;
        Ok(schema::add_migration(&self.connection, number, script)?)
    }

    fn run_script(&self, script: &str, progress: &mut Progress) -> Result<(), Abort> {
        progress.output_bytes_left = None;

        // Without the zero byte, SQLite would copy the rest of the script for each statement.
        let script = format!("{script}\0");
        let mut statements = rusqlite::Batch::new(&self.connection, &script);
        while let Some(mut prepared) = self.prepare(|| statements.next())? {
            let sql = prepared
                .expanded_sql()
                .ok_or_else(|| Failure::new(Fault::Other, "SQLite is out of memory"))?;
            if migration::skips(&sql) {
                self.guard.take_schema_change();
                continue;
            }

            // The authorizer has already checked each pragma.
            if tokens::keyword(&sql) != "PRAGMA" {
                self.check_statement(&prepared, &sql)?;
            }
            self.step(&mut prepared, &sql, &[], progress)?;
            self.finish_schema_change(&sql, progress)?;
        }

        self.flush_fts5(progress)?;
        if self
            .guard
            .authorizer(|authorizer| authorizer.has_temporary_objects)
        {
            migration::drop_temporary_objects(&self.connection).map_err(Abort::of_statement)?;
        }
        Ok(())
    }

    fn check_foreign_keys(&self) -> Result<(), Abort> {
        let select = "SELECT parent FROM pragma_foreign_key_check(?)";
        for table in schema::content_tables(&self.connection)? {
            let parent: Option<String> = self
                .connection
                .query_row(select, [&table], |row| row.get(0))
                .optional()
                .map_err(Abort::of_statement)?;

            if let Some(parent) = parent {
                let why = format!(
                    "FOREIGN KEY constraint failed: a row of {table} refers to none of {parent}"
                );
                return Err(Rejection::Constraint(Constraint::ForeignKey, shorten(&why)).into());
            }
        }
        Ok(())
    }
}

/// Preparing, checking and running one statement.
impl Writer {
    fn prepare<T>(&self, prepare: impl FnOnce() -> rusqlite::Result<T>) -> Result<T, Abort> {
        let mut steps_left = PREPARE_STEPS_MAX;
        let prepared = self
            .guard
            .watch(&mut steps_left, || self.guard.observe(prepare));
        self.check_nesting()?;
        prepared?.map_err(Abort::of_statement)
    }

    /// Rejects a prepared statement for reasons that the authorizer cannot see: its kind, its
    /// column names, or a read of FTS5's hidden columns.
    fn check_statement(&self, prepared: &rusqlite::Statement<'_>, sql: &str) -> Result<(), Abort> {
        // A cached statement that has already run has passed these checks.
        if prepared.get_status(StatementStatus::Run) > 0 {
            return Ok(());
        }

        self.guard
            .authorizer(|authorizer| check_keyword(sql, &authorizer.enabled_functions))
            .map_err(|why| Rejection::Refused(why.into()))?;
        guard::check_column_names(prepared)?;
        let tables = self
            .guard
            .authorizer(|authorizer| authorizer.virtual_tables.clone());

        // Restore `changes()` afterwards. The check may reset it, and a node that has cached the
        // statement skips the check.
        let changes = self.connection.changes();
        fts5::check_hidden_columns(&self.connection, &tables, sql)?;
        Ok(schema::set_changes(&self.connection, changes)?)
    }

    fn flush_fts5(&self, progress: &mut Progress) -> Result<(), Abort> {
        if !self.guard.authorizer(|authorizer| authorizer.has_used_fts5) {
            return Ok(());
        }

        let mut flush = self.connection.prepare(fts5::FLUSH)?;
        let flushed = self
            .guard
            .watch(&mut progress.steps_left, || flush.raw_execute())?;
        flushed.map_err(Abort::of_statement)?;
        self.connection.execute_batch(fts5::END_FLUSH)?;
        self.quota.check(&self.connection)
    }

    /// Runs a prepared statement to its end.
    fn step(
        &self,
        statement: &mut rusqlite::Statement<'_>,
        sql: &str,
        params: &[Value],
        progress: &mut Progress,
    ) -> Result<Effect, Abort> {
        // `ALTER TABLE` has no step limit, because its steps depend on the page layout of each
        // node's file. It reads each row only once.
        let mut unlimited = u64::MAX;
        let steps_left = match self.guard.schema_change() {
            Some(SchemaChange::AlterTable(_)) => &mut unlimited,
            _ => &mut progress.steps_left,
        };
        // Reset the step counter, which would otherwise include earlier runs of a cached statement.
        statement.reset_status(StatementStatus::VmStep);

        let changes_before = self.connection.total_changes();
        let run = || match &mut progress.output_bytes_left {
            Some(bytes_left) => collect_rows(statement, params, bytes_left),
            None => skip_rows(statement, params).map(Some),
        };
        let effect = self.run_weighted(sql, params, steps_left, run)?;
        let repeats = statement.get_status(StatementStatus::RePrepare);
        debug_assert_eq!(repeats, 0, "the steps of preparing again were counted");

        let Some(mut effect) = effect.map_err(Abort::of_statement)? else {
            let why = "the result is larger than 2 MiB; return fewer rows, or use `query`";
            return Err(Rejection::Limit(why.into()).into());
        };

        let changes_schema = self.guard.schema_change().is_some();
        if changes_schema {
            self.quota.note_schema_change();
        }
        self.quota.check(&self.connection)?;

        // If the statement has not written rows, `changes()` still describes the previous
        // statement, or FTS5's internal writes.
        if !changes_schema && self.connection.total_changes() != changes_before {
            effect.rows_affected = self.connection.changes();
        }
        effect.last_insert_rowid = self.connection.last_insert_rowid();
        Ok(effect)
    }

    fn finish_schema_change(&self, sql: &str, progress: &mut Progress) -> Result<(), Abort> {
        let Some(change) = self.guard.take_schema_change() else {
            return Ok(());
        };
        progress.has_changed_schema = true;
        self.connection.flush_prepared_statement_cache();
        self.list_virtual_tables()?;
        // A new table of FTS5 takes part in rollbacks only after its first savepoint.
        self.flush_fts5(progress)?;

        let (SchemaChange::AlterTable(table) | SchemaChange::CreateTable(table)) = &change else {
            return Ok(());
        };
        let may_compute_columns = guard::words(sql).any(|word| word.eq_ignore_ascii_case("AS"));
        if !may_compute_columns
            || !self
                .connection
                .table_exists(Some(&*table.database), &*table.name)?
        {
            return Ok(());
        }
        let select = format!("SELECT * FROM {}.{}", table.database, quote(&table.name));
        let mut select = self
            .connection
            .prepare(&select)
            .map_err(Abort::of_statement)?;
        guard::check_column_names(&select)?;

        // SQLite adds a generated column without computing it. If that fails for a row, so would
        // each later scan of the database.
        if matches!(change, SchemaChange::AlterTable(_)) {
            let mut rows = select.raw_query();
            while rows.next().map_err(Abort::of_statement)?.is_some() {}
        }
        Ok(())
    }
}

impl Progress {
    fn new(steps_max: u64) -> Self {
        Self {
            steps_left: steps_max,
            output_bytes_left: Some(OUTPUT_BYTES_MAX),
            has_changed_schema: false,
        }
    }
}

/// The failure for a command that this node cannot decode. It is not a rejection, because the
/// leader has validated the command, and other members may have applied it.
fn unknown_command(why: String) -> Failure {
    let why = format!("the command is {why}; start the release that has written it");
    Failure::new(Fault::Other, why)
}

/// Runs a statement and collects its rows. Returns `None` if they do not fit in `bytes_left`.
fn collect_rows(
    statement: &mut rusqlite::Statement<'_>,
    params: &[Value],
    bytes_left: &mut usize,
) -> rusqlite::Result<Option<Effect>> {
    let mut effect = Effect::default();
    let mut bytes = EFFECT_BYTES;
    let columns = statement.column_count();

    let mut rows = bind(statement, params)?;
    while let Some(row) = rows.next()? {
        let mut values = Vec::with_capacity(columns);
        for column in 0..columns {
            let value = row.get_ref(column)?;
            bytes += size_of_value(value);
            if bytes > *bytes_left {
                return Ok(None);
            }
            values.push(value.into());
        }
        effect.rows.push(values);
    }
    drop(rows);

    if !effect.rows.is_empty() {
        effect.columns = statement.column_names().map(str::to_owned).collect();
        bytes += effect
            .columns
            .iter()
            .map(|name| 4 + name.len())
            .sum::<usize>();
    }
    let Some(left) = bytes_left.checked_sub(bytes) else {
        return Ok(None);
    };
    *bytes_left = left;
    Ok(Some(effect))
}

fn skip_rows(
    statement: &mut rusqlite::Statement<'_>,
    params: &[Value],
) -> rusqlite::Result<Effect> {
    let mut rows = bind(statement, params)?;
    while rows.next()?.is_some() {}
    Ok(Effect::default())
}

/// Binds the parameters and starts the statement. Unlike rusqlite, it reports how many parameters
/// were given if there are too many.
pub(crate) fn bind<'a>(
    statement: &'a mut rusqlite::Statement<'_>,
    params: &[Value],
) -> rusqlite::Result<rusqlite::Rows<'a>> {
    let needed = statement.parameter_count();
    if params.len() != needed {
        return Err(rusqlite::Error::InvalidParameterCount(params.len(), needed));
    }
    let params = params.iter().map(Value::as_sql).map(to_sql::parameter);
    statement.query(rusqlite::params_from_iter(params))
}
