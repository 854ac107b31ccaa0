//! Retries a command locally until its result is deterministic, that is, the same on all nodes.
//!
//! Nearly all commands need one attempt. The others need a setting that is too expensive as a
//! default, or have met an error that either the command or this node's disk may have caused.

use raft_node::database::Fault;
use rusqlite::ErrorCode;
use rusqlite::limits::Limit;

use super::step_weight::{self, UNWEIGHTED_VALUE_BYTES_MAX};
use super::{CommandProgress, VALUE_BYTES_MAX, Writer};
use crate::command::{Command, CommandOutput, Rejection, Value};
use crate::error_classification::{ExecutionError, Failure, truncate_message};
use crate::sql_guard::STEPS_PER_PROGRESS_REPORT;
use crate::{integrity, schema, wal};

/// The lowest value size limit while FTS5 is in use. It exceeds any FTS5 page, because before
/// SQLite 3.55, FTS5 stores NULL for a page beyond the limit.
const FTS5_VALUE_LIMIT_BYTES_MIN: i32 = 128 << 10;

/// The settings for one attempt to run a command.
#[derive(Clone, Copy)]
pub(crate) struct AttemptSettings {
    /// The size limit for a value or row in a recursive statement.
    value_bytes_max: i32,
    /// Whether the schema is reloaded before the attempt, so that SQLite has cached nothing about
    /// views.
    has_fresh_schema: bool,
    /// Whether SQLite has reported a full disk for an earlier attempt.
    follows_disk_full: bool,
    /// Whether SQLite has reported corruption for an earlier attempt, and an integrity check has
    /// then found no disk corruption.
    follows_integrity_check: bool,
}

/// A command that has succeeded in the open transaction. It is kept to be replayed after a
/// rollback.
pub(crate) struct SucceededCommand {
    command: Command,
    attempt: AttemptSettings,
}

impl AttemptSettings {
    pub(super) const FIRST: Self = Self {
        value_bytes_max: UNWEIGHTED_VALUE_BYTES_MAX,
        has_fresh_schema: false,
        follows_disk_full: false,
        follows_integrity_check: false,
    };
}

