//! Runs queries on a pool of read-only connections.
//!
//! A query runs on one node only, so it may use the clock and SQLite's own random numbers.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rusqlite::limits::Limit;
use rusqlite::{Connection, OpenFlags, Row, ffi};

use crate::command::{BoundStatement, encoded_bytes_max};
use crate::error_classification::{Failure, as_rejection};
use crate::extensions::PanicTracker;
use crate::sql_guard::{ConnectionRole, SqlGuard};
use crate::writer::bind_and_query;
use crate::{Error, Extensions, integrity, large_stack};

/// The size limit for a value that a query computes, and for all its rows together.
const RESULT_BYTES_MAX: i32 = 256 << 20;

/// The step limit, timeout and storage quota of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestLimits {
    pub(crate) steps_max: u32,
    /// The time after which a read is interrupted. It never interrupts a write.
    pub(crate) timeout: Duration,
    pub(crate) quota_bytes: u64,
}

/// A pool of read-only connections. The node limits how many reads run at a time, and so bounds the
/// size of the pool.
pub(crate) struct Reader {
    main_file: PathBuf,
    extensions: Extensions,
    idle_connections: Mutex<Vec<(Connection, SqlGuard, PanicTracker)>>,
}

impl Reader {
    pub(crate) fn new(main_file: PathBuf, extensions: Extensions) -> Self {
        let idle_connections = Mutex::default();
        Self {
            main_file,
            extensions,
            idle_connections,
        }
    }

    /// Runs `read` in a transaction. The outer error is a failure of the node, and the inner error
    /// is returned to the application.
    pub(crate) fn read<T>(
        &self,
        limits: RequestLimits,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<Result<T, Error>, Failure> {
        large_stack::run(|| self.read_on_this_stack(limits, read))
    }

    fn read_on_this_stack<T>(
        &self,
        limits: RequestLimits,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<Result<T, Error>, Failure> {
        let idle = self.idle_connections().pop();
        let (connection, guard, panics) = match idle {
            Some(idle) => idle,
            None => self.connect()?,
        };

        connection.execute_batch("BEGIN")?;
        guard.set_deadline(Instant::now().checked_add(limits.timeout));
        let result = guard.run_guarded(&mut limits.steps_max.into(), || read(&connection));
        panics.check()?;
        let result = match result {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) => Err(classify_read_error(&connection, error)?),
            Err(objection) => Err(objection.into()),
        };
        if !connection.is_autocommit() {
            connection.execute_batch("ROLLBACK")?;
        }

        self.idle_connections().push((connection, guard, panics));
        Ok(result)
    }

    fn connect(&self) -> rusqlite::Result<(Connection, SqlGuard, PanicTracker)> {
        let mut connection = open_read_only(&self.main_file)?;
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, RESULT_BYTES_MAX)?;
        let guard = SqlGuard::install(&mut connection, ConnectionRole::Reader)?;
        let panics = self.extensions.install(&connection)?;
        Ok((connection, guard, panics))
    }

    fn idle_connections(&self) -> MutexGuard<'_, Vec<(Connection, SqlGuard, PanicTracker)>> {
        self.idle_connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) fn open_read_only(file: &Path) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    Connection::open_with_flags(file, flags)
}

/// Runs a query, and converts up to `rows_max` of its rows with `map`.
pub(crate) fn query_rows<T>(
    connection: &Connection,
    query: &BoundStatement,
    rows_max: usize,
    mut map: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
) -> rusqlite::Result<Vec<T>> {
    let mut statement = connection.prepare_cached(&query.sql)?;
    let mut rows = bind_and_query(&mut statement, &query.params)?;
    let mut mapped = Vec::new();
    let mut bytes = 0;

    while mapped.len() < rows_max
        && let Some(row) = rows.next()?
    {
        for column in 0..row.as_ref().column_count() {
            bytes += encoded_bytes_max(row.get_ref(column)?);
        }
        if bytes > RESULT_BYTES_MAX as usize {
            let reason =
                "the result is larger than 256 MiB; add LIMIT, or go through it with `read`";
            let code = ffi::Error::new(ffi::SQLITE_TOOBIG);
            return Err(rusqlite::Error::SqliteFailure(code, Some(reason.into())));
        }
        mapped.push(map(row)?);
    }
    Ok(mapped)
}

fn classify_read_error(connection: &Connection, error: rusqlite::Error) -> Result<Error, Failure> {
    if let Some(rejection) = as_rejection(&error) {
        return Ok(rejection.into());
    }

    match error {
        rusqlite::Error::SqliteFailure(..) => {
            // Skip the integrity check for FTS5 corruption that SQL can cause. FTS5 reports it for
            // each row that its content table lacks, which is too common to check each time.
            let needs_check = !integrity::is_virtual_table_corruption(&error)
                || !integrity::can_sql_corrupt_fts5(connection)?;
            let failure = Failure::from(error);
            if !failure.is_corruption() {
                return Err(failure);
            }
            if needs_check {
                // Look for disk corruption. The check may find nothing: before 3.55, SQLite misses
                // surplus rows of a partial index.
                integrity::check_database(connection)?;
            }
            Ok(Error::Sql(integrity::inconsistent_index_message(&failure)))
        }
        rusqlite::Error::QueryReturnedNoRows => Ok(Error::NoRows),
        error => Ok(Error::Conversion(error)),
    }
}
