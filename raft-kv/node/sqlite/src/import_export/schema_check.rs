//! Checks that a source's schema can be replicated, by creating it in an empty database with a
//! node's writer.
//!
//! An imported file may thus contain exactly what a write may create, and those rules stay in one
//! place. SQLite checks defaults, views and triggers only when they are used, so the check also
//! uses them.

use std::path::Path;

use rusqlite::Connection;

use super::working_copy::{Origin, query_strings};
use super::{RejectedObject, schema_function_calls};
use crate::command::{Command, Operation, Rejection};
use crate::divergence_scan::quote_identifier;
use crate::error_classification::{Failure, as_rejection};
use crate::tokenizer::without_comments;
use crate::writer::Writer;
use crate::{Error, Extensions, Statement, schema};

/// Selects the application's schema objects, each after the kinds of objects that it may depend on.
const SELECT_SCHEMA_OBJECTS: &str = "
    SELECT type, name, tbl_name, sql,
        type = 'table' AND name IN (SELECT name FROM pragma_table_list WHERE type = 'shadow') AS shadow
    FROM sqlite_schema
    WHERE name NOT GLOB 'sqlite_*' AND name != ?
    ORDER BY type = 'trigger', type != 'table', shadow, rowid";

/// Generates a `SELECT` for each column default of a table.
const SELECT_COLUMN_DEFAULT_QUERIES: &str =
    "SELECT 'SELECT ' || dflt_value FROM pragma_table_info(?) WHERE dflt_value IS NOT NULL";

/// A row of `sqlite_schema`.
struct SchemaObject {
    kind: String,
    name: String,
    table: String,
    sql: String,
    is_shadow: bool,
}

struct SchemaChecker<'a> {
    source: &'a Connection,
    writer: Writer,
}

/// Returns the schema objects of `source` that a cluster cannot replicate. The check overwrites
/// `empty_file`.
pub(super) fn find_rejected_objects(
    source: &Connection,
    origin: Origin,
    empty_file: &Path,
    extensions: &Extensions,
) -> Result<Vec<RejectedObject>, Failure> {
    let mut checker = SchemaChecker::begin(source, empty_file, extensions)?;
    let mut rejected_objects: Vec<RejectedObject> = Vec::new();

    for object in schema_objects(source)? {
        if rejected_objects
            .iter()
            .any(|rejected| rejected.name.eq_ignore_ascii_case(&object.table))
        {
            continue;
        }
        if let Some(rejection) = checker.check_object(&object, origin)? {
            rejected_objects.push(RejectedObject {
                name: object.name,
                why: describe_rejection(rejection),
            });
        }
    }
    Ok(rejected_objects)
}

fn schema_objects(source: &Connection) -> rusqlite::Result<Vec<SchemaObject>> {
    let mut select = source.prepare(SELECT_SCHEMA_OBJECTS)?;
    let objects = select.query_map([schema::MIGRATIONS_TABLE], |row| {
        Ok(SchemaObject {
            kind: row.get(0)?,
            name: row.get(1)?,
            table: row.get(2)?,
            sql: row.get(3)?,
            is_shadow: row.get(4)?,
        })
    })?;
    objects.collect()
}

impl<'a> SchemaChecker<'a> {
    fn begin(
        source: &'a Connection,
        empty_file: &Path,
        extensions: &Extensions,
    ) -> Result<Self, Failure> {
        let writer = Writer::open(empty_file, extensions)?;
        let mut checker = Self { source, writer };
        checker.apply(Operation::EnableExtensions(extensions.names()))?;
        Ok(checker)
    }

    fn check_object(
        &mut self,
        object: &SchemaObject,
        origin: Origin,
    ) -> Result<Option<Rejection>, Failure> {
        if object.is_shadow {
            return self.check_shadow_table(&object.name);
        }
        // Remove the comments, in which a migration may use reserved names.
        let create_rejection = self.run_sql(&without_comments(&object.sql))?;
        if create_rejection.is_some() || origin == Origin::Cluster {
            return Ok(create_rejection);
        }

        match object.kind.as_str() {
            "table" => {
                let defaults =
                    query_strings(self.source, SELECT_COLUMN_DEFAULT_QUERIES, [&object.name])?;
                self.check_by_trial_statements(object, defaults)
            }
            "trigger" => {
                self.check_by_trial_statements(object, self.statements_firing_trigger(object))
            }
            "view" => Ok(self.check_view(&object.name)),
            _ => Ok(None),
        }
    }

