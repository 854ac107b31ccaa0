//! `SqlGuard`: enforces the authorizer's rules and the step limit on the application's SQL.
//!
//! The guard checks only SQL that runs in [`SqlGuard::run_guarded`], so our internal statements are
//! exempt.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use rusqlite::config::DbConfig;
use rusqlite::hooks::{Action, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::{Connection, ErrorCode};

use crate::authorizer::{Authorizer, SchemaChange, check_read};
use crate::command::Rejection;
use crate::deterministic_functions::error_with_code;
use crate::error_classification::truncate_message;
use crate::schema::INTERNAL_TABLE_PREFIX;
use crate::step_meter::{StatementShape, StepMeter};

/// The number of steps between two calls of SQLite's progress handler.
pub(crate) const STEPS_PER_PROGRESS_REPORT: u16 = 1000;

/// The table in which SQLite stores the counters for `AUTOINCREMENT`.
pub(crate) const SEQUENCE_TABLE: &str = "sqlite_sequence";

/// SQLite's tables that a write must not name: they describe one node, or their rows take effect
/// only at a restart.
const NODE_LOCAL_TABLES: [&str; 9] = [
    "dbstat",
    "sqlite_dbpage",
    "sqlite_master",
    "sqlite_schema",
    "sqlite_stat1",
    "sqlite_stat4",
    "sqlite_stmt",
    "sqlite_temp_master",
    "sqlite_temp_schema",
];

/// Whether a connection applies writes or serves queries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionRole {
    Writer,
    Reader,
}

/// The state that the authorizer, progress handler and update hook of one connection share.
#[derive(Clone, Default)]
pub(crate) struct SqlGuard(Arc<Mutex<GuardState>>);

#[derive(Default)]
struct GuardState {
    is_guarding: bool,
    meter: StepMeter,
    /// The guard's first reason to reject the guarded SQL. SQLite's own error would not give the
    /// reason.
    rejection: Option<Rejection>,
    authorizer: Authorizer,
}

impl SqlGuard {
    pub(crate) fn install(
        connection: &mut Connection,
        role: ConnectionRole,
    ) -> rusqlite::Result<Self> {
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0)?;
        // Disable double-quoted strings, or a misspelled identifier would become a string literal.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, false)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;

        let guard = Self::default();
        let authorizer = guard.clone();
        connection.authorizer(Some(move |context: AuthContext<'_>| {
            authorizer.state().authorize(role, &context)
        }))?;

        let meter = guard.clone();
        let must_stop = move || meter.state().charge_progress_interval();
        connection.progress_handler(STEPS_PER_PROGRESS_REPORT.into(), Some(must_stop))?;

        // Reject a write that uses the largest rowid, because SQLite would then choose further ones
        // at random.
        let observer = guard.clone();
        connection.update_hook(Some(move |_: Action, _: &str, table: &str, rowid: i64| {
            // SQLite's internal inserts into `sqlite_sequence` bypass this hook, so half of its
            // rowids are reserved for them.
            let is_sequence = table.eq_ignore_ascii_case(SEQUENCE_TABLE);
            if rowid == i64::MAX || (is_sequence && rowid > i64::MAX / 2) {
                observer.reject(rowids_exhausted_rejection());
            }
        }))?;
        Ok(guard)
    }

    /// Runs the application's SQL under the guard, and deducts its steps from `steps_left`. The
    /// outer error is the guard's rejection. The SQL may have succeeded anyway, and must then be
    /// undone.
    pub(crate) fn run_guarded<T>(
        &self,
        steps_left: &mut u64,
        run: impl FnOnce() -> rusqlite::Result<T>,
    ) -> Result<rusqlite::Result<T>, Rejection> {
        self.run_guarded_weighted(1, steps_left, run)
    }

    /// Like [`run_guarded`](Self::run_guarded), but each step of SQLite counts `weight` times.
    pub(crate) fn run_guarded_weighted<T>(
        &self,
        weight: u64,
        steps_left: &mut u64,
        run: impl FnOnce() -> rusqlite::Result<T>,
    ) -> Result<rusqlite::Result<T>, Rejection> {
        let mut state = self.state();
        state.is_guarding = true;
        state.meter.weight = weight;
        state.meter.steps_left = *steps_left;
        drop(state);

        let result = run();

        let mut state = self.state();
        state.is_guarding = false;
        *steps_left = state.meter.steps_left;
        match state.rejection.take() {
            Some(rejection) if !result.as_ref().is_err_and(is_node_failure) => Err(rejection),
            _ => Ok(result),
        }
    }

    /// Calls `prepare`, and records the [shape](Self::shape) of the statement that it compiles.
    pub(crate) fn record_statement_shape<T>(&self, prepare: impl FnOnce() -> T) -> T {
        self.state().meter.shape = StatementShape::default();
        self.state().authorizer.is_preparing = true;
        let prepared = prepare();
        self.state().authorizer.is_preparing = false;
        prepared
    }

    pub(crate) fn shape(&self) -> StatementShape {
        self.state().meter.shape
    }

    pub(crate) fn set_deadline(&self, deadline: Option<Instant>) {
        self.state().meter.deadline = deadline;
    }

    /// Charges steps for the work of an SQL function. Beyond the limit, it returns an error that
    /// the function must pass on to SQLite.
    pub(crate) fn charge_steps(&self, steps: u64) -> rusqlite::Result<()> {
        if self.state().charge_steps(steps) {
            return Err(error_with_code(rusqlite::ffi::SQLITE_ERROR));
        }
        Ok(())
    }

    /// Rejects the guarded SQL that is running. Only the first rejection is kept.
    pub(crate) fn reject(&self, rejection: Rejection) {
        self.state().rejection.get_or_insert(rejection);
    }

    /// Takes the schema change of the statements that were prepared since the last call.
    pub(crate) fn take_schema_change(&self) -> Option<SchemaChange> {
        self.state().authorizer.schema_change.take()
    }

    /// The schema change that was prepared since [`take_schema_change`](Self::take_schema_change).
    pub(crate) fn schema_change(&self) -> Option<SchemaChange> {
        self.state().authorizer.schema_change.clone()
    }

    /// Calls `access` with the authorizer. `access` must run no SQL, because the guard is locked.
    pub(crate) fn with_authorizer<T>(&self, access: impl FnOnce(&mut Authorizer) -> T) -> T {
        access(&mut self.state().authorizer)
    }

    fn state(&self) -> MutexGuard<'_, GuardState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl GuardState {
    /// Charges the steps since SQLite's last progress report. Returns whether SQLite has to stop.
    fn charge_progress_interval(&mut self) -> bool {
        self.charge_steps(u64::from(STEPS_PER_PROGRESS_REPORT) * self.meter.weight)
    }

    /// Deducts `steps` from the budget of the guarded SQL. Returns whether SQLite has to stop.
    fn charge_steps(&mut self, steps: u64) -> bool {
        if self.is_guarding
            && let Err(rejection) = self.meter.charge(steps)
        {
            self.rejection.get_or_insert(rejection);
            return true;
        }
        false
    }

    fn authorize(&mut self, role: ConnectionRole, context: &AuthContext<'_>) -> Authorization {
        self.authorizer.track_fts5_use(context.action);
        if !self.is_guarding {
            return Authorization::Allow;
        }
        if self.authorizer.is_preparing
            && let Err(rejection) = self
                .meter
                .record_action(context.action, &self.authorizer.virtual_tables)
        {
            self.rejection.get_or_insert(rejection);
            return Authorization::Deny;
        }

        let verdict = match role {
            ConnectionRole::Writer => self.authorizer.check_write(context),
            ConnectionRole::Reader => check_read(context.action).map(|()| Authorization::Allow),
        };
        match verdict {
            Ok(authorization) => authorization,
            Err(reason) => {
                self.rejection
                    .get_or_insert(Rejection::NotAllowed(reason.into()));
                Authorization::Deny
            }
        }
    }
}

