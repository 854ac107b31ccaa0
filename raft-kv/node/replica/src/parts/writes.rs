//! Proposes client commands, and tracks them until they are applied. A pending write is looked up
//! by its proposal id at first, and by its log index once it is committed.

use std::collections::VecDeque;

use bytes::Bytes;
use raft_core::{Index, LogId, Outcome, ProposalId, ProposalIds, ProposeError};

use super::addresses::Addresses;
use super::{LocalNode, Outbox};
use crate::{Action, NotApplied, WriteFailure};

/// A queue of values with increasing keys. Most values are removed from the front.
#[derive(Clone, Debug)]
struct Waiting<K, T>(VecDeque<(K, T)>);

impl<K: Ord + Copy, T> Waiting<K, T> {
    /// Appends a value. Panics if `key` is not higher than the last key.
    fn push(&mut self, number: K, value: T) {
        let last = self.0.back().map(|(last, _)| *last);
        assert!(
            last < Some(number),
            "the keys of pending writes must increase"
        );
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

/// The pending client writes. The waiter of each write is returned exactly once.
#[derive(Clone, Debug)]
pub(crate) struct Writes<W> {
    proposed: Waiting<ProposalId, W>,
    /// The writes that are committed, but not applied yet. A new leader cannot undo them.
    committed: Waiting<Index, (LogId, W)>,
}

impl<W> Writes<W> {
    pub(crate) fn new() -> Self {
        Self {
            proposed: Waiting(VecDeque::new()),
            committed: Waiting(VecDeque::new()),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.proposed.0.len() + self.committed.0.len()
    }

    pub(crate) fn check_invariants(&self, applied: Index) {
        if let Some((oldest, _)) = self.committed.0.front() {
            assert!(*oldest > applied, "no write waits for an applied entry");
        }
    }

    /// Proposes as many commands as the limit on pending writes allows, and rejects the others.
    pub(crate) fn admit(
        &mut self,
        mut batch: Vec<(Bytes, W)>,
        addresses: &Addresses,
        local: &mut LocalNode,
        out: &mut impl Outbox<Write = W>,
    ) {
        let capacity = local
            .config
            .writes_max
            .checked_sub(self.len())
            .expect("the open writes are within their limit");
        let excess = batch.split_off(capacity.min(batch.len()));
        refuse_writes(excess, &NotApplied::Busy, out);
        if !batch.is_empty() {
            self.propose(batch, addresses, local, out);
        }
    }

    fn propose(
        &mut self,
        mut batch: Vec<(Bytes, W)>,
        addresses: &Addresses,
        local: &mut LocalNode,
        out: &mut impl Outbox<Write = W>,
    ) {
        let commands = batch.iter().map(|(command, _)| command.clone()).collect();
        match local.core_mut().propose(commands) {
            Ok(ids) => self.add(ids, batch.into_iter().map(|(_, waiter)| waiter)),
            // Split the batch, so that one command that does not fit does not fail the others.
            Err(ProposeError::Busy | ProposeError::BadBatch) if batch.len() > 1 => {
                let rest = batch.split_off(batch.len() / 2);
                self.propose(batch, addresses, local, out);
                self.propose(rest, addresses, local, out);
            }
            Err(error) => {
                let why = match error {
                    ProposeError::NotLeader { .. } => addresses.not_leader(local),
                    ProposeError::BadBatch => NotApplied::TooLarge,
                    ProposeError::Full => NotApplied::Full,
                    _ => NotApplied::Busy,
                };
                refuse_writes(batch, &why, out);
            }
        }
    }

    /// Fails the committed writes up to index `up_to` with an unknown outcome, without applying
    /// them.
    pub(crate) fn give_up(&mut self, up_to: Index, out: &mut impl Outbox<Write = W>) {
        for waiter in self.covered(up_to) {
            let why = WriteFailure::Unknown;
            out.push(Action::WriteFailed { waiter, why });
        }
    }

    /// Tracks the waiters of commands that the core has accepted.
    fn add(&mut self, ids: ProposalIds, waiters: impl ExactSizeIterator<Item = W>) {
        assert!(
            ids.count == waiters.len() as u64,
            "the core accepted another number of commands than it was given"
        );
        for (id, waiter) in ids.iter().zip(waiters) {
            self.proposed.push(id, waiter);
        }
    }

    /// Handles the outcome of a proposal. A committed write gets its reply when it is applied.
    pub(crate) fn decide(
        &mut self,
        id: ProposalId,
        outcome: Outcome,
        out: &mut impl Outbox<Write = W>,
    ) {
        // A command that the node has proposed by itself has no waiter.
        let Some(waiter) = self.proposed.remove(id) else {
            return;
        };

        match outcome {
            Outcome::Committed(at) => self.committed.push(at.index, (at, waiter)),
            Outcome::Unknown => {
                let why = WriteFailure::Unknown;
                out.push(Action::WriteFailed { waiter, why });
            }
        }
    }

    /// Removes and returns the waiter of the applied entry `at`, if this node has proposed the
    /// entry.
    pub(crate) fn applied(&mut self, at: LogId) -> Option<W> {
        let (committed, waiter) = self.committed.remove(at.index)?;
        assert!(
            committed == at,
            "{at} was applied, but {committed} was committed there"
        );
        Some(waiter)
    }

    /// Removes the committed writes up to index `up_to`, and returns their waiters.
    fn covered(&mut self, up_to: Index) -> Vec<W> {
        let committed = &mut self.committed.0;
        let count = committed.partition_point(|(index, _)| *index <= up_to);
        committed
            .drain(..count)
            .map(|(_, (_, waiter))| waiter)
            .collect()
    }

    /// Fails all pending writes with an unknown outcome, oldest first, because the node stops.
    pub(crate) fn stop(&mut self, out: &mut impl Outbox<Write = W>) {
        let committed = self.committed.0.drain(..).map(|(_, (_, waiter))| waiter);
        let proposed = self.proposed.0.drain(..).map(|(_, waiter)| waiter);

        for waiter in committed.chain(proposed) {
            // The command may be in the log, and another leader may commit it.
            let why = WriteFailure::Unknown;
            out.push(Action::WriteFailed { waiter, why });
        }
    }
}

pub(crate) fn refuse_writes<W>(
    batch: Vec<(Bytes, W)>,
    why: &NotApplied,
    out: &mut impl Outbox<Write = W>,
) {
    for (_, waiter) in batch {
        let why = WriteFailure::NotApplied(why.clone());
        out.push(Action::WriteFailed { waiter, why });
    }
}

#[cfg(test)]
mod tests {
    use raft_core::Effect;

    use super::*;
    use crate::parts::testing::{Actions, Cluster, summary};

    /// Creates a batch of commands with the given sizes, whose waiters count from 1.
    fn batch(sizes: &[usize]) -> Vec<(Bytes, u32)> {
        sizes
            .iter()
            .map(|&size| vec![0; size].into())
            .zip(1..)
            .collect()
    }

    #[test]
    fn only_the_commands_that_do_not_fit_are_refused() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        local.config.writes_max = 3;
        let mut writes = Writes::new();
        let mut out = Actions::new();

        writes.admit(
            batch(&[1, 3 << 20, 1, 1]),
            &Addresses::default(),
            local,
            &mut out,
        );
        assert_eq!(
            summary(&mut out),
            ["4 NotApplied(Busy)", "2 NotApplied(TooLarge)"]
        );
        assert_eq!(writes.len(), 2);
    }

    #[test]
    fn a_committed_write_waits_until_it_is_applied_or_given_up() {
        let mut cluster = Cluster::new();
        let mut writes = Writes::new();
        let mut out = Actions::new();
        writes.admit(
            batch(&[1, 1, 1]),
            &Addresses::default(),
            cluster.leader(),
            &mut out,
        );
        let before = cluster.leader().applied;
        let term = cluster.leader().term();

        cluster.settle();
        for effect in cluster.effects {
            if let Effect::Outcome(id, outcome) = effect {
                writes.decide(id, outcome, &mut out);
            }
        }
        assert!(out.is_empty());

        assert_eq!(
            writes.applied(LogId {
                index: before.next(),
                term
            }),
            Some(1)
        );
        writes.give_up(before.plus(2), &mut out);
        assert_eq!(summary(&mut out), ["2 Unknown"]);

        writes.stop(&mut out);
        assert_eq!(summary(&mut out), ["3 Unknown"]);
    }
}
