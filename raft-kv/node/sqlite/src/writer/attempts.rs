//! Retries a command locally until its result is deterministic, that is, the same on all nodes.
//!
//! Nearly all commands need one attempt. The others need a setting that is too expensive as a
//! default, or have met an error that either the command or this node's disk may have caused.

use raft_node::database::Fault;
use rusqlite::ErrorCode;
use rusqlite::limits::Limit;

use super::weight::{self, FREE_VALUE_BYTES};
use super::{Progress, VALUE_BYTES_MAX, Writer};
use crate::command::{Command, Output, Rejection, Value};
use crate::failure::{Abort, Failure, shorten};
use crate::guard::STEPS_PER_REPORT;
use crate::{integrity, schema, wal};

/// The lowest value size limit while FTS5 is in use. It exceeds any FTS5 page, because before
/// SQLite 3.55, FTS5 stores NULL for a page beyond the limit.
const FTS5_VALUE_BYTES_MIN: i32 = 128 << 10;

/// The settings for one attempt to run a command.
#[derive(Clone, Copy)]
pub(crate) struct Attempt {
    /// The size limit for a value or row in a recursive statement.
    value_bytes: i32,
    /// Whether the schema is reloaded before the attempt, so that SQLite has cached nothing about
    /// views.
    has_fresh_schema: bool,
    /// Whether SQLite has reported a full disk for an earlier attempt.
    follows_full: bool,
    /// Whether SQLite has reported corruption for an earlier attempt, and an integrity check has
    /// then found no disk corruption.
    follows_check: bool,
}

/// A command that has succeeded in the open transaction. It is kept to be replayed after a
/// rollback.
pub(crate) struct Done {
    command: Command,
    attempt: Attempt,
}

impl Attempt {
    pub(super) const FIRST: Self = Self {
        value_bytes: FREE_VALUE_BYTES,
        has_fresh_schema: false,
        follows_full: false,
        follows_check: false,
    };
}

impl Writer {
    pub(crate) fn apply_command(
        &mut self,
        command: Command,
        done: &mut Vec<Done>,
    ) -> Result<Output, Failure> {
        let mut attempt = Attempt::FIRST;
        loop {
            let output = self.try_command(&command, &mut attempt, done)?;

            // An interrupt, `OR ROLLBACK` and `RAISE(ROLLBACK)` roll back the whole transaction.
            if self.connection.is_autocommit() {
                self.redo(done)?;
            }

            if let Some(output) = output {
                if output.is_ok() {
                    done.push(Done { command, attempt });
                }
                return Ok(output);
            }
        }
    }

    /// Makes one attempt to run a command. Returns `None` if the command must be retried, and sets
    /// `attempt` to the next settings. It may roll back the transaction.
    fn try_command(
        &mut self,
        command: &Command,
        attempt: &mut Attempt,
        done: &[Done],
    ) -> Result<Option<Output>, Failure> {
        if attempt.follows_full {
            self.quota.limit_content(&self.connection, command)?;
        } else {
            self.quota.limit(&self.connection, command)?;
        }

        let mut progress = Progress::new(command.steps_max.into());
        self.set_attempt(*attempt)?;
        let failure = match (self.run(command, &mut progress), self.next_attempt.take()) {
            (Ok(effects), _) => return Ok(Some(Ok(effects))),
            (Err(Abort::Rejected(rejection)), None) => return Ok(Some(Err(rejection))),
            (Err(Abort::Rejected(_)), Some(next)) => {
                *attempt = next;
                return Ok(None);
            }
            (Err(Abort::Failed(failure)), _) => failure,
        };

        self.roll_back()?;
        let rejection = match failure.fault {
            Fault::Full if !attempt.follows_full => {
                wal::trim(&self.connection, &self.file)?;
                attempt.follows_full = true;
                return Ok(None);
            }
            Fault::Full => self
                .explain_full(command, &progress, done)?
                .ok_or(failure)?,
            Fault::Damaged if !failure.is_corruption() => return Err(failure),
            Fault::Damaged if !attempt.follows_check => {
                let checked = integrity::check_after(&self.connection, &failure);
                self.reload_schema()?;
                self.extensions.panics.check().and(checked)?;
                // Retry, because a transient read error must not become the command's result.
                attempt.follows_check = true;
                return Ok(None);
            }
            Fault::Damaged => Rejection::Sql(shorten(&integrity::advice(&failure))),
            Fault::Other => return Err(failure),
        };
        Ok(Some(Err(rejection)))
    }

    fn set_attempt(&mut self, attempt: Attempt) -> Result<(), Failure> {
        self.attempt = attempt;
        self.next_attempt.set(None);
        if attempt.has_fresh_schema {
            self.reload_schema()?;
        }
        Ok(())
    }

