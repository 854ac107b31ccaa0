//! Reduces a failed run to the steps that it needs, and describes them.

use anyhow::{Error, Result};

use super::Step;
use super::run::Run;
use crate::command::Operation;

struct FailedRun {
    steps: Vec<Step>,
    error: Error,
}

pub(super) fn shrink_and_describe(steps: Vec<Step>, error: Error) -> String {
    let mut failed = FailedRun { steps, error };
    let mut length = failed.steps.len();
    while length > 1 {
        length = length.div_ceil(2);
        failed.remove_steps(length);
    }
    failed.remove_statements();
    failed.remove_steps(1);

    let steps: String = failed.steps.iter().map(describe).collect();
    format!("{steps}\n{:#}", failed.error)
}

impl FailedRun {
    fn remove_steps(&mut self, length: usize) {
        for start in (0..self.steps.len()).step_by(length).rev() {
            let mut steps = self.steps.clone();
            steps.drain(start..steps.len().min(start + length));
            self.keep_if_still_failing(steps);
        }
    }

    fn remove_statements(&mut self) {
        for step in 0..self.steps.len() {
            for index in (0..self.steps[step].statement_count()).rev() {
                let mut steps = self.steps.clone();
                if let Operation::Transaction(statements) = &mut steps[step].command.operation {
                    statements.remove(index);
                    self.keep_if_still_failing(steps);
                }
            }
        }
    }

    /// The outermost message says which check has failed.
    fn keep_if_still_failing(&mut self, steps: Vec<Step>) {
        if let Err(error) = replay(&steps)
            && error.to_string() == self.error.to_string()
        {
            *self = Self { steps, error };
        }
    }
}

fn replay(steps: &[Step]) -> Result<Vec<String>> {
    steps.iter().try_fold(Run::new()?, Run::step)?.finish()
}

fn describe(Step { command, event }: &Step) -> String {
    let mut text = format!(
        "-- at {} ms, with {} steps and {} bytes; then {event:?}\n",
        command.now_ms, command.steps_max, command.quota_bytes
    );
    match &command.operation {
        Operation::Transaction(statements) => {
            for statement in statements {
                text += &format!(
                    "{}; -- {:?}, {:?}\n",
                    statement.sql, statement.params, statement.expected_rows
                );
            }
        }
        Operation::Migration { number, script, .. } => {
            text += &format!("/* migration {number} */ {script}\n");
        }
        Operation::EnableExtensions(_) => text += "/* enable the extensions */\n",
    }
    text
}
