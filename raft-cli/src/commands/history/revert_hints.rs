//! Suggests `revert` commands for the revisions that a user of `history` probably wants to undo.
//! Without help, people give `revert` the revision of the mistake instead of the one before it.
//!
//! Keys that had a lease, or were created with one, do not count, because `revert` skips them.

use raft_kv_client::api::{Event, Revision};

use super::key_selection::KeySelection;
use super::value_options::ValueOptions;
use crate::context::Context;
use crate::output::print_note;

/// Tracks the revisions in a listed history that the user may want to undo.
#[derive(Default)]
pub(super) struct RevertCandidates {
    last_change: Option<Revision>,
    last_deletion: Option<Revision>,
    /// The first revision of the last run of consecutive deletions. One command can take several
    /// revisions, if it deletes many keys.
    deletion_run_start: Option<Revision>,
}

impl RevertCandidates {
    pub(super) fn add(&mut self, revision: Revision, event: &Event) {
        let is_deletion = match event {
            Event::Put { kv, previous } if previous.as_ref().unwrap_or(kv).lease == 0 => false,
            Event::Deleted { previous } if previous.lease == 0 => true,
            _ => return,
        };

        if is_deletion {
            if self.last_deletion.is_none() || self.last_deletion != self.last_change {
                self.deletion_run_start = Some(revision);
            }
            self.last_deletion = Some(revision);
        }
        self.last_change = Some(revision);
    }

    /// The revisions that may be the mistake, oldest first, each with its description.
    fn candidates(&self) -> Vec<(Revision, &'static str)> {
        let deletions = [self.deletion_run_start, self.last_deletion]
            .into_iter()
            .flatten()
            .map(|at| (at, "the deletion at revision"));
        let change = self.last_change.map(|at| (at, "revision"));

        let mut candidates: Vec<_> = deletions.chain(change).collect();
        candidates.dedup_by_key(|(revision, _)| *revision);
        candidates
    }

    /// Prints a `revert` command for each candidate after `first`, the first listed revision. The
    /// revision before `first` may be compacted.
    pub(super) fn print_revert_hints(
        &self,
        context: &Context,
        selection: &KeySelection,
        values: ValueOptions,
        first: Revision,
    ) {
        for (revision, description) in self.candidates() {
            if revision > first {
                let revert = values.revert_command(context, &selection.keys(), revision - 1);
                print_note(format!(
                    "to undo {description} {revision} and all after it: {revert}"
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_client::api::KeyValue;

    use super::*;

    /// The candidates after one change for each letter, from revision 1 on: `p` puts a key and `d`
    /// deletes it. With a capital letter, the key has a lease.
    fn candidates(changes: &str) -> Vec<Revision> {
        let mut mistakes = RevertCandidates::default();
        for (revision, letter) in (1..).zip(changes.chars()) {
            let kv = KeyValue {
                key: "k".into(),
                value: "v".into(),
                create_revision: 1,
                mod_revision: 1,
                version: 1,
                lease: letter.is_uppercase().into(),
            };
            let event = match letter {
                'p' | 'P' => Event::Put { kv, previous: None },
                _ => Event::Deleted { previous: kv },
            };
            mistakes.add(revision, &event);
        }

        let candidates = mistakes.candidates().into_iter();
        candidates.map(|(revision, _)| revision).collect()
    }

    #[test]
    fn last_deletion_and_last_change_are_suggested_for_revert() {
        assert_eq!(candidates("ppp"), [3]);
        assert_eq!(candidates("pdpd"), [4]);
        assert_eq!(candidates("pdpp"), [2, 4]);
    }

    #[test]
    fn first_and_last_of_consecutive_deletions_are_suggested_for_revert() {
        assert_eq!(candidates("pddPdp"), [2, 5, 6]);
    }

    #[test]
    fn changes_of_leased_keys_are_not_suggested_for_revert() {
        assert_eq!(candidates("PpdD"), [3]);
        assert!(candidates("PD").is_empty());
    }
}
