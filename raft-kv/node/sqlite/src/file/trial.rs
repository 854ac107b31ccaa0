//! Creates the schema of a source on trial, with the writer of a node and an empty database.
//!
//! So a file may contain what a write may create, and those rules stay in one place. SQLite looks
//! into defaults, views and triggers only when they are used, so the trial also uses them.

use std::path::Path;

use rusqlite::Connection;

use super::Refusal;
use super::copy::texts;
use crate::command::{Command, Rejection, Work};
use crate::failure::Failure;
use crate::functions::is_replaced;
use crate::guard::words;
use crate::scan::quote;
use crate::writer::Writer;
use crate::{Error, Extensions, Statement, schema};

/// The objects that the program has created, each after the kinds that it may need.
const OBJECTS: &str = "
    SELECT type, name, tbl_name, sql FROM sqlite_schema
    WHERE name NOT GLOB 'sqlite_*' AND name != ?
      AND (type != 'table' OR name NOT IN (SELECT name FROM pragma_table_list WHERE type = 'shadow'))
    ORDER BY type = 'trigger', type != 'table', rowid";

/// A row of `sqlite_schema`.
struct Object {
    kind: String,
    name: String,
    table: String,
    sql: String,
}

struct Trial<'a> {
    source: &'a Connection,
    writer: Writer,
}

/// Names the objects of `source` that a cluster cannot have. The trial overwrites the file `empty`.
pub(super) fn of_schema(
    source: &Connection,
    empty: &Path,
    extensions: &Extensions,
) -> Result<Vec<Refusal>, Failure> {
    let mut trial = Trial::begin(source, empty, extensions)?;
    let mut refusals: Vec<Refusal> = Vec::new();

    for object in objects(source)? {
        if refusals
            .iter()
            .any(|it| it.name.eq_ignore_ascii_case(&object.table))
        {
            continue;
        }
        if let Some(rejection) = trial.check(&object)? {
            refusals.push(Refusal {
                name: object.name,
                why: explain(rejection),
            });
        }
    }
    Ok(refusals)
}

fn objects(source: &Connection) -> rusqlite::Result<Vec<Object>> {
    let mut select = source.prepare(OBJECTS)?;
    let objects = select.query_map([schema::MIGRATIONS], |row| {
        Ok(Object {
            kind: row.get(0)?,
            name: row.get(1)?,
            table: row.get(2)?,
            sql: row.get(3)?,
        })
    })?;
    objects.collect()
}

impl<'a> Trial<'a> {
    fn begin(
        source: &'a Connection,
        empty: &Path,
        extensions: &Extensions,
    ) -> Result<Self, Failure> {
        let writer = Writer::open(empty, extensions)?;
        let mut trial = Self { source, writer };
        trial.apply(Work::Enable(extensions.names()))?;
        Ok(trial)
    }

    fn check(&mut self, object: &Object) -> Result<Option<Rejection>, Failure> {
        if let Some(rejection) = self.run(&object.sql)? {
            return Ok(Some(rejection));
        }

        for sql in self.uses(object)? {
            let Some(rejection) = self.run(&sql)? else {
                continue;
            };
            // Queries may use more than writes. Any other error is one in plain SQLite too.
            let is_refused = matches!(rejection, Rejection::Refused(_)) && object.kind != "view";
            if is_refused || lacks_extension(&rejection) {
                // Otherwise, the next trigger of its table would be blamed too.
                self.run(&format!("DROP {} {}", object.kind, quote(&object.name)))?;
                return Ok(Some(rejection));
            }
        }
        Ok(None)
    }

    /// Statements that use an object, and change nothing.
    fn uses(&self, object: &Object) -> rusqlite::Result<Vec<String>> {
        let defaults = "SELECT 'SELECT ' || dflt_value FROM pragma_table_info(?)
                        WHERE dflt_value IS NOT NULL";
        match object.kind.as_str() {
            "table" => texts(self.source, defaults, [&object.name]),
            "view" => Ok(vec![format!(
                "SELECT * FROM {} LIMIT 0",
                quote(&object.name)
            )]),
            "trigger" => Ok(self.uses_of_trigger(object)),
            _ => Ok(Vec::new()),
        }
    }

    fn uses_of_trigger(&self, trigger: &Object) -> Vec<String> {
        // A view with an error has no columns.
        let select = "SELECT name FROM pragma_table_info(?)";
        let columns = texts(self.source, select, [&trigger.table]).unwrap_or_default();
        let columns = Vec::from_iter(columns.iter().map(|it| quote(it))).join(", ");

        let table = quote(&trigger.table);
        let mut uses = vec![
            format!("INSERT INTO {table} ({columns}) SELECT {columns} FROM {table} WHERE 0"),
            format!("UPDATE {table} SET ({columns}) = ({columns}) WHERE 0"),
            format!("DELETE FROM {table} WHERE 0"),
        ];
        // These only compile the trigger, and some calls are refused when they run.
        let sql = trigger.sql.to_ascii_lowercase();
        for name in words(&sql).filter(|word| is_replaced(word)) {
            if sql.contains(&format!("{name}()")) {
                uses.push(format!("SELECT {name}()"));
            }
        }
        if sql.contains("'localtime'") {
            uses.push("SELECT datetime('now', 'localtime')".into());
        }
        uses
    }

    fn run(&mut self, sql: &str) -> Result<Option<Rejection>, Failure> {
        let statement = Statement::new(sql, ()).bind();
        let statement = statement.expect("it has no parameters to convert");
        self.apply(Work::Transaction(vec![statement]))
    }

    fn apply(&mut self, work: Work) -> Result<Option<Rejection>, Failure> {
        let command = Command {
            work,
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

/// SQLite has no code for a missing function.
fn lacks_extension(rejection: &Rejection) -> bool {
    let Rejection::Sql(message) = rejection else {
        return false;
    };
    message.starts_with("no such function") || message.starts_with("no such collation")
}

fn explain(rejection: Rejection) -> String {
    let advice = if lacks_extension(&rejection) {
        "; if the program defines it, pass it to `Source::extensions`"
    } else {
        ""
    };
    format!("{}{advice}", Error::from(rejection))
}