    /// Returns the rejection behind an `SQLITE_FULL` error, or `None` if the disk is really full.
    ///
    /// SQLite also reports this error at the quota, and when `AUTOINCREMENT` or FTS5 runs out of
    /// ids. That happens on all nodes, and waiting would not help.
    fn explain_full(
        &mut self,
        command: &Command,
        progress: &Progress,
        done: &[Done],
    ) -> Result<Option<Rejection>, Failure> {
        let highest_page = wal::trim(&self.connection, &self.file)?;
        if let Some(rejection) = self.quota.explain_full(highest_page) {
            return Ok(Some(rejection));
        }

        // Repeat the command in memory up to the step that failed, to see whether the error recurs
        // without the disk. That takes as much memory as the command took disk space.
        let has_changed_schema = progress.has_changed_schema || self.batch_has_changed_schema;
        if !has_changed_schema && !schema::has_counters(&self.connection)? {
            return Ok(None);
        }
        self.configure("PRAGMA cache_spill = OFF; PRAGMA temp_store = MEMORY")?;

        let attempt = self.attempt;
        let steps = u64::from(command.steps_max) - progress.steps_left;
        let mut progress = Progress::new(steps + u64::from(STEPS_PER_REPORT));
        let ready = self.redo(done).and_then(|()| self.set_attempt(attempt));
        let repeated = ready.map(|()| self.run(command, &mut progress));

        self.roll_back()?;
        self.configure("PRAGMA cache_spill = ON; PRAGMA temp_store = DEFAULT")?;
        match repeated? {
            Err(Abort::Failed(failure)) if failure.fault == Fault::Full => {
                let why =
                    "AUTOINCREMENT has no further rowid, or an FTS5 table has too many segments";
                Ok(Some(Rejection::Limit(why.into())))
            }
            Err(Abort::Failed(failure)) => Err(failure),
            Ok(_) | Err(Abort::Rejected(_)) => Ok(None),
        }
    }

    /// Begins a new transaction after a rollback, and replays the commands that had succeeded.
    fn redo(&mut self, done: &[Done]) -> Result<(), Failure> {
        self.begin()?;
        self.quota.lift(&self.connection)?;
        self.has_repeated_commands = !done.is_empty();

        for Done { command, attempt } in done {
            self.set_attempt(*attempt)?;
            match self.run(command, &mut Progress::new(command.steps_max.into())) {
                Ok(_) => {}
                Err(Abort::Failed(failure)) => return Err(failure),
                Err(Abort::Rejected(rejection)) => {
                    let why = format!("a command has failed when it was repeated: {rejection:?}");
                    return Err(Failure::new(Fault::Other, why));
                }
            }
        }
        Ok(())
    }
}

/// The checks with which a statement requests a retry with other settings.
impl Writer {
    /// Requests a retry with a reloaded schema if the statement may be deeply nested.
    ///
    /// SQLite limits the depth of views, but does not count views whose columns it has cached. So a
    /// statement near that limit could fail only on the nodes that have restarted.
    pub(super) fn check_nesting(&self) -> Result<(), Rejection> {
        if !self.guard.shape().may_be_deep() || self.attempt.has_fresh_schema {
            return Ok(());
        }

        self.next_attempt.set(Some(Attempt {
            has_fresh_schema: true,
            ..self.attempt
        }));
        Err(Rejection::Limit("the schema must be read again".into()))
    }

    /// Runs the statement that was prepared last, and takes its steps from `steps_left`.
    ///
    /// A recursion can let a value grow with each step, and SQLite does not report that work. But
    /// it can limit the size of values. So each attempt allows larger values, and fewer steps.
    pub(super) fn run_weighted<T>(
        &self,
        sql: &str,
        params: &[Value],
        steps_left: &mut u64,
        run: impl FnOnce() -> rusqlite::Result<T>,
    ) -> Result<rusqlite::Result<T>, Abort> {
        let weight = weight::of_params(sql, params);
        if !self.guard.shape().is_recursive {
            return Ok(self.guard.watch_weighted(weight, steps_left, run)?);
        }

        // FTS5 may also flush the pending terms of earlier statements.
        let has_used_fts5 = self.guard.authorizer(|authorizer| authorizer.has_used_fts5);
        let mut value_bytes = self.attempt.value_bytes;
        if has_used_fts5 || self.guard.shape().writes_virtual_table {
            value_bytes = value_bytes.max(FTS5_VALUE_BYTES_MIN);
        }

        // Raising the size limit for FTS5 costs no steps, unless the statement could fill the disk
        // with large rows.
        let paid_bytes = if weight::keeps_rows(sql) {
            value_bytes
        } else {
            self.attempt.value_bytes
        };
        let weight = weight.max(weight::of_size(paid_bytes.cast_unsigned().into()));

        let length = Limit::SQLITE_LIMIT_LENGTH;
        self.connection.set_limit(length, value_bytes)?;
        let result = self.guard.watch_weighted(weight, steps_left, run);
        self.connection.set_limit(length, VALUE_BYTES_MAX)?;

        if let Ok(Err(error)) = &result
            && error.sqlite_error_code() == Some(ErrorCode::TooBig)
            && value_bytes < VALUE_BYTES_MAX
        {
            self.next_attempt.set(Some(Attempt {
                value_bytes: 4 * value_bytes,
                ..self.attempt
            }));
        }
        Ok(result?)
    }
}
