//! Checks the table that leads from a promise to its evidence.
//!
//! Each guarantee of the README has a row in `docs/internals/testing.md`, and each row cites
//! something. The tests, mutants and invariants that are cited there exist.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

const README: &str = "README.md";
const TESTING: &str = "docs/internals/testing.md";

/// The folder with the invariants of the simulator.
const SIMULATOR: &str = "raft-kv/sim/src/";

/// Everything that a table can cite.
pub(super) struct Evidence {
    tests: Vec<Test>,
    mutants: BTreeSet<String>,
    /// Numbers such as `I7`.
    invariants: BTreeSet<String>,
}

struct Test {
    /// The path of the file, from the root of the workspace.
    file: String,
    function: String,
}

impl Evidence {
    /// Creates evidence that has only the names of the mutants so far.
    pub(super) fn new(mutants: BTreeSet<String>) -> Self {
        Self {
            tests: Vec::new(),
            mutants,
            invariants: BTreeSet::new(),
        }
    }

    /// Adds the tests and the invariants in a Rust file.
    pub(super) fn add_source(&mut self, file: &str, text: &str) {
        let mut is_test = false;
        for line in text.lines().map(str::trim_start) {
            if line == "#[test]" || line.starts_with("#[tokio::test") {
                is_test = true;
            } else if is_test && let Some(function) = function_name(line) {
                self.tests.push(Test {
                    file: file.to_owned(),
                    function: function.to_owned(),
                });
                is_test = false;
            }
        }

        // The message of a violation begins with the number of its invariant.
        if file.starts_with(SIMULATOR) {
            let words = text
                .split('"')
                .filter_map(|fragment| fragment.split(' ').next());
            let numbers = words.filter(|word| is_invariant(word));
            self.invariants.extend(numbers.map(str::to_owned));
        }
    }

    /// The errors in the documents, one line each.
    pub(super) fn errors(&self, root: &Path) -> Result<Vec<String>> {
        let read = |name: &str| {
            fs::read_to_string(root.join(name)).with_context(|| format!("cannot read {name}"))
        };
        let read_section = |name: &str, title: &str| {
            let found = section(&read(name)?, title).map(str::to_owned);
            found.with_context(|| format!("{name} has no section \"{title}\""))
        };
        let guarantees = read_section(README, "What it guarantees")?;
        let table = read_section(TESTING, "Guarantees")?;

        let mut wrong = unsupported_guarantees(&guarantees, &table);
        for name in quoted(&table).filter(|name| self.lacks(name)) {
            wrong.push(format!(
                "{TESTING}: `{name}` is no test, mutant or invariant"
            ));
        }
        Ok(wrong)
    }

    /// Whether `name` has the form of an invariant, a mutant or a test, but does not exist.
    fn lacks(&self, name: &str) -> bool {
        if name.starts_with(char::is_uppercase) {
            !self.invariants.contains(name) && !self.mutants.contains(name)
        } else {
            self.lacks_test(name)
        }
    }

    /// Whether `name` has the form `module::function`, but is no test.
    fn lacks_test(&self, name: &str) -> bool {
        let Some((module, function)) = name.rsplit_once("::") else {
            return false;
        };
        // Skip the paths of files, and the methods of types.
        if module.contains(|c: char| c == '/' || c.is_uppercase()) {
            return false;
        }

        let path = module.trim_end_matches("::tests").replace("::", "/");
        let endings = [".rs", "/mod.rs", "/tests.rs"].map(|ending| format!("/{path}{ending}"));
        let mut namesakes = self.tests.iter().filter(|test| test.function == function);
        !namesakes.any(|test| endings.iter().any(|ending| test.file.ends_with(ending)))
    }
}

/// Compares the guarantees in bold with the rows in bold, and finds rows that cite nothing.
fn unsupported_guarantees(guarantees: &str, table: &str) -> Vec<String> {
    let promised = bold_after("- ", guarantees);
    let listed = bold_after("| ", table);

    let mut wrong = Vec::new();
    for promise in promised.difference(&listed) {
        wrong.push(format!("{TESTING}: add a row for **{promise}**"));
    }
    for promise in listed.difference(&promised) {
        wrong.push(format!("{TESTING}: {README} does not say **{promise}**"));
    }

    // The first two lines are the head of the table.
    let rows = table
        .lines()
        .filter_map(|line| line.strip_prefix('|'))
        .skip(2);
    for (promise, cited) in rows.filter_map(|row| row.split_once('|')) {
        if quoted(cited).next().is_none() {
            wrong.push(format!("{TESTING}: cite a check for: {}", promise.trim()));
        }
    }
    wrong
}

/// The text from a heading of the second level to the next one.
fn section<'a>(document: &'a str, title: &str) -> Option<&'a str> {
    let (_, rest) = document.split_once(&format!("\n## {title}\n"))?;
    rest.split("\n## ").next()
}

/// The bold texts that follow `start` at the beginning of a line.
fn bold_after<'a>(start: &str, text: &'a str) -> BTreeSet<&'a str> {
    let bold = |line: &'a str| {
        let rest = line.strip_prefix(start)?.strip_prefix("**")?;
        rest.split("**").next()
    };
    text.lines().filter_map(bold).collect()
}

/// The texts in backquotes.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

fn function_name(line: &str) -> Option<&str> {
    let rest = line.trim_start_matches("async ").strip_prefix("fn ")?;
    rest.split('(').next()
}

fn is_invariant(word: &str) -> bool {
    let number = word.strip_prefix(['I', 'L']);
    number.is_some_and(|number| number.parse::<u8>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn citations_of_missing_tests_mutants_and_invariants_are_reported() {
        let mut evidence = Evidence::new(BTreeSet::from(["VotesTwice".to_owned()]));
        let tests = "#[tokio::test]\n#[cfg(unix)]\nasync fn heals() {}\nfn helper() {}";
        evidence.add_source("a/tests/disk/damage.rs", tests);
        evidence.add_source("a/src/quota/mod.rs", "    #[test]\n    fn ends() {}");
        evidence.add_source("raft-kv/sim/src/a.rs", "// I8 was\nhold(\"I7 holds\");");

        let tests = ["damage::heals", "disk::damage::heals", "quota::tests::ends"];
        for name in tests.into_iter().chain(["VotesTwice", "I7", "cargo test"]) {
            assert!(!evidence.lacks(name), "{name}");
        }

        let tests = ["damage::helper", "damage::heal", "quota::heals"];
        for name in tests.into_iter().chain(["VotesOnce", "I8"]) {
            assert!(evidence.lacks(name), "{name}");
        }
    }

    #[test]
    fn each_guarantee_needs_a_row_that_cites_something() {
        let guarantees = "- **Kept.** Text\n  **in bold**\n- **New.** Text";
        let table = "| a | b |\n| - | - |\n| **Kept.** | `I7` |\n| **Old.** | `I7` |\n| `x` | |";

        assert_eq!(
            unsupported_guarantees(guarantees, table),
            [
                "docs/internals/testing.md: add a row for **New.**",
                "docs/internals/testing.md: README.md does not say **Old.**",
                "docs/internals/testing.md: cite a check for: `x`",
            ]
        );
    }
}
