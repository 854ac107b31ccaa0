//! Proposes the commands of clients. The waiter of a write is found by the number of its proposal
//! first, and by its log index once it is committed.

use std::collections::VecDeque;

use bytes::Bytes;
use raft_core::{Index, LogId, Outcome, ProposalId, ProposalIds, ProposeError};

use super::{Action, NotDone, Phase, Replica, WriteFailure};
use crate::Storage;
use crate::api::DISK_HANGS;

impl<S: Storage, W, R> Replica<S, W, R> {
    /// Passes commands to replicate, in order, each with its waiter.
    pub fn write(&mut self, mut batch: Vec<(Bytes, W)>) {
        if let Some(why) = self.refusal() {
            return self.refuse_writes(batch, &why);
        }
        if self.is_blocked() {
            let why = NotDone::NotNow(self.lost_value_problem().unwrap_or_default());
            return self.refuse_writes(batch, &why);
        }
        if self.is_stalled() {
            let why = NotDone::NotNow(format!("{DISK_HANGS}; see `raft-cli status`"));
            return self.refuse_writes(batch, &why);
        }
        if self.has_lost_values() {
            batch = self.refuse_readers_of_lost_values(batch);
        }
        let capacity = self.config.writes_max.saturating_sub(self.writes.len());
        let excess = batch.split_off(capacity.min(batch.len()));
        self.refuse_writes(excess, &NotDone::Busy);
        if !batch.is_empty() {
            self.propose(batch);
        }
    }

    /// Returns the other commands. One that reads a lost value would stop the cluster.
    fn refuse_readers_of_lost_values(&mut self, batch: Vec<(Bytes, W)>) -> Vec<(Bytes, W)> {
        let mut others = Vec::new();
        for write in batch {
            match self.lost_value_of(&write.0) {
                Some(lost) => self.refuse_writes(vec![write], &NotDone::Refused(lost.to_string())),
                None => others.push(write),
            }
        }
        others
    }

    fn propose(&mut self, mut batch: Vec<(Bytes, W)>) {
        // `refusal` has excluded the other phases.
        let Phase::Formed(member) = &mut self.phase else {
            return;
        };
        let commands = batch.iter().map(|(command, _)| command.clone()).collect();
        match member.core.propose(commands) {
            Ok(ids) => self
                .writes
                .propose(ids, batch.into_iter().map(|(_, waiter)| waiter)),
            // A command that does not fit must not take the others with it.
            Err(ProposeError::Busy | ProposeError::BadBatch) if batch.len() > 1 => {
                let rest = batch.split_off(batch.len() / 2);
                self.propose(batch);
                self.propose(rest);
            }
            Err(error) => {
                let why = match error {
                    ProposeError::NotLeader { .. } => self.not_leader(),
                    ProposeError::BadBatch => NotDone::TooLarge,
                    ProposeError::Full => NotDone::Full,
                    _ => NotDone::Busy,
                };
                self.refuse_writes(batch, &why);
            }
        }
    }

    /// Answers the committed writes up to this entry as unknown, without applying them.
    pub(super) fn give_up_writes(&mut self, up_to: Index) {
        for waiter in self.writes.covered(up_to) {
            let why = WriteFailure::Unknown;
            self.actions.push_back(Action::WriteFailed { waiter, why });
        }
    }

    fn refuse_writes(&mut self, batch: Vec<(Bytes, W)>, why: &NotDone) {
        for (_, waiter) in batch {
            let why = WriteFailure::NotApplied(why.clone());
            self.actions.push_back(Action::WriteFailed { waiter, why });
        }
    }
}

/// A queue of values with rising numbers. Most values are removed in the order of their numbers.
#[derive(Clone, Debug)]
struct Waiting<K, T>(VecDeque<(K, T)>);

impl<K: Ord + Copy, T> Waiting<K, T> {
    /// # Panics
    /// If the number is not higher than the last one.
    fn push(&mut self, number: K, value: T) {
        let last = self.0.back().map(|(last, _)| *last);
        assert!(last < Some(number), "the numbers do not rise");
        self.0.push_back((number, value));
    }

    fn remove(&mut self, number: K) -> Option<T> {
        if self.0.front()?.0 == number {
            return self.0.pop_front().map(|(_, value)| value);
        }
        let at = self.0.binary_search_by_key(&number, |(number, _)| *number);
        self.0.remove(at.ok()?).map(|(_, value)| value)
    }
}

/// Open writes. Each waiter is returned once.
#[derive(Clone, Debug)]
pub(super) struct Writes<W> {
    proposed: Waiting<ProposalId, W>,
    /// Committed, but not applied yet. A new leader cannot change that.
    committed: Waiting<Index, (LogId, W)>,
}

impl<W> Writes<W> {
    pub(super) fn new() -> Self {
        Self {
            proposed: Waiting(VecDeque::new()),
            committed: Waiting(VecDeque::new()),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.proposed.0.len() + self.committed.0.len()
    }

    /// Adds commands that the core has accepted.
    pub(super) fn propose(&mut self, ids: ProposalIds, waiters: impl ExactSizeIterator<Item = W>) {
        assert!(
            ids.count == waiters.len() as u64,
            "the core accepted another number of commands than it was given"
        );
        for (id, waiter) in ids.iter().zip(waiters) {
            self.proposed.push(id, waiter);
        }
    }

    /// The core has decided on a command. Returns the waiter if the outcome is unknown. Otherwise
    /// it waits until the command is applied.
    pub(super) fn decide(&mut self, id: ProposalId, outcome: Outcome) -> Option<W> {
        let waiter = self.proposed.remove(id)?;
        match outcome {
            Outcome::Committed(at) => {
                self.committed.push(at.index, (at, waiter));
                None
            }
            Outcome::Unknown => Some(waiter),
        }
    }

    /// The state machine has applied the entry at `at`. Returns its waiter, if it came from here.
    pub(super) fn applied(&mut self, at: LogId) -> Option<W> {
        let (committed, waiter) = self.committed.remove(at.index)?;
        assert!(
            committed == at,
            "{at} was applied, but {committed} was committed there"
        );
        Some(waiter)
    }

    /// Removes the committed writes up to this entry, and returns their waiters.
    fn covered(&mut self, up_to: Index) -> Vec<W> {
        let committed = &mut self.committed.0;
        let count = committed.partition_point(|(index, _)| *index <= up_to);
        committed
            .drain(..count)
            .map(|(_, (_, waiter))| waiter)
            .collect()
    }

    /// Removes all writes, and returns their waiters, oldest first.
    pub(super) fn drain(&mut self) -> Vec<W> {
        let committed = self.committed.0.drain(..).map(|(_, (_, waiter))| waiter);
        let proposed = self.proposed.0.drain(..).map(|(_, waiter)| waiter);
        committed.chain(proposed).collect()
    }
}
