//! Draws the steps of a run: commands with their clocks and limits, and what follows each.

use std::collections::BTreeMap;

use fastrand::Rng;

use super::grammar::{Grammar, Table, random_parameter};
use super::{Event, Step, extensions};
use crate::command::{BoundStatement, Command, Operation};

/// The clocks of the proposers are anywhere from 1970 to 2070.
const NOW_MS_MAX: u64 = 100 * 365 * 24 * 3600 * 1000;
/// Enough for ordinary statements. Endless ones would otherwise take most of the time.
const STEPS_MAX: u32 = 30_000;

pub(super) struct Generator {
    random: Rng,
    grammar: Grammar,
    /// Repeated statements come from the cache of a replica, unless it has restarted.
    earlier_statements: Vec<BoundStatement>,
    command_count: u32,
    /// The number of the command that enables the user-defined functions.
    enable_extensions_at: u32,
    mean_batch_size: u32,
}

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        let mut random = Rng::with_seed(seed);
        Self {
            grammar: Grammar::new(&mut random),
            earlier_statements: Vec::new(),
            command_count: 0,
            enable_extensions_at: random.choice([1, 1, 1, 50]).unwrap(),
            mean_batch_size: random.choice([3, 8, 20]).unwrap(),
            random,
        }
    }

    /// `migrations` are those that have succeeded.
    pub(super) fn next(&mut self, tables: &[Table], migrations: &BTreeMap<u32, String>) -> Step {
        let mut command = Command {
            operation: self.operation(tables, migrations),
            now_ms: self.random.u64(..NOW_MS_MAX),
            seed: self.random.u128(..).to_le_bytes(),
            steps_max: STEPS_MAX,
            quota_bytes: u64::MAX,
        };
        match self.random.u8(..40) {
            0..2 => command.steps_max = self.random.u32(..100),
            2..5 => command.steps_max = self.random.u32(..4000),
            5 => command.quota_bytes = self.random.u64(..200_000),
            _ => {}
        }

        let event = self.event();
        Step { command, event }
    }

    fn operation(&mut self, tables: &[Table], migrations: &BTreeMap<u32, String>) -> Operation {
        self.command_count += 1;
        if self.command_count == self.enable_extensions_at {
            return Operation::EnableExtensions(extensions().names());
        }
        if tables
            .iter()
            .filter(|table| table.name.starts_with('t'))
            .count()
            < 3
        {
            return Operation::Transaction(vec![self.expand("$stored:first_table", tables)]);
        }
        if self.command_count < 15 {
            return Operation::Transaction(vec![self.expand("$stored:first_objects", tables)]);
        }

        let count = match self.random.u8(..50) {
            0 => return self.migration(tables, migrations),
            1..12 => self.random.u8(2..5),
            _ => 1,
        };
        Operation::Transaction((0..count).map(|_| self.statement(tables)).collect())
    }

    fn migration(&mut self, tables: &[Table], applied: &BTreeMap<u32, String>) -> Operation {
        let mut number = applied.len() as u32 + 1;
        let mut script = self.expand("$stored:migration", tables).sql;

        // Another node proposes the last one too, perhaps with another text.
        if let Some(last) = applied.values().next_back()
            && self.random.u8(..10) == 0
        {
            number -= 1;
            if self.random.bool() {
                script.clone_from(last);
            }
        }
        Operation::Migration {
            number,
            script,
            sqlite_version: rusqlite::version().into(),
        }
    }

    fn statement(&mut self, tables: &[Table]) -> BoundStatement {
        if self.random.u8(..4) == 0
            && let Some(recent) = self
                .random
                .choice(self.earlier_statements.iter().rev().take(12))
        {
            let mut statement = recent.clone();
            statement
                .params
                .fill_with(|| random_parameter(&mut self.random));
            return statement;
        }

        let mut statement = self.expand("$statement", tables);
        if self.random.u8(..50) == 0 {
            statement.expected_rows = Some(1);
        }
        self.earlier_statements.push(statement.clone());
        statement
    }

    fn event(&mut self) -> Option<Event> {
        match self.random.u16(..500) {
            0..2 => Some(Event::Restart),
            2..4 => Some(Event::Crash),
            4 => Some(Event::Image),
            5..8 => Some(Event::Compare),
            _ if self.random.u32(..self.mean_batch_size) == 0 => Some(Event::Commit),
            _ => None,
        }
    }

    fn expand(&mut self, text: &str, tables: &[Table]) -> BoundStatement {
        self.grammar.expand(text, tables, &mut self.random)
    }
}
