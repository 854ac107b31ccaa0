//! A differential test: generated SQL must do the same on plain SQLite and on all replicas.
//!
//! No command may stop a replica, and no scan may find corruption. The outputs and the content must
//! be equal, whatever the clocks, batches, restarts and images. A failure prints the few statements
//! that it needs. `cargo xtask long --only sql` runs a million statements.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

mod cluster_replay;
mod generator;
mod grammar;
mod plain_sqlite;
mod replica;
mod run;
mod shrink;

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::Result;
use rusqlite::types::ValueRef;
use xtask_testing::seeds;

use crate::command::{Command, CommandOutput, Operation, Rejection};
use crate::{Extensions, large_stack};
use generator::Generator;
use run::Run;

#[derive(Clone)]
struct Step {
    command: Command,
    event: Option<Event>,
}

/// Ends the batch of the follower.
#[derive(Clone, Copy, Debug)]
enum Event {
    Commit,
    Compare,
    Restart,
    Crash,
    Image,
}

#[derive(Default)]
struct History {
    steps: Vec<Step>,
    outputs: Vec<CommandOutput>,
    content: Vec<String>,
}

#[test]
fn replicas_agree_with_plain_sqlite_in_short_runs() {
    run_seeds(0..3, 100);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn replicas_agree_with_plain_sqlite_in_long_runs() {
    let counts = run_seeds(0..5, 1000);

    let total: usize = counts.values().sum();
    println!("{total} statements, by the outcome of their commands: {counts:?}");
    // Without these bounds, a node that rejects everything would pass.
    let count = |outcome| counts.get(outcome).copied().unwrap_or(0);
    let is_single_seed = total < 2000;
    assert!(is_single_seed || count("applied") > total / 3);
    assert!(is_single_seed || count("refused") + count("over a limit") < total / 10);
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn nodes_agree_with_plain_sqlite() {
    for seed in seeds(0..1) {
        cluster_replay::replay_on_cluster(&History::from_seed(seed, 350))
            .await
            .unwrap();
    }
}

/// Runs this number of statements for each seed, and counts them by their outcome.
fn run_seeds(usual_seeds: Range<u64>, statements: usize) -> BTreeMap<&'static str, usize> {
    let mut counts = BTreeMap::new();
    for seed in seeds(usual_seeds) {
        let history = History::from_seed(seed, statements);
        for (step, output) in history.steps.iter().zip(history.outputs) {
            let outcome = match output {
                Ok(_) => "applied",
                Err(Rejection::NotAllowed(_)) => "refused",
                Err(Rejection::Limit(_)) => "over a limit",
                Err(Rejection::Constraint(..)) => "against a constraint",
                Err(_) => "other error",
            };
            *counts.entry(outcome).or_default() += step.statement_count();
        }
    }
    counts
}

impl History {
    /// Panics unless the run passes.
    fn from_seed(seed: u64, statements: usize) -> Self {
        let mut history = Self::default();
        large_stack::run(|| match history.generate(seed, statements) {
            Ok(()) => history,
            Err(error) => panic!(
                "seed {seed}:\n{}",
                shrink::shrink_and_describe(history.steps, error)
            ),
        })
    }

    fn generate(&mut self, seed: u64, mut statements_left: usize) -> Result<()> {
        let mut generator = Generator::new(seed);
        let mut run = Run::new()?;

        while statements_left > 0 {
            run.plain.update_tables()?;
            let step = generator.next(&run.plain.tables, &run.plain.migrations);
            statements_left = statements_left.saturating_sub(step.statement_count());
            self.steps.push(step.clone());
            run = run.step(&step)?;
        }

        self.outputs = run.outputs.clone();
        self.content = run.finish()?;
        Ok(())
    }
}

impl Step {
    /// A migration counts as one.
    fn statement_count(&self) -> usize {
        match &self.command.operation {
            Operation::Transaction(statements) => statements.len(),
            Operation::Migration { .. } => 1,
            Operation::EnableExtensions(_) => 0,
        }
    }
}

fn extensions() -> Extensions {
    fn text(value: ValueRef<'_>) -> &str {
        value.as_str().unwrap_or_default()
    }

    Extensions::new()
        .function("reversed", 1, |context| {
            Ok(String::from_iter(text(context.get_raw(0)).chars().rev()))
        })
        .function("regexp", 2, |context| {
            Ok(text(context.get_raw(1)).contains(text(context.get_raw(0))))
        })
        .function("unless_seven", 1, |context| match context.get_raw(0) {
            ValueRef::Integer(7) => Err(rusqlite::Error::UserFunctionError("seven".into())),
            value => Ok(value.as_i64().ok()),
        })
        .collation("by_length", |one, other| one.len().cmp(&other.len()))
}
