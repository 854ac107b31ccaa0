//! SQLite's authorizer callback: decides which actions the application's SQL may take. Unknown
//! actions are rejected.

use rusqlite::hooks::{AuthAction, AuthContext, Authorization, TransactionOperation};

use crate::sql_guard::SEQUENCE_TABLE;
use crate::{deterministic_functions, fts5, math_functions, migration, schema, tokenizer};

/// The pragmas that describe the schema. A query may use them.
const SCHEMA_PRAGMAS: [&str; 7] = [
    "foreign_key_list",
    "index_info",
    "index_list",
    "index_xinfo",
    "table_info",
    "table_list",
    "table_xinfo",
];
/// The pragmas that describe the database file. A query may read them, but not set them.
const FILE_PRAGMAS: [&str; 5] = [
    "application_id",
    "freelist_count",
    "page_count",
    "page_size",
    "user_version",
];

const PRAGMA_NOT_ALLOWED: &str = "this pragma is not allowed; only queries may use pragmas, and only those \
    that describe the schema or the file";
const ANALYZE_NOT_ALLOWED: &str = "ANALYZE is not allowed, because nodes could then choose \
    different plans; name an index with INDEXED BY";

/// Authorizes the actions of writes, and records their effects on the connection.
#[derive(Default)]
pub(crate) struct Authorizer {
    pub(crate) is_migrating: bool,
    /// Whether the application's statement is being prepared. If not, the statement is running, and
    /// the actions come from statements that SQLite prepares internally.
    pub(crate) is_preparing: bool,
    pub(crate) enabled_functions: Vec<String>,
    pub(crate) virtual_tables: Vec<String>,
    pub(crate) schema_change: Option<SchemaChange>,
    /// Whether a statement has used FTS5 since the schema was reloaded.
    pub(crate) has_used_fts5: bool,
    /// Whether a migration has created temporary objects since the temporary database was closed.
    pub(crate) has_temporary_objects: bool,
}

/// The kind of schema change that a prepared statement makes.
#[derive(Clone)]
pub(crate) enum SchemaChange {
    AlterTable(TableName),
    CreateTable(TableName),
    Other,
}

#[derive(Clone)]
pub(crate) struct TableName {
    pub(crate) database: String,
    pub(crate) name: String,
}

type AuthorizationResult<T = ()> = Result<T, &'static str>;

impl Authorizer {
    /// Records whether an action uses FTS5. It is called for our internal statements too.
    pub(crate) fn track_fts5_use(&mut self, action: AuthAction<'_>) {
        self.has_used_fts5 |= matches!(
            action,
            AuthAction::CreateVtable { .. }
                | AuthAction::Pragma {
                    pragma_name: fts5::PRAGMA_SIGNALING_FTS5_USE,
                    ..
                }
        );
    }

    pub(crate) fn check_write(
        &mut self,
        context: &AuthContext<'_>,
    ) -> AuthorizationResult<Authorization> {
        if self.is_migrating && is_skipped_in_migration(context.action) {
            return Ok(Authorization::Ignore);
        }
        let database = context.database_name.unwrap_or("main");
        if database == "temp" {
            self.check_temporary_object(context.action)?;
        }

        match context.action {
            AuthAction::Function { function_name } => {
                check_function(function_name, &self.enabled_functions)?;
            }
            AuthAction::Read {
                table_name,
                column_name,
            } => self.check_hidden_column_read(table_name, column_name)?,
            AuthAction::Pragma { pragma_name, .. } if self.allows_pragma(pragma_name) => {}
            action if fts5::is_internal_pragma(action) => {}
            AuthAction::Select
            | AuthAction::Recursive
            | AuthAction::Insert { .. }
            | AuthAction::Update { .. }
            | AuthAction::Delete { .. }
            | AuthAction::Reindex { .. } => {}
            action => {
                // Record only the first schema change, which is the statement's own. Later ones are
                // its side effects.
                let change = check_schema_change(action, database)?;
                self.schema_change.get_or_insert(change);
            }
        }
        Ok(Authorization::Allow)
    }

