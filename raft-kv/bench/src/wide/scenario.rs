//! Describes what happens to a new cluster: the rows that are measured, and the steps between them.

use std::fmt::{self, Display, Formatter};

/// The steps that share a cluster.
pub(super) struct Scenario {
    /// The start of the names of its rows.
    title: String,
    pub(super) nodes: Nodes,
    /// The options of `etcd-load` for all steps. A step can override them.
    pub(super) options: String,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Copy)]
pub(super) enum Nodes {
    One,
    Three,
    ThreeWithTls,
}

pub(super) struct Step {
    /// The name of its row. `None` if the step only prepares later ones.
    pub(super) row: Option<String>,
    pub(super) action: Action,
    /// Whether later steps depend on its effect.
    pub(super) is_needed: bool,
}

/// What a step does. In options and commands, `{dir}` stands for a directory for files.
#[derive(Debug)]
pub(super) enum Action {
    /// Runs `etcd-load` with these options.
    Load(String),
    /// Runs a command-line tool.
    Command(Command),
    /// Lets this placeholder stand for the current revision in later options and commands.
    MarkRevision(&'static str),
    /// Restarts the only node, which has this many keys.
    Restart { stop: Stop, keys: u32 },
    /// Adds a node, which must receive this many keys.
    Join { keys: u32 },
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Stop {
    Sigkill,
    Sigterm,
}

#[derive(Debug)]
pub(super) struct Command {
    /// The call for raft-kv. If it is `None`, etcdctl calls the first node of each side.
    pub(super) raft_cli: Option<Call>,
    pub(super) etcdctl: Call,
    /// How often the output must contain the expected text, at least.
    pub(super) matches: u32,
    /// Whether a second run would have less to do.
    pub(super) is_once: bool,
}

/// The arguments of a tool, and a text that it must print.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) arguments: &'static str,
    pub(super) expected: String,
}

impl Command {
    /// Calls each system with its own tool. A pair has the arguments and the expected text.
    pub(super) fn own_tools(raft_cli: (&'static str, &str), etcdctl: (&'static str, &str)) -> Self {
        let raft_cli = Call {
            arguments: raft_cli.0,
            expected: raft_cli.1.to_owned(),
        };
        Command {
            raft_cli: Some(raft_cli),
            ..Command::etcdctl(etcdctl.0, etcdctl.1)
        }
    }

    /// Calls both systems with etcdctl.
    pub(super) fn etcdctl(arguments: &'static str, expected: &str) -> Self {
        Command {
            raft_cli: None,
            etcdctl: Call {
                arguments,
                expected: expected.to_owned(),
            },
            matches: 1,
            is_once: false,
        }
    }

    pub(super) fn matches(self, matches: u32) -> Self {
        Command { matches, ..self }
    }

    pub(super) fn once(mut self) -> Self {
        self.is_once = true;
        self
    }
}

impl From<Command> for Action {
    fn from(command: Command) -> Action {
        Action::Command(command)
    }
}

impl From<String> for Action {
    fn from(options: String) -> Action {
        Action::Load(options)
    }
}

impl From<&str> for Action {
    fn from(options: &str) -> Action {
        Action::Load(options.to_owned())
    }
}

impl Scenario {
    pub(super) fn new(title: impl Into<String>, nodes: Nodes, options: impl Into<String>) -> Self {
        Scenario {
            title: title.into(),
            nodes,
            options: options.into(),
            steps: Vec::new(),
        }
    }

    /// Adds a row that no later step depends on.
    pub(super) fn row(&mut self, name: impl Display, action: impl Into<Action>) {
        self.push_row(name, action.into(), false);
    }

    /// Like [`row`](Self::row), for several pairs of a name and an action.
    pub(super) fn all<A: Into<Action>>(
        &mut self,
        rows: impl IntoIterator<Item = (&'static str, A)>,
    ) {
        for (name, action) in rows {
            self.row(name, action);
        }
    }

    /// Adds a row that later steps depend on. It runs for them even if it is not selected.
    pub(super) fn needed_row(&mut self, name: impl Display, action: impl Into<Action>) {
        self.push_row(name, action.into(), true);
    }

    fn push_row(&mut self, name: impl Display, action: Action, is_needed: bool) {
        self.steps.push(Step {
            row: Some(format!("{}: {name}", self.title)),
            action,
            is_needed,
        });
    }

    /// Adds a step that has no row.
    pub(super) fn prepare(&mut self, action: impl Into<Action>) {
        self.steps.push(Step {
            row: None,
            action: action.into(),
            is_needed: true,
        });
    }

    /// The names of its rows.
    pub(super) fn rows(&self) -> impl Iterator<Item = &str> {
        self.steps.iter().filter_map(|step| step.row.as_deref())
    }

    /// Keeps the selected rows, and the steps that they may need. `None` if no row is selected.
    pub(super) fn select(mut self, is_selected: impl Fn(&str) -> bool) -> Option<Scenario> {
        for step in &mut self.steps {
            if !step.row.as_deref().is_some_and(&is_selected) {
                step.row = None;
            }
        }

        let last = self.steps.iter().rposition(|step| step.row.is_some())?;
        self.steps.truncate(last + 1);
        self.steps
            .retain(|step| step.row.is_some() || step.is_needed);
        Some(self)
    }
}

impl Display for Step {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        match &self.row {
            Some(row) => out.write_str(row),
            None => write!(out, "the preparation {:?}", self.action),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selected_row_keeps_only_the_earlier_steps_that_are_needed() {
        let mut scenario = Scenario::new("keys", Nodes::One, "");
        scenario.needed_row("fill", "fill");
        scenario.all([("count", "count"), ("list", "list")]);
        scenario.prepare("overwrite");

        let selected = scenario.select(|row| row == "keys: list").unwrap();
        let steps: Vec<String> = selected.steps.iter().map(Step::to_string).collect();
        assert_eq!(steps, ["the preparation Load(\"fill\")", "keys: list"]);
        assert!(selected.select(|row| row == "keys: count").is_none());
    }
}
