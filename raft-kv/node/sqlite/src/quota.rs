//! The storage quota: rejects a command that would grow the tables and indexes beyond their size
//! limit.
//!
//! The *content* is the pages of the application's tables and indexes. Their number is equal on all
//! nodes. The size of the file is not: it also has free pages, and records that depend on batches.
//!
//! While the whole file fits in the quota, so does the content. Then SQLite's own limit for the
//! file is enough, and costs nothing. A command that reaches that limit is retried with exact
//! [`PageLimits`].

use std::cell::Cell;
use std::path::Path;

use rusqlite::{Connection, Result};

use crate::command::{Command, Operation, Rejection};
use crate::error_classification::ExecutionError;
use crate::tokenizer::{first_keyword, tokens};
use crate::wal::PAGE_BYTES;

/// The highest `max_page_count` that SQLite accepts.
const PAGES_MAX: u64 = 0xffff_fffe;
/// The number of the lock-byte page, in which SQLite never stores data.
const LOCK_BYTE_PAGE_NUMBER: u64 = (1 << 30) / PAGE_BYTES + 1;
/// Twice the size of SQLite's page cache. If a statement adds this many pages, some of them spill
/// to the WAL.
const CACHE_SPILL_PAGES: u64 = 1024;
/// A deletion may exceed the quota by `1 / DELETION_RESERVE_DIVISOR`, because FTS5 and triggers
/// write during a deletion.
const DELETION_RESERVE_DIVISOR: u64 = 8;

/// The default quota: a fifth of the file system. A write may copy all pages to the WAL and to its
/// savepoint. The rest is for a second copy of the database, and for the Raft log.
pub(crate) fn default_quota_bytes(data_dir: &Path) -> u64 {
    match raft_node::database::file_system_bytes(data_dir) {
        Some(bytes) => bytes / 5,
        None => u64::MAX,
    }
}

/// Enforces the storage quota on the writer's connection.
#[derive(Default)]
pub(crate) struct Quota {
    mode: QuotaMode,
    /// The cached number of pages of the node's records and of the schema. They do not count as
    /// content.
    internal_pages: Cell<Option<u64>>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum QuotaMode {
    #[default]
    Unlimited,
    /// SQLite keeps the file within this number of pages.
    FilePages(u64),
    ContentPages(PageLimits),
}

/// The exact size limits for one command.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PageLimits {
    quota_bytes: u64,
    /// The most pages of content, checked after each statement.
    content_pages_max: u64,
    /// The most pages of the file at any time. This limit ends a statement before it fills the
    /// disk.
    file_pages_max: u64,
}

impl Quota {
    /// Sets the quota for the next command. Uses SQLite's cheap file size limit if the whole file
    /// fits in the quota.
    pub(crate) fn set_for_command(
        &mut self,
        connection: &Connection,
        command: &Command,
    ) -> Result<()> {
        let pages = quota_pages(command);
        if self.mode == QuotaMode::FilePages(pages)
            || set_max_page_count(connection, pages)? == pages
        {
            self.mode = QuotaMode::FilePages(pages);
            return Ok(());
        }
        self.set_exact_for_command(connection, command)
    }

    /// Sets the quota for the next command by counting the pages of content. Content that already
    /// exceeds the quota may keep its size.
    pub(crate) fn set_exact_for_command(
        &mut self,
        connection: &Connection,
        command: &Command,
    ) -> Result<()> {
        let mut content_pages_max = quota_pages(command).max(self.content_pages(connection)?);
        if is_delete_only(command) {
            content_pages_max +=
                CACHE_SPILL_PAGES.max(content_pages_max / DELETION_RESERVE_DIVISOR);
        }

        let pages_with_slack =
            content_pages_max + self.internal_pages(connection)? + CACHE_SPILL_PAGES;
        let file_pages =
            pages_with_slack.max(query_count(connection, "PRAGMA page_count")?) + CACHE_SPILL_PAGES;
        self.mode = QuotaMode::ContentPages(PageLimits {
            quota_bytes: command.quota_bytes,
            content_pages_max,
            file_pages_max: set_max_page_count(connection, file_pages)?,
        });
        Ok(())
    }

    /// Removes the quota, to store the node's records or to replay commands that have already
    /// passed it.
    pub(crate) fn disable(&mut self, connection: &Connection) -> Result<()> {
        set_max_page_count(connection, PAGES_MAX)?;
        *self = Self::default();
        Ok(())
    }

    pub(crate) fn on_schema_change(&self) {
        self.internal_pages.set(None);
    }

    /// Rejects the command if the content exceeds the quota after a statement.
    pub(crate) fn check(&self, connection: &Connection) -> Result<(), ExecutionError> {
        if let QuotaMode::ContentPages(limits) = self.mode
            && self.content_pages(connection)? > limits.content_pages_max
        {
            return Err(limits.rejection().into());
        }
        Ok(())
    }

    /// Returns the rejection if the quota has caused an `SQLITE_FULL` error, or `None` if it has
    /// not. The highest page that the command has written to the WAL distinguishes the quota from a
    /// full disk.
    pub(crate) fn rejection_for_disk_full(&self, highest_page: u64) -> Option<Rejection> {
        match self.mode {
            QuotaMode::ContentPages(limits)
                if highest_page > limits.file_pages_max - CACHE_SPILL_PAGES =>
            {
                Some(limits.rejection())
            }
            _ => None,
        }
    }

    fn content_pages(&self, connection: &Connection) -> Result<u64> {
        let file_pages = query_count(connection, "PRAGMA page_count")?;
        let unused_pages = query_count(connection, "PRAGMA freelist_count")?
            + u64::from(file_pages >= LOCK_BYTE_PAGE_NUMBER);
        Ok(file_pages.saturating_sub(unused_pages + self.internal_pages(connection)?))
    }

    fn internal_pages(&self, connection: &Connection) -> Result<u64> {
        if let Some(pages) = self.internal_pages.get() {
            return Ok(pages);
        }

        // The schema is excluded too: it contains page numbers, whose encoded lengths differ
        // between nodes.
        let select = "SELECT (SELECT count(*) FROM dbstat WHERE name = 'raft_sqlite_records')
                           + (SELECT count(*) FROM dbstat WHERE name = 'sqlite_schema')";
        let pages = query_count(connection, select)?;
        self.internal_pages.set(Some(pages));
        Ok(pages)
    }
}

impl PageLimits {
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

fn is_delete_only(command: &Command) -> bool {
    let Operation::Transaction(statements) = &command.operation else {
        return false;
    };
    statements
        .iter()
        .all(|statement| match first_keyword(&statement.sql).as_str() {
            "DELETE" | "DROP" => true,
            // Treat a `WITH` statement as a deletion if it has the token `DELETE`, a reserved word
            // that cannot be an identifier.
            "WITH" => tokens(&statement.sql).any(|token| token.eq_ignore_ascii_case("DELETE")),
            _ => false,
        })
}

/// Sets SQLite's `max_page_count`. Returns the limit in force, which is at least the size of the
/// file.
fn set_max_page_count(connection: &Connection, pages: u64) -> Result<u64> {
    query_count(connection, &format!("PRAGMA max_page_count = {pages}"))
}

fn query_count(connection: &Connection, sql: &str) -> Result<u64> {
    connection.query_row(sql, [], |row| row.get::<_, u32>(0).map(u64::from))
}
