//! Counts the steps of the application's SQL, and enforces the step limit and the timeout of reads.

use std::time::Instant;

use rusqlite::hooks::AuthAction;

use crate::command::Rejection;

/// The most `SELECT`s in a statement, including its views and triggers. SQLite recurses over them.
const SELECTS_MAX: u32 = 20_000;
/// The most `SELECT`s with which a statement is certainly well below SQLite's limit of 1,000
/// nesting levels.
const SHALLOW_STATEMENT_SELECTS_MAX: u32 = 300;

/// The remaining steps and time of the SQL that runs on one connection.
pub(crate) struct StepMeter {
    pub(crate) steps_left: u64,
    /// How many times each step of SQLite counts towards the step limit.
    pub(crate) weight: u64,
    /// The time at which a read is interrupted. A write has no deadline, because nodes would reach
    /// it at different steps.
    pub(crate) deadline: Option<Instant>,
    pub(crate) shape: StatementShape,
}

/// The properties of a statement that were observed while SQLite compiled it. A cached statement is
/// not compiled again, so it has the default shape.
#[derive(Clone, Copy, Default)]
pub(crate) struct StatementShape {
    pub(crate) is_recursive: bool,
    pub(crate) writes_virtual_table: bool,
    select_count: u32,
}

impl Default for StepMeter {
    fn default() -> Self {
        Self {
            steps_left: 0,
            weight: 1,
            deadline: None,
            shape: StatementShape::default(),
        }
    }
}

impl StepMeter {
    pub(crate) fn charge(&mut self, steps: u64) -> Result<(), Rejection> {
        let reason = if self.deadline.is_some_and(|end| Instant::now() > end) {
            "the query takes too long; add an index, or raise `timeout`"
        } else if steps <= self.steps_left {
            self.steps_left -= steps;
            return Ok(());
        } else if self.weight > 1 && !self.shape.is_recursive {
            "the statement takes too many steps for the length of its parameters; shorten them, \
             add an index, or raise `step_limit`"
        } else if self.weight > 1 {
            "the recursive statement takes too many steps for the size of its values; look for a \
             cycle in its rows, split the work, or raise `step_limit`"
        } else {
            "the request takes too many steps; add an index, split the work, or raise `step_limit`"
        };
        Err(Rejection::Limit(reason.into()))
    }

    /// Records an action that SQLite is about to compile in the statement's shape. Fails if the
    /// statement has too many `SELECT`s.
    pub(crate) fn record_action(
        &mut self,
        action: AuthAction<'_>,
        virtual_tables: &[String],
    ) -> Result<(), Rejection> {
        match action {
            AuthAction::Recursive => self.shape.is_recursive = true,
            AuthAction::Select => self.shape.select_count += 1,
            AuthAction::Insert { table_name }
            | AuthAction::Update { table_name, .. }
            | AuthAction::Delete { table_name } => {
                self.shape.writes_virtual_table |=
                    virtual_tables.iter().any(|name| name == table_name);
            }
            _ => {}
        }
        if self.shape.select_count > SELECTS_MAX {
            return Err(Rejection::Limit(format!(
                "with its views and triggers, the statement has more than {SELECTS_MAX} SELECTs; \
                 split it"
            )));
        }
        Ok(())
    }
}

impl StatementShape {
    pub(crate) fn may_be_deeply_nested(self) -> bool {
        self.select_count > SHALLOW_STATEMENT_SELECTS_MAX
    }

    /// Whether the statement may be cached: it must run in the same way when its shape is unknown.
    pub(crate) fn may_be_cached(self) -> bool {
        !self.is_recursive && !self.may_be_deeply_nested()
    }
}
