//! Reduces a failed run to the steps that it needs, and describes them.

use anyhow::{Error, Result};

use super::Step;
use super::run::Run;
use crate::command::Work;

struct Failed {
    steps: Vec<Step>,
    error: Error,
}

pub(super) fn explain(steps: Vec<Step>, error: Error) -> String {
    let mut failed = Failed { steps, error };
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

impl Failed {
    fn remove_steps(&mut self, length: usize) {
        for start in (0..self.steps.len()).step_by(length).rev() {
            let mut steps = self.steps.clone();
            steps.drain(start..steps.len().min(start + length));
            self.keep_if_it_fails(steps);
        }
    }

    fn remove_statements(&mut self) {
        for step in 0..self.steps.len() {
            for index in (0..self.steps[step].statements()).rev() {
                let mut steps = self.steps.clone();
                if let Work::Transaction(statements) = &mut steps[step].command.work {
                    statements.remove(index);
                    self.keep_if_it_fails(steps);
                }
            }
        }
    }

    /// The outermost message says which check has failed.
    fn keep_if_it_fails(&mut self, steps: Vec<Step>) {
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
    match &command.work {
        Work::Transaction(statements) => {
            for statement in statements {
                text += &format!(
                    "{}; -- {:?}, {:?}\n",
                    statement.sql, statement.params, statement.expected_rows
                );
            }
        }
        Work::Migration { number, script, .. } => {
            text += &format!("/* migration {number} */ {script}\n");
        }
        Work::Enable(_) => text += "/* enable the extensions */\n",
    }
    text
}
