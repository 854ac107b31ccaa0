//! Records the result of every write, and compares the records with the store.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::local::{Client, Shell};

/// How many keys are read at a time.
const PAGE_KEYS: usize = 500;

/// The result of a write, as its writer knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Applied at this revision.
    Acknowledged(u64),
    /// Maybe applied.
    Unknown,
    /// Not applied.
    Rejected,
}

/// A write, as its writer knows it.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) key: String,
    pub(super) value: String,
    pub(super) outcome: Outcome,
}

impl Outcome {
    /// Parses the response of `raft-cli -o json` to a put.
    ///
    /// # Errors
    /// If it is neither a revision nor an error that says whether the write may have been applied.
    pub(super) fn of_put(response: &Value) -> Result<Outcome> {
        if let Some(revision) = response.get("revision").and_then(Value::as_u64) {
            return Ok(Outcome::Acknowledged(revision));
        }

        match response
            .pointer("/error/maybe_applied")
            .and_then(Value::as_bool)
        {
            Some(true) => Ok(Outcome::Unknown),
            Some(false) => Ok(Outcome::Rejected),
            None => bail!("neither a result nor an error with `maybe_applied`: {response}"),
        }
    }
}

/// All writes of a run: for each writer, in order. No two writers use the same key.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    writers: Vec<Vec<Write>>,
}

/// The number of writes by result, after a check without errors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Acknowledged writes. All of them were applied exactly once.
    pub acknowledged: usize,
    /// Writes with an unknown outcome.
    pub unknown: usize,
    /// Writes with an unknown outcome that were applied.
    pub unknown_applied: usize,
    /// Rejected writes. None of them was applied.
    pub rejected: usize,
}

/// A key in the store.
struct StoredValue {
    value: String,
    version: u64,
}

impl Ledger {
    /// Creates a ledger with these writes.
    pub(super) fn new(writers: Vec<Vec<Write>>) -> Ledger {
        Ledger { writers }
    }

    /// Compares the ledger with all keys of the store that start with `prefix`.
    ///
    /// # Errors
    /// If an acknowledged write is missing, a rejected one was applied, one was applied twice, or
    /// the store has a key that nobody wrote. Also if the store cannot be read.
    pub(super) fn check(&self, client: &Client, prefix: &str) -> Result<Verdict> {
        self.compare(&read_all(&mut client.shell()?, prefix)?)
    }

    fn compare(&self, store: &BTreeMap<String, StoredValue>) -> Result<Verdict> {
        let mut verdict = Verdict::default();
        let mut written = BTreeSet::new();
        for writes in &self.writers {
            let mut by_key: BTreeMap<&str, Vec<&Write>> = BTreeMap::new();
            let mut newest = 0;
            for write in writes {
                by_key.entry(&write.key).or_default().push(write);
                if let Outcome::Acknowledged(revision) = write.outcome {
                    // A writer waits for each response, so its revisions must rise.
                    ensure!(
                        revision > newest,
                        "{write:?} came after a write at revision {newest}"
                    );
                    newest = revision;
                }
            }

            for (key, writes) in by_key {
                verdict.add(check_key(key, &writes, store.get(key))?);
                written.insert(key);
            }
        }

        if let Some(key) = store.keys().find(|key| !written.contains(key.as_str())) {
            bail!("the store has {key}, which no client wrote");
        }
        Ok(verdict)
    }
}

impl Verdict {
    fn add(&mut self, other: Verdict) {
        self.acknowledged += other.acknowledged;
        self.unknown += other.unknown;
        self.unknown_applied += other.unknown_applied;
        self.rejected += other.rejected;
    }
}

/// Checks a key against the writes to it. Its version is the number of writes that were applied,
/// and its value is that of one of the last writes.
fn check_key(key: &str, writes: &[&Write], found: Option<&StoredValue>) -> Result<Verdict> {
    let count =
        |wanted: fn(&Outcome) -> bool| writes.iter().filter(|write| wanted(&write.outcome)).count();
    let acknowledged = count(|outcome| matches!(outcome, Outcome::Acknowledged(_)));
    let unknown = count(|outcome| *outcome == Outcome::Unknown);
    let rejected = count(|outcome| *outcome == Outcome::Rejected);
    let applied = found.map_or(0, |found| {
        usize::try_from(found.version).unwrap_or(usize::MAX)
    });

    ensure!(
        applied >= acknowledged,
        "{key}: {acknowledged} writes were acknowledged, {applied} are there"
    );
    ensure!(
        applied <= acknowledged + unknown,
        "{key}: {applied} writes were applied, but only {acknowledged} acknowledged and {unknown} of unknown outcome"
    );

    if let Some(found) = found {
        // The writer waited for each response. So after the last acknowledged write, only writes
        // with an unknown outcome can have changed the value.
        let last = writes
            .iter()
            .rposition(|write| matches!(write.outcome, Outcome::Acknowledged(_)))
            .unwrap_or(0);
        let candidates = writes
            .iter()
            .skip(last)
            .filter(|write| write.outcome != Outcome::Rejected);
        ensure!(
            candidates
                .into_iter()
                .any(|write| write.value == found.value),
            "{key}: holds {}, which is neither the last acknowledged write nor one of unknown outcome after it",
            found.value
        );
    }

    Ok(Verdict {
        acknowledged,
        unknown,
        unknown_applied: applied - acknowledged,
        rejected,
    })
}

