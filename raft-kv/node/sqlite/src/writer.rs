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

use crate::authorizer::{SchemaChange, check_statement_kind};
use crate::command::{
    BoundStatement, Command, Operation, Rejection, StatementResult, Value, decode, encode,
    encoded_bytes_max,
};
use crate::deterministic_functions::DeterministicFunctions;
use crate::divergence_scan::quote_identifier;
use crate::error_classification::{ExecutionError, Failure, truncate_message};
use crate::extensions::EnabledExtensions;
use crate::quota::Quota;
use crate::sql_guard::{self, ConnectionRole, SqlGuard};
use crate::wal_consistency::TransactionStamper;
use crate::{Constraint, Extensions, fts5, migration, rusqlite_compat, schema, tokenizer};
use command_retries::AttemptSettings;

mod command_retries;
mod step_weight;

/// The size limit for a value, and for a row.
pub(crate) const VALUE_BYTES_MAX: i32 = 8 << 20;
/// The size limit for a command's results. It leaves space for the output's header, within the 2
/// MiB that a node allows.
const OUTPUT_BYTES_MAX: usize = (2 << 20) - 64;
/// An upper bound on the size of an encoded statement result without rows.
const EMPTY_RESULT_BYTES_MAX: usize = 32;
/// The step limit for preparing a statement. It is separate from the command's limit, because a
/// node that has cached the statement takes no steps to prepare it.
const PREPARE_STEPS_MAX: u64 = 10_000_000;
/// The most steps of a command that is undone by rolling back to its savepoint. A command with more
/// steps may have changed more pages than fit in memory.
const SMALL_COMMAND_STEPS_MAX: u64 = 10_000;
const STATEMENT_CACHE_CAPACITY: usize = 256;
/// The number of schema reloads after which the transaction ends. Each reload makes FTS5's table
/// objects obsolete, but only a commit frees them.
const SCHEMA_RELOADS_PER_TRANSACTION_MAX: u32 = 32;

/// A callback that applies an encoded command, and returns its output. `Break` asks the caller to
/// end the transaction.
type ApplyCommand<'a> = &'a mut dyn FnMut(&[u8]) -> Result<ControlFlow<Vec<u8>, Vec<u8>>, Failure>;

/// Applies commands through the database's only writing connection.
pub(crate) struct Writer {
    pub(crate) connection: Connection,
    pub(crate) stamper: TransactionStamper,
    guard: SqlGuard,
    functions: DeterministicFunctions,
    extensions: EnabledExtensions,
    pub(crate) sqlite_version: &'static str,
    may_have_deferred_keys: bool,
    /// Whether a command of this batch has changed the schema. Each later rollback in the batch
    /// then makes SQLite discard its cached schema.
    batch_has_changed_schema: bool,
    /// Whether the transaction was rolled back, and has run its commands again.
    has_replayed_commands: bool,
    schema_reloads_in_transaction: u32,
    main_file: PathBuf,
    quota: Quota,
    attempt: AttemptSettings,
    /// The settings for a retry of the current command. A statement sets them if it has failed only
    /// because of the settings in `attempt`.
    next_attempt: Cell<Option<AttemptSettings>>,
}

/// The remaining budgets of the running command, and whether it has changed the schema.
struct CommandProgress {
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

