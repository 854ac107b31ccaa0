//! The latest attempt at each part, in a file that outlasts an interruption.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::seeds::Seeds;
use crate::checks::{HEADINGS, Outcome};

pub(super) struct Record {
    file: PathBuf,
    /// The latest attempts, by the name of the part.
    attempts: BTreeMap<String, Attempt>,
}

#[derive(Deserialize, Serialize)]
struct Attempt {
    commit: String,
    seeds: Seeds,
    /// None while the part runs, and after an interruption.
    outcome: Option<Outcome>,
    /// Seeds that have failed in this attempt or in an earlier one, and have not passed since.
    failed: Option<Seeds>,
}

/// Creates the folder of the record. Keeps other runs out of it until the result is dropped.
pub(super) fn lock(folder: &Path) -> Result<File> {
    let file = fs::create_dir_all(folder)
        .and_then(|()| File::create(folder.join("lock")))
        .with_context(|| format!("cannot write in {}", folder.display()))?;

    file.try_lock()
        .context("`cargo xtask long` is running already; --status shows how far it is")?;
    Ok(file)
}

impl Record {
    pub(super) fn read(folder: &Path) -> Result<Record> {
        let file = folder.join("results.json");
        let unreadable = || format!("cannot read {}; delete it to start again", file.display());

        let attempts = match fs::read(&file) {
            Ok(bytes) => serde_json::from_slice(&bytes).with_context(unreadable)?,
            Err(error) if error.kind() == ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => return Err(error).with_context(unreadable),
        };
        Ok(Record { file, attempts })
    }

    /// The outcome of a part, if it has passed on this commit with at least this number of seeds.
    pub(super) fn passed(&self, part: &str, commit: &str, seeds: u64) -> Option<&Outcome> {
        let attempt = self.attempts.get(part)?;
        if attempt.commit != commit || attempt.seeds.count < seeds || attempt.failed.is_some() {
            return None;
        }
        attempt.outcome.as_ref().filter(|outcome| outcome.is_ok())
    }

    /// The seeds for the next attempt at a part. An interrupted attempt continues, and a failed one
    /// is repeated completely, so that luck cannot make a failure disappear.
    pub(super) fn next_seeds(&self, part: &str, fresh: Seeds) -> Seeds {
        let Some(attempt) = self.attempts.get(part) else {
            return fresh;
        };

        if let Some(failed) = attempt.failed {
            let count = failed.count.max(fresh.count);
            Seeds { count, ..failed }
        } else if attempt.outcome.is_none() {
            let first = attempt.seeds.first;
            Seeds { first, ..fresh }
        } else {
            fresh
        }
    }

    pub(super) fn begin(&mut self, part: &str, commit: &str, seeds: Seeds) -> Result<()> {
        let attempt = Attempt {
            commit: commit.to_owned(),
            seeds,
            outcome: None,
            failed: self.attempts.get(part).and_then(|earlier| earlier.failed),
        };
        self.attempts.insert(part.to_owned(), attempt);
        self.save()
    }

    /// Saves an outcome. If the source has changed meanwhile, it counts for neither commit.
    pub(super) fn end(&mut self, outcome: &Outcome, commit: &str) -> Result<()> {
        let attempt = self
            .attempts
            .get_mut(&outcome.name)
            .expect("the part has begun");

        attempt.outcome = Some(outcome.clone());
        if attempt.commit != commit {
            attempt.commit.push_str(", changed meanwhile");
        }

        let seeds = attempt.seeds;
        let is_repeated =
            |failed: Seeds| failed.first == seeds.first && failed.count <= seeds.count;
        if attempt.failed.is_none_or(is_repeated) {
            if outcome.error.is_some() {
                attempt.failed = Some(seeds);
            } else if outcome.is_ok() {
                attempt.failed = None;
            }
        }

        self.save()
    }

    fn save(&self) -> Result<()> {
        let draft = self.file.with_extension("tmp");
        fs::write(&draft, serde_json::to_vec_pretty(&self.attempts)?)
            .and_then(|()| fs::rename(&draft, &self.file))
            .with_context(|| format!("cannot write {}", self.file.display()))
    }

    /// A table with a line for each of these parts.
    pub(super) fn table(&self, parts: &[&str]) -> String {
        let width = HEADINGS.len();
        let mut table = format!("{HEADINGS}    --first  --seeds  commit\n");

        for part in parts {
            let Some(attempt) = self.attempts.get(*part) else {
                table += &format!("{part:<12}  not started\n");
                continue;
            };

            let row = match &attempt.outcome {
                Some(outcome) => outcome.row(),
                None => format!("{part:<12}  not finished"),
            };
            let Seeds { first, count } = attempt.seeds;
            table += &format!(
                "{row:<width$}  {first:>9}  {count:>7}  {}\n",
                attempt.commit
            );
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEEDS: Seeds = Seeds {
        first: 7,
        count: 100,
    };
    const FRESH: Seeds = Seeds {
        first: 900,
        count: 10,
    };

    /// Begins the part `sim` on the commit `a`, lets `end` end it, and reads the file again.
    fn record_after_attempt(end: impl FnOnce(&mut Record, Outcome) -> Result<()>) -> Record {
        let folder = tempfile::tempdir().unwrap();
        let mut record = Record::read(folder.path()).unwrap();
        record.begin("sim", "a", SEEDS).unwrap();

        let mut outcome = Outcome::default();
        outcome.name = "sim".into();
        end(&mut record, outcome).unwrap();

        Record::read(folder.path()).unwrap()
    }

    #[test]
    fn saved_pass_is_not_reused_for_another_commit_or_more_seeds() {
        let record = record_after_attempt(|record, outcome| record.end(&outcome, "a"));

        assert!(record.passed("sim", "a", 100).is_some());
        assert!(record.passed("sim", "a", 101).is_none());
        assert!(record.passed("sim", "b", 100).is_none());
        assert_eq!(record.next_seeds("sim", FRESH).first, FRESH.first);
    }

    #[test]
    fn an_interrupted_or_failed_part_keeps_its_seed() {
        let interrupted = record_after_attempt(|_, _| Ok(()));
        let failed = record_after_attempt(|record, mut outcome| {
            outcome.error = Some("a violation".into());
            record.end(&outcome, "a")
        });

        assert_eq!(failed.next_seeds("sim", FRESH).count, SEEDS.count);
        for (record, shown) in [(interrupted, "not finished"), (failed, "FAILED")] {
            assert!(record.passed("sim", "a", 100).is_none());
            assert_eq!(record.next_seeds("sim", FRESH).first, SEEDS.first);
            assert!(record.table(&["sim"]).contains(shown));
        }
    }

    #[test]
    fn failed_seeds_are_kept_until_the_same_seeds_pass() {
        for (seeds, has_ended) in [(FRESH, false), (SEEDS, true)] {
            let record = record_after_attempt(|record, pass| {
                let mut failure = pass.clone();
                failure.error = Some("a violation".into());
                record.end(&failure, "a")?;

                record.begin("sim", "b", seeds)?;
                record.end(&pass, "b")
            });

            assert_eq!(record.passed("sim", "b", 1).is_some(), has_ended);
        }
    }

    #[test]
    fn pass_counts_for_neither_commit_if_the_source_changed_meanwhile() {
        let record = record_after_attempt(|record, outcome| record.end(&outcome, "b"));

        assert!(record.passed("sim", "a", 100).is_none());
        assert!(record.passed("sim", "b", 100).is_none());
    }
}
