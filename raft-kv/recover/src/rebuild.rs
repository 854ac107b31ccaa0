//! Builds the newest state that the snapshots and the log allow.
//!
//! It begins with the newest snapshot. If that lacks anything, the state before it is built in the
//! same way, and applies the log up to it. That state replaces the snapshot, or fills its holes.

use std::collections::BTreeSet;

use raft_core::LogId;
use raft_log::{Files, SnapshotCopy};
use raft_node_machine::{Sessions, StateMachine};

use super::directories::Directories;
use super::items::Items;
use super::log::Log;
use super::machine::Recoverable;
use super::snapshot::{Loaded, Snapshot};
use super::state::{Lack, State};
use super::{OlderState, RecoverError, Unused};

pub(super) struct Rebuild<'a, F: Files, M> {
    empty: &'a Sessions<M>,
    directories: &'a Directories<F>,
    log: &'a Log<'a, F>,
    items: &'a Items<'a, F>,
    /// The snapshots that were needed, and could not be used.
    pub(super) unused: Vec<Unused>,
    /// The newest state that lacks nothing, and from which the log leads to no later snapshot.
    pub(super) older: Option<OlderState>,
}

fn last_of(copy: &SnapshotCopy<impl Files>) -> LogId {
    LogId::new(copy.last.index, copy.last.term)
}

impl<'a, F: Files, M: Recoverable> Rebuild<'a, F, M> {
    pub(super) fn new(
        empty: &'a Sessions<M>,
        directories: &'a Directories<F>,
        log: &'a Log<'a, F>,
        items: &'a Items<'a, F>,
    ) -> Self {
        Self {
            empty,
            directories,
            log,
            items,
            unused: Vec::new(),
            older: None,
        }
    }

    pub(super) fn newest_state(&mut self) -> Result<State<M>, RecoverError> {
        let snapshots: BTreeSet<LogId> = self.directories.snapshots().map(last_of).collect();
        let mut state = self.state_at_last(&Vec::from_iter(snapshots))?;
        let ends = self.log.trusted_after(state.last);
        self.replay(&mut state, ends)?;
        Ok(state)
    }

    /// The error if there is no state.
    pub(super) fn nothing_left(&self) -> RecoverError {
        let reasons = (self.unused.iter()).map(|it| format!("{}: {}", it.path.display(), it.why));
        let mut reasons: Vec<String> = reasons.collect();
        if reasons.is_empty() {
            reasons.push("they have no snapshot with its head".into());
        }
        reasons.push("entry 1 of the log is compacted or unreadable".into());
        RecoverError::NothingLeft(reasons.join("; "))
    }

    /// The best state at the last of these snapshots, or an earlier one if that cannot be built.
    fn state_at_last(&mut self, snapshots: &[LogId]) -> Result<State<M>, RecoverError> {
        let Some((&last, older)) = snapshots.split_last() else {
            return Ok(State::new(self.empty.empty(), LogId::ZERO, None));
        };
        if let Ok(state) = self.load(last, None)?
            && state.lack() == Lack::default()
        {
            return Ok(state);
        }

        let mut earlier = self.state_at_last(older)?;
        // On a branch that was replaced, other items have the same ids.
        let ends = self.log.committed_after(earlier.last, last.index);
        self.replay(&mut earlier, ends)?;

        let is_bridged = earlier.last == last;
        if earlier.lack() == Lack::default() {
            if is_bridged {
                return Ok(earlier);
            }
            self.older = self.describe_older(&earlier);
        }

        match self.load(last, Some(&earlier))? {
            Ok(state) if is_bridged && earlier.lack() < state.lack() => Ok(earlier),
            Ok(mut state) => {
                state.corrected.extend(earlier.corrected);
                Ok(state)
            }
            Err(why) => {
                let copies = self.directories.snapshots();
                let copies = copies.filter(|copy| last_of(copy) == last);
                self.unused.extend(copies.map(|copy| Unused {
                    path: copy.path.clone(),
                    why: why.into(),
                }));
                Ok(earlier)
            }
        }
    }

    /// None if the state has no keys.
    fn describe_older(&self, state: &State<M>) -> Option<OlderState> {
        let keys = state.machine.store()?.key_count() as u64;
        let copies = self.directories.snapshots();
        let later = copies.filter(|copy| last_of(copy) > state.last);

        (keys > 0).then(|| OlderState {
            last: state.last,
            keys,
            later_snapshots: later.map(|copy| copy.path.clone()).collect(),
        })
    }

    /// Loads a snapshot. If nodes have written different files for it, the best one counts.
    fn load(&self, last: LogId, earlier: Option<&State<M>>) -> Result<Loaded<M>, RecoverError> {
        let copies = self.directories.snapshots();
        let copies: Vec<_> = copies.filter(|copy| last_of(copy) == last).collect();

        let mut best: Loaded<M> = Err("it is too short");
        for combined in SnapshotCopy::combine(&copies) {
            let loaded = Snapshot::new(last, combined).load(self.empty, self.items, earlier)?;
            best = match (best, loaded) {
                (_, Ok(state)) if state.lack() == Lack::default() => return Ok(Ok(state)),
                (Ok(best), Ok(state)) if best.lack() <= state.lack() => Ok(best),
                (Ok(best), Err(_)) => Ok(best),
                (_, loaded) => loaded,
            };
        }
        Ok(best)
    }

    /// Applies the entries after a state as far as possible. `ends` has the last one of each term.
    fn replay(&self, state: &mut State<M>, ends: Vec<LogId>) -> Result<(), RecoverError> {
        for end in ends {
            while state.last.index < end.index {
                let next = LogId {
                    index: state.last.index.next(),
                    term: end.term,
                };
                let (entries, flipped) = self.log.read(next)?;
                // The disk has failed since the entry was found.
                if entries.is_empty() {
                    return Ok(());
                }

                for bit in flipped {
                    if !state.corrected.contains(bit) {
                        state.corrected.push(bit.clone());
                    }
                }
                for entry in entries.iter().take_while(|it| it.id.index <= end.index) {
                    state.apply(entry)?;
                    if state.is_blocked {
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }
}