        connection.set_prepared_statement_cache_capacity(STATEMENT_CACHE_CAPACITY);
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, true)?;
        // Enable stable query plans, or SQLite would prepare a statement again when the values of
        // its parameters change.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)?;
        connection.set_limit(Limit::SQLITE_LIMIT_TRIGGER_DEPTH, 100)?;
        // Allow one column less than SQLite's limit of 2,000, because the content scan also selects
        // the rowid.
        connection.set_limit(Limit::SQLITE_LIMIT_COLUMN, 1999)?;

        let guard = SqlGuard::install(&mut connection, ConnectionRole::Writer)?;
        let functions = DeterministicFunctions::install(&connection, &guard)?;

        // Enable the WAL only now: this first statement loads the schema, which may need the
        // functions installed above.
        crate::wal::enable_wal(&connection)?;
        schema::create_internal_tables(&connection)?;
        crate::metered_functions::install(&connection, &guard)?;

        let mut writer = Self {
            extensions: EnabledExtensions::new(extensions, &connection)?,
            sqlite_version: rusqlite::version(),
            connection,
            stamper: TransactionStamper::default(),
            guard,
            functions,
            may_have_deferred_keys: false,
            batch_has_changed_schema: false,
            has_replayed_commands: false,
            schema_reloads_in_transaction: 0,
            main_file: file.to_owned(),
            quota: Quota::default(),
            attempt: AttemptSettings::FIRST,
            next_attempt: Cell::default(),
        };
        writer.reload_schema()?;
        Ok(writer)
    }

    /// Applies the commands that `run_part` passes to its callback, and stores the records that it
    /// returns, all in one transaction.
    pub(crate) fn apply(
        &mut self,
        run_part: impl FnOnce(ApplyCommand<'_>) -> Result<Vec<Record>, Failure>,
    ) -> Result<(), Failure> {
        let applied = self.apply_and_commit(run_part);
        if applied.is_err() {
            self.roll_back()?;
        }

        // If a migration has used the temporary database, toggle `temp_store`, the only way to
        // close it and free its file.
        if self
            .guard
            .with_authorizer(|authorizer| std::mem::take(&mut authorizer.has_temporary_objects))
        {
            self.set_pragmas("PRAGMA temp_store = MEMORY; PRAGMA temp_store = DEFAULT")?;
        }
        applied
    }

    fn apply_and_commit(
        &mut self,
        run_part: impl FnOnce(ApplyCommand<'_>) -> Result<Vec<Record>, Failure>,
    ) -> Result<(), Failure> {
        self.begin()?;

        let mut succeeded = Vec::new();
        let records = run_part(&mut |command| {
            let command = decode(command).map_err(undecodable_command_failure)?;
            let output = self.apply_command(command, &mut succeeded)?;

            // End the transaction after a replay or many schema reloads. Without a commit, each
            // further rollback would replay the same commands.
            if self.has_replayed_commands
                || self.schema_reloads_in_transaction >= SCHEMA_RELOADS_PER_TRANSACTION_MAX
            {
                return Ok(ControlFlow::Break(encode(&output)));
            }
            Ok(ControlFlow::Continue(encode(&output)))
        })?;

        self.quota.disable(&self.connection)?;
        schema::store_metadata_records(&self.connection, records)?;
        Ok(self.commit()?)
    }

    pub(crate) fn begin(&mut self) -> rusqlite::Result<()> {
        self.batch_has_changed_schema = false;
        self.has_replayed_commands = false;
        self.schema_reloads_in_transaction = 0;
        self.run_internal_sql("BEGIN IMMEDIATE TRANSACTION raft_sqlite_batch")
    }

    pub(crate) fn commit(&self) -> rusqlite::Result<()> {
        self.stamper.stamp(&self.connection)?;
        self.run_internal_sql("COMMIT TRANSACTION raft_sqlite_batch")
    }

    pub(crate) fn roll_back(&mut self) -> Result<(), Failure> {
        if !self.connection.is_autocommit() {
            self.connection.execute_batch("ROLLBACK")?;
        }
        self.reload_schema()
    }

    fn set_pragmas(&mut self, pragmas: &str) -> Result<(), Failure> {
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
        self.schema_reloads_in_transaction += 1;
        self.extensions.sync_with_database(&self.connection)?;
        self.guard.with_authorizer(|authorizer| {
            authorizer.enabled_functions = self.extensions.function_names();
        });

        self.quota.on_schema_change();
        self.connection.flush_prepared_statement_cache();
        self.connection
            .execute_batch("PRAGMA writable_schema = RESET")?;
        self.may_have_deferred_keys = schema::may_have_deferred_foreign_keys(&self.connection)?;
        self.guard
            .with_authorizer(|authorizer| authorizer.has_used_fts5 = false);
        Ok(self.refresh_virtual_tables()?)
    }

    fn refresh_virtual_tables(&self) -> rusqlite::Result<()> {
        let tables = schema::virtual_tables(&self.connection)?;
        self.guard
            .with_authorizer(|authorizer| authorizer.virtual_tables = tables);
        Ok(())
    }

    fn run_internal_sql(&self, sql: &str) -> rusqlite::Result<()> {
        schema::run_cached_internal_sql(&self.connection, sql)
    }
}

/// Running one command: a transaction, a migration, or the enabling of extensions.
impl Writer {
    /// Runs one command in a savepoint. A rejected command changes nothing, but may have rolled
    /// back the whole batch.
    fn run_command(
        &mut self,
        command: &Command,
        progress: &mut CommandProgress,
    ) -> Result<Vec<StatementResult>, ExecutionError> {
        self.functions.begin_command(command);
        schema::reset_changes_and_last_rowid(&self.connection)?;
        self.run_internal_sql("SAVEPOINT raft_sqlite_command")?;

        let result = match &command.operation {
            Operation::Transaction(statements) => self.run_transaction(statements, progress),
            Operation::Migration {
                number,
                script,
                sqlite_version,
            } => (self.run_migration(*number, script, sqlite_version, progress))
                .map(|()| Vec::new())
                .map_err(|error| error.with_context(&format!("migration {number}"))),
            Operation::EnableExtensions(names) => {
                progress.has_changed_schema = true;
                schema::add_extensions(&self.connection, names)?;
                Ok(Vec::new())
            }
        };
        self.extensions.panics.check()?;
        // Take the schema change that a failed statement may have left in the guard.
        progress.has_changed_schema |= self.guard.take_schema_change().is_some();

        let steps = u64::from(command.steps_max).saturating_sub(progress.steps_left);
        let may_be_large = steps > SMALL_COMMAND_STEPS_MAX || progress.has_changed_schema;
        match &result {
            Ok(_) => self.run_internal_sql("RELEASE raft_sqlite_command")?,
            Err(ExecutionError::Rejected(_)) if self.connection.is_autocommit() => {}
            // Roll back the whole transaction for a large command, because a rollback to a
            // savepoint holds all changed pages in memory.
            Err(ExecutionError::Rejected(_)) if may_be_large => {
                self.connection.execute_batch("ROLLBACK")?;
            }
            Err(ExecutionError::Rejected(_)) => {
                self.run_internal_sql("ROLLBACK TO raft_sqlite_command")?;
                self.run_internal_sql("RELEASE raft_sqlite_command")?;
            }
            Err(ExecutionError::Failed(_)) => return result,
        }

        self.batch_has_changed_schema |= progress.has_changed_schema;
        let has_used_fts5 = self
            .guard
            .with_authorizer(|authorizer| authorizer.has_used_fts5);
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
        progress: &mut CommandProgress,
    ) -> Result<Vec<StatementResult>, ExecutionError> {
        let mut statement_results = Vec::new();
        for (index, statement) in statements.iter().enumerate() {
            match self.run_statement(index, statement, progress) {
                Ok(statement_result) => statement_results.push(statement_result),
                Err(error) if statements.len() == 1 => return Err(error),
                Err(error) => {
                    return Err(error.with_context(&format!("the statement at index {index}")));
                }
            }
        }
        self.flush_fts5(progress)?;

        let may_be_violated = self.may_have_deferred_keys || progress.has_changed_schema;
        if may_be_violated && schema::has_deferred_fk_violation(&self.connection)? {
            let reason = "FOREIGN KEY constraint failed at the end of the transaction";
            return Err(Rejection::Constraint(Constraint::ForeignKey, reason.into()).into());
        }
        Ok(statement_results)
    }

    fn run_statement(
        &self,
        index: usize,
        statement: &BoundStatement,
        progress: &mut CommandProgress,
    ) -> Result<StatementResult, ExecutionError> {
        sql_guard::check_reserved_names(&statement.sql)?;
        let mut prepared =
            self.prepare_guarded(|| self.connection.prepare_cached(&statement.sql))?;
        let statement_result = self
            .check_statement(&prepared, &statement.sql)
            .and_then(|()| {
                self.run_prepared(&mut prepared, &statement.sql, &statement.params, progress)
            });
        let is_query = prepared.readonly();
        if self.guard.shape().may_be_cached() {
            // Return the statement to the cache now, because a schema change empties the cache
            // below.
            drop(prepared);
        } else {
            prepared.discard();
        }

        let statement_result = statement_result?;
        let actual_rows = if is_query {
            statement_result.rows.len() as u64
        } else {
            statement_result.rows_affected
        };
        self.finish_schema_change(&statement.sql, progress)?;

        match statement.expected_rows {
            Some(expected) if expected != actual_rows => {
                Err(ExecutionError::Rejected(Rejection::UnexpectedRows {
                    index,
                    expected,
                    found: actual_rows,
                }))
            }
            _ => Ok(statement_result),
        }
    }

    fn run_migration(
        &self,
        number: u32,
        script: &str,
        sqlite_version: &str,
        progress: &mut CommandProgress,
    ) -> Result<(), ExecutionError> {
        // Skip a migration that is already applied, because several nodes may propose the same one.
        match schema::applied_migration(&self.connection, number)? {
            Some(applied) if migration::is_same_script(&applied, script) => return Ok(()),
            Some(_) => return Err(Rejection::EditedMigration(number).into()),
            None => migration::check_sqlite_version(number, sqlite_version, self.sqlite_version)?,
        }
        migration::check_reserved_names(script)?;

        // Unlike `PRAGMA foreign_keys`, this setting can change within a transaction. The change
        // invalidates all prepared statements.
        let foreign_keys = DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
        progress.has_changed_schema = true;
        self.connection.set_db_config(foreign_keys, false)?;
        self.guard
            .with_authorizer(|authorizer| authorizer.is_migrating = true);

        let script_result = self.run_script(script, progress);

        self.guard
            .with_authorizer(|authorizer| authorizer.is_migrating = false);
        self.connection
            .set_db_config(DbConfig::SQLITE_DBCONFIG_LEGACY_ALTER_TABLE, false)?;
        self.connection.set_db_config(foreign_keys, true)?;
        script_result?;

        self.check_foreign_keys()?;
        Ok(schema::add_migration(&self.connection, number, script)?)
    }

    fn run_script(
        &self,
        script: &str,
        progress: &mut CommandProgress,
    ) -> Result<(), ExecutionError> {
        progress.output_bytes_left = None;

        // Append a zero byte, or SQLite would copy the rest of the script for each statement.
        let script = format!("{script}\0");
        let mut statements = rusqlite::Batch::new(&self.connection, &script);
        while let Some(mut prepared) = self.prepare_guarded(|| statements.next())? {
            let sql = prepared
                .expanded_sql()
                .ok_or_else(|| Failure::new(Fault::Other, "SQLite is out of memory"))?;
            if migration::should_skip_statement(&sql) {
                self.guard.take_schema_change();
                continue;
            }

            // Skip the statement checks for a pragma, which the authorizer has already checked.
            if tokenizer::first_keyword(&sql) != "PRAGMA" {
                self.check_statement(&prepared, &sql)?;
            }
            self.run_prepared(&mut prepared, &sql, &[], progress)?;
            self.finish_schema_change(&sql, progress)?;
        }

        self.flush_fts5(progress)?;
        if self
            .guard
            .with_authorizer(|authorizer| authorizer.has_temporary_objects)
        {
            migration::drop_temporary_objects(&self.connection)
                .map_err(ExecutionError::from_user_sql)?;
        }
        Ok(())
    }

    fn check_foreign_keys(&self) -> Result<(), ExecutionError> {
        let select = "SELECT parent FROM pragma_foreign_key_check(?)";
        for table in schema::content_tables(&self.connection)? {
            let parent: Option<String> = self
                .connection
                .query_row(select, [&table], |row| row.get(0))
                .optional()
                .map_err(ExecutionError::from_user_sql)?;

            if let Some(parent) = parent {
                let reason = format!(
                    "FOREIGN KEY constraint failed: a row of {table} refers to none of {parent}"
                );
                return Err(Rejection::Constraint(
                    Constraint::ForeignKey,
                    truncate_message(&reason),
                )
                .into());
            }
        }
        Ok(())
    }
}

/// Preparing, checking and running one statement.
impl Writer {
    fn prepare_guarded<T>(
        &self,
        prepare: impl FnOnce() -> rusqlite::Result<T>,
    ) -> Result<T, ExecutionError> {
        let mut steps_left = PREPARE_STEPS_MAX;
        let prepared = self.guard.run_guarded(&mut steps_left, || {
            self.guard.record_statement_shape(prepare)
        });
        self.check_view_depth()?;
        prepared?.map_err(ExecutionError::from_user_sql)
    }

    /// Rejects a prepared statement for reasons that the authorizer cannot see: its kind, its
    /// column names, or a read of FTS5's hidden columns.
    fn check_statement(
        &self,
        prepared: &rusqlite::Statement<'_>,
        sql: &str,
    ) -> Result<(), ExecutionError> {
        // Skip the checks for a cached statement that has already run, and so has passed them.
        if prepared.get_status(StatementStatus::Run) > 0 {
            return Ok(());
        }

        self.guard
            .with_authorizer(|authorizer| check_statement_kind(sql, &authorizer.enabled_functions))
            .map_err(|reason| Rejection::NotAllowed(reason.into()))?;
        sql_guard::check_column_names(prepared)?;
        let tables = self
            .guard
            .with_authorizer(|authorizer| authorizer.virtual_tables.clone());

        // Restore `changes()` afterwards. The check may reset it, and a node that has cached the
        // statement skips the check.
        let changes = self.connection.changes();
        fts5::check_hidden_columns(&self.connection, &tables, sql)?;
        Ok(schema::set_changed_row_count(&self.connection, changes)?)
    }

    fn flush_fts5(&self, progress: &mut CommandProgress) -> Result<(), ExecutionError> {
        if !self
            .guard
            .with_authorizer(|authorizer| authorizer.has_used_fts5)
        {
            return Ok(());
        }

        let mut flush = self.connection.prepare(fts5::BEGIN_FLUSH_SQL)?;
        let flushed = self
            .guard
            .run_guarded(&mut progress.steps_left, || flush.raw_execute())?;
        flushed.map_err(ExecutionError::from_user_sql)?;
        self.connection.execute_batch(fts5::END_FLUSH_SQL)?;
        self.quota.check(&self.connection)
    }

    /// Runs a prepared statement to its end.
    fn run_prepared(
        &self,
        statement: &mut rusqlite::Statement<'_>,
        sql: &str,
        params: &[Value],
        progress: &mut CommandProgress,
    ) -> Result<StatementResult, ExecutionError> {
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
            None => run_and_discard_rows(statement, params).map(Some),
        };
        let statement_result = self.run_with_step_weight(sql, params, steps_left, run)?;
        let reprepare_count = statement.get_status(StatementStatus::RePrepare);
        debug_assert_eq!(
            reprepare_count, 0,
            "the steps of preparing again were counted"
        );

        let Some(mut statement_result) = statement_result.map_err(ExecutionError::from_user_sql)?
        else {
            let reason = "the result is larger than 2 MiB; return fewer rows, or use `query`";
            return Err(Rejection::Limit(reason.into()).into());
        };

        let changes_schema = self.guard.schema_change().is_some();
        if changes_schema {
            self.quota.on_schema_change();
        }
        self.quota.check(&self.connection)?;

        // Read `changes()` only if the statement has written rows. Otherwise it still describes the
        // previous statement, or FTS5's internal writes.
        if !changes_schema && self.connection.total_changes() != changes_before {
            statement_result.rows_affected = self.connection.changes();
        }
        statement_result.last_insert_rowid = self.connection.last_insert_rowid();
        Ok(statement_result)
    }

    fn finish_schema_change(
        &self,
        sql: &str,
        progress: &mut CommandProgress,
    ) -> Result<(), ExecutionError> {
        let Some(change) = self.guard.take_schema_change() else {
            return Ok(());
        };
        progress.has_changed_schema = true;
        self.connection.flush_prepared_statement_cache();
        self.refresh_virtual_tables()?;
        // Flush FTS5 with a savepoint, because a new FTS5 table takes part in rollbacks only after
        // its first one.
        self.flush_fts5(progress)?;

        let (SchemaChange::AlterTable(table) | SchemaChange::CreateTable(table)) = &change else {
            return Ok(());
        };
        let may_compute_columns = sql_guard::words(sql).any(|word| word.eq_ignore_ascii_case("AS"));
        if !may_compute_columns
            || !self
                .connection
                .table_exists(Some(&*table.database), &*table.name)?
        {
            return Ok(());
        }
        let select = format!(
            "SELECT * FROM {}.{}",
            table.database,
            quote_identifier(&table.name)
        );
        let mut select = self
            .connection
            .prepare(&select)
            .map_err(ExecutionError::from_user_sql)?;
        sql_guard::check_column_names(&select)?;

        // After `ALTER TABLE`, read all rows to compute any new generated column, which SQLite adds
        // without computing. A row that fails would otherwise fail each later scan.
        if matches!(change, SchemaChange::AlterTable(_)) {
            let mut rows = select.raw_query();
            while rows
                .next()
                .map_err(ExecutionError::from_user_sql)?
                .is_some()
            {}
        }
        Ok(())
    }
}