impl Writer {
    pub(crate) fn apply_command(
        &mut self,
        command: Command,
        succeeded: &mut Vec<SucceededCommand>,
    ) -> Result<CommandOutput, Failure> {
        let mut attempt = AttemptSettings::FIRST;
        loop {
            let output = self.try_command(&command, &mut attempt, succeeded)?;

            // Replay the earlier commands if SQLite has rolled back the whole transaction, as an
            // interrupt, `OR ROLLBACK` and `RAISE(ROLLBACK)` do.
            if self.connection.is_autocommit() {
                self.replay_transaction(succeeded)?;
            }

            if let Some(output) = output {
                if output.is_ok() {
                    succeeded.push(SucceededCommand { command, attempt });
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
        attempt: &mut AttemptSettings,
        succeeded: &[SucceededCommand],
    ) -> Result<Option<CommandOutput>, Failure> {
        if attempt.follows_disk_full {
            self.quota
                .set_exact_for_command(&self.connection, command)?;
        } else {
            self.quota.set_for_command(&self.connection, command)?;
        }

        let mut progress = CommandProgress::new(command.steps_max.into());
        self.apply_attempt_settings(*attempt)?;
        let failure = match (
            self.run_command(command, &mut progress),
            self.next_attempt.take(),
        ) {
            (Ok(statement_results), _) => return Ok(Some(Ok(statement_results))),
            (Err(ExecutionError::Rejected(rejection)), None) => return Ok(Some(Err(rejection))),
            (Err(ExecutionError::Rejected(_)), Some(next)) => {
                *attempt = next;
                return Ok(None);
            }
            (Err(ExecutionError::Failed(failure)), _) => failure,
        };

        self.roll_back()?;
        let rejection = match failure.fault {
            Fault::Full if !attempt.follows_disk_full => {
                wal::trim_uncommitted_frames(&self.connection, &self.main_file)?;
                attempt.follows_disk_full = true;
                return Ok(None);
            }
            Fault::Full => self
                .classify_disk_full(command, &progress, succeeded)?
                .ok_or(failure)?,
            Fault::Corrupt if !failure.is_corruption() => return Err(failure),
            Fault::Corrupt if !attempt.follows_integrity_check => {
                let checked = integrity::rule_out_disk_corruption(&self.connection, &failure);
                self.reload_schema()?;
                self.extensions.panics.check().and(checked)?;
                // Retry, because a transient read error must not become the command's result.
                attempt.follows_integrity_check = true;
                return Ok(None);
            }
            Fault::Corrupt => Rejection::Sql(truncate_message(
                &integrity::inconsistent_index_message(&failure),
            )),
            Fault::Other => return Err(failure),
        };
        Ok(Some(Err(rejection)))
    }

    fn apply_attempt_settings(&mut self, attempt: AttemptSettings) -> Result<(), Failure> {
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
    fn classify_disk_full(
        &mut self,
        command: &Command,
        progress: &CommandProgress,
        succeeded: &[SucceededCommand],
    ) -> Result<Option<Rejection>, Failure> {
        let highest_page = wal::trim_uncommitted_frames(&self.connection, &self.main_file)?;
        if let Some(rejection) = self.quota.rejection_for_disk_full(highest_page) {
            return Ok(Some(rejection));
        }

        // Repeat the command in memory up to the step that failed, to see whether the error recurs
        // without the disk. That takes as much memory as the command took disk space.
        let has_changed_schema = progress.has_changed_schema || self.batch_has_changed_schema;
        if !has_changed_schema && !schema::can_run_out_of_ids(&self.connection)? {
            return Ok(None);
        }
        self.set_pragmas("PRAGMA cache_spill = OFF; PRAGMA temp_store = MEMORY")?;

        let attempt = self.attempt;
        let steps = u64::from(command.steps_max) - progress.steps_left;
        let mut progress = CommandProgress::new(steps + u64::from(STEPS_PER_PROGRESS_REPORT));
        let replayed = self
            .replay_transaction(succeeded)
            .and_then(|()| self.apply_attempt_settings(attempt));
        let repeated = replayed.map(|()| self.run_command(command, &mut progress));

        self.roll_back()?;
        self.set_pragmas("PRAGMA cache_spill = ON; PRAGMA temp_store = DEFAULT")?;
        match repeated? {
            Err(ExecutionError::Failed(failure)) if failure.fault == Fault::Full => {
                let reason =
                    "AUTOINCREMENT has no further rowid, or an FTS5 table has too many segments";
                Ok(Some(Rejection::Limit(reason.into())))
            }
            Err(ExecutionError::Failed(failure)) => Err(failure),
            Ok(_) | Err(ExecutionError::Rejected(_)) => Ok(None),
        }
    }

    /// Begins a new transaction after a rollback, and replays the commands that had succeeded.
    fn replay_transaction(&mut self, succeeded: &[SucceededCommand]) -> Result<(), Failure> {
        self.begin()?;
        self.quota.disable(&self.connection)?;
        self.has_replayed_commands = !succeeded.is_empty();

        for SucceededCommand { command, attempt } in succeeded {
            self.apply_attempt_settings(*attempt)?;
            match self.run_command(command, &mut CommandProgress::new(command.steps_max.into())) {
                Ok(_) => {}
                Err(ExecutionError::Failed(failure)) => return Err(failure),
                Err(ExecutionError::Rejected(rejection)) => {
                    let reason =
                        format!("a command has failed when it was repeated: {rejection:?}");
                    return Err(Failure::new(Fault::Other, reason));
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
    pub(super) fn check_view_depth(&self) -> Result<(), Rejection> {
        if !self.guard.shape().may_be_deeply_nested() || self.attempt.has_fresh_schema {
            return Ok(());
        }

        self.next_attempt.set(Some(AttemptSettings {
            has_fresh_schema: true,
            ..self.attempt
        }));
        Err(Rejection::Limit("the schema must be read again".into()))
    }

    /// Runs the statement that was prepared last, and takes its steps from `steps_left`.
    ///
    /// A recursion can let a value grow with each step, and SQLite does not report that work. But
    /// it can limit the size of values. So each attempt allows larger values, and fewer steps.
    pub(super) fn run_with_step_weight<T>(
        &self,
        sql: &str,
        params: &[Value],
        steps_left: &mut u64,
        run: impl FnOnce() -> rusqlite::Result<T>,
    ) -> Result<rusqlite::Result<T>, ExecutionError> {
        let weight = step_weight::step_weight_for_params(sql, params);
        if !self.guard.shape().is_recursive {
            return Ok(self.guard.run_guarded_weighted(weight, steps_left, run)?);
        }

        // Ask whether any statement has used FTS5, because FTS5 may flush the pending terms of
        // earlier statements during this one.
        let has_used_fts5 = self
            .guard
            .with_authorizer(|authorizer| authorizer.has_used_fts5);
        let mut value_bytes = self.attempt.value_bytes_max;
        if has_used_fts5 || self.guard.shape().writes_virtual_table {
            value_bytes = value_bytes.max(FTS5_VALUE_LIMIT_BYTES_MIN);
        }

        // Raising the size limit for FTS5 costs no steps, unless the statement could fill the disk
        // with large rows.
        let charged_bytes = if step_weight::has_distinct_union(sql) {
            value_bytes
        } else {
            self.attempt.value_bytes_max
        };
        let weight = weight.max(step_weight::step_weight_for_value_size(
            charged_bytes.cast_unsigned().into(),
        ));

        let length = Limit::SQLITE_LIMIT_LENGTH;
        self.connection.set_limit(length, value_bytes)?;
        let result = self.guard.run_guarded_weighted(weight, steps_left, run);
        self.connection.set_limit(length, VALUE_BYTES_MAX)?;

        if let Ok(Err(error)) = &result
            && error.sqlite_error_code() == Some(ErrorCode::TooBig)
            && value_bytes < VALUE_BYTES_MAX
        {
            self.next_attempt.set(Some(AttemptSettings {
                value_bytes_max: 4 * value_bytes,
                ..self.attempt
            }));
        }
        Ok(result?)
    }
}