    fn check_temporary_object(&mut self, action: AuthAction<'_>) -> AuthorizationResult {
        match action {
            // Detect the creation of a temporary object by its insert into the schema of `temp`.
            AuthAction::Insert { .. } if self.is_migrating => self.has_temporary_objects = true,
            AuthAction::Insert { .. } => {
                return Err(
                    "temporary objects are allowed only within a migration, because a \
                            restart loses them",
                );
            }
            AuthAction::CreateVtable { .. } => return Err("a virtual table cannot be temporary"),
            AuthAction::CreateTable { table_name } | AuthAction::CreateTempTable { table_name }
                if table_name == SEQUENCE_TABLE =>
            {
                return Err(
                    "a temporary table cannot have AUTOINCREMENT, because its table of \
                            counters would stay until a restart; leave that word out",
                );
            }
            _ => {}
        }
        Ok(())
    }

    /// Rejects a read of a hidden FTS5 column by one of FTS5's internal statements, which
    /// [`fts5::check_hidden_columns`] does not see.
    fn check_hidden_column_read(&self, table: &str, column: &str) -> AuthorizationResult {
        let is_hidden = column == table || column == "rank";
        if is_hidden && !self.is_preparing && self.virtual_tables.iter().any(|name| name == table) {
            return Err(fts5::ONLY_IN_QUERIES_MESSAGE);
        }
        Ok(())
    }

    fn allows_pragma(&self, name: &str) -> bool {
        if self.is_preparing {
            return self.is_migrating && migration::should_run_pragma(name);
        }
        // SQLite runs this pragma internally, to check the constraints of a new column.
        name == "quick_check"
    }
}

/// Rejects forbidden writes by their SQL text, where the authorizer's actions do not distinguish
/// them from allowed writes.
pub(crate) fn check_statement_kind(sql: &str, enabled_functions: &[String]) -> AuthorizationResult {
    match tokenizer::first_keyword(sql).as_str() {
        "ALTER" => {
            check_added_constraint(sql).and_then(|()| check_function_calls(sql, enabled_functions))
        }
        "ANALYZE" => Err(ANALYZE_NOT_ALLOWED),
        "EXPLAIN" => Err("EXPLAIN is not allowed in a write; use `query`"),
        "PRAGMA" => Err(PRAGMA_NOT_ALLOWED),
        _ => Ok(()),
    }
}

/// Rejects an `ALTER TABLE … ADD CHECK` that calls a function which we replace. SQLite would test
/// the existing rows with its nondeterministic built-in function. The constraints of a new column
/// do not have this problem.
fn check_added_constraint(alter_table: &str) -> AuthorizationResult {
    let sql = alter_table.to_ascii_lowercase();
    let tokens: Vec<&str> = tokenizer::tokens(&sql).collect();

    let mut constraint =
        (tokens.windows(2)).skip_while(|pair| !matches!(pair, ["add", "check" | "constraint"]));
    let calls_replaced_function = constraint.any(|pair| match pair {
        [name, "("] => {
            deterministic_functions::is_replaced_builtin(name.trim_matches(['"', '`', '[', ']']))
        }
        _ => matches!(
            pair,
            ["current_date" | "current_time" | "current_timestamp", _]
        ),
    });
    if calls_replaced_function {
        return Err(
            "ALTER TABLE cannot add a CHECK with a function for times, for random numbers \
                    or about the node, because each node would test the rows with its own; create \
                    a table with this CHECK, and copy the rows",
        );
    }
    Ok(())
}

/// Checks the function calls in the text of an `ALTER TABLE`. SQLite does not pass the functions of
/// a new column to the authorizer, but a later restore would check them.
fn check_function_calls(alter_table: &str, enabled_functions: &[String]) -> AuthorizationResult {
    let sql = alter_table.to_ascii_lowercase();
    let tokens: Vec<&str> = tokenizer::tokens(&sql).collect();

    for window in tokens.windows(3) {
        if let [before, name, "("] = window
            && *before != "references"
        {
            check_function(name.trim_matches(['"', '`', '[', ']']), enabled_functions)?;
        }
    }
    Ok(())
}

fn check_function(name: &str, enabled_functions: &[String]) -> AuthorizationResult {
    if math_functions::is_inexact(name)
        && !enabled_functions.iter().any(|function| function == name)
    {
        return Err(math_functions::ONLY_IN_QUERIES_MESSAGE);
    }
    if name == "sqlite_offset" {
        return Err("sqlite_offset() is not allowed in a write, because it depends on the node");
    }
    if matches!(name, "load_extension" | "fts3_tokenizer") {
        return Err("extensions are not allowed");
    }
    if fts5::is_auxiliary_function(name) {
        return Err(fts5::ONLY_IN_QUERIES_MESSAGE);
    }
    Ok(())
}