impl CommandProgress {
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
fn undecodable_command_failure(reason: String) -> Failure {
    let reason = format!("the command is {reason}; start the release that has written it");
    Failure::new(Fault::Other, reason)
}

/// Runs a statement and collects its rows. Returns `None` if they do not fit in `bytes_left`.
fn collect_rows(
    statement: &mut rusqlite::Statement<'_>,
    params: &[Value],
    bytes_left: &mut usize,
) -> rusqlite::Result<Option<StatementResult>> {
    let mut statement_result = StatementResult::default();
    let mut bytes = EMPTY_RESULT_BYTES_MAX;
    let columns = statement.column_count();

    let mut rows = bind_and_query(statement, params)?;
    while let Some(row) = rows.next()? {
        let mut values = Vec::with_capacity(columns);
        for column in 0..columns {
            let value = row.get_ref(column)?;
            bytes += encoded_bytes_max(value);
            if bytes > *bytes_left {
                return Ok(None);
            }
            values.push(value.into());
        }
        statement_result.rows.push(values);
    }
    drop(rows);

    if !statement_result.rows.is_empty() {
        statement_result.columns = statement.column_names().map(str::to_owned).collect();
        bytes += statement_result
            .columns
            .iter()
            .map(|name| 4 + name.len())
            .sum::<usize>();
    }
    let Some(left) = bytes_left.checked_sub(bytes) else {
        return Ok(None);
    };
    *bytes_left = left;
    Ok(Some(statement_result))
}

fn run_and_discard_rows(
    statement: &mut rusqlite::Statement<'_>,
    params: &[Value],
) -> rusqlite::Result<StatementResult> {
    let mut rows = bind_and_query(statement, params)?;
    while rows.next()?.is_some() {}
    Ok(StatementResult::default())
}

/// Binds the parameters and starts the statement. Unlike rusqlite, it reports how many parameters
/// were given if there are too many.
pub(crate) fn bind_and_query<'a>(
    statement: &'a mut rusqlite::Statement<'_>,
    params: &[Value],
) -> rusqlite::Result<rusqlite::Rows<'a>> {
    let needed = statement.parameter_count();
    if params.len() != needed {
        return Err(rusqlite::Error::InvalidParameterCount(params.len(), needed));
    }
    let params = params
        .iter()
        .map(Value::as_sql)
        .map(rusqlite_compat::to_parameter);
    statement.query(rusqlite::params_from_iter(params))
}