/// Reads all keys that start with `prefix`, one page at a time.
fn read_all(shell: &mut Shell, prefix: &str) -> Result<BTreeMap<String, StoredValue>> {
    let mut found = BTreeMap::new();
    // No character in the keys of a writer is greater than `~`.
    let end = format!("{prefix}~");
    let mut from = prefix.to_owned();

    loop {
        let response = shell.ask(&format!("range {from} {end} --limit {PAGE_KEYS}"))?;
        let items = response
            .get("kvs")
            .and_then(Value::as_array)
            .with_context(|| format!("no keys in {response}"))?;

        for item in items {
            let text = |field: &str| item.get(field).and_then(Value::as_str).map(str::to_owned);
            let (Some(key), Some(value), Some(version)) = (
                text("key"),
                text("value"),
                item.get("version").and_then(Value::as_u64),
            ) else {
                bail!("not a key with a value and a version: {item}");
            };
            from.clone_from(&key);
            found.insert(key, StoredValue { value, version });
        }

        // Each page starts with the last key of the page before. So a short page is the last one.
        if items.len() < PAGE_KEYS {
            return Ok(found);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn write(key: &str, value: &str, outcome: Outcome) -> Write {
        Write {
            key: key.into(),
            value: value.into(),
            outcome,
        }
    }

    fn store(keys: &[(&str, &str, u64)]) -> BTreeMap<String, StoredValue> {
        let found = |value: &str, version| StoredValue {
            value: value.into(),
            version,
        };
        keys.iter()
            .map(|(key, value, version)| ((*key).to_owned(), found(value, *version)))
            .collect()
    }

    fn ledger() -> Ledger {
        Ledger::new(vec![vec![
            write("chain", "1", Outcome::Acknowledged(1)),
            write("chain", "2", Outcome::Unknown),
            write("chain", "3", Outcome::Acknowledged(4)),
            write("chain", "4", Outcome::Unknown),
            write("once", "x", Outcome::Acknowledged(9)),
            write("not", "x", Outcome::Rejected),
        ]])
    }

    #[test]
    fn ledger_counts_acknowledged_and_unknown_writes_of_a_consistent_store() {
        for (value, version, unknown_applied) in
            [("3", 2, 0), ("3", 3, 1), ("4", 3, 1), ("4", 4, 2)]
        {
            let verdict = ledger()
                .compare(&store(&[("chain", value, version), ("once", "x", 1)]))
                .unwrap();
            assert_eq!(
                verdict,
                Verdict {
                    acknowledged: 3,
                    unknown: 2,
                    unknown_applied,
                    rejected: 1
                }
            );
        }
    }

    #[test]
    fn ledger_detects_lost_duplicated_and_unknown_writes() {
        for (keys, message) in [
            (
                vec![("chain", "3", 1), ("once", "x", 1)],
                "2 writes were acknowledged, 1 are there",
            ),
            (
                vec![("chain", "4", 5), ("once", "x", 1)],
                "5 writes were applied, but only 2 acknowledged and 2",
            ),
            (
                vec![("chain", "2", 2), ("once", "x", 1)],
                "holds 2, which is neither",
            ),
            (
                vec![("chain", "3", 2)],
                "1 writes were acknowledged, 0 are there",
            ),
            (
                vec![("chain", "3", 2), ("once", "x", 2)],
                "2 writes were applied",
            ),
            (
                vec![("chain", "3", 2), ("once", "x", 1), ("not", "x", 1)],
                "1 writes were applied, but only 0",
            ),
            (
                vec![("chain", "3", 2), ("once", "x", 1), ("other", "x", 1)],
                "no client wrote",
            ),
        ] {
            let error = ledger().compare(&store(&keys)).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }

        let back = Ledger::new(vec![vec![
            write("a", "1", Outcome::Acknowledged(5)),
            write("b", "1", Outcome::Acknowledged(5)),
        ]]);
        assert!(
            back.compare(&store(&[("a", "1", 1), ("b", "1", 1)]))
                .is_err()
        );
    }

    #[test]
    fn put_responses_are_parsed_into_outcomes() {
        let error = |maybe: bool| json!({ "error": { "code": "c", "message": "m", "maybe_applied": maybe } });
        assert_eq!(
            Outcome::of_put(&json!({ "revision": 7 })).unwrap(),
            Outcome::Acknowledged(7)
        );
        assert_eq!(Outcome::of_put(&error(true)).unwrap(), Outcome::Unknown);
        assert_eq!(Outcome::of_put(&error(false)).unwrap(), Outcome::Rejected);
        assert!(Outcome::of_put(&json!({})).is_err());
    }
}
