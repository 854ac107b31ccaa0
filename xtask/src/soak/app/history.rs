//! Checks the history of one writer's notes. In all responses of all nodes, each position must have
//! one note, and each note at most one position.
//!
//! The writer waits for each response. But a note of unknown outcome may arrive after later ones.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};

use super::connection::Listing;

#[derive(Default)]
pub(super) struct History {
    positions: BTreeMap<usize, String>,
    /// The notes that may still get a position.
    undecided: BTreeSet<String>,
}

impl History {
    /// The last position that the writer has seen.
    pub(super) fn count(&self) -> usize {
        self.positions.last_key_value().map_or(0, |(last, _)| *last)
    }

    /// Whether there is a position whose note the writer has not seen.
    pub(super) fn has_gap(&self) -> bool {
        self.positions.len() < self.count()
    }

    pub(super) fn sent(&mut self, note: &str) {
        self.undecided.insert(note.to_owned());
    }

    pub(super) fn rejected(&mut self, note: &str) -> Result<()> {
        ensure!(
            self.undecided.remove(note),
            "{note:.20} was applied, and then refused"
        );
        Ok(())
    }

    pub(super) fn acknowledged(&mut self, position: usize, note: &str) -> Result<()> {
        let Some(known) = self.positions.get(&position) else {
            if !self.undecided.remove(note) {
                bail!(
                    "{note:.20} at position {position} is doubled, was refused, or was never sent"
                );
            }
            self.positions.insert(position, note.to_owned());
            return Ok(());
        };

        ensure!(
            known == note,
            "position {position} had {known:.20}, and now has {note:.20}"
        );
        Ok(())
    }

    /// Checks a read, or a backup. `seen` was the count when the read or backup began.
    pub(super) fn listed(&mut self, listing: &Listing, seen: usize) -> Result<()> {
        let Listing { count, kept } = listing;
        ensure!(
            *count >= seen,
            "there were {seen} notes, and now there are {count}"
        );
        ensure!(
            kept.len() == Listing::KEPT.min(*count),
            "{} of {count} notes are kept",
            kept.len()
        );

        for (position, note) in (1..=*count).rev().zip(kept.iter().rev()) {
            self.acknowledged(position, note)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(count: usize, kept: &str) -> Result<()> {
        let mut history = History::default();
        for note in ["first", "unknown", "refused", "second"] {
            history.sent(note);
        }
        history.acknowledged(1, "first").unwrap();
        history.rejected("refused").unwrap();
        history.acknowledged(2, "second").unwrap();

        let kept = kept.split(' ').map(str::to_owned).collect();
        history.listed(&Listing { count, kept }, history.count())
    }

    #[test]
    fn history_check_accepts_an_unacknowledged_write_as_present_or_absent() {
        check(2, "first second").unwrap();
        check(3, "first second unknown").unwrap();
    }

    #[test]
    fn history_detects_every_broken_guarantee() {
        for (count, kept, message) in [
            (1, "first", "there were 2 notes"),
            (2, "second", "1 of 2 notes are kept"),
            (2, "first unknown", "position 2 had second"),
            (3, "first second second", "second at position 3"),
            (3, "first second refused", "refused at position 3"),
            (4, "first second unknown unknown", "unknown at position 3"),
        ] {
            let error = check(count, kept).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
