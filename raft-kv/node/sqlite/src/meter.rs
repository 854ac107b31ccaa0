//! Counts the work of the program's SQL, and says when it is too much.

use std::time::Instant;

use rusqlite::hooks::AuthAction;

use crate::command::Rejection;

/// The most `SELECT`s in a write, with those of its views and triggers. SQLite recurses over them.
const SELECTS_MAX: u32 = 20_000;
/// Well below the 1,000 levels that SQLite allows.
const SHALLOW_SELECTS_MAX: u32 = 300;

/// The meter of one connection.
pub(crate) struct Meter {
    pub(crate) steps_left: u64,
    /// How often each step of SQLite counts.
    pub(crate) weight: u64,
    /// Only a read has one, because nodes would reach it at different points of a write.
    pub(crate) deadline: Option<Instant>,
    pub(crate) shape: Shape,
}

/// What SQLite has compiled for a statement. For one from the cache, that is nothing.
#[derive(Clone, Copy, Default)]
pub(crate) struct Shape {
    pub(crate) is_recursive: bool,
    pub(crate) writes_virtual_table: bool,
    selects: u32,
}

impl Default for Meter {
    fn default() -> Self {
        Self {
            steps_left: 0,
            weight: 1,
            deadline: None,
            shape: Shape::default(),
        }
    }
}

impl Meter {
    pub(crate) fn charge(&mut self, steps: u64) -> Result<(), Rejection> {
        let why = if self.deadline.is_some_and(|end| Instant::now() > end) {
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
        Err(Rejection::Limit(why.into()))
    }

    /// Notes what SQLite is about to compile.
    pub(crate) fn observe(
        &mut self,
        action: AuthAction<'_>,
        virtual_tables: &[String],
    ) -> Result<(), Rejection> {
        match action {
            AuthAction::Recursive => self.shape.is_recursive = true,
            AuthAction::Select => self.shape.selects += 1,
            AuthAction::Insert { table_name }
            | AuthAction::Update { table_name, .. }
            | AuthAction::Delete { table_name } => {
                self.shape.writes_virtual_table |= virtual_tables.iter().any(|it| it == table_name);
            }
            _ => {}
        }
        if self.shape.selects > SELECTS_MAX {
            return Err(Rejection::Limit(format!(
                "with its views and triggers, the statement has more than {SELECTS_MAX} SELECTs; \
                 split it"
            )));
        }
        Ok(())
    }
}

impl Shape {
    pub(crate) fn may_be_deep(self) -> bool {
        self.selects > SHALLOW_SELECTS_MAX
    }

    /// Whether the statement would run in the same way if its shape were unknown.
    pub(crate) fn may_be_cached(self) -> bool {
        !self.is_recursive && !self.may_be_deep()
    }
}
