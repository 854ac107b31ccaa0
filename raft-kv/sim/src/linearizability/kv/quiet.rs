//! Finds revisions that certainly did not change a key.
//!
//! An answer with the revision of a key and the revision of the store shows that the key did not
//! change between them. Two versions of a key show how many changes are between them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::answers::shown_in;
use super::{History, Input, Output};
use raft_kv::api::{
    CommandReply, DeleteReply, KeyValue, Operation, Put, PutReply, Revision, TransactionReply,
};

/// The ranges of revisions that did not change a key.
#[derive(Clone, Default, Debug)]
pub(super) struct Quiet {
    /// For each key, the first and last revision of its ranges. The ranges do not overlap.
    stretches: BTreeMap<Bytes, BTreeMap<Revision, Revision>>,
}

impl Quiet {
    pub(super) fn of(history: &History) -> Self {
        let mut quiet = Self::default();
        let mut changes: BTreeMap<Bytes, Changes> = BTreeMap::new();
        for operation in history.operations() {
            let Some(output) = operation.output() else {
                continue;
            };
            if let Input::Write(Operation::Put(Put { key, .. }, _)) = &operation.input
                && let Output::Write(CommandReply::Put(PutReply { revision, .. }))
                | Output::Seen { revision } = output
            {
                let changes = changes.entry(key.clone()).or_default();
                changes.known.insert(*revision);
            }
            let looked_at = looked_at(output);
            for kv in shown_in(output) {
                changes.entry(kv.key.clone()).or_default().shown(kv);
                if let Some(revision) = looked_at {
                    quiet.note(&kv.key, kv.mod_revision, revision);
                }
            }
        }
        for (key, changes) in changes {
            for (after, until) in changes.complete() {
                quiet.note(&key, after, until.saturating_sub(1));
            }
        }
        quiet
    }

    /// Returns whether this revision certainly did not change the key.
    pub(super) fn contains(&self, key: &Bytes, revision: Revision) -> bool {
        let before = self.stretches.get(key).and_then(|stretches| {
            let (_, last) = stretches.range(..=revision).next_back()?;
            Some(*last)
        });
        before.is_some_and(|last| revision <= last)
    }

    /// The key did not change after revision `after`, up to and including `until`.
    fn note(&mut self, key: &Bytes, after: Revision, until: Revision) {
        let mut first = after.saturating_add(1);
        let mut last = until;
        if first > last {
            return;
        }
        let stretches = self.stretches.entry(key.clone()).or_default();
        while let Some((&other, &other_last)) = stretches.range(..=last).next_back()
            && other_last >= first
        {
            stretches.remove(&other);
            first = first.min(other);
            last = last.max(other_last);
        }
        stretches.insert(first, last);
    }
}

/// Returns the revision of the store at which the key-values in an answer were read.
fn looked_at(output: &Output) -> Option<Revision> {
    match output {
        Output::Read { revision, .. } => *revision,
        Output::Write(CommandReply::ConditionFailed { revision, .. }) => Some(*revision),
        Output::Write(
            CommandReply::Put(PutReply { revision, .. })
            | CommandReply::Deleted(DeleteReply { revision, .. })
            | CommandReply::Transaction(TransactionReply { revision, .. }),
        ) => revision.checked_sub(1),
        Output::Write(_) | Output::Answer { .. } | Output::Seen { .. } => None,
    }
}

/// The known changes of one key.
#[derive(Default)]
struct Changes {
    /// The revisions that changed the key.
    known: BTreeSet<Revision>,
    /// For each revision that created the key, its versions by revision.
    versions: BTreeMap<Revision, BTreeMap<Revision, u64>>,
}

impl Changes {
    fn shown(&mut self, kv: &KeyValue) {
        self.known.insert(kv.mod_revision);
        let versions = self.versions.entry(kv.create_revision).or_default();
        versions.insert(kv.create_revision, 1);
        versions.insert(kv.mod_revision, kv.version);
    }

    /// Returns the ranges of revisions in which every change is known, without their ends.
    fn complete(&self) -> impl Iterator<Item = (Revision, Revision)> {
        let pairs = self.versions.values().flat_map(|versions| {
            let later = versions.iter().skip(1);
            versions.iter().zip(later)
        });
        pairs.filter_map(|((&after, &version), (&until, &later))| {
            let known = self.known.range(after.saturating_add(1)..=until).count() as u64;
            (version.checked_add(known) == Some(later)).then_some((after, until))
        })
    }
}
