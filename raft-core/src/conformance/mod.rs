//! A conformance suite for your [`Storage`]. It needs the feature `conformance`.
//!
//! ```no_run
//! # use raft_core::MemoryStorage;
//! # struct MyStorage;
//! # impl MyStorage {
//! #     fn open(_: std::path::PathBuf) -> Result<MemoryStorage, raft_core::RecoverError> {
//! #         Ok(MemoryStorage::default())
//! #     }
//! # }
//! let dir = tempfile::tempdir().unwrap();
//! raft_core::conformance::check(|group| MyStorage::open(dir.path().join(group.to_string())));
//! ```
//!
//! The suite stores votes, entries, conflicts, memberships and snapshots, and compacts the log.
//! After each step, it compares the storage with a [`MemoryStorage`]. It often reopens the storage,
//! and checks what a node would recover.
//!
//! **The suite cannot simulate power loss**, so it does not detect a missing fsync or a write that
//! is not atomic. It does not test your state machine either.

// This file compares a storage with the model. `call_generator.rs` generates the calls to both.
mod call_generator;

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Debug;

use crate::persistence::recover::LogEnds;
use crate::{
    Config, Entry, FetchId, FetchJob, Identity, Index, MemoryStorage, Raft, Recovered, Snapshot,
    Storage,
};
use call_generator::{CallGenerator, StorageCall, snapshot_state_text};

/// The numbers of the Raft groups to test. They are not ascending, so that a key range that lacks a
/// bound on either side hits another group.
const GROUPS: [u64; 4] = [3, 1, 4, 2];
const CHANGES_PER_GROUP: usize = 100;

/// Tests a storage. Each run makes the same calls, with about 1,000 syncs.
///
/// `open` gets the number of a Raft group, from 1, and opens its storage. That is empty the first
/// time. The suite drops each storage before it opens the next, so groups may share an engine. If
/// your storage defers its syncs, let `open` sync the previous one.
///
/// # Panics
/// If the storage fails, or returns other data than it was given. The message names the call, the
/// difference, and the last step before it. It shows an entry as `index@term`.
pub fn check<S: Storage>(mut open: impl FnMut(u64) -> Result<S, S::Error>) {
    let mut checkers = Vec::new();
    for group in GROUPS {
        let mut checker = Checker {
            group,
            model: MemoryStorage::default(),
            saved_snapshots: Vec::new(),
            last_step: "its creation".into(),
        };
        checker.run(&mut open);
        checkers.push(checker);
    }

    for mut checker in checkers {
        checker.last_step = "the steps of the other groups".into();
        checker.reopen(&mut open);
    }
}

/// Compares the storage of one group with a model.
struct Checker {
    group: u64,
    model: MemoryStorage,
    saved_snapshots: Vec<Snapshot>,
    last_step: String,
}

impl Checker {
    fn run<S: Storage>(&mut self, open: &mut impl FnMut(u64) -> Result<S, S::Error>) {
        let mut storage = self.reopen(open);
        for step in CallGenerator::generate(self.group, CHANGES_PER_GROUP) {
            if let StorageCall::Start(_) = step {
                drop(storage);
                storage = self.reopen(open);
            }

            self.last_step = format!("{step}");
            self.expect_ok("that step", step.apply(&mut storage));
            step.apply(&mut self.model).expect("the model never fails");
            if let StorageCall::SaveSnapshot(snapshot) = step {
                self.saved_snapshots.push(snapshot);
            }
            self.compare_reads(&mut storage);
        }
    }

    fn reopen<S: Storage>(&mut self, open: &mut impl FnMut(u64) -> Result<S, S::Error>) -> S {
        self.last_step += " and a restart";
        let mut storage = self.expect_ok("`open`", open(self.group));

        let found = self.expect_ok("`load`", storage.load());
        if let Some(found) = &found {
            self.adopt_later_snapshot(found);
        }
        let expected = self.model.load().expect("the history is valid");
        self.expect_eq(
            "whether `load` finds a job",
            found.is_some(),
            expected.is_some(),
        );
        if let (Some(found), Some(expected)) = (found, expected) {
            self.compare_recovered(&found, &expected);
            self.compare_loaded_with_fetched(&mut storage, &found);
        }

        self.compare_reads(&mut storage);
        storage
    }

    /// Updates the model if the storage has recovered a later snapshot that no job has recorded, as
    /// raft-log may. That is safe if the log has the snapshot's last entry.
    fn adopt_later_snapshot(&mut self, found: &Recovered) {
        let recorded = self
            .model
            .snapshot
            .as_ref()
            .map_or(Index::ZERO, |snapshot| snapshot.last.index);
        if let Some(snapshot) = &found.snapshot
            && snapshot.last.index > recorded
            && self.saved_snapshots.contains(snapshot)
            && self.model.log.iter().any(|entry| entry.id == snapshot.last)
        {
            self.model.snapshot = Some(snapshot.clone());
        }
    }

