//! The rules for schema migrations: which additional statements they may contain, and when a node
//! may run one.

use raft_node::database::Fault;
use rusqlite::Connection;

use crate::command::Rejection;
use crate::divergence_scan::quote_identifier;
use crate::error_classification::Failure;
use crate::sql_guard;
use crate::tokenizer::{first_keyword, tokens};

/// The pragmas that are skipped in a migration, because they change no content. The node has its
/// own settings, and checks the foreign keys at the end of each migration.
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

/// Whether two scripts are equal, ignoring line endings, a byte order mark and surrounding
/// whitespace, which a checkout or an editor may change.
pub(crate) fn is_same_script(one: &str, other: &str) -> bool {
    let [one, other] =
        [one, other].map(|script| script.trim_start_matches('\u{feff}').trim().lines());
    one.eq(other)
}

/// Like [`sql_guard::check_reserved_names`], but ignores comments. That is safe, because a
/// migration uses no cached statements.
pub(crate) fn check_reserved_names(script: &str) -> Result<(), Rejection> {
    // Check the whole text if it has a zero byte, at which SQLite stops parsing even inside a
    // comment.
    if script.contains('\0') {
        return sql_guard::check_reserved_names(script);
    }
    tokens(script).try_for_each(sql_guard::check_reserved_names)
}

pub(crate) fn should_run_pragma(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    matches!(
        name.as_str(),
        "application_id" | "legacy_alter_table" | "user_version"
    )
}

pub(crate) fn should_skip_pragma(name: &str) -> bool {
    SKIPPED_PRAGMAS
        .iter()
        .any(|pragma| pragma.eq_ignore_ascii_case(name))
}

/// Whether a migration skips this statement. A migration is one transaction anyway, and `ANALYZE`
/// and `VACUUM` change no content.
pub(crate) fn should_skip_statement(statement: &str) -> bool {
    match first_keyword(statement).as_str() {
        "BEGIN" | "COMMIT" | "END" | "ANALYZE" => true,
        "VACUUM" => !tokens(statement).any(|token| token.eq_ignore_ascii_case("INTO")),
        _ => false,
    }
}

/// Fails unless this node has the SQLite version for which the migration was proposed, because
/// another version may accept other syntax. The failure counts as corruption, so that the node
/// fetches the database from a member that has run the migration.
pub(crate) fn check_sqlite_version(
    number: u32,
    required_version: &str,
    own_version: &str,
) -> Result<(), Failure> {
    if required_version == own_version {
        return Ok(());
    }
    let reason = format!(
        "migration {number} is for SQLite {required_version}, and this node has {own_version}, so it needs the \
         database of a member that has run it; if there is none, start a node with SQLite {required_version}"
    );
    Err(Failure::new(Fault::Corrupt, reason))
}

/// Drops all temporary tables, views and triggers. None may outlast its migration, because a
/// restart would lose it.
pub(crate) fn drop_temporary_objects(connection: &Connection) -> rusqlite::Result<()> {
    let select = "SELECT type, name FROM sqlite_temp_schema WHERE type != 'index'";
    let mut select = connection.prepare(select)?;
    let objects = select.query_map([], |row| row.try_into())?;

    for (kind, name) in objects.collect::<rusqlite::Result<Vec<(String, String)>>>()? {
        // Use `IF EXISTS`, because a trigger may already have been dropped with its table.
        connection.execute_batch(&format!(
            "DROP {kind} IF EXISTS temp.{}",
            quote_identifier(&name)
        ))?;
    }
    Ok(())
}
