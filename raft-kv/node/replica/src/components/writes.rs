//! Proposes client commands, and tracks them until they are applied.

use std::collections::VecDeque;

use bytes::Bytes;
use raft_core::{Index, LogId, Outcome, ProposalId, ProposalIds, ProposeError};

use super::peer_addresses::PeerAddresses;
use super::{LocalNode, Outbox};
use crate::{Action, NotApplied, WriteFailure};

/// A queue of values with increasing keys. Most values are removed from the front.
#[derive(Clone, Debug)]
struct SortedQueue<K, T>(VecDeque<(K, T)>);

impl<K: Ord + Copy, T> SortedQueue<K, T> {
    /// Appends a value. Panics if `key` is not higher than the last key.
    fn push(&mut self, key: K, value: T) {
        let last = self.0.back().map(|(last, _)| *last);
        assert!(last < Some(key), "the keys of pending writes must increase");
        self.0.push_back((key, value));
    }

    fn remove(&mut self, key: K) -> Option<T> {
        if self.0.front()?.0 == key {
            return self.0.pop_front().map(|(_, value)| value);
        }
        let at = self.0.binary_search_by_key(&key, |(key, _)| *key);
        self.0.remove(at.ok()?).map(|(_, value)| value)
    }
}

/// The pending client writes. The waiter of each write is returned exactly once.
#[derive(Clone, Debug)]
pub(crate) struct PendingWrites<W> {
    /// The writes that are not applied yet, whether they are committed or not.
    proposed: SortedQueue<ProposalId, W>,
}

impl<W> PendingWrites<W> {
    pub(crate) fn new() -> Self {
        Self {
            proposed: SortedQueue(VecDeque::new()),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.proposed.0.len()
    }

    pub(crate) fn check_invariants(&self, applied: Index) {
        if let Some((oldest, _)) = self.proposed.0.front() {
            let index = oldest.entry.index;
            assert!(index > applied, "no write waits for an applied entry");
        }
    }

    /// Proposes as many commands as the limit on pending writes allows, and rejects the others.
    pub(crate) fn propose_or_reject(
        &mut self,
        mut batch: Vec<(Bytes, W)>,
        addresses: &PeerAddresses,
        local: &mut LocalNode,
        out: &mut impl Outbox<WriteWaiter = W>,
    ) {
        let capacity = local
            .config
            .writes_max
            .checked_sub(self.len())
            .expect("the open writes are within their limit");
        let excess = batch.split_off(capacity.min(batch.len()));
        reject_writes(excess, &NotApplied::Busy, out);
        if !batch.is_empty() {
            self.propose(batch, addresses, local, out);
        }
    }

    fn propose(
        &mut self,
        mut batch: Vec<(Bytes, W)>,
        addresses: &PeerAddresses,
        local: &mut LocalNode,
        out: &mut impl Outbox<WriteWaiter = W>,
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
                let reason = match error {
                    ProposeError::NotLeader { .. } => addresses.not_leader_error(local),
                    ProposeError::BadBatch => NotApplied::TooLarge,
                    ProposeError::Full => NotApplied::DiskFull,
                    _ => NotApplied::Busy,
                };
                reject_writes(batch, &reason, out);
            }
        }
    }

    /// Fails the writes up to index `up_to` with an unknown outcome, oldest first.
    pub(crate) fn fail_up_to(&mut self, up_to: Index, out: &mut impl Outbox<WriteWaiter = W>) {
        let writes = &mut self.proposed.0;
        let count = writes.partition_point(|(id, _)| id.entry.index <= up_to);
        for (_, waiter) in writes.drain(..count) {
            let reason = WriteFailure::Unknown;
            out.push(Action::WriteFailed { waiter, reason });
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
    pub(crate) fn on_outcome(
        &mut self,
        id: ProposalId,
        outcome: Outcome,
        out: &mut impl Outbox<WriteWaiter = W>,
    ) {
        // A command that the node has proposed by itself has no waiter.
        if outcome == Outcome::Unknown
            && let Some(waiter) = self.proposed.remove(id)
        {
            let reason = WriteFailure::Unknown;
            out.push(Action::WriteFailed { waiter, reason });
        }
    }

    /// Removes and returns the waiter of the applied entry `at`, if this node has proposed the
    /// entry.
    pub(crate) fn take_applied_waiter(&mut self, at: LogId) -> Option<W> {
        self.proposed.remove(ProposalId { entry: at })
    }

    /// Fails all pending writes with an unknown outcome: their commands may be in the log, and
    /// another leader may commit them.
    pub(crate) fn fail_all(&mut self, out: &mut impl Outbox<WriteWaiter = W>) {
        self.fail_up_to(Index(u64::MAX), out);
    }
}

pub(crate) fn reject_writes<W>(
    batch: Vec<(Bytes, W)>,
    reason: &NotApplied,
    out: &mut impl Outbox<WriteWaiter = W>,
) {
    for (_, waiter) in batch {
        let reason = WriteFailure::NotApplied(reason.clone());
        out.push(Action::WriteFailed { waiter, reason });
    }
}

#[cfg(test)]
mod tests {
    use raft_core::Effect;

    use super::*;
    use crate::components::testing::{Actions, Cluster, take_action_summaries};

    /// Creates a batch of commands with the given sizes, whose waiters count from 1.
    fn batch(sizes: &[usize]) -> Vec<(Bytes, u32)> {
        sizes
            .iter()
            .map(|&size| vec![0; size].into())
            .zip(1..)
            .collect()
    }

    #[test]
    fn only_oversized_and_excess_commands_of_a_batch_are_rejected() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        local.config.writes_max = 3;
        let mut writes = PendingWrites::new();
        let mut out = Actions::new();

        writes.propose_or_reject(
            batch(&[1, 3 << 20, 1, 1]),
            &PeerAddresses::default(),
            local,
            &mut out,
        );
        assert_eq!(
            take_action_summaries(&mut out),
            ["4 NotApplied(Busy)", "2 NotApplied(TooLarge)"]
        );
        assert_eq!(writes.len(), 2);
    }

    #[test]
    fn committed_write_stays_pending_until_applied_or_failed_as_unknown() {
        let mut cluster = Cluster::new();
        let mut writes = PendingWrites::new();
        let mut out = Actions::new();
        writes.propose_or_reject(
            batch(&[1, 1, 1]),
            &PeerAddresses::default(),
            cluster.leader(),
            &mut out,
        );
        let before = cluster.leader().applied;
        let term = cluster.leader().term();

        cluster.settle();
        for effect in cluster.effects {
            if let Effect::Outcome(id, outcome) = effect {
                writes.on_outcome(id, outcome, &mut out);
            }
        }
        assert!(out.is_empty());

        assert_eq!(
            writes.take_applied_waiter(LogId {
                index: before.next(),
                term
            }),
            Some(1)
        );
        writes.fail_up_to(before.plus(2), &mut out);
        assert_eq!(take_action_summaries(&mut out), ["2 Unknown"]);

        writes.fail_all(&mut out);
        assert_eq!(take_action_summaries(&mut out), ["3 Unknown"]);
    }
}
