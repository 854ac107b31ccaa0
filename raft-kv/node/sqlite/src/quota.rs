//! Refuses a command that lets the content grow beyond its quota.
//!
//! The *content* is the pages of the program's tables and indexes. Their number is equal on all
//! nodes. The size of the file is not: it also has free pages, and records that depend on batches.
//!
//! While the whole file fits in the quota, so does the content. Then SQLite's own limit for the
//! file is enough, and costs nothing. A command that reaches it is repeated with an [`Allowance`].

use std::cell::Cell;
use std::path::Path;

use rusqlite::{Connection, Result};

use crate::command::{Command, Rejection, Work};
use crate::failure::Abort;
use crate::tokens::{keyword, tokens};
use crate::wal::PAGE_BYTES;

/// The highest limit that SQLite accepts.
const PAGES_MAX: u64 = 0xffff_fffe;
/// SQLite never uses this page, because it locks bytes in it.
const LOCK_PAGE: u64 = (1 << 30) / PAGE_BYTES + 1;
/// Twice SQLite's cache. If a statement adds this number of pages, some of them reach the WAL.
const SPILL_PAGES: u64 = 1024;
/// A deletion may exceed the quota by this fraction, because FTS5 and triggers write for it.
const RESERVE_DIVISOR: u64 = 8;

/// A fifth of the file system. A write may copy all pages to the WAL and to its savepoint. The rest
/// is for a second copy of the database, and for the log.
pub(crate) fn default_bytes(data_dir: &Path) -> u64 {
    match raft_node::database::file_system_bytes(data_dir) {
        Some(bytes) => bytes / 5,
        None => u64::MAX,
    }
}

/// The limit in force on the writer's connection.
#[derive(Default)]
pub(crate) struct Quota {
    mode: Mode,
    /// The pages of the records and of the schema, if they are known.
    own_pages: Cell<Option<u64>>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Mode {
    #[default]
    Unlimited,
    /// SQLite keeps the file within this number of pages.
    File(u64),
    Content(Allowance),
}

/// What one command may use.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Allowance {
    quota_bytes: u64,
    /// For the content, after each statement.
    content_pages: u64,
    /// For the file, at any time. This ends a statement before it fills the disk.
    file_pages: u64,
}

impl Quota {
    /// Limits the next command in the cheapest way.
    pub(crate) fn limit(&mut self, connection: &Connection, command: &Command) -> Result<()> {
        let pages = quota_pages(command);
        if self.mode == Mode::File(pages) || limit_file(connection, pages)? == pages {
            self.mode = Mode::File(pages);
            return Ok(());
        }
        self.limit_content(connection, command)
    }

    /// Limits the next command exactly. Content that is too large already may keep its size.
    pub(crate) fn limit_content(
        &mut self,
        connection: &Connection,
        command: &Command,
    ) -> Result<()> {
        let mut content_pages = quota_pages(command).max(self.content_pages(connection)?);
        if only_deletes(command) {
            content_pages += SPILL_PAGES.max(content_pages / RESERVE_DIVISOR);
        }

        let far_beyond = content_pages + self.own_pages(connection)? + SPILL_PAGES;
        let file_pages = far_beyond.max(count(connection, "PRAGMA page_count")?) + SPILL_PAGES;
        self.mode = Mode::Content(Allowance {
            quota_bytes: command.quota_bytes,
            content_pages,
            file_pages: limit_file(connection, file_pages)?,
        });
        Ok(())
    }

    /// Ends the limit, for the records and for commands that have passed it before.
    pub(crate) fn lift(&mut self, connection: &Connection) -> Result<()> {
        limit_file(connection, PAGES_MAX)?;
        *self = Self::default();
        Ok(())
    }

    pub(crate) fn note_schema_change(&self) {
        self.own_pages.set(None);
    }

    /// Rejects the command if its last statement has left too much content.
    pub(crate) fn check(&self, connection: &Connection) -> Result<(), Abort> {
        if let Mode::Content(allowance) = self.mode
            && self.content_pages(connection)? > allowance.content_pages
        {
            return Err(allowance.rejection().into());
        }
        Ok(())
    }

    /// SQLite reports its limit as a full disk. This tells them apart, by the highest page that the
    /// command has written to the WAL.
    pub(crate) fn explain_full(&self, highest_page: u64) -> Option<Rejection> {
        match self.mode {
            Mode::Content(allowance) if highest_page > allowance.file_pages - SPILL_PAGES => {
                Some(allowance.rejection())
            }
            _ => None,
        }
    }

    fn content_pages(&self, connection: &Connection) -> Result<u64> {
        let file = count(connection, "PRAGMA page_count")?;
        let unused = count(connection, "PRAGMA freelist_count")? + u64::from(file >= LOCK_PAGE);
        Ok(file.saturating_sub(unused + self.own_pages(connection)?))
    }

    fn own_pages(&self, connection: &Connection) -> Result<u64> {
        if let Some(pages) = self.own_pages.get() {
            return Ok(pages);
        }

        // The schema contains numbers of pages, whose lengths differ between nodes.
        let select = "SELECT (SELECT count(*) FROM dbstat WHERE name = 'raft_sqlite_records')
                           + (SELECT count(*) FROM dbstat WHERE name = 'sqlite_schema')";
        let pages = count(connection, select)?;
        self.own_pages.set(Some(pages));
        Ok(pages)
    }
}

impl Allowance {
    fn rejection(self) -> Rejection {
        Rejection::Limit(format!(
            "the database would exceed its quota of {} bytes; delete rows, or raise `quota`",
            self.quota_bytes
        ))
    }
}

fn quota_pages(command: &Command) -> u64 {
    (command.quota_bytes / PAGE_BYTES).clamp(1, PAGES_MAX)
}

fn only_deletes(command: &Command) -> bool {
    let Work::Transaction(statements) = &command.work else {
        return false;
    };
    statements.iter().all(|it| match keyword(&it.sql).as_str() {
        "DELETE" | "DROP" => true,
        // The word is reserved, so it cannot be a name.
        "WITH" => tokens(&it.sql).any(|token| token.eq_ignore_ascii_case("DELETE")),
        _ => false,
    })
}

/// Returns the limit in force, which is at least the size of the file.
fn limit_file(connection: &Connection, pages: u64) -> Result<u64> {
    count(connection, &format!("PRAGMA max_page_count = {pages}"))
}

fn count(connection: &Connection, sql: &str) -> Result<u64> {
    connection.query_row(sql, [], |row| row.get::<_, u32>(0).map(u64::from))
}