/// Whether a migration may contain this action, which then has no effect.
fn is_skipped_in_migration(action: AuthAction<'_>) -> bool {
    match action {
        AuthAction::Transaction { operation } => operation != TransactionOperation::Rollback,
        AuthAction::Pragma { pragma_name, .. } => migration::should_skip_pragma(pragma_name),
        AuthAction::Analyze { .. } => true,
        _ => false,
    }
}

fn check_schema_change(
    action: AuthAction<'_>,
    database: &str,
) -> AuthorizationResult<SchemaChange> {
    let table = |database: &str, name: &str| TableName {
        database: database.to_owned(),
        name: name.to_owned(),
    };

    match action {
        AuthAction::AlterTable {
            database_name,
            table_name,
        } => Ok(SchemaChange::AlterTable(table(database_name, table_name))),
        AuthAction::CreateTable { table_name } | AuthAction::CreateTempTable { table_name } => {
            Ok(SchemaChange::CreateTable(table(database, table_name)))
        }
        AuthAction::CreateVtable { module_name, .. } => {
            match module_name.to_ascii_lowercase().as_str() {
                "fts5" | "fts5vocab" => Ok(SchemaChange::Other),
                _ => Err(
                    "virtual tables other than those of FTS5 are not allowed, because their work \
                      depends on what each node has cached",
                ),
            }
        }
        AuthAction::CreateIndex { .. }
        | AuthAction::CreateTrigger { .. }
        | AuthAction::CreateView { .. }
        | AuthAction::CreateTempIndex { .. }
        | AuthAction::CreateTempTrigger { .. }
        | AuthAction::CreateTempView { .. }
        | AuthAction::DropTable { .. }
        | AuthAction::DropIndex { .. }
        | AuthAction::DropTrigger { .. }
        | AuthAction::DropView { .. }
        | AuthAction::DropTempTable { .. }
        | AuthAction::DropTempIndex { .. }
        | AuthAction::DropTempTrigger { .. }
        | AuthAction::DropTempView { .. }
        | AuthAction::DropVtable { .. } => Ok(SchemaChange::Other),
        action => Err(rejection_reason(action).unwrap_or("this statement is not allowed")),
    }
}

pub(crate) fn check_read(action: AuthAction<'_>) -> AuthorizationResult {
    match action {
        // Reject reads of node-local tables. The name may arrive in the letter case that the query
        // uses.
        AuthAction::Read { table_name, .. } if schema::is_node_local_table(table_name) => {
            Err("this table belongs to the node")
        }
        AuthAction::Function {
            function_name: "load_extension" | "fts3_tokenizer",
        } => Err("extensions are not allowed"),
        AuthAction::Select
        | AuthAction::Recursive
        | AuthAction::Read { .. }
        | AuthAction::Function { .. } => Ok(()),
        action if fts5::is_internal_pragma(action) => Ok(()),
        AuthAction::Pragma { pragma_name, .. }
            if SCHEMA_PRAGMAS.contains(&pragma_name.to_ascii_lowercase().as_str()) =>
        {
            Ok(())
        }
        AuthAction::Pragma {
            pragma_name,
            pragma_value: None,
        } if FILE_PRAGMAS.contains(&pragma_name.to_ascii_lowercase().as_str()) => Ok(()),
        action => Err(rejection_reason(action).unwrap_or("a query cannot write; use `execute`")),
    }
}

fn rejection_reason(action: AuthAction<'_>) -> Option<&'static str> {
    Some(match action {
        AuthAction::Transaction { .. } | AuthAction::Savepoint { .. } => {
            "BEGIN, COMMIT, ROLLBACK and savepoints are not allowed; each request is one \
             transaction, see `transaction`"
        }
        AuthAction::Pragma { .. } => PRAGMA_NOT_ALLOWED,
        AuthAction::Analyze { .. } => ANALYZE_NOT_ALLOWED,
        // Match `Unknown` too, because rusqlite reports `ATTACH` that way if the file name is not a
        // literal.
        AuthAction::Attach { .. }
        | AuthAction::Detach { .. }
        | AuthAction::Unknown {
            code: rusqlite::ffi::SQLITE_ATTACH,
            ..
        } => "ATTACH and DETACH are not allowed, because only this database is replicated",
        _ => return None,
    })
}