/// Rejects a write that names a table whose rows differ between nodes.
///
/// This looks at the words of the text, because the authorizer is not asked about every use of a
/// table: not about `REFERENCES`, `RENAME TO` or the columns of `USING`. SQL has no way to spell
/// these names with other letters.
pub(crate) fn check_reserved_names(sql: &str) -> Result<(), Rejection> {
    if sql.contains('\0') {
        let reason = "the SQL contains a zero byte; pass such text as a parameter";
        return Err(Rejection::Sql(reason.into()));
    }

    let is_reserved = |word: &&str| {
        let is_named = |name: &str| word.eq_ignore_ascii_case(name);
        let starts_with = |prefix: &str| {
            let start = word.get(..prefix.len());
            start.is_some_and(|start| start.eq_ignore_ascii_case(prefix))
        };
        NODE_LOCAL_TABLES.into_iter().any(is_named)
            || [INTERNAL_TABLE_PREFIX, "pragma_"]
                .into_iter()
                .any(starts_with)
    };
    match words(sql).find(is_reserved) {
        None => Ok(()),
        Some(word) => Err(Rejection::NotAllowed(format!(
            "a write must not contain the word {}, because such tables differ between nodes; if \
             it is a value, pass it as a parameter",
            truncate_message(word)
        ))),
    }
}

/// Rejects a statement with columns that SQLite has named at random. SQLite numbers duplicate names
/// from `x:1` to `x:4`, and uses random numbers for further duplicates.
pub(crate) fn check_column_names(statement: &rusqlite::Statement<'_>) -> Result<(), Rejection> {
    let names = (0..statement.column_count()).filter_map(|index| statement.column_name(index).ok());
    let mut exhausted_names = Vec::new();

    for (name, number) in names.filter_map(|name| name.rsplit_once(':')) {
        match number.parse::<u32>() {
            Ok(4) => exhausted_names.push(name),
            Ok(_)
                if exhausted_names
                    .iter()
                    .any(|other| other.eq_ignore_ascii_case(name)) =>
            {
                let reason = "more than five columns have the same name, so SQLite would rename them \
                           at random; name them with AS";
                return Err(Rejection::NotAllowed(reason.into()));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Splits SQL into words, including the words in strings and comments.
pub(crate) fn words(sql: &str) -> impl Iterator<Item = &str> {
    sql.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
}

fn rowids_exhausted_rejection() -> Rejection {
    Rejection::Limit(format!("a rowid must be less than {}", i64::MAX))
}

/// Whether the error is a failure of this node, such as corruption or an I/O error. It must be
/// reported even if the guard rejects the statement.
fn is_node_failure(error: &rusqlite::Error) -> bool {
    use ErrorCode::{DatabaseCorrupt, NotADatabase, OutOfMemory, SystemIoFailure};

    matches!(
        error.sqlite_error_code(),
        Some(DatabaseCorrupt | NotADatabase | OutOfMemory | SystemIoFailure)
    )
}
