//! Decides what the program's SQL may do, and counts its steps.
//!
//! What the guard does not know, it refuses. It looks only at SQL that runs in
//! [`Guard::watch`], so our own statements are free.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rusqlite::config::DbConfig;
use rusqlite::hooks::{Action, AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::{Connection, ErrorCode};

use crate::command::Rejection;
use crate::failure::shorten;
use crate::schema::{self, OWN_PREFIX};

/// SQLite reports its progress after this many steps.
pub(crate) const STEPS_PER_REPORT: u16 = 1000;

/// The table in which SQLite counts for `AUTOINCREMENT`.
pub(crate) const SEQUENCE_TABLE: &str = "sqlite_sequence";

/// The pragmas that a query may use.
const SCHEMA_PRAGMAS: [&str; 7] = [
    "foreign_key_list",
    "index_info",
    "index_list",
    "index_xinfo",
    "table_info",
    "table_list",
    "table_xinfo",
];

/// What a connection is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Writer,
    Reader,
}

/// The guard of one connection.
#[derive(Clone, Default)]
pub(crate) struct Guard(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    is_watching: bool,
    steps_left: u64,
    /// The first objection to the watched SQL. SQLite's own error would not give the reason.
    objection: Option<Rejection>,
    schema_change: Option<SchemaChange>,
}

/// What a prepared statement does to the schema.
#[derive(Clone)]
pub(crate) enum SchemaChange {
    AlterTable(String),
    Other,
}

impl Guard {
    pub(crate) fn install(connection: &mut Connection, role: Role) -> rusqlite::Result<Self> {
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0)?;
        // Otherwise, a misspelled name in double quotes would be a string.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, false)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;