    /// Rejects an ordinary table that has the name of a shadow table. SQLite recognizes the shadow
    /// tables of a virtual table only by their names, and lets no write change them.
    fn check_shadow_table(&self, name: &str) -> Result<Option<Rejection>, Failure> {
        let select = "SELECT 1 FROM sqlite_schema WHERE name = ? COLLATE NOCASE";
        let mut select = self.writer.connection.prepare(select)?;
        let (owner, _) = name.rsplit_once('_').unwrap_or_default();
        if select.exists([name])? || !select.exists([owner])? {
            return Ok(None);
        }
        let reason = format!("this name is reserved for the virtual table {owner}; choose another");
        Ok(Some(Rejection::NotAllowed(reason)))
    }

    /// Rejects a view that needs a missing function or collation. The view is prepared on the
    /// source, because queries may use more functions than the writer allows.
    fn check_view(&self, name: &str) -> Option<Rejection> {
        let select = self
            .source
            .prepare(&format!("SELECT * FROM {}", quote_identifier(name)));
        as_rejection(&select.err()?).filter(lacks_extension)
    }

    /// Checks an object by running `uses`, which are statements that use it but change nothing, and
    /// by trying its function calls.
    fn check_by_trial_statements(
        &mut self,
        object: &SchemaObject,
        uses: Vec<String>,
    ) -> Result<Option<Rejection>, Failure> {
        for sql in [
            uses,
            schema_function_calls::function_calls_as_selects(&object.sql),
        ]
        .concat()
        {
            // Ignore other errors, because they occur in plain SQLite too.
            if let Some(rejection) = self.run_sql(&sql)?
                && (matches!(rejection, Rejection::NotAllowed(_)) || lacks_extension(&rejection))
            {
                // Drop the object, or the next trigger of its table would be blamed too.
                self.run_sql(&format!(
                    "DROP {} {}",
                    object.kind,
                    quote_identifier(&object.name)
                ))?;
                return Ok(Some(rejection));
            }
        }
        Ok(None)
    }

    fn statements_firing_trigger(&self, trigger: &SchemaObject) -> Vec<String> {
        // List the columns of the trigger's table or view. A broken view yields none.
        let select = "SELECT name FROM pragma_table_info(?)";
        let columns = query_strings(self.source, select, [&trigger.table]).unwrap_or_default();
        let columns =
            Vec::from_iter(columns.iter().map(|column| quote_identifier(column))).join(", ");

        let table = quote_identifier(&trigger.table);
        vec![
            format!("INSERT INTO {table} ({columns}) SELECT {columns} FROM {table} WHERE 0"),
            format!("UPDATE {table} SET ({columns}) = ({columns}) WHERE 0"),
            format!("DELETE FROM {table} WHERE 0"),
        ]
    }

    fn run_sql(&mut self, sql: &str) -> Result<Option<Rejection>, Failure> {
        let statement = Statement::new(sql, ())
            .bind()
            .expect("the statement has no parameters to convert");
        self.apply(Operation::Transaction(vec![statement]))
    }

    fn apply(&mut self, operation: Operation) -> Result<Option<Rejection>, Failure> {
        let command = Command {
            operation,
            now_ms: 0,
            seed: [0; 16],
            steps_max: u32::MAX,
            quota_bytes: u64::MAX,
        };

        self.writer.begin()?;
        let output = self.writer.apply_command(command, &mut Vec::new())?;
        self.writer.commit()?;
        Ok(output.err())
    }
}

/// Whether the rejection is about a missing function or collation. This matches the message,
/// because SQLite has no error code for that.
fn lacks_extension(rejection: &Rejection) -> bool {
    let Rejection::Sql(message) = rejection else {
        return false;
    };
    message.starts_with("no such function") || message.starts_with("no such collation")
}

fn describe_rejection(rejection: Rejection) -> String {
    let advice = if lacks_extension(&rejection) {
        "; if the program defines it, pass it to `Source::extensions`"
    } else {
        ""
    };
    format!("{}{advice}", Error::from(rejection))
}