    fn compare_recovered(&self, found: &Recovered, expected: &Recovered) {
        self.expect_eq(
            "the identity from `load`",
            found.identity,
            expected.identity,
        );
        self.expect_eq(
            "the hard state from `load`",
            found.hard_state,
            expected.hard_state,
        );
        self.expect_eq(
            "the snapshot from `load`",
            &found.snapshot,
            &expected.snapshot,
        );
        self.expect_eq(
            "the last entry from `load`",
            found.log_ends().last,
            expected.log_ends().last,
        );

        let identity = Identity {
            boot: found.identity.boot.next(),
            ..found.identity
        };
        let raft = Raft::recover(
            Config::new(0),
            identity,
            found.clone(),
            found.snapshot_end(),
        );
        if let Err(error) = raft {
            self.fail(&format!(
                "`Raft::recover` rejects the result of `load`: {error}"
            ));
        }
    }

    /// Checks that `load` has passed the entries that `fetch` returns. The log may begin earlier
    /// than that of the model, because compaction is optional.
    fn compare_loaded_with_fetched(&self, storage: &mut impl Storage, found: &Recovered) {
        let ends = found.log_ends();
        let mut fetched = Recovered::new(found.identity, found.hard_state, found.snapshot.clone());
        fetched.log = Some(LogEnds::empty_after(ends.base));
        for entry in self.fetch_all(storage, ends.base.index.next(), ends.last.index) {
            self.expect_ok("`fetch`", fetched.push(&entry));
        }

        self.expect_eq(
            "the start of each term from `load`",
            &found.term_runs,
            &fetched.term_runs,
        );
        self.expect_eq(
            "the list of memberships from `load`",
            &found.memberships,
            &fetched.memberships,
        );
    }

    fn compare_snapshots(&self, storage: &mut impl Storage) {
        for snapshot in self.saved_snapshots.iter().rev().take(8) {
            let call = format!("`load_snapshot` at {}", snapshot.last);
            let found = self.expect_ok(&call, storage.load_snapshot(snapshot.last));

            // Accept a missing snapshot, unless it is the one that a job has recorded last.
            if found.is_some() || self.model.snapshot.as_ref() == Some(snapshot) {
                let found = found.map(|state| String::from_utf8_lossy(&state).into_owned());
                self.expect_eq(&call, found, Some(snapshot_state_text(snapshot)));
            }
        }
    }

    fn compare_reads(&self, storage: &mut impl Storage) {
        self.compare_snapshots(storage);

        let expected = &self.model.log;
        let (Some(first), Some(last)) = (expected.front(), expected.back()) else {
            return;
        };
        let found = self.fetch_all(storage, first.id.index, last.id.index);
        for (found, expected) in found.iter().zip(expected) {
            self.expect_eq("the content of an entry from `fetch`", found, expected);
        }

        // Fetch outside of the log's range too, because a log may be compacted or truncated after
        // the core has asked for entries.
        self.fetch_and_check(storage, Index(1), last.id.index, usize::MAX);
        let beyond = last.id.index.next();
        let found = self.fetch_and_check(storage, beyond, beyond, usize::MAX);
        self.expect_eq(
            "the result of `fetch` after the end of the log",
            found,
            Vec::new(),
        );
    }

    /// Fetches these entries in growing batches, with and without a limit on their size.
    fn fetch_all(&self, storage: &mut impl Storage, mut from: Index, to: Index) -> Vec<Entry> {
        let mut entries = Vec::new();
        for bytes_max in [1, 1 << 20].into_iter().cycle() {
            if from > to {
                break;
            }

            let part = self.fetch_and_check(
                storage,
                from,
                from.plus(entries.len() as u64 + 5).min(to),
                bytes_max,
            );
            if part.is_empty() {
                self.fail(&format!(
                    "`fetch` with `bytes_max` {bytes_max} does not find entry {from}"
                ));
            }
            from = from.plus(part.len() as u64);
            entries.extend(part);
        }
        entries
    }

    fn fetch_and_check(
        &self,
        storage: &mut impl Storage,
        from: Index,
        to: Index,
        bytes_max: usize,
    ) -> Vec<Entry> {
        let job = FetchJob {
            id: FetchId(1),
            from,
            to,
            bytes_max,
        };
        let call = format!("`fetch` from {from} to {to}");
        let entries = self.expect_ok(&call, storage.fetch(&job));

        let indexes: Vec<u64> = entries.iter().map(|entry| entry.id.index.0).collect();
        if !(from.0..=to.0)
            .take(indexes.len())
            .eq(indexes.iter().copied())
        {
            self.fail(&format!("{call} returns the indexes {indexes:?}"));
        }
        entries
    }

    fn expect_ok<T>(&self, call: &str, result: Result<T, impl Debug>) -> T {
        result.unwrap_or_else(|error| self.fail(&format!("{call} fails with {error:?}")))
    }

    fn expect_eq<T: PartialEq + Debug>(&self, what: &str, found: T, expected: T) {
        if found != expected {
            self.fail(&format!(
                "{what} is wrong\n   found: {found:?}\nexpected: {expected:?}"
            ));
        }
    }

    fn fail(&self, why: &str) -> ! {
        panic!(
            "storage of group {}, after {}: {why}",
            self.group, self.last_step
        );
    }
}