        let guard = Self::default();
        let authorizer = guard.clone();
        connection.authorizer(Some(move |context: AuthContext<'_>| {
            authorizer.state().authorize(role, &context)
        }))?;

        let meter = guard.clone();
        let must_stop = move || meter.state().count_steps();
        connection.progress_handler(STEPS_PER_REPORT.into(), Some(must_stop))?;

        // After the largest rowid, SQLite would choose further ones at random.
        let observer = guard.clone();
        connection.update_hook(Some(move |_: Action, _: &str, table: &str, rowid: i64| {
            // SQLite's own inserts into this table do not pass the hook, so they need space.
            let is_sequence = table.eq_ignore_ascii_case(SEQUENCE_TABLE);
            if rowid == i64::MAX || (is_sequence && rowid > i64::MAX / 2) {
                observer.object(out_of_rowids());
            }
        }))?;
        Ok(guard)
    }

    /// Runs SQL of the program, and takes its steps from `steps_left`. The outer error is an
    /// objection of the guard. The SQL may then have succeeded, and must be undone.
    pub(crate) fn watch<T>(
        &self,
        steps_left: &mut u64,
        run: impl FnOnce() -> rusqlite::Result<T>,
    ) -> Result<rusqlite::Result<T>, Rejection> {
        let mut state = self.state();
        state.is_watching = true;
        state.steps_left = *steps_left;
        drop(state);

        let result = run();

        let mut state = self.state();
        state.is_watching = false;
        *steps_left = state.steps_left;
        match state.objection.take() {
            Some(objection) if !result.as_ref().is_err_and(is_broken) => Err(objection),
            _ => Ok(result),
        }
    }

    /// Rejects the SQL that is being watched.
    pub(crate) fn object(&self, objection: Rejection) {
        self.state().objection.get_or_insert(objection);
    }

    /// The change that was prepared since the last call.
    pub(crate) fn take_schema_change(&self) -> Option<SchemaChange> {
        self.state().schema_change.take()
    }

    /// The change that was prepared since [`take_schema_change`](Self::take_schema_change).
    pub(crate) fn schema_change(&self) -> Option<SchemaChange> {
        self.state().schema_change.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Returns whether SQLite has to stop.
    fn count_steps(&mut self) -> bool {
        if !self.is_watching {
            return false;
        }
        if let Some(left) = self.steps_left.checked_sub(STEPS_PER_REPORT.into()) {
            self.steps_left = left;
            return false;
        }

        let why = "the request takes too many steps; add an index, split the work, or raise \
                   `step_limit`";
        self.objection.get_or_insert(Rejection::Limit(why.into()));
        true
    }

    fn authorize(&mut self, role: Role, context: &AuthContext<'_>) -> Authorization {
        if !self.is_watching {
            return Authorization::Allow;
        }

        let verdict = match role {
            Role::Writer => self.check_write(context),
            Role::Reader => check_read(context.action),
        };
        match verdict {
            Ok(()) => Authorization::Allow,
            Err(why) => {
                self.objection.get_or_insert(Rejection::Refused(why.into()));
                Authorization::Deny
            }
        }
    }

    fn check_write(&mut self, context: &AuthContext<'_>) -> Result<(), &'static str> {
        let is_altering = matches!(self.schema_change, Some(SchemaChange::AlterTable(_)));

        match context.action {
            // Each temporary object is inserted into the schema of `temp`.
            AuthAction::Insert { .. } if context.database_name == Some("temp") => {
                return Err("temporary objects are not allowed, because a restart loses them");
            }
            AuthAction::Function {
                function_name: "load_extension" | "fts3_tokenizer",
            } => return Err("extensions are not allowed"),
            AuthAction::Select
            | AuthAction::Recursive
            | AuthAction::Read { .. }
            | AuthAction::Function { .. }
            | AuthAction::Insert { .. }
            | AuthAction::Update { .. }
            | AuthAction::Delete { .. }
            | AuthAction::Reindex { .. } => {}

            AuthAction::AlterTable { table_name, .. } => {
                self.schema_change = Some(SchemaChange::AlterTable(table_name.to_owned()));
            }
            // SQLite checks new constraints with this.
            AuthAction::Pragma {
                pragma_name: "quick_check",
                ..
            } if is_altering => {}

            AuthAction::CreateTable { .. }
            | AuthAction::CreateIndex { .. }
            | AuthAction::CreateTrigger { .. }
            | AuthAction::CreateView { .. }
            | AuthAction::DropTable { .. }
            | AuthAction::DropIndex { .. }
            | AuthAction::DropTrigger { .. }
            | AuthAction::DropView { .. } => {
                self.schema_change.get_or_insert(SchemaChange::Other);
            }

            action => return Err(why_not(action).unwrap_or("this statement is not allowed")),
        }
        Ok(())
    }
}

fn check_read(action: AuthAction<'_>) -> Result<(), &'static str> {
    match action {
        // The name may be spelled as in the query.
        AuthAction::Read { table_name, .. } if schema::is_private(table_name) => {
            Err("this table belongs to the node")
        }
        AuthAction::Function {
            function_name: "load_extension" | "fts3_tokenizer",
        } => Err("extensions are not allowed"),
        AuthAction::Select
        | AuthAction::Recursive
        | AuthAction::Read { .. }
        | AuthAction::Function { .. } => Ok(()),
        AuthAction::Pragma { pragma_name, .. }
            if SCHEMA_PRAGMAS.contains(&pragma_name.to_ascii_lowercase().as_str()) =>
        {
            Ok(())
        }
        action => Err(why_not(action).unwrap_or("a query cannot write; use `execute`")),
    }
}

fn why_not(action: AuthAction<'_>) -> Option<&'static str> {
    Some(match action {
        AuthAction::Transaction { .. } | AuthAction::Savepoint { .. } => {
            "BEGIN, COMMIT, ROLLBACK and savepoints are not allowed; each request is one \
             transaction, see `transaction`"
        }
        AuthAction::Pragma { .. } => {
            "this pragma is not allowed; only queries may use pragmas, and only those that \
             describe the schema"
        }
        AuthAction::Analyze { .. } => {
            "ANALYZE is not allowed, because nodes could then choose different plans; name an \
             index with INDEXED BY"
        }
        AuthAction::CreateVtable { .. } => {
            "virtual tables are not allowed, because their work differs between nodes"
        }
        // The name of a file that is no literal is unknown to rusqlite.
        AuthAction::Attach { .. }
        | AuthAction::Detach { .. }
        | AuthAction::Unknown {
            code: rusqlite::ffi::SQLITE_ATTACH,
            ..
        } => "ATTACH and DETACH are not allowed, because only this database is replicated",
        _ => return None,
    })
}

/// Refuses a write that names a table whose rows differ between nodes.
///
/// This looks at the words of the text, because the authorizer is not asked about every use of a
/// table: not about `REFERENCES`, `RENAME TO` or the columns of `USING`. SQL has no way to spell
/// these names with other letters.
pub(crate) fn check_text(sql: &str) -> Result<(), Rejection> {
    if sql.contains('\0') {
        let why = "the SQL contains a zero byte; pass such text as a parameter";
        return Err(Rejection::Sql(why.into()));
    }

    let is_reserved = |word: &&str| {
        let is = |name: &str| word.eq_ignore_ascii_case(name);
        let starts_with = |prefix: &str| {
            let start = word.get(..prefix.len());
            start.is_some_and(|start| start.eq_ignore_ascii_case(prefix))
        };
        ["sqlite_schema", "sqlite_master", "dbstat"]
            .into_iter()
            .any(is)
            || [OWN_PREFIX, "pragma_"].into_iter().any(starts_with)
    };
    match words(sql).find(is_reserved) {
        None => Ok(()),
        Some(word) => Err(Rejection::Refused(format!(
            "a write must not contain the word {}, because such tables differ between nodes; if \
             it is a value, pass it as a parameter",
            shorten(word)
        ))),
    }
}

/// Also those in strings and comments.
pub(crate) fn words(sql: &str) -> impl Iterator<Item = &str> {
    sql.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
}

pub(crate) fn out_of_rowids() -> Rejection {
    Rejection::Limit(format!("a rowid must be less than {}", i64::MAX))
}

/// Whether the node has to learn of this error, even if the statement is rejected anyway.
fn is_broken(error: &rusqlite::Error) -> bool {
    use ErrorCode::{DatabaseCorrupt, NotADatabase, OutOfMemory, SystemIoFailure};

    matches!(
        error.sqlite_error_code(),
        Some(DatabaseCorrupt | NotADatabase | OutOfMemory | SystemIoFailure)
    )
}
