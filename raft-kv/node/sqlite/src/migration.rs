//! What only a migration may contain, and when a node may run one.

use raft_node::database::Fault;
use rusqlite::Connection;

use crate::command::Rejection;
use crate::failure::Failure;
use crate::guard;
use crate::scan::quote;
use crate::tokens::{keyword, tokens};

/// These pragmas change no content. The node has its own settings, and checks the foreign keys at
/// the end of each migration.
const SKIPPED_PRAGMAS: [&str; 13] = [
    "auto_vacuum",
    "busy_timeout",
    "cache_size",
    "defer_foreign_keys",
    "foreign_key_check",
    "foreign_keys",
    "journal_mode",
    "mmap_size",
    "optimize",
    "page_size",
    "synchronous",
    "temp_store",
    "wal_checkpoint",
];

/// Whether two scripts differ at most by what a checkout or an editor does by itself.
pub(crate) fn is_same(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(|it| it.trim_start_matches('\u{feff}').trim().lines());
    one.eq(other)
}

/// Like [`guard::check_text`], but comments are free. A migration uses no cached statements.
pub(crate) fn check_text(script: &str) -> Result<(), Rejection> {
    // SQLite ends the text at a zero byte, even in a comment.
    if script.contains('\0') {
        return guard::check_text(script);
    }
    tokens(script).try_for_each(guard::check_text)
}

pub(crate) fn runs_pragma(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    matches!(
        name.as_str(),
        "application_id" | "legacy_alter_table" | "user_version"
    )
}

pub(crate) fn skips_pragma(name: &str) -> bool {
    SKIPPED_PRAGMAS
        .iter()
        .any(|it| it.eq_ignore_ascii_case(name))
}

/// Whether a prepared statement is left out. A migration is one transaction anyway, and `ANALYZE`
/// and `VACUUM` change no content.
pub(crate) fn skips(statement: &str) -> bool {
    match keyword(statement).as_str() {
        "BEGIN" | "COMMIT" | "END" | "ANALYZE" => true,
        "VACUUM" => !tokens(statement).any(|token| token.eq_ignore_ascii_case("INTO")),
        _ => false,
    }
}

/// Only one version of SQLite runs a migration, because another one may accept other syntax. A node
/// that has missed it, and has another version, fetches the result as if its files were damaged.
pub(crate) fn check_version(number: u32, wanted: &str, own: &str) -> Result<(), Failure> {
    if wanted == own {
        return Ok(());
    }
    let why = format!(
        "migration {number} is for SQLite {wanted}, and this node has {own}, so it needs the \
         database of a member that has run it; if there is none, start a node with SQLite {wanted}"
    );
    Err(Failure::new(Fault::Damaged, why))
}

/// A restart would lose them, so none may outlast its migration.
pub(crate) fn drop_temporary_objects(connection: &Connection) -> rusqlite::Result<()> {
    let select = "SELECT type, name FROM sqlite_temp_schema WHERE type != 'index'";
    let mut select = connection.prepare(select)?;
    let objects = select.query_map([], |row| row.try_into())?;

    for (kind, name) in objects.collect::<rusqlite::Result<Vec<(String, String)>>>()? {
        // A trigger may have gone with its table.
        connection.execute_batch(&format!("DROP {kind} IF EXISTS temp.{}", quote(&name)))?;
    }
    Ok(())
}
